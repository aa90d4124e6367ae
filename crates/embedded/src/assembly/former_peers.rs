//! Marks the responses of a node without seeds that has restarted and has yet to be found by its peers.
//!
//! Such a node is ready at once and owns every key. Only its data directory shows that it had peers. The same holds
//! for a node whose only seed is itself.

use std::{sync::Arc, time::Duration};

use tokio::{task::spawn_blocking, time::sleep};
use tollgate_config::DataDir;
use tollgate_node::Node;
use tracing::{error, warn};

const LOG_TARGET: &str = "tollgate::command::node::former_peers";

const PERIOD: Duration = Duration::from_millis(100);
/// How many periods the node waits for a peer. Peers dial their seeds every five seconds at most.
const PERIODS: u32 = 150;
/// How long responses stay degraded once a peer is found, while the counters are merged.
const MERGE_TIME: Duration = Duration::from_secs(2);

/// Call it before the node serves checks.
pub(super) fn start(node: Arc<Node>, data: Arc<DataDir>) {
    if node.config().seeds.len() > 1 {
        return;
    }
    let had_peers = data.had_peers();
    let is_seedless = node.config().seeds.is_empty();
    if had_peers && is_seedless {
        warn!(target: LOG_TARGET, "this node had peers and has no seeds: responses are degraded until a peer finds it");
    }
    let began_alone = is_seedless || (node.is_active() && node.view().members.is_empty());
    if had_peers && began_alone {
        node.mark_degraded(MERGE_TIME);
    }
    tollgate_node::spawn_boxed(async move {
        if had_peers && (began_alone || becomes_active_alone(&node).await) {
            if !is_seedless {
                warn!(target: LOG_TARGET, "this node had peers and its seed leads to none: responses are degraded until a peer finds it");
            }
            if mark_while_alone(&node).await {
                return;
            }
            save(&data, false).await;
        }
        let mut views = node.view_changes();
        if views.wait_for(|it| !it.members.is_empty()).await.is_ok() {
            save(&data, true).await;
        }
    });
}

async fn becomes_active_alone(node: &Node) -> bool {
    let mut views = node.view_changes();
    let joined = views.wait_for(|view| view.own.is_some()).await;
    joined.is_ok_and(|view| view.members.is_empty())
}

/// Returns whether a peer was found in time.
async fn mark_while_alone(node: &Node) -> bool {
    for _ in 0..PERIODS {
        node.mark_degraded(MERGE_TIME);
        if !node.view().members.is_empty() {
            return true;
        }
        sleep(PERIOD).await;
    }
    false
}

async fn save(data: &Arc<DataDir>, has_peers: bool) {
    let data = Arc::clone(data);
    if let Ok(Err(error)) = spawn_blocking(move || data.set_had_peers(has_peers)).await {
        error!(target: LOG_TARGET, %error, "cannot record whether this node has peers");
    }
}
