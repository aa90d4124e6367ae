//! What this node has counted in slots that it does not hold, and is to tell whoever does.
//!
//! Only which slots these are: what was counted is the store's and the shares', when and to whom it is told is
//! `report`'s. Invariant: a slot is marked before the first charge in it is answered, and stays so until the
//! report of it was acknowledged or the slot has come to this node.

use tollgate_limit::{Nanos, SlotId, SlotSet, Store};

use super::Rebalancer;

impl Rebalancer {
    /// This node has counted in these slots without holding them.
    pub(crate) fn owe(&self, slots: impl IntoIterator<Item = SlotId>) {
        let mut stood_in = self.stood_in.lock();
        for slot in slots {
            stood_in.insert(slot);
            self.owed.mark(slot);
        }
    }

    /// This node has given back in this slot without holding it: that is told at once.
    pub(crate) fn owe_soon(&self, slot: SlotId) {
        self.owe([slot]);
        self.hurried.mark(slot);
    }

    /// Checks have waited in vain for these slots to come: from now on this node decides there on its copy,
    /// and owes what it counts.
    pub(crate) fn handle_overdue(&self, store: &Store, now: Nanos, slots: &SlotSet) {
        self.handle(store, now, |motion| {
            self.owe(motion.handle_overdue(slots).iter());
        });
    }

    /// Whether it has, and still knows what: only it can give that back.
    pub(crate) fn has_stood_in(&self, slot: SlotId) -> bool {
        self.stood_in.lock().contains(slot)
    }

    /// This node's shares have counted in these slots. What a share has counted is taken out of it for the report,
    /// and then it starts anew: so not before it has shown whether the owner answers.
    pub(crate) fn owe_shares(&self, slots: impl IntoIterator<Item = SlotId>) {
        Extend::extend(&mut self.shared.lock().fresh, slots);
    }

    /// As [`owe_shares`](Self::owe_shares), but not reported before [`release_held_shares`](Self::release_held_shares).
    pub(crate) fn hold_share(&self, slot: SlotId) {
        self.shared.lock().held.insert(slot);
    }

    /// Removes the slots of held shares from a set: withdrawing a share would reset it.
    pub(crate) fn without_held_shares(&self, mut slots: SlotSet) -> SlotSet {
        slots.subtract(&self.shared.lock().held);
        slots
    }

    pub(crate) fn release_held_shares(&self) {
        let mut shared = self.shared.lock();
        if !shared.held.is_empty() {
            self.owed.mark_all(&std::mem::take(&mut shared.held));
        }
    }

    /// What the shares have counted has rested for once more.
    pub(crate) fn rest_shares(&self) {
        let mut shared = self.shared.lock();
        // With its lock held: nobody finds them neither here nor there.
        self.owed.mark_all(&shared.rest());
    }

    /// This node goes: what is counted for others by now is told at once.
    pub(crate) fn hurry(&self) {
        self.release_held_shares();
        self.rest_shares();
        self.rest_shares();
        self.reports.lock().rest_no_more();
    }

    /// Whether all that this node has counted for others is told.
    pub(crate) fn is_told(&self) -> bool {
        // One lock after the other, never two at once. Shares that have rested are owed from then on.
        let have_rested = self.shared.lock().is_empty();
        have_rested && self.reports.lock().is_settled()
    }

    /// The slots in which this node has counted for others what they may not know.
    pub(crate) fn untold(&self) -> SlotSet {
        // In this order: what rests meanwhile is seen twice, not missed.
        let mut untold = self.shared.lock().slots();
        untold.extend(&self.reports.lock().owed_slots());
        untold
    }

    /// Tells the motion what is still to be reported, if there is or was something.
    pub(crate) fn tell_owed(&self, store: &Store, now: Nanos) {
        let owed = self.reports.lock().owed_slots();
        let mut told = self.told_owed.lock();
        if *told != owed {
            told.clone_from(&owed);
            drop(told);
            self.handle(store, now, |motion| motion.handle_owed(now, &owed));
        }
    }
}
