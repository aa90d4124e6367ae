//! Saves whether a node has peers, if it cannot look for them itself: it has no seeds, or its only seed is itself.
//!
//! After a restart, such a node is ready at once and owns every key. Only its data directory shows that it had peers.

use std::sync::Arc;

use tokio::{task::spawn_blocking, time::timeout};
use tollgate_config::DataDir;
use tollgate_node::{FORMER_PEERS_WAIT, Node, NodeConfig};
use tracing::{error, warn};

pub(super) fn had_peers(config: &NodeConfig, data: Option<&DataDir>) -> bool {
    config.seeds.len() <= 1 && data.is_some_and(DataDir::had_peers)
}

pub(super) fn start(node: Arc<Node>, data: Arc<DataDir>) {
    if node.config().seeds.len() > 1 {
        return;
    }
    let had_peers = data.had_peers();
    tollgate_node::spawn_boxed(async move {
        if had_peers && becomes_active_alone(&node).await {
            if node.config().seeds.is_empty() {
                warn!(
                    "this node had peers and has no seeds: responses are degraded until a peer \
                     finds it; give it seeds"
                );
            } else {
                warn!(
                    "this node had peers and its seed leads to none: responses are degraded until \
                     a peer finds it; add another node to its seeds"
                );
            }
            if timeout(FORMER_PEERS_WAIT, meets_peer(&node)).await.is_ok() {
                return;
            }
            save(&data, false).await;
        }
        if meets_peer(&node).await {
            save(&data, true).await;
        }
    });
}

async fn becomes_active_alone(node: &Node) -> bool {
    let mut views = node.control().changes();
    let joined = views.wait_for(|view| view.own.is_some()).await;
    joined.is_ok_and(|view| view.members.is_empty())
}

async fn meets_peer(node: &Node) -> bool {
    let mut views = node.control().changes();
    views
        .wait_for(|view| !view.members.is_empty())
        .await
        .is_ok()
}

async fn save(data: &Arc<DataDir>, has_peers: bool) {
    let data = Arc::clone(data);
    if let Ok(Err(error)) = spawn_blocking(move || data.set_had_peers(has_peers)).await {
        error!(%error, "cannot record whether this node has peers; make data_dir writable");
    }
}
