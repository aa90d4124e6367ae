//! The record of where each *slot* (partition of the keys) stands on this node, with one method for each transition.
//!
//! The handlers of the handoff state machine choose the transitions. Each one updates the record, and queues in
//! [`Output`] what the store must do and where checks must go from then on.
//!
//! Say this node *holds* a slot (decides its checks), and the placement makes B the slot's *owner*:
//!
//! | Event | Transition | The slot is then |
//! | --- | --- | --- |
//! | this node tells B to take the slot | `mark_offered` | `held` and `offered` |
//! | B asks for it, and this node sends the counters | `give` | `undelivered`, and in `transfers` |
//! | B acknowledges the counters | `acknowledge` | only in `transfers` |
//!
//! On B, the slot is in `incoming` until `receive_final` makes it `held`.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    action::{HandoffAction, Output},
    doubts::HeldElsewhere,
    incoming::Incoming,
    slot_states::NewState,
    transfers::Transfers,
    vacancy::Vacancy,
    view::View,
};
use crate::sabotage::{self, Sabotage};

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// The slots whose checks this node decides.
    held: SlotSet,
    /// Slots that this node does not hold, but whose counters it must keep until another node acknowledges them.
    undelivered: SlotSet,
    /// Slots already offered to their owner, or to be offered once the stream to it is up.
    offered: SlotSet,
    /// The slots that this node has given away, by recipient.
    pub(super) transfers: Transfers,
    /// The slots that this node waits for or has asked for.
    pub(super) incoming: Incoming,
    /// Slots that another member may still hold.
    pub(super) held_elsewhere: HeldElsewhere,
    /// The members that hold slots while those have no owner.
    pub(super) vacancy: Vacancy,
    pub(super) output: Output,
}

// Queries.
impl Ledger {
    pub(super) const fn held(&self) -> &SlotSet {
        &self.held
    }

    pub(super) const fn undelivered(&self) -> &SlotSet {
        &self.undelivered
    }

    pub(super) const fn offered(&self) -> &SlotSet {
        &self.offered
    }

    /// The slots that this node does not own, with counters that it has yet to send to their owner.
    pub(super) fn outgoing(&self, view: Option<&View>) -> SlotSet {
        let mut outgoing = self.undelivered.without(&self.transfers.all_in_flight());
        outgoing.extend(&self.held);
        if let Some(view) = view {
            outgoing.subtract(&view.owned);
        }
        outgoing
    }
}

// Slots that come to this node.
impl Ledger {
    /// Starts deciding `slots`, which ends every handoff of them.
    pub(super) fn open(&mut self, slots: &SlotSet) {
        if slots.is_empty() {
            return;
        }
        self.output.push(HandoffAction::Open(slots.clone()));
        self.output.publish(slots, NewState::Held);
        self.held.extend(slots);
        self.undelivered.subtract(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.remove_slots(slots);
        self.transfers.remove_slots(slots);
        self.incoming.remove_slots(slots);
        self.vacancy.remove_slots(slots);
    }

    /// Ensures that no answer to a pending request opens a slot that this node now holds.
    pub(super) fn cancel_requests_for_held(&mut self) {
        self.incoming.cancel_requests(&self.held);
    }

    /// `source` has sent its last counters of `slots`. Opens those that this node still requests from it.
    ///
    /// The answer can outlast the request: this node asks A for a slot, and gives the slot to C before A answers. The
    /// slot then stays closed, and this node must pass A's counters on to the slot's owner.
    pub(super) fn receive_final(&mut self, source: &NodeId, slots: &SlotSet) {
        let requested = self.incoming.finish_requests(source, slots);
        self.open(&requested.without(&self.held));

        let to_pass_on = slots.without(&self.held);
        self.transfers.mark_outdated(&to_pass_on);
        self.undelivered.extend(&to_pass_on);

        self.output
            .push(HandoffAction::Acked(source.clone(), slots.clone()));
    }
}

// Slots that leave this node.
impl Ledger {
    pub(super) fn mark_offered(&mut self, slots: &SlotSet) {
        self.offered.extend(slots);
    }

    /// Lets `slots` be offered again, because they have a new owner.
    pub(super) fn clear_offered(&mut self, slots: &SlotSet) {
        self.offered.subtract(slots);
    }

    /// Sends the counters of `slots` to one process of `recipient`, which decides their checks from then on.
    pub(super) fn give(&mut self, now: Nanos, recipient: &NodeId, boot: BootId, slots: &SlotSet) {
        self.output
            .push(HandoffAction::Give(recipient.clone(), slots.clone()));
        self.output
            .publish(slots, NewState::RelayTo(recipient.clone(), boot));
        self.held.subtract(slots);
        self.undelivered.extend(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.remove_slots(slots);
        self.transfers.record(now, recipient, boot, slots);
        // A deliberate bug that only tests can switch on.
        if sabotage::is(Sabotage::DeleteBeforeAck) {
            self.undelivered.subtract(slots);
            self.output.push(HandoffAction::Forget(slots.clone()));
        }
    }

    /// `recipient` has received the counters of `slots`, so this node may drop them.
    pub(super) fn acknowledge(&mut self, now: Nanos, recipient: &NodeId, slots: &SlotSet) {
        let delivered = self.transfers.acknowledge(now, recipient, slots);
        self.undelivered.subtract(&delivered);
    }

    /// Undoes all handoffs to `recipient`. Returns the slots among them that are `owned` by this node, which the caller
    /// must get back. The others become undelivered again, and so will be offered to their owners.
    pub(super) fn cancel_transfer(&mut self, recipient: &NodeId, owned: &SlotSet) -> SlotSet {
        let Some(transfer) = self.transfers.remove(recipient) else {
            return SlotSet::new();
        };
        let not_owned = transfer.slots().without(owned);
        self.undelivered.extend(&not_owned);
        let relayed = transfer.relayed().intersection(&not_owned);
        self.output.publish(&relayed, NewState::NotHeld);
        transfer.slots().intersection(owned)
    }

    /// Stops deciding every slot, and keeps the counters for the next owners.
    pub(super) fn close_all(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.output.publish(&held, NewState::NotHeld);
        self.undelivered.extend(&held);
        self.output.push(HandoffAction::Close(held));
    }

    /// Notes that another member may still decide `slots`, so that this node does not give them away at once.
    pub(super) fn note_held_elsewhere(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.is_empty() {
            self.held_elsewhere.note(now, &slots.without(&self.held));
        }
    }
}

// Where the checks of slots that this node does not hold go.
impl Ledger {
    /// Makes checks wait for `slots`, and stops relaying them: the recipient may already be handing the slots back.
    pub(super) fn make_checks_wait(&mut self, slots: &SlotSet) {
        self.transfers.stop_relaying(slots);
        self.output.publish(slots, NewState::Awaiting);
    }

    /// Sends the checks of `slots` to their owner, except those that this node still relays to a recipient.
    pub(super) fn route_to_owner(&mut self, slots: &SlotSet) {
        let not_relayed = slots.without(&self.transfers.all_relayed());
        self.output.publish(&not_relayed, NewState::NotHeld);
    }

    /// If no slot has an owner in `view`, sends checks to the members that hold the slots.
    pub(super) fn route_to_holders_if_vacant(&mut self, view: &View) {
        if view.is_vacant() {
            self.vacancy
                .route_checks(view, &self.held, &mut self.output);
        }
    }
}
