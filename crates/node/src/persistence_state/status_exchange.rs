//! Holds what the members tell each other about the counters on their disks.
//!
//! That is this node's [`Status`], and the latest status of each peer. A status travels on the replication stream to
//! each peer, and has three parts.
//!
//! Say that nodes A and B crash while C keeps running, and that only A restarts.
//!
//! 1. **Progress** is about the sender's own disk. A is `Restoring` until it has sent its saved counters to the nodes
//!    that own them now. It is then `Restored`, or `Unavailable` if its saved data was missing or damaged.
//! 2. **`is_incomplete`** asks the peers to mark their responses as degraded, because counts may be too low. A sets it
//!    once it has joined the cluster. A keeps it set while it restores, and afterwards while it waits for B to restore.
//! 3. **Departures** are notices for nodes that stopped. C creates a [`Departure`] for A's crashed boot, and lists B's
//!    boot in its `lost_with`. The restarted A concludes that every member except B kept running. So A discards the
//!    saved counters of which C had a copy, because C's copies are newer.

use std::{cmp::Reverse, collections::BTreeMap};

use parking_lot::Mutex;
use tollgate_limit::NodeId;
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, MAX_DEPARTURES, MAX_LOST_WITH, Progress, Status},
};

use crate::watch;

#[derive(Debug)]
pub(crate) struct RecoveryStatuses {
    /// This node's status. Each outgoing replication stream watches it and sends its changes.
    pub(crate) own: watch::Sender<Status>,
    /// The peers that have sent a frame on their current replication stream.
    peers: Mutex<BTreeMap<NodeId, PeerRecovery>>,
}

/// A peer's [`Status`] without its departures, which this node adds to its own.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerRecovery {
    pub(crate) boot: BootId,
    pub(crate) progress: Progress,
    pub(crate) is_incomplete: bool,
}

impl RecoveryStatuses {
    /// The statuses at the start of `boot`, which has neither restored its counters nor joined the cluster.
    pub(crate) fn new(boot: BootId) -> Self {
        let status = Status {
            boot,
            progress: Progress::Restoring,
            is_incomplete: false,
            departures: Vec::new(),
        };
        Self {
            own: watch::Sender::new(status),
            peers: Mutex::default(),
        }
    }

    /// Records a peer's status, and returns whether it contained new departures.
    pub(crate) fn handle_status(&self, peer: &NodeId, status: Status) -> bool {
        let recovery = PeerRecovery {
            boot: status.boot,
            progress: status.progress,
            is_incomplete: status.is_incomplete,
        };
        let has_new_departures = self.adopt_departures(status.departures);
        self.peers.lock().insert(peer.clone(), recovery);
        has_new_departures
    }

    /// Adds a peer's departures to this node's status, and returns whether any was new. It does not notify the streams,
    /// because the node that recorded a departure has sent it to every member.
    fn adopt_departures(&self, departures: Vec<Departure>) -> bool {
        let mut has_changed = false;
        self.own.send_if_modified(|own| {
            has_changed = merge_departures(&mut own.departures, departures);
            // Keep the change, but do not notify the streams.
            false
        });
        has_changed
    }

    pub(crate) fn retain_peers(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.peers.lock().retain(|node, _| is_member(node));
    }

    /// Adds departures to this node's status, and sends it if any was new.
    pub(crate) fn announce_departures(&self, mut departures: Vec<Departure>) {
        // A status has no room for a longer list. Shortening the list would make a crashed member look as if it had
        // kept running, and the restarted node would discard counters that no other node has. So drop the departure.
        departures.retain(|it| it.lost_with.len() <= MAX_LOST_WITH);
        self.own
            .send_if_modified(|own| merge_departures(&mut own.departures, departures));
    }

    /// Sends this node's status if it has changed.
    pub(crate) fn announce_progress(&self, progress: Progress, is_incomplete: bool) {
        self.own.send_if_modified(|own| {
            let is_new = (own.progress, own.is_incomplete) != (progress, is_incomplete);
            (own.progress, own.is_incomplete) = (progress, is_incomplete);
            is_new
        });
    }

    pub(crate) fn peers(&self) -> BTreeMap<NodeId, PeerRecovery> {
        self.peers.lock().clone()
    }

    /// Whether some peer asks this node to mark its responses as degraded.
    pub(crate) fn is_any_peer_incomplete(&self) -> bool {
        self.peers.lock().values().any(|it| it.is_incomplete)
    }

    /// Whether this node or a peer is `Restoring`, so that saved counts are about to arrive.
    pub(crate) fn is_any_node_restoring(&self) -> bool {
        let own = self.own.borrow().progress;
        let peers = self.peers.lock();
        own == Progress::Restoring || peers.values().any(|it| it.progress == Progress::Restoring)
    }

    /// Whether `member`, a peer or this node, is `Restored`. A status from another boot of that node does not count.
    pub(crate) fn has_restored(&self, member: &Identity) -> bool {
        let is_restored = |boot, progress| boot == member.boot && progress == Progress::Restored;
        let peer = self.peers.lock().get(&member.node).copied();
        if let Some(peer) = peer {
            return is_restored(peer.boot, peer.progress);
        }
        let own = self.own.borrow();
        is_restored(own.boot, own.progress)
    }

    /// Whether one of these peers is `Restoring`. A joining peer is assumed to be, until its first status arrives.
    pub(crate) fn may_any_peer_be_restoring(&self, members: &[Identity]) -> bool {
        let peers = self.peers.lock();
        members.iter().any(|member| match peers.get(&member.node) {
            Some(status) => status.progress == Progress::Restoring,
            None => member.phase == Phase::Joining,
        })
    }

    pub(crate) fn departures(&self) -> Vec<Departure> {
        self.own.borrow().departures.clone()
    }

    pub(crate) fn departure_of(&self, boot: BootId) -> Option<Departure> {
        let own = self.own.borrow();
        own.departures.iter().find(|it| it.boot == boot).cloned()
    }
}

/// Adds `more` to `known`, keeping one departure per boot and the latest [`MAX_DEPARTURES`]. Returns true on a change.
///
/// A boot can have several departures, because each member that sees it vanish may create one. Each declares stale
/// what the boot saved before the Unix time `saved_before_ms`, so the latest departure covers the most and is kept. On
/// a tie, the shorter `lost_with` wins, because it shows more members to have kept running.
fn merge_departures(known: &mut Vec<Departure>, more: Vec<Departure>) -> bool {
    let mut all: Vec<_> = known.iter().cloned().chain(more).collect();
    all.sort_by_key(|it| (it.boot, Reverse(it.saved_before_ms), it.lost_with.len()));
    all.dedup_by_key(|it| it.boot);
    all.sort_by_key(|it| Reverse(it.saved_before_ms));
    all.truncate(MAX_DEPARTURES);
    let has_changed = all != *known;
    *known = all;
    has_changed
}
