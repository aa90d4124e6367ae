//! Tracks the slots in which this node has counts that the slot's owner has not seen.
//!
//! Charges on a replica or on a fallback counter must reach the owner later, in a *backfill*.
//!
//! This file decides when a slot becomes *due*, which means that it may be backfilled. [`BackfillScheduler`] does the rest.
//! It keeps a slot due until the owner has acknowledged the backfill, and sends nothing while the owner is known to be
//! unresponsive.
//!
//! Backfilling leaves a replica as it is, so a charge on a replica is due at once. But backfilling empties a fallback
//! counter. If that happened during the outage, the counter would admit the whole limit again. So these charges wait:
//!
//! - An ordinary fallback charge waits for one to two *periods* of about a second. Say that the owner crashes, and one
//!   check times out and falls back. A single timeout does not mark the owner as unresponsive, so without the wait a
//!   backfill would empty the counter at once. A period later, further timeouts have marked the owner. The slot then
//!   becomes due, but the scheduler holds the backfill back, and the counter keeps its count. The wait ends
//!   early if this node decides the slot itself again, as after a pause.
//! - A fallback charge that was made because this node is in a minority of the cluster waits until the majority
//!   returns.
//!
//! Invariant: a slot is recorded before the response to its first charge is sent. It stays recorded until the owner has
//! acknowledged the charge, or this node has become the owner.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tollgate_cluster::{BackfillScheduler, OwedSlots};
use tollgate_limit::{SlotId, SlotSet};

#[derive(Debug)]
pub(crate) struct OwedCounts {
    /// Locked by checks, so it is only held briefly.
    slots: Mutex<Slots>,
    /// Locked while a backfill is built. Checks never lock it: they set its lock-free inputs `due` and `urgent`.
    backfills: Mutex<BackfillScheduler>,
    /// A bitmap, shared with the scheduler, in which a slot is marked when it becomes due.
    due: Arc<OwedSlots>,
    /// A second such bitmap, for due slots whose next backfill skips the usual interval between backfills.
    urgent: Arc<OwedSlots>,
}

#[derive(Debug, Default)]
struct Slots {
    /// The slots with fallback charges in the current period and in the one before it, which are not due yet.
    this_period: SlotSet,
    last_period: SlotSet,
    /// The slots with fallback charges that wait for the majority to return.
    in_minority: SlotSet,
    /// The slots whose replica this node has charged, until that replica is dropped.
    replica_charged: SlotSet,
    /// The last result of [`OwedCounts::poll_due_slots`].
    last_polled: SlotSet,
}

impl OwedCounts {
    pub(super) fn new() -> Self {
        let backfills = BackfillScheduler::new();
        Self {
            slots: Mutex::default(),
            due: backfills.due_marks(),
            urgent: backfills.urgent_marks(),
            backfills: Mutex::new(backfills),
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

    /// Records that this node has rolled back a charge on its replica, which is backfilled at once.
    pub(crate) fn record_replica_rollback(&self, slot: SlotId) {
        self.record_replica_charges([slot]);
        self.urgent.mark(slot);
    }

    /// Whether this node has charged its replica of a slot. If so, it must apply the rollbacks of those charges itself.
    pub(crate) fn has_replica_charges(&self, slot: SlotId) -> bool {
        self.slots.lock().replica_charged.contains(slot)
    }

    pub(super) fn handle_replicas_dropped(&self, dropped: &SlotSet) {
        self.slots.lock().replica_charged.subtract(dropped);
    }

    pub(crate) fn record_fallback_charge(&self, slot: SlotId) {
        self.slots.lock().this_period.insert(slot);
    }

    /// Records the charge of a fallback counter that must keep counting while this node is in a minority.
    pub(crate) fn record_minority_charge(&self, slot: SlotId) {
        self.slots.lock().in_minority.insert(slot);
    }

    /// The slots of a backfill whose fallback counters it may empty: those without minority charges. A slot with minority
    /// charges can be in a backfill because of its other charges.
    pub(crate) fn without_minority_slots(&self, mut slots: SlotSet) -> SlotSet {
        slots.subtract(&self.slots.lock().in_minority);
        slots
    }

    /// Makes the fallback charges due that have waited long enough. Called once a period.
    pub(crate) fn review(&self, is_minority: bool) {
        if !is_minority {
            self.release_minority_slots();
        }
        self.advance_period();
    }

    /// Makes the slots with minority charges due.
    fn release_minority_slots(&self) {
        let mut slots = self.slots.lock();
        if !slots.in_minority.is_empty() {
            self.due.mark_all(&std::mem::take(&mut slots.in_minority));
        }
    }

    /// Ends a period, which makes the fallback charges of the period before it due.
    fn advance_period(&self) {
        // They are marked under the lock, so that another thread finds each slot in at least one set.
        let mut slots = self.slots.lock();
        self.due.mark_all(&slots.last_period);
        slots.last_period = std::mem::take(&mut slots.this_period);
    }

    /// Makes the ordinary fallback charges due at once in the slots whose checks no longer fall back.
    pub(crate) fn release_decided_slots(&self, is_decided_here: impl Fn(SlotId) -> bool) {
        let recent = self.recent_slots();
        let decided = SlotSet::from_iter(recent.iter().filter(|slot| is_decided_here(*slot)));
        if !decided.is_empty() {
            let mut slots = self.slots.lock();
            self.due.mark_all(&decided);
            self.urgent.mark_all(&decided);
            slots.this_period.subtract(&decided);
            slots.last_period.subtract(&decided);
        }
    }

    /// Makes slots due again that did not fit into a backfill.
    pub(crate) fn mark_due(&self, slots: &SlotSet) {
        self.due.mark_all(slots);
    }

    /// Makes every slot with owed counts due and lifts the interval between backfills, as this node is leaving.
    pub(crate) fn flush(&self) {
        self.release_minority_slots();
        // End both the last period and this one.
        self.advance_period();
        self.advance_period();
        self.backfills().clear_throttle();
    }

    /// Returns the due slots if they have changed since the last call. The caller must ensure that this node keeps its
    /// replicas of those slots, because a backfill reads the charges from them.
    pub(crate) fn poll_due_slots(&self) -> Option<SlotSet> {
        let due = self.backfills().owed_slots();
        let mut slots = self.slots.lock();
        if slots.last_polled == due {
            return None;
        }
        slots.last_polled.clone_from(&due);
        Some(due)
    }

    /// Locks the schedule of backfills, which has the due slots.
    pub(crate) fn backfills(&self) -> MutexGuard<'_, BackfillScheduler> {
        self.backfills.lock()
    }

    /// Whether no slot is due or waits for a period to end. A leaving node waits for this. Minority charges are ignored
    /// until they become due, which [`flush`](Self::flush) brings about.
    pub(crate) fn is_empty(&self) -> bool {
        // The recent slots are read first, so that a slot that becomes due meanwhile is not missed.
        let slots = self.slots.lock();
        let has_recent_slots = !slots.this_period.is_empty() || !slots.last_period.is_empty();
        drop(slots);
        !has_recent_slots && self.backfills().is_all_acknowledged()
    }

    /// Whether the slot has counts that its owner has not acknowledged, due or not.
    pub(crate) fn includes(&self, slot: SlotId) -> bool {
        // The waiting slots are read first, as in `is_empty`.
        let slots = self.slots.lock();
        let waiting = [&slots.this_period, &slots.last_period, &slots.in_minority];
        let is_waiting = waiting.iter().any(|set| set.contains(slot));
        drop(slots);
        is_waiting || self.backfills().is_owed(slot)
    }

    /// The number of slots that are due or wait for a period to end.
    pub(super) fn pending_slot_count(&self) -> usize {
        // The recent slots are read first, as in `is_empty`.
        let mut pending = self.recent_slots();
        pending.extend(&self.backfills().owed_slots());
        pending.len()
    }

    /// The slots that wait for a period to end.
    fn recent_slots(&self) -> SlotSet {
        let slots = self.slots.lock();
        let mut recent = slots.this_period.clone();
        recent.extend(&slots.last_period);
        recent
    }
}
