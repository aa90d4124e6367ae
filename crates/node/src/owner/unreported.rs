//! Tracks the *slots* (partitions of the keys) in which this node has counts that the slot's owner has not seen.
//!
//! When an owner does not respond, the node with the slot's replica charges that replica. If that node does not respond
//! either, the node that received the check charges a local *fallback counter*. Both kinds of count must reach the
//! owner later, in a *report*.
//!
//! This file decides when a slot becomes *due*, which means that it may be reported. [`ReportScheduler`] does the rest.
//! It keeps a slot due until the owner has acknowledged the report, and sends nothing while the owner is known to be
//! unresponsive.
//!
//! Reporting leaves a replica as it is, so a charge on a replica is due at once. But reporting empties a fallback
//! counter. If that happened during the outage, the counter would admit the whole limit again. So these charges wait:
//!
//! - An ordinary fallback charge waits for one to two *periods* of about a second. Say that the owner crashes, and one
//!   check times out and falls back. A single timeout does not mark the owner as unresponsive, so a report would go out
//!   at once and empty the counter. A period later, further timeouts have marked the owner. The slot then becomes due,
//!   but the scheduler holds the report back, and the counter keeps its count.
//! - A fallback charge that was made because this node is in a minority of the cluster waits until the majority
//!   returns.
//!
//! Invariant: a slot is recorded before the response to its first charge is sent. It stays recorded until the owner has
//! acknowledged the charge, or this node has become the owner.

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
    /// A bitmap, shared with the scheduler, in which a slot is marked when it becomes due.
    due: Arc<UnreportedSlots>,
    /// A second such bitmap, for due slots whose next report skips the usual interval between reports.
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

    /// Removes the slots with minority charges from those of a report, which would reset their fallback counters. Such
    /// a slot can be in a report because of its other charges.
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

    /// Returns the due slots if they have changed since the last call. The caller must ensure that this node keeps its
    /// replicas of those slots, because the reports are read from the replicas.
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

    /// Whether no slot is due or waits for a period to end. A leaving node waits for this. Minority charges are ignored
    /// until they become due, which [`flush`](Self::flush) brings about.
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
