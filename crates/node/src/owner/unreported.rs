//! Tracks the *slots* (partitions of the keys) in which this node has counts that the slot's owner has not seen.
//!
//! When an owner does not respond, this node charges its replica of the slot, or a *share* (a local fallback counter).
//! The owner needs those counts later. [`Reports`] chooses when and to whom this node reports the `due` slots.
//!
//! A replica charge is `due` at once. A report resets a share, which must keep counting while the
//! owner is unresponsive. So a share charge waits one or two *periods*, in which this node can
//! detect an unresponsive owner. [`Unreported::advance_period`] ends a period, about once a second.
//! A slot's states can overlap:
//!
//! | State | Entered when | Left when |
//! | --- | --- | --- |
//! | `recent` | a fallback share is charged | the period ends: it becomes `aged` |
//! | `aged` | the period of the charge ends | the next period ends: it becomes `due` |
//! | `minority` | a share is charged for lack of a majority | the majority returns: it becomes `due` |
//! | `due` | the replica is charged, or as above | the owner acknowledges a report, or this node is the owner |
//! | `urgent` | a replica charge is rolled back | the next report, which skips the usual interval |
//! | `pinned` | a period ends while the slot is `due` | a period ends while it is not |
//! | `replica_charged` | the replica is charged | the replica is dropped |
//!
//! Dropping a replica would lose its unreported counts, so the handoff state machine keeps those of `pinned` slots.
//!
//! Invariant: a slot is recorded before the response to its first charge is sent, and stays recorded
//! until the owner has acknowledged the charge or this node has become the owner.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tollgate_cluster::{OwedSlots, Reports};
use tollgate_limit::{SlotId, SlotSet};

#[derive(Debug)]
pub(crate) struct Unreported {
    /// Locked by checks, so it is only held briefly.
    slots: Mutex<Slots>,
    /// Held while a report is built. Checks never lock it: they mark its lock-free inputs `due` and
    /// `urgent`. [`Reports`] calls due slots `marked` or `owed`, and urgent ones `hurried`.
    reports: Mutex<Reports>,
    due: Arc<OwedSlots>,
    urgent: Arc<OwedSlots>,
}

#[derive(Debug, Default)]
struct Slots {
    recent: SlotSet,
    aged: SlotSet,
    minority: SlotSet,
    pinned: SlotSet,
    replica_charged: SlotSet,
}

impl Slots {
    const fn has_waiting_shares(&self) -> bool {
        !(self.recent.is_empty() && self.aged.is_empty())
    }
}

impl Unreported {
    pub(super) fn new() -> Self {
        let reports = Reports::new();
        Self {
            slots: Mutex::default(),
            due: reports.marked(),
            urgent: reports.hurried(),
            reports: Mutex::new(reports),
        }
    }

    /// Records that this node has charged these slots, or is about to, without holding them.
    pub(crate) fn record_replica_charges(&self, charged: impl IntoIterator<Item = SlotId>) {
        let mut slots = self.slots.lock();
        for slot in charged {
            slots.replica_charged.insert(slot);
            self.due.mark(slot);
        }
    }

    /// Records that this node has rolled back a charge on its replica, which is reported at once.
    pub(crate) fn record_replica_rollback(&self, slot: SlotId) {
        self.record_replica_charges([slot]);
        self.urgent.mark(slot);
    }

    /// Whether this node's replica of a slot has charges of its own. No other node can roll them back.
    pub(crate) fn has_replica_charges(&self, slot: SlotId) -> bool {
        self.slots.lock().replica_charged.contains(slot)
    }

    pub(super) fn handle_forgotten(&self, forgotten: &SlotSet) {
        self.slots.lock().replica_charged.subtract(forgotten);
    }

    pub(crate) fn record_share(&self, slot: SlotId) {
        self.slots.lock().recent.insert(slot);
    }

    /// Records the charge of a share that must keep counting while this node is in a minority.
    pub(crate) fn record_minority_share(&self, slot: SlotId) {
        self.slots.lock().minority.insert(slot);
    }

    /// Removes the `minority` slots from a set, since reporting their shares would reset them.
    pub(crate) fn without_minority_shares(&self, mut slots: SlotSet) -> SlotSet {
        slots.subtract(&self.slots.lock().minority);
        slots
    }

    /// Makes the `minority` slots `due`.
    pub(crate) fn release_minority_shares(&self) {
        let mut slots = self.slots.lock();
        if !slots.minority.is_empty() {
            self.due.mark_all(&std::mem::take(&mut slots.minority));
        }
    }

    /// Makes `aged` slots `due`, and `recent` slots `aged`.
    pub(crate) fn advance_period(&self) {
        let mut slots = self.slots.lock();
        if slots.has_waiting_shares() {
            // Marked under the lock, so that a reader finds each slot in at least one state.
            self.due.mark_all(&slots.aged);
            slots.aged = std::mem::take(&mut slots.recent);
        }
    }

    pub(crate) fn mark_due(&self, slots: &SlotSet) {
        self.due.mark_all(slots);
    }

    /// Makes every slot with unreported counts `due` and lifts the interval between reports, as this node is leaving.
    pub(crate) fn flush(&self) {
        self.release_minority_shares();
        self.advance_period();
        self.advance_period();
        self.reports().rest_no_more();
    }

    /// Sets `pinned` to the `due` slots. Returns the new set if it has changed.
    pub(crate) fn poll_pinned(&self) -> Option<SlotSet> {
        let due = self.reports().owed_slots();
        let mut slots = self.slots.lock();
        (slots.pinned != due).then(|| {
            slots.pinned.clone_from(&due);
            due
        })
    }

    /// Locks the schedule of reports, which has the `due` slots.
    pub(crate) fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock()
    }

    /// Whether no slot is `recent`, `aged` or `due`.
    pub(crate) fn is_empty(&self) -> bool {
        // Shares are read first, so that a slot that becomes due meanwhile is not missed.
        let has_waiting_shares = self.slots.lock().has_waiting_shares();
        !has_waiting_shares && self.reports().is_settled()
    }

    /// The number of slots that are `recent`, `aged` or `due`.
    pub(super) fn len(&self) -> usize {
        // Shares are read first, as in `is_empty`.
        let slots = self.slots.lock();
        let mut all = slots.recent.clone();
        all.extend(&slots.aged);
        drop(slots);
        all.extend(&self.reports().owed_slots());
        all.len()
    }
}
