//! Tells a node that has restarted in its pod from the node of a new pod.
//!
//! A temporary data directory lives exactly as long as the pod, so a marker in it is proof. A
//! persistent volume passes from one pod to the next, and proves nothing.

use std::sync::Arc;

use tokio::task::spawn_blocking;
use tollgate_config::{DataDir, NodeSettings};
use tollgate_node::Node;
use tollgate_wire::identity::Phase;
use tracing::warn;

pub(super) fn was_active(file: &NodeSettings, data: Option<&DataDir>) -> bool {
    file.is_data_dir_temporary && data.is_some_and(DataDir::was_active)
}

/// Writes the marker once the node is active. A node that crashes sooner must wait again.
pub(super) async fn mark_when_active(node: Arc<Node>, data: Arc<DataDir>) {
    let mut views = node.control().changes();
    let is_active = views
        .wait_for(|view| view.phase() == Phase::Active)
        .await
        .is_ok();
    if is_active && let Ok(Err(error)) = spawn_blocking(move || data.set_was_active()).await {
        warn!(
            %error,
            "cannot record that this node is active; make data_dir writable, or a restart in this \
             pod waits for dns_ttl"
        );
    }
}
