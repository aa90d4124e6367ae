//! Holds the state that persistence shares with replication and with the check path.
//!
//! That is the changed counters on their way to the disk, the saved counters on their way back after a restart
//! ([`Staging`]), and the progress of each member's restart.

mod journal;
mod status_exchange;

use parking_lot::Mutex;
use tollgate_cluster::sabotage::NodeMutant;
use tollgate_limit::{Nanos, Series, SlotSet};
use tollgate_store::Store;
use tollgate_wire::replica::saved::Record;

pub(crate) use self::{
    journal::Journal,
    status_exchange::{PeerRecovery, RecoveryStatuses},
};

/// Exists only on a node with persistence.
#[derive(Debug)]
pub(crate) struct PersistenceState {
    /// Changed counters on their way to the log on disk.
    pub(crate) journal: Journal,
    /// After a restart, the saved counters on their way from that log to their owners.
    pub(crate) staging: Staging,
    /// How far each member is with restoring its saved counters.
    pub(crate) recovery: RecoveryStatuses,
}

impl PersistenceState {
    /// Saves the known *departures*, replacing the previous list. A departure records that the cluster kept running
    /// after some node stopped. That node is sent the record when it returns, and learns that its counters are stale.
    pub(crate) fn save_departures(&self, now: Nanos) {
        let record = Record::Departures(self.recovery.departures().into());
        self.journal.push(now, &record);
    }

    /// Saves the current time, from which the next start measures its downtime. Any record has a timestamp.
    pub(crate) fn save_timestamp(&self, now: Nanos) {
        self.save_departures(now);
    }
}

/// Holds the counters that a restarted node has read from disk, until they have reached their current owners.
///
/// They stay apart from the live store because they may be stale: another node may have taken over a key and reset it.
/// Each slot that is worth restoring leaves in three steps:
///
/// 1. Recovery calls [`Staging::release`], for a few slots at a time so that checks run in between.
/// 2. Replication sends the slot's counters to their owner ([`Staging::export`]). If this node is the owner, it moves
///    them to the live store instead ([`Staging::move_to`]).
/// 3. Recovery calls [`Staging::drop_acknowledged`] once the owner has them.
#[derive(Debug, Default)]
pub(crate) struct Staging {
    /// `None` until the log is read, and once recovery has finished.
    saved: Mutex<Option<SavedCounters>>,
    /// The slots that replication may send, and that their owners have not acknowledged yet.
    released: Mutex<SlotSet>,
    /// The slots that this process has deleted from the live store, and logged as `Record::Forget`.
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

    /// Exports the released slots among `slots`.
    pub(crate) fn export(&self, now: Nanos, slots: &SlotSet, out: &mut Vec<Series>) {
        let slots = slots.intersection(&self.released.lock());
        if let Some(saved) = &*self.saved.lock() {
            let log_time = now.saturating_add(saved.clock_offset);
            if !NodeMutant::RestoreLosesCounts.is_active() {
                saved.store.export(log_time, &slots, out);
            }
        }
    }

    /// Moves counters of the released slots among `slots` to `live`, and returns their number. Those that need a
    /// merge stay here, for example because `live` already has the key. [`Self::export`] still returns those.
    pub(crate) fn move_to(&self, live: &Store, slots: &SlotSet) -> usize {
        let slots = slots.intersection(&self.released.lock());
        match &*self.saved.lock() {
            Some(saved) if !NodeMutant::RestoreLosesCounts.is_active() => {
                live.restore_from(&saved.store, saved.clock_offset, &slots)
            }
            Some(_) | None => 0,
        }
    }

    pub(crate) fn handle_forgotten(&self, slots: &SlotSet) {
        self.forgotten.lock().extend(slots);
    }

    /// Whether this process has logged a `Record::Forget` for any of these slots. If so, a caller that restores their
    /// counters must log them again.
    ///
    /// Say that the log has counters for slot 7. This process drops slot 7 from its live store because other nodes hold
    /// it, and logs `Forget`. Later it gets slot 7 back and restores the staged counters. After another crash, the
    /// replay would read those counters and then the `Forget`, and lose them.
    pub(crate) fn is_forgotten_in_log(&self, slots: &SlotSet) -> bool {
        !slots.intersection(&self.forgotten.lock()).is_empty()
    }

    pub(crate) fn release(&self, slots: &SlotSet) {
        self.released.lock().extend(slots);
    }

    /// Drops the released slots, except for those that are still `unacknowledged`. Returns how many remain.
    pub(crate) fn drop_acknowledged(&self, unacknowledged: &SlotSet) -> usize {
        let mut released = self.released.lock();
        if let Some(saved) = &*self.saved.lock() {
            saved.store.forget(&released.without(unacknowledged));
        }
        released.intersect(unacknowledged);
        released.len()
    }

    pub(crate) fn clear(&self) {
        *self.saved.lock() = None;
    }
}
