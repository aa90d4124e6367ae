//! Paces the messages of handoffs, so that they do not crowd out checks.
//!
//! A node repeats its own requests less often in a large cluster or under load. It handles one peer's messages per turn
//! of its event loop.

use tollgate_limit::Nanos;

use crate::gossip::SMALL_CLUSTER;

/// How much each peer beyond [`SMALL_CLUSTER`] delays the repeat of a handoff request.
const BACKOFF_PER_PEER_MS: u64 = 60;
/// The most peers that add to that delay, which thus stops growing at 2.4 s.
const MAX_BACKOFF_PEERS: usize = 40;

/// The extra delay before a handoff request is repeated. Repeats would prolong an overload, so the delay grows with the
/// number of `peers` and with the `slack`, the time that this node adds to its timeouts while it is overloaded.
pub(super) fn backoff(peers: usize, slack: Nanos) -> Nanos {
    let extra_peers = peers.saturating_sub(SMALL_CLUSTER).min(MAX_BACKOFF_PEERS) as u64;
    Nanos::from_millis(BACKOFF_PER_PEER_MS * extra_peers + slack.ceil_millis())
}

/// Makes the tasks that handle peers' handoff messages take turns. The lock protects no data.
#[derive(Debug, Default)]
pub(crate) struct Turns(tokio::sync::Mutex<()>);

impl Turns {
    /// Yields to the runtime, one caller at a time. The task that reads a peer's handoff messages calls this before it
    /// handles them. However many peers send such messages, packets, probes and checks thus get to run in between.
    pub(crate) async fn wait(&self) {
        let _queue = self.0.lock().await;
        tokio::task::yield_now().await;
    }
}
