//! The state that persistence shares with replication and checks. It is a module of its own to avoid an import cycle.
//!
//! A running node collects changed counters in the [`Journal`], from which they are written to a *log* on disk. After a
//! restart, the node reads the log into [`Staging`], and *restores* the counters: it sends them to their current owners.
//! The members tell each other how far they are with that, which [`RecoveryStatuses`] records.
//!
//! A saved counter may be stale. Say that A stops, and B takes over A's counters and resets one. A's log would bring the
//! old count back. So B announces a [`Departure`]: a record that the cluster continued without A's *boot* (process run).
//! A then discards every saved counter of which a *survivor*, a member that outlived that boot, had a copy. A departure
//! has these fields:
//!
//! - `saved_before_ms`: it applies only to logs from before this time.
//! - `lost_with`: the boots that crashed together with A. Every other member counts as a survivor.

mod journal;

use std::{cmp::Reverse, collections::BTreeMap};

use parking_lot::Mutex;
use tokio::sync::watch;
use tollgate_limit::{Nanos, NodeId, Series, SlotSet, Store};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, MAX_DEPARTURES, MAX_LOST_WITH, Progress, Record, Status},
};

pub(crate) use self::journal::{Journal, SaveFilter};

/// Exists only on a node with persistence.
#[derive(Debug)]
pub(crate) struct PersistenceState {
    pub(crate) journal: Journal,
    pub(crate) staging: Staging,
    pub(crate) recovery: RecoveryStatuses,
}

impl PersistenceState {
    pub(crate) fn save_departures(&self, now: Nanos) {
        let departures = self.recovery.own.borrow().departures.clone();
        self.journal
            .push(now, &Record::Departures(departures.into()));
    }

    /// Logs the current time. Every record has a timestamp, and the departures are one that is harmless to repeat.
    pub(crate) fn save_timestamp(&self, now: Nanos) {
        self.save_departures(now);
    }
}

/// Saved counters that have not reached their owners. They stay apart from the live store because they may be stale.
///
/// 1. Recovery marks *slots* (partitions of the keys) as *reportable*: ready to be sent to their owners. It marks a few
///    at a time, so that checks run in between.
/// 2. Replication sends the counters of those slots, or moves them to the live store if this node is the owner.
/// 3. Recovery drops each slot here once its owner has acknowledged it.
#[derive(Debug, Default)]
pub(crate) struct Staging {
    /// `None` until the log is read, and once recovery has finished.
    saved: Mutex<Option<SavedCounters>>,
    reportable: Mutex<SlotSet>,
    /// The slots that this boot has deleted from the live store, and logged as `Record::Forget`.
    forgotten: Mutex<SlotSet>,
}

#[derive(Debug)]
struct SavedCounters {
    store: Store,
    /// The times in `store` are log times, which continue across restarts: log time = `now` + `clock_offset`.
    clock_offset: Nanos,
}

impl Staging {
    pub(crate) fn fill(&self, store: Store, clock_offset: Nanos) {
        *self.saved.lock() = Some(SavedCounters {
            store,
            clock_offset,
        });
    }

    /// Exports the reportable slots among `slots`.
    pub(crate) fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let slots = slots.intersection(&self.reportable.lock());
        if let Some(saved) = &*self.saved.lock() {
            let log_time = now.saturating_add(saved.clock_offset);
            saved.store.export(log_time, &slots, out);
        }
    }

    /// Moves counters of the reportable slots among `slots` to `live`, and returns their number. Those that need a
    /// merge stay here, for example because `live` already has the key.
    pub(crate) fn move_to(&self, live: &Store, slots: &SlotSet) -> usize {
        let slots = slots.intersection(&self.reportable.lock());
        match &*self.saved.lock() {
            Some(saved) => live.restore_from(&saved.store, saved.clock_offset, &slots),
            None => 0,
        }
    }

    pub(crate) fn handle_forgotten(&self, slots: &SlotSet) {
        self.forgotten.lock().extend(slots);
    }

    /// Whether this boot has logged a `Record::Forget` for any of these slots. If so, a caller that restores their
    /// counters must log them again.
    ///
    /// Say that the log has counters for slot 7. This boot drops slot 7 from its live store because other nodes hold it,
    /// and logs `Forget`. Later it gets slot 7 back and restores the staged counters. After another crash, the replay
    /// would read those counters and then the `Forget`, and lose them.
    pub(crate) fn is_forgotten_in_log(&self, slots: &SlotSet) -> bool {
        !slots.intersection(&self.forgotten.lock()).is_empty()
    }

    pub(crate) fn mark_reportable(&self, slots: &SlotSet) {
        self.reportable.lock().extend(slots);
    }

    /// Drops the reportable slots that their owners have acknowledged. Returns how many remain.
    pub(crate) fn drop_acknowledged(&self, unacknowledged: &SlotSet) -> usize {
        let mut reportable = self.reportable.lock();
        if let Some(saved) = &*self.saved.lock() {
            saved.store.forget(&reportable.without(unacknowledged));
        }
        reportable.intersect(unacknowledged);
        reportable.len()
    }

    pub(crate) fn clear(&self) {
        *self.saved.lock() = None;
    }
}

/// The recovery status of this node and its peers, and the departures that they exchange.
#[derive(Debug)]
pub(crate) struct RecoveryStatuses {
    /// This node's status. Each outgoing replication stream watches it and sends its changes.
    pub(crate) own: watch::Sender<Status>,
    /// The peers that have sent a frame on their current replication stream.
    pub(crate) peers: Mutex<BTreeMap<NodeId, PeerRecovery>>,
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
    pub(crate) fn new(status: Status) -> Self {
        Self {
            own: watch::Sender::new(status),
            peers: Mutex::default(),
        }
    }

    /// Records a peer's status, and returns whether it contained new departures. They are not announced
    /// again: the node that recorded them has sent them to every member.
    pub(crate) fn handle_status(&self, peer: &NodeId, status: Status) -> bool {
        let peer_status = PeerRecovery {
            boot: status.boot,
            progress: status.progress,
            is_incomplete: status.is_incomplete,
        };
        let mut is_new = false;
        self.own.send_if_modified(|own| {
            is_new = merge(&mut own.departures, status.departures);
            // Keep the change, but do not notify the streams.
            false
        });
        self.peers.lock().insert(peer.clone(), peer_status);
        is_new
    }

    pub(crate) fn retain_peers(&self, is_member: impl Fn(&NodeId) -> bool) {
        self.peers.lock().retain(|node, _| is_member(node));
    }

    pub(crate) fn announce_departures(&self, mut departures: Vec<Departure>) {
        // A `lost_with` that is too long to encode cannot be cut: the omitted boots would pass for survivors, and the
        // only copy of some counts would be discarded. Dropping the departure at worst brings old counts back.
        departures.retain(|it| it.lost_with.len() <= MAX_LOST_WITH);
        self.own
            .send_if_modified(|own| merge(&mut own.departures, departures));
    }

    /// Sends this node's status if it has changed. [`PeerRecovery`] describes the arguments.
    pub(crate) fn announce(&self, progress: Progress, is_incomplete: bool) {
        self.own.send_if_modified(|own| {
            let is_new = (own.progress, own.is_incomplete) != (progress, is_incomplete);
            (own.progress, own.is_incomplete) = (progress, is_incomplete);
            is_new
        });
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

    pub(crate) fn departure_of(&self, boot: BootId) -> Option<Departure> {
        let own = self.own.borrow();
        own.departures.iter().find(|it| it.boot == boot).cloned()
    }
}

/// Keeps the latest departure of each boot, and of those the latest [`MAX_DEPARTURES`]. Returns whether any changed.
///
/// A departure applies to logs from before its `saved_before_ms`, so the latest one covers the most. On a tie, the one
/// with the shorter `lost_with` wins, because it knows of more survivors.
fn merge(known: &mut Vec<Departure>, more: Vec<Departure>) -> bool {
    let mut all: Vec<_> = known.iter().cloned().chain(more).collect();
    all.sort_by_key(|it| (it.boot, Reverse(it.saved_before_ms), it.lost_with.len()));
    all.dedup_by_key(|it| it.boot);
    all.sort_by_key(|it| Reverse(it.saved_before_ms));
    all.truncate(MAX_DEPARTURES);
    std::mem::replace(known, all) != *known
}
