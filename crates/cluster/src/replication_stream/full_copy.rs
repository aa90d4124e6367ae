//! Tracks how much a follower has been sent of each slot.
//!
//! This decides what the follower is sent next. It also decides the size of a handoff, which must first send every
//! count that the follower lacks.
//!
//! A subscribed slot is in one of three states:
//!
//! | State | Meaning | A handoff sends |
//! | --- | --- | --- |
//! | in `needs_copy` | the slot is new, or a change was dropped, so a full copy is scheduled | all counters |
//! | in `in_sync` | the full copy and every later change are sent or queued | the latest changes |
//! | in neither set | a handoff is queued, and the follower may lack earlier changes | all counters |
//!
//! The third state schedules no copy, because the handoff will do that job. The state ends with the handoff: the slot
//! is in sync if the handoff is sent, and needs a copy if the handoff is cancelled.

use tollgate_limit::{SlotId, SlotSet};
use tollgate_store::Store;

/// The other sets are subsets of `subscribed`.
#[derive(Debug, Default)]
pub(super) struct Progress {
    subscribed: SlotSet,
    needs_copy: SlotSet,
    in_sync: SlotSet,
    /// Slots that were copied while they were *closed*: this node was not deciding their checks. This mark is
    /// independent of the three states.
    ///
    /// Say that this node is a slot's new owner, and still awaits the counters from the old owner. A follower already
    /// subscribes, and its copy lacks those counters. So the copy is repeated once the slot opens.
    copied_while_closed: SlotSet,
    /// The store's count of openings when `copied_while_closed` was last compared with it.
    seen_openings: u64,
}

impl Progress {
    pub(super) const fn needs_copy(&self) -> &SlotSet {
        &self.needs_copy
    }

    pub(super) const fn in_sync(&self) -> &SlotSet {
        &self.in_sync
    }

    /// Whether the slot's changes must be sent. They need not be if a full copy is scheduled, which will include them.
    /// The caller does not ask about a slot whose handoff is queued.
    pub(super) fn wants_changes(&self, slot: SlotId) -> bool {
        self.subscribed.contains(slot) && !self.needs_copy.contains(slot)
    }

    pub(super) fn subscribe(&mut self, slots: &SlotSet) {
        self.needs_copy.extend(&slots.without(&self.subscribed));
        self.needs_copy.intersect(slots);
        self.in_sync.intersect(slots);
        self.copied_while_closed.intersect(slots);
        self.subscribed = slots.clone();
    }

    /// A change of `slot` did not fit into the queue.
    pub(super) fn handle_change_dropped(&mut self, slot: SlotId) {
        self.needs_copy.insert(slot);
        self.in_sync.remove(slot);
    }

    /// Makes the queued handoff of `slot` send all its counters. Schedules no copy.
    pub(super) fn require_full_handoff(&mut self, slot: SlotId) {
        self.in_sync.remove(slot);
    }

    /// [`Self::require_full_handoff`] for each of `slots`.
    pub(super) fn require_full_handoffs(&mut self, slots: &SlotSet) {
        self.in_sync.subtract(slots);
    }

    /// A full copy of the `copied` slots is sent. `open` is the slots that were open when it began.
    pub(super) fn handle_copied(&mut self, copied: &SlotSet, open: &SlotSet) {
        self.needs_copy.subtract(copied);
        self.in_sync.extend(copied);
        self.copied_while_closed.extend(&copied.without(open));
    }

    /// Schedules a new full copy of the slots that `store` has opened since they were copied.
    pub(super) fn recopy_opened(&mut self, store: &Store) {
        let openings = store.openings();
        if self.copied_while_closed.is_empty() || openings == self.seen_openings {
            return;
        }
        self.seen_openings = openings;
        let opened = store.open_subset(&self.copied_while_closed);
        self.copied_while_closed.subtract(&opened);
        self.in_sync.subtract(&opened);
        self.needs_copy.extend(&opened);
    }

    /// A handoff of `slots` is queued. Those that were copied while closed may lack counts on the follower, and their
    /// second copy has not been scheduled yet. So the handoff must send all their counters.
    pub(super) fn handle_handoff_started(&mut self, slots: &SlotSet) {
        self.in_sync
            .subtract(&slots.intersection(&self.copied_while_closed));
    }

    /// The queued handoff of `slots` will not be sent. Schedules a copy of those that relied on it for missing changes.
    pub(super) fn handle_handoff_cancelled(&mut self, slots: &SlotSet) {
        let subscribed = slots.intersection(&self.subscribed);
        self.needs_copy.extend(&subscribed.without(&self.in_sync));
    }

    /// The handoff of `slots` is sent, so the follower has all their counts. They are now in sync, which keeps a
    /// repeated handoff small. Returns the slots whose scheduled copy the handoff has replaced.
    ///
    /// A mark in `copied_while_closed` stays. At worst it causes an unnecessary copy.
    pub(super) fn handle_handoff_sent(&mut self, slots: &SlotSet) -> SlotSet {
        let copied = slots.intersection(&self.needs_copy);
        self.needs_copy.subtract(slots);
        self.in_sync.extend(&slots.intersection(&self.subscribed));
        copied
    }
}
