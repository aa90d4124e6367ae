//! Tracks the *slots* (partitions of the keys) in which this node has counts that the slot's owner has not seen.
//!
//! When an owner does not respond, the node with the slot's replica charges that replica. If that node does not respond
//! either, the node that received the check charges a local *fallback counter*. The owner needs these counts later.
//! A slot is *due* from when they may be reported until the owner acknowledges them. [`ReportScheduler`] schedules the
//! reports of due slots, and holds them back while the owner is known to be unresponsive.
//!
//! A report resets a fallback counter, so it must not be sent while that counter still enforces the limit:
//!
//! - A charge on a replica is due at once.
//! - A fallback charge is due after one to two *periods* of about a second. Say that an owner crashes and the first
//!   check falls back at 0.3 s. One timeout does not mark the owner as unresponsive, but the further ones until 2 s do.
//! - A fallback charge made because this node is in a minority of the cluster is due when the majority returns.
//!
//! Invariant: a slot is recorded before the response to its first charge is sent, and stays recorded
//! until the owner has acknowledged the charge or this node has become the owner.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tollgate_cluster::{ReportScheduler, UnreportedSlots};
use tollgate_limit::{SlotId, SlotSet};

#[derive(Debug)]
pub(crate) struct Unreported {
    /// Locked by checks, so it is only held briefly.
    slots: Mutex<Slots>,
    /// Locked while a report is built. Checks never lock it: they set its lock-free inputs `due` and `urgent`.
    reports: Mutex<ReportScheduler>,
    due: Arc<UnreportedSlots>,
    /// Due slots whose next report skips the usual interval between reports.
    urgent: Arc<UnreportedSlots>,
}

#[derive(Debug, Default)]
struct Slots {
    fallback: RecentSlots,
    /// The slots with fallback charges that wait for the majority to return.
    in_minority: SlotSet,
    /// The slots whose replica this node has charged, until that replica is dropped.
    replica_charged: SlotSet,
    /// The last result of [`Unreported::poll_due_slots`].
    last_polled: SlotSet,
}

/// The slots with fallback charges that are too recent to be due.
#[derive(Debug, Default)]
struct RecentSlots {
    this_period: SlotSet,
    last_period: SlotSet,
}

impl RecentSlots {
    /// Ends a period, and moves the slots of the period before it to `due`.
    fn advance(&mut self, due: &UnreportedSlots) {
        due.mark_all(&self.last_period);
        self.last_period = std::mem::take(&mut self.this_period);
    }

    const fn is_empty(&self) -> bool {
        self.this_period.is_empty() && self.last_period.is_empty()
    }

    fn all(&self) -> SlotSet {
        let mut all = self.this_period.clone();
        all.extend(&self.last_period);
        all
    }
}

impl Unreported {
    pub(super) fn new() -> Self {
        let reports = ReportScheduler::new();
        Self {
            slots: Mutex::default(),
            due: reports.due_marks(),
            urgent: reports.urgent_marks(),
            reports: Mutex::new(reports),
        }
    }

    /// Records that this node has charged its replica of these slots, or is about to.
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

    pub(super) fn handle_replicas_dropped(&self, dropped: &SlotSet) {
        self.slots.lock().replica_charged.subtract(dropped);
    }

    pub(crate) fn record_fallback_charge(&self, slot: SlotId) {
        self.slots.lock().fallback.this_period.insert(slot);
    }

    /// Records the charge of a fallback counter that must keep counting while this node is in a minority.
    pub(crate) fn record_minority_charge(&self, slot: SlotId) {
        self.slots.lock().in_minority.insert(slot);
    }

    /// Removes the slots with minority charges from a set, since a report would reset their fallback counters.
    pub(crate) fn without_minority_slots(&self, mut slots: SlotSet) -> SlotSet {
        slots.subtract(&self.slots.lock().in_minority);
        slots
    }

    /// Makes the slots with minority charges due.
    pub(crate) fn release_minority_slots(&self) {
        let mut slots = self.slots.lock();
        if !slots.in_minority.is_empty() {
            self.due.mark_all(&std::mem::take(&mut slots.in_minority));
        }
    }

    /// Ends a period, which makes the fallback charges of the period before it due.
    pub(crate) fn advance_period(&self) {
        // They are marked under the lock, so that another thread finds each slot in at least one set.
        self.slots.lock().fallback.advance(&self.due);
    }

    pub(crate) fn mark_due(&self, slots: &SlotSet) {
        self.due.mark_all(slots);
    }

    /// Makes every slot with unreported counts due and lifts the interval between reports, as this node is leaving.
    pub(crate) fn flush(&self) {
        self.release_minority_slots();
        // End both the last period and this one.
        self.advance_period();
        self.advance_period();
        self.reports().clear_throttle();
    }

    /// Returns the due slots if they have changed since the last call. The caller must keep their replicas from being
    /// dropped.
    pub(crate) fn poll_due_slots(&self) -> Option<SlotSet> {
        let due = self.reports().unreported_slots();
        let mut slots = self.slots.lock();
        if slots.last_polled == due {
            return None;
        }
        slots.last_polled.clone_from(&due);
        Some(due)
    }

    /// Locks the schedule of reports, which has the due slots.
    pub(crate) fn reports(&self) -> MutexGuard<'_, ReportScheduler> {
        self.reports.lock()
    }

    /// Whether no slot is due or waits for a period to end. Minority charges are not considered.
    pub(crate) fn is_empty(&self) -> bool {
        // The recent slots are read first, so that a slot that becomes due meanwhile is not missed.
        let has_recent_slots = !self.slots.lock().fallback.is_empty();
        !has_recent_slots && self.reports().is_all_acknowledged()
    }

    /// The number of slots that are due or wait for a period to end.
    pub(super) fn pending_slot_count(&self) -> usize {
        // The recent slots are read first, as in `is_empty`.
        let mut pending = self.slots.lock().fallback.all();
        pending.extend(&self.reports().unreported_slots());
        pending.len()
    }
}
