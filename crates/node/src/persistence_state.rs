//! The state that persistence shares with replication and checks. It is a module of its own to avoid an import cycle.
//!
//! - [`Journal`]: changed counters that wait for the disk.
//! - [`Staging`]: counters that were read from the *log* on disk at startup.
//! - [`Exchange`]: each member's progress in restoring, and the *departures*: records that the
//!   cluster continued without a *boot* (one run of a process), which makes that boot's log stale.

mod journal;

use std::{cmp::Reverse, collections::BTreeMap};

use parking_lot::Mutex;
use tokio::sync::watch;
use tollgate_limit::{Nanos, NodeId, Series, SlotSet, Store};
use tollgate_wire::{
    identity::{BootId, Identity, Phase},
    replica::saved::{Departure, MAX_DEPARTURES, MAX_LOST_WITH, Progress, Record, Status},
};

pub(crate) use self::journal::{Journal, Selection};

/// Exists only on a node with persistence.
#[derive(Debug)]
pub(crate) struct PersistenceState {
    pub(crate) journal: Journal,
    pub(crate) staging: Staging,
    pub(crate) exchange: Exchange,
}

impl PersistenceState {
    pub(crate) fn save_departures(&self, now: Nanos) {
        let departures = self.exchange.own.borrow().departures.clone();
        self.journal
            .push(now, &Record::Departures(departures.into()));
    }
}

/// Saved counters that have not reached their owners. They stay apart from the live store because
/// they may be stale. Recovery *releases* a few *slots* (partitions of the keys) at a time,
/// replication reports those to their owners, and each is dropped here once it is acknowledged.
#[derive(Debug, Default)]
pub(crate) struct Staging {
    /// The counters, and the offset to add to this boot's time to get the log's, which continues
    /// across restarts. `None` until the log is read, and once recovery has reported everything.
    store: Mutex<Option<(Store, Nanos)>>,
    released: Mutex<SlotSet>,
    /// The slots that this boot has deleted from the live store, and logged as `Record::Forget`.
    forgotten: Mutex<SlotSet>,
}

impl Staging {
    pub(crate) fn fill(&self, store: Store, offset: Nanos) {
        *self.store.lock() = Some((store, offset));
    }

    /// Exports the released slots among `slots`.
    pub(crate) fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let slots = slots.common(&self.released.lock());
        if let Some((store, offset)) = &*self.store.lock() {
            store.export(now.saturating_add(*offset), &slots, out);
        }
    }

    /// Moves those counters of the released slots among `slots` that need no merging. Returns their number.
    pub(crate) fn move_to(&self, live: &Store, slots: &SlotSet) -> usize {
        let slots = slots.common(&self.released.lock());
        match &*self.store.lock() {
            Some((store, offset)) => live.move_from(store, *offset, &slots),
            None => 0,
        }
    }

    pub(crate) fn handle_forgotten(&self, slots: &SlotSet) {
        self.forgotten.lock().extend(slots);
    }

    /// Whether a `Record::Forget` cancels the saved counters of any of these slots. If so, a caller
    /// that restores them must log them again, or the next restart would lose them.
    pub(crate) fn is_forgotten_in_log(&self, slots: &SlotSet) -> bool {
        !slots.common(&self.forgotten.lock()).is_empty()
    }

    pub(crate) fn release(&self, slots: &SlotSet) {
        self.released.lock().extend(slots);
    }

    /// Drops the released slots that their owners have acknowledged. Returns how many remain.
    pub(crate) fn drop_acknowledged(&self, unacknowledged: &SlotSet) -> usize {
        let mut released = self.released.lock();
        if let Some((store, _)) = &*self.store.lock() {
            store.forget(&released.without(unacknowledged));
        }
        released.intersect(unacknowledged);
        released.len()
    }

    pub(crate) fn clear(&self) {
        *self.store.lock() = None;
    }
}

/// The recovery status of this node and its peers, and the departures that they exchange.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// This node's status. Each outgoing replication stream watches it and sends its changes.
    pub(crate) own: watch::Sender<Status>,
    /// The peers that have sent a frame on their current replication stream.
    pub(crate) peers: Mutex<BTreeMap<NodeId, PeerStatus>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerStatus {
    pub(crate) boot: BootId,
    pub(crate) progress: Progress,
    pub(crate) is_incomplete: bool,
}

impl Exchange {
    pub(crate) fn new(status: Status) -> Self {
        Self {
            own: watch::Sender::new(status),
            peers: Mutex::default(),
        }
    }

    /// Records a peer's status, and returns whether it contained new departures. They are not announced
    /// again: the node that recorded them has sent them to every member.
    pub(crate) fn handle_status(&self, peer: &NodeId, status: Status) -> bool {
        let peer_status = PeerStatus {
            boot: status.boot,
            progress: status.progress,
            is_incomplete: status.is_incomplete,
        };
        let mut is_new = false;
        self.own.send_if_modified(|own| {
            is_new = merge(&mut own.departures, status.departures);
            false
        });
        self.peers.lock().insert(peer.clone(), peer_status);
        is_new
    }

    pub(crate) fn announce_departures(&self, mut departures: Vec<Departure>) {
        // `lost_with` lists the boots lost at the same time. A longer list cannot be encoded.
        departures.retain(|it| it.lost_with.len() <= MAX_LOST_WITH);
        self.own
            .send_if_modified(|own| merge(&mut own.departures, departures));
    }

    /// Sends this node's status if it has changed. `is_incomplete` means that the cluster may still lack saved state.
    pub(crate) fn announce(&self, progress: Progress, is_incomplete: bool) {
        self.own.send_if_modified(|own| {
            let is_new = (own.progress, own.is_incomplete) != (progress, is_incomplete);
            (own.progress, own.is_incomplete) = (progress, is_incomplete);
            is_new
        });
    }

    /// Whether this node or a peer has saved counters that have not reached their owners.
    pub(crate) fn is_any_restoring(&self) -> bool {
        let own = self.own.borrow().progress;
        let peers = self.peers.lock();
        own == Progress::Restoring || peers.values().any(|it| it.progress == Progress::Restoring)
    }

    /// Whether this boot of `member`, which may be this node, has restored its saved counters.
    pub(crate) fn has_restored(&self, member: &Identity) -> bool {
        let own = self.own.borrow();
        let (boot, progress) = (own.boot, own.progress);
        drop(own);
        let peer = self.peers.lock().get(&member.node).copied();
        peer.map_or((boot, progress), |it| (it.boot, it.progress))
            == (member.boot, Progress::Restored)
    }

    /// Whether one of these members is restoring, or is joining and has not sent its status yet.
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
fn merge(known: &mut Vec<Departure>, more: Vec<Departure>) -> bool {
    let mut all: Vec<_> = known.iter().cloned().chain(more).collect();
    all.sort_by_key(|it| (it.boot, Reverse(it.saved_before_ms), it.lost_with.len()));
    all.dedup_by_key(|it| it.boot);
    all.sort_by_key(|it| Reverse(it.saved_before_ms));
    all.truncate(MAX_DEPARTURES);
    std::mem::replace(known, all) != *known
}
