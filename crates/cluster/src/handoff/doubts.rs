//! Decides when this node may give away a *slot* (partition of the keys) of which it has only a replica.
//!
//! A slot's new owner, B, asks for a replica when it believes that the *holder* H, which decides the slot's checks, has
//! crashed. But B may be wrong. If this node answered at once, B and H would both decide. So if anything suggests that
//! another member still holds the slot, this node delays its answer:
//!
//! 1. At 0 s, B sends `Take`. This node has just learned that H may hold the slot, so it does not answer.
//! 2. If H is alive, H offers the slot to B meanwhile.
//! 3. At 1 s, if B is still asking, this node gives its replica.

use tollgate_limit::{Nanos, NodeId, SlotSet};

use super::{incoming::Incoming, takes::PendingTake, transfers::Transfers};

/// The longest that this node delays its answer to a `Take` because another member may hold the slot.
const MAX_TAKE_DELAY: Nanos = Nanos::from_millis(1_000);

/// How long a sign that another member holds a slot is believed.
pub(super) const DOUBT_LIFETIME: Nanos = MAX_TAKE_DELAY;

/// The slots that another member may still hold, by the reason to think so.
pub(super) struct Doubts {
    /// This node owns these, and waits for their holder to hand them off.
    awaited: SlotSet,
    /// This node has asked another member for these, or has recently noted them in [`HeldElsewhere`].
    maybe_held: SlotSet,
    /// This node has recently given these to some member.
    recently_given: SlotSet,
}

impl Doubts {
    pub(super) fn collect(
        now: Nanos,
        incoming: &Incoming,
        transfers: &Transfers,
        held_elsewhere: &HeldElsewhere,
    ) -> Self {
        let mut maybe_held = incoming.all_requested();
        if held_elsewhere.is_recent(now) {
            maybe_held.extend(&held_elsewhere.slots);
        }
        let mut recently_given = SlotSet::new();
        for (_recipient, slots) in transfers.updated_within(now, DOUBT_LIFETIME) {
            recently_given.extend(slots);
        }
        Self {
            awaited: incoming.all_awaited(),
            maybe_held,
            recently_given,
        }
    }

    /// The slots of `requester`'s `take` that may be given now. An awaited slot waits until it arrives. Any other
    /// doubtful slot waits until [`MAX_TAKE_DELAY`] after the request last gained a slot.
    pub(super) fn undoubted_slots(
        &self,
        now: Nanos,
        requester: &NodeId,
        take: &PendingTake,
        transfers: &Transfers,
    ) -> SlotSet {
        let mut undoubted = take.slots.without(&self.awaited);
        let has_waited = now >= take.last_slot_added_at.saturating_add(MAX_TAKE_DELAY);
        if !has_waited {
            let given_to_others = self.recently_given.without(&transfers.slots_of(requester));
            undoubted.subtract(&given_to_others);
            undoubted.subtract(&self.maybe_held);
        }
        undoubted
    }

    pub(super) fn add_recently_given(&mut self, slots: &SlotSet) {
        self.recently_given.extend(slots);
    }
}

/// Slots that another member may still hold, although a change of placement means that it does not own them.
#[derive(Debug, Default)]
pub(super) struct HeldElsewhere {
    slots: SlotSet,
    /// The time of the last note. All slots share it, so a new note also renews the older ones.
    noted_at: Nanos,
}

impl HeldElsewhere {
    pub(super) fn note(&mut self, now: Nanos, slots: &SlotSet) {
        self.noted_at = now;
        self.slots.extend(slots);
    }

    pub(super) fn remove_slots(&mut self, slots: &SlotSet) {
        self.slots.subtract(slots);
    }

    fn is_recent(&self, now: Nanos) -> bool {
        now < self.noted_at.saturating_add(DOUBT_LIFETIME)
    }
}
