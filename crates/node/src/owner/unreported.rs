//! Tracks the *slots* (partitions of the keys) in which this node has counts that the slot's owner has not seen.
//!
//! When an owner does not respond, the node with the slot's replica charges that replica. If that node does not respond
//! either, the node that received the check charges a *share*: a local counter with all or part of the limit. The owner
//! needs these counts later. A slot is *due* from when they may be reported until the owner acknowledges them.
//! [`ReportScheduler`] schedules the reports of due slots, and holds them back while the owner is known to be unresponsive.
//!
//! - A charge on a replica is due at once.
//! - A charge on a share is due after one to two *periods* of about a second. A report resets the share, so it must not
//!   be sent while the share still enforces the limit. Say that an owner crashes and the first check falls back at
//!   0.3 s. One timeout does not mark the owner as unresponsive, but the further ones until 2 s do.
//! - A share that was charged because this node is in a minority of the cluster is due when the majority returns.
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
    // Slots with shares that are not due yet, by when they were charged.
    this_period: SlotSet,
    last_period: SlotSet,
    in_minority: SlotSet,
    /// The slots whose replica this node has charged, until that replica is dropped.
    replica_charged: SlotSet,
    /// The last result of [`Unreported::poll_pinned`].
    pinned: SlotSet,
}

impl Slots {
    const fn has_waiting_shares(&self) -> bool {
        !(self.this_period.is_empty() && self.last_period.is_empty())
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
        self.slots.lock().this_period.insert(slot);
    }

    /// Records the charge of a share that must keep counting while this node is in a minority.
    pub(crate) fn record_minority_charge(&self, slot: SlotId) {
        self.slots.lock().in_minority.insert(slot);
    }

    /// Removes the slots with minority shares from a set, since reporting those shares would reset them.
    pub(crate) fn without_minority_shares(&self, mut slots: SlotSet) -> SlotSet {
        slots.subtract(&self.slots.lock().in_minority);
        slots
    }

    /// Makes the slots with minority shares due.
    pub(crate) fn release_minority_shares(&self) {
        let mut slots = self.slots.lock();
        if !slots.in_minority.is_empty() {
            self.due.mark_all(&std::mem::take(&mut slots.in_minority));
        }
    }

    /// Ends a period, which makes the shares of the period before it due.
    pub(crate) fn advance_period(&self) {
        let mut slots = self.slots.lock();
        if slots.has_waiting_shares() {
            // Marked under the lock, so that a reader finds each slot in at least one set.
            self.due.mark_all(&slots.last_period);
            slots.last_period = std::mem::take(&mut slots.this_period);
        }
    }

    pub(crate) fn mark_due(&self, slots: &SlotSet) {
        self.due.mark_all(slots);
    }

    /// Makes every slot with unreported counts due and lifts the interval between reports, as this node is leaving.
    pub(crate) fn flush(&self) {
        self.release_minority_shares();
        self.advance_period();
        self.advance_period();
        self.reports().clear_throttle();
    }

    /// Returns the due slots if they have changed since the last call. The caller *pins* their replicas, that is, keeps
    /// them from being dropped with their unreported counts.
    pub(crate) fn poll_pinned(&self) -> Option<SlotSet> {
        let due = self.reports().unreported_slots();
        let mut slots = self.slots.lock();
        (slots.pinned != due).then(|| {
            slots.pinned.clone_from(&due);
            due
        })
    }

    /// Locks the schedule of reports, which has the due slots.
    pub(crate) fn reports(&self) -> MutexGuard<'_, ReportScheduler> {
        self.reports.lock()
    }

    /// Whether no slot is due or waits for a period to end. Minority shares are not considered.
    pub(crate) fn is_empty(&self) -> bool {
        // Shares are read first, so that a slot that becomes due meanwhile is not missed.
        let has_waiting_shares = self.slots.lock().has_waiting_shares();
        !has_waiting_shares && self.reports().is_all_acknowledged()
    }

    /// The number of slots that are due or wait for a period to end.
    pub(super) fn len(&self) -> usize {
        // Shares are read first, as in `is_empty`.
        let slots = self.slots.lock();
        let mut all = slots.this_period.clone();
        all.extend(&slots.last_period);
        drop(slots);
        all.extend(&self.reports().unreported_slots());
        all.len()
    }
}
