//! Tracks how much a *follower* (a member that keeps replicas) has been sent of each *slot* (partition of the keys).
//!
//! A newly subscribed slot *needs a copy* of all its counters. After that copy it is *in sync*: sending each change is
//! enough. If a change has to be dropped, the slot needs a copy again.

use tollgate_limit::{SlotId, SlotSet, Store};

/// The other sets are subsets of `subscribed`.
#[derive(Debug, Default)]
pub(super) struct Progress {
    subscribed: SlotSet,
    /// Slots that await a full copy.
    needs_copy: SlotSet,
    /// Slots whose full copy and later changes are all sent or queued. Handing one off takes only its latest changes,
    /// whereas handing off any other slot takes all its counters.
    in_sync: SlotSet,
    /// Slots that were copied while they were *closed*: this node was not deciding their checks.
    ///
    /// A follower subscribes at a slot's new owner, which may still await the counters from the old one. Such a copy
    /// may lack counts, so it is repeated once the slot opens.
    copied_while_closed: SlotSet,
}

impl Progress {
    pub(super) const fn needs_copy(&self) -> &SlotSet {
        &self.needs_copy
    }

    pub(super) const fn in_sync(&self) -> &SlotSet {
        &self.in_sync
    }

    /// Whether the slot's changes must be sent. A pending full copy will include them anyway.
    pub(super) fn wants_changes(&self, slot: SlotId) -> bool {
        self.subscribed.contains(slot) && !self.needs_copy.contains(slot)
    }

    /// Replaces the subscription.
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

    /// Makes the pending handoff of `slot` send all its counters.
    pub(super) fn mark_out_of_sync(&mut self, slot: SlotId) {
        self.in_sync.remove(slot);
    }

    pub(super) fn mark_all_out_of_sync(&mut self, slots: &SlotSet) {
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
        if self.copied_while_closed.is_empty() {
            return;
        }
        let opened = store.open_subset(&self.copied_while_closed);
        self.copied_while_closed.subtract(&opened);
        self.in_sync.subtract(&opened);
        self.needs_copy.extend(&opened);
    }

    /// A copy made while a slot was closed lacks the counts that arrived before it opened, so a handoff sends them all.
    pub(super) fn handle_handoff_started(&mut self, slots: &SlotSet) {
        self.in_sync
            .subtract(&slots.intersection(&self.copied_while_closed));
    }

    /// Replication of `slots` resumes. Those that are not in sync may have missed changes during their handoff.
    pub(super) fn handle_handoff_cancelled(&mut self, slots: &SlotSet) {
        let subscribed = slots.intersection(&self.subscribed);
        self.needs_copy.extend(&subscribed.without(&self.in_sync));
    }

    /// After a handoff, the follower has all counts of `slots`. So they are in sync, which keeps a repeated handoff
    /// small. Returns the slots whose pending full copy the handoff has replaced.
    pub(super) fn handle_handoff_sent(&mut self, slots: &SlotSet) -> SlotSet {
        let copied = slots.intersection(&self.needs_copy);
        self.needs_copy.subtract(slots);
        self.in_sync.extend(&slots.intersection(&self.subscribed));
        copied
    }
}
