//! Waits until a new cluster has formed.

use std::time::Duration;

use thiserror::Error;
use tokio::time::{sleep, timeout};
use tollgate_api::body::ClusterBody;

use super::layout::NodePlan;
use crate::http_client::{Call, Connection};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The cluster did not become ready.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(super) enum NotReady {
    /// A node's URL is invalid, which is a bug.
    #[error("invalid node URL {0}")]
    Url(String),
    #[error("the nodes did not form a cluster within {} s", READY_TIMEOUT.as_secs())]
    Timeout,
}

/// Waits until every node reports all nodes as active, the same placement, and no handoff in progress.
pub(super) async fn wait(nodes: &[NodePlan]) -> Result<(), NotReady> {
    let mut connections = Vec::new();
    for node in nodes {
        let url = format!("http://{}", node.ports.http);
        let parsed = url.parse().map_err(|_error| NotReady::Url(url))?;
        connections.push(Connection::new(parsed));
    }
    timeout(READY_TIMEOUT, async {
        while !is_ready(&mut connections).await {
            sleep(POLL_INTERVAL).await;
        }
    })
    .await
    .map_err(|_elapsed| NotReady::Timeout)
}

/// Moves the first unready node to the front, so that polling costs one request until that node is ready.
async fn is_ready(nodes: &mut [Connection]) -> bool {
    let wanted = nodes.len();
    let mut first = None;
    for (index, node) in nodes.iter_mut().enumerate() {
        let placement = ready_placement(node, wanted).await;
        if placement.is_none() || (index > 0 && placement != first) {
            nodes.rotate_left(index);
            return false;
        }
        first = placement;
    }
    true
}

async fn ready_placement(node: &mut Connection, wanted: usize) -> Option<String> {
    let response = node.call(Call::read("/v1/cluster")).await.ok()?;
    let cluster: ClusterBody = serde_json::from_slice(&response.body).ok()?;
    let is_moving = cluster.handoff.slots_in + cluster.handoff.slots_out > 0;
    (cluster.active() == wanted && !is_moving).then_some(cluster.placement)
}
