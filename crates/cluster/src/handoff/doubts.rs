//! Keeps this node from starting a second *holder* of a *slot* (partition of the keys). The holder is the node that
//! decides the slot's checks.
//!
//! Say that A holds a slot, and this node has a replica. The placement moves the slot to B. B wrongly believes that A
//! has crashed, so B sends its `Take` (request for the slot) to this node. B starts deciding as soon as it gets an
//! answer. If this node answered at once, A and B would both decide.
//!
//! So this node delays its answer whenever it has a *doubt*: a sign that another member still holds the slot. The delay
//! gives that member time to contact B and hand the slot over properly.
//!
//! | Sign | The answer waits |
//! | --- | --- |
//! | this node is itself waiting for the holder to hand it the slot | for as long as this node waits |
//! | this node has sent its own `Take` for the slot, and has no answer yet | [`TAKE_DELAY`] |
//! | the placement has just changed, and the old holder may still run ([`HeldElsewhere`]) | [`TAKE_DELAY`] |
//! | this node has just given the slot to a member other than B | [`TAKE_DELAY`] |
//!
//! If a sign disappears, the wait ends early.

use tollgate_limit::{Nanos, NodeId, SlotSet};

use super::{incoming::Incoming, takes::PendingTake, transfers::Transfers};

/// How long a doubt delays the answer. It counts from when the requester last added a slot to its `Take`.
const TAKE_DELAY: Nanos = Nanos::from_millis(1_000);

/// How long ago an event may be to count as having "just" happened.
pub(super) const DOUBT_LIFETIME: Nanos = TAKE_DELAY;

/// The doubtful slots, with one field for each row of the table.
pub(super) struct Doubts {
    awaited: SlotSet,
    requested: SlotSet,
    recently_moved: SlotSet,
    recently_given: SlotSet,
}

impl Doubts {
    pub(super) fn collect(
        now: Nanos,
        incoming: &Incoming,
        transfers: &Transfers,
        held_elsewhere: &HeldElsewhere,
    ) -> Self {
        let mut recently_given = SlotSet::new();
        for (_recipient, slots) in transfers.updated_within(now, DOUBT_LIFETIME) {
            recently_given.extend(slots);
        }
        Self {
            awaited: incoming.all_awaited(),
            requested: incoming.all_requested(),
            recently_moved: held_elsewhere.recent_slots(now),
            recently_given,
        }
    }

    /// The slots of `requester`'s `take` that may be given now. `transfers` records to whom this node has given slots.
    pub(super) fn undoubted_slots(
        &self,
        now: Nanos,
        requester: &NodeId,
        take: &PendingTake,
        transfers: &Transfers,
    ) -> SlotSet {
        let mut undoubted = take.slots.without(&self.awaited);
        let has_waited = now >= take.last_slot_added_at.saturating_add(TAKE_DELAY);
        if !has_waited {
            // Sending a slot to the same member again cannot create a second holder.
            let given_to_others = self.recently_given.without(&transfers.slots_of(requester));
            undoubted.subtract(&given_to_others);
            undoubted.subtract(&self.requested);
            undoubted.subtract(&self.recently_moved);
        }
        undoubted
    }

    pub(super) fn add_recently_given(&mut self, slots: &SlotSet) {
        self.recently_given.extend(slots);
    }
}

/// Slots that the placement has moved, but whose old holder may not have handed them off yet. This node notes them
/// whenever it learns of a new placement.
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

    fn recent_slots(&self, now: Nanos) -> SlotSet {
        if now >= self.noted_at.saturating_add(DOUBT_LIFETIME) {
            return SlotSet::new();
        }
        self.slots.clone()
    }
}
