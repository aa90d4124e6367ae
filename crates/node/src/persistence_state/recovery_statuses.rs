//! What the members tell each other about their recovery from their logs on disk. A node's [`Status`] has:
//!
//! - Its progress in *restoring* its saved counters, that is, in sending them to their current owners.
//! - Whether its recovery is *incomplete*: it still waits for its own saved counters, or for another node's.
//! - The [`Departure`]s that it knows. A departure records that the cluster has continued without some *boot* (one run
//!   of a node process). When that node restarts, the departure tells it that its saved counters are stale.
//!
//! Each replication stream carries the sender's status. This module holds this node's own, and the latest of each peer.

use std::{cmp::Reverse, collections::BTreeMap};

use parking_lot::Mutex;
use tokio::sync::watch;
use tollgate_limit::NodeId;
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, MAX_DEPARTURES, MAX_LOST_WITH, Progress, Status},
};

#[derive(Debug)]
pub(crate) struct RecoveryStatuses {
    /// This node's status. Each outgoing replication stream watches it and sends its changes.
    pub(crate) own: watch::Sender<Status>,
    /// The peers that have sent a frame on their current replication stream.
    peers: Mutex<BTreeMap<NodeId, PeerRecovery>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerRecovery {
    pub(crate) boot: BootId,
    /// The state of the peer's own log: `Restoring`, `Restored`, or `Unavailable` if it was missing or damaged.
    pub(crate) progress: Progress,
    /// Whether the peer's recovery is still waiting for any log: its own, or that of another node that stopped.
    pub(crate) is_incomplete: bool,
}

impl RecoveryStatuses {
    /// The statuses at the start of `boot`, which has yet to restore its counters.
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
        // `lost_with` lists the boots that crashed together with the departed one. The restarted node assumes that all
        // other members kept running, and discards the counters of which they had a copy. Cutting a list that is too
        // long could therefore lose the only copy. Dropping the whole departure at worst brings old counts back.
        departures.retain(|it| it.lost_with.len() <= MAX_LOST_WITH);
        self.own
            .send_if_modified(|own| merge_departures(&mut own.departures, departures));
    }

    /// Sends this node's status if it has changed. [`PeerRecovery`] describes the arguments.
    pub(crate) fn announce_progress(&self, progress: Progress, is_incomplete: bool) {
        self.own.send_if_modified(|own| {
            let is_new = (own.progress, own.is_incomplete) != (progress, is_incomplete);
            (own.progress, own.is_incomplete) = (progress, is_incomplete);
            is_new
        });
    }

    /// A copy of the peers' latest statuses.
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, PeerRecovery> {
        self.peers.lock().clone()
    }

    pub(crate) fn is_any_peer_incomplete(&self) -> bool {
        self.peers.lock().values().any(|it| it.is_incomplete)
    }

    /// Whether any node, this one included, has announced saved counters that have not reached their owners.
    pub(crate) fn is_any_node_restoring(&self) -> bool {
        let own = self.own.borrow().progress;
        let peers = self.peers.lock();
        own == Progress::Restoring || peers.values().any(|it| it.progress == Progress::Restoring)
    }

    /// Whether this boot of `member`, which may be this node, has restored its saved counters.
    pub(crate) fn has_restored(&self, member: &Identity) -> bool {
        let is_restored = |boot, progress| boot == member.boot && progress == Progress::Restored;
        let peer = self.peers.lock().get(&member.node).copied();
        if let Some(peer) = peer {
            return is_restored(peer.boot, peer.progress);
        }
        let own = self.own.borrow();
        is_restored(own.boot, own.progress)
    }

    /// Whether one of these members is restoring, or might be: it is joining and has not sent its status yet.
    pub(crate) fn may_be_restoring(&self, members: &[Identity]) -> bool {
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

/// Keeps the latest departure of each boot, and of those the latest [`MAX_DEPARTURES`]. Returns whether any changed.
///
/// A departure applies to logs from before its `saved_before_ms`, so the latest one covers the most. On a tie, the one
/// with the shorter `lost_with` wins, because it shows more members to have kept running.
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
