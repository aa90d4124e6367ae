//! Records where each *slot* (partition of the keys) stands on this node, with one method for each transition.
//!
//! The placement names each slot's *owner*. The node that decides the slot's checks *holds* the slot. A *handoff* moves
//! a slot and its counters from the holder to the owner. Other modules choose the transitions. Each transition updates
//! the record, and queues its effects in [`Output`]: `push` queues a message or a command for the counter store, and
//! `publish` queues a change in where the slot's checks go.
//!
//! Say that this node holds a slot, and the placement makes B the owner:
//!
//! | Event | Transition | The slot is then in |
//! | --- | --- | --- |
//! | this node invites B to take the slot | `mark_offered` | `held` and `offered` |
//! | B asks for the slot, and this node sends the counters | `give` | `undelivered` and `transfers` |
//! | B acknowledges the counters | `acknowledge` | `transfers` |
//!
//! On B, the slot is in `incoming` from B's request until `receive_final` moves it to `held`.
//!
//! A held slot is never in `undelivered` or `transfers`, and is never pending in `incoming`. A slot that is not held
//! can be in several of these at once, because the placement can change again before a handoff ends.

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
    /// Held or undelivered slots whose owner has been invited to take them, or will be once it is connected.
    offered: SlotSet,
    /// The slots that this node has given away, by recipient. Such a slot can be:
    ///
    /// - *in flight*: its counters are sent, and their acknowledgement is still expected;
    /// - *relayed*: this node passes its checks on to the recipient;
    /// - *outdated*: more of its counters have reached this node since, so the acknowledgement will not cover them all.
    pub(super) transfers: Transfers,
    /// The slots that this node waits for or has asked for.
    pub(super) incoming: Incoming,
    /// Slots that another member may still hold. This node has at most a replica of them, and an owner that believes
    /// the holder to be dead may ask for that replica. Such a request is answered only after a delay.
    pub(super) held_elsewhere: HeldElsewhere,
    /// The members that have offered slots to this node. If all members are joining or leaving, the placement is
    /// *vacant*: no slot has an owner. Checks then go to these members.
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

    /// The slots whose counters this node has yet to send to their owner: those that are held or undelivered, unless
    /// they are already in flight or this node is the owner.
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

    /// Forgets the requests for slots that this node holds. Call it after sending such a request, which only serves to
    /// fetch another member's counts. The answer must not open the slot, which this node may have given away by then.
    pub(super) fn cancel_requests_for_held(&mut self) {
        self.incoming.cancel_requests(&self.held);
    }

    /// Handles `Final`, with which `source` says that it has stopped deciding `slots` and has sent their last counters.
    /// Opens the slots that this node still requests from `source`, and acknowledges all of them.
    ///
    /// A slot may no longer be requested. Say that this node asks A for a slot, and A is slow. The placement changes
    /// again, and the new owner C asks this node for its replica. This node gives the replica to C and cancels its own
    /// request. When A's `Final` arrives, the slot stays closed, and this node must pass A's counters on to C.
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

    /// Sends the counters of `slots` to `recipient`, which decides their checks from then on. `boot` identifies the run
    /// of the recipient's process. The counters may be those of a held slot or of a replica.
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

    /// Undoes all handoffs to `recipient`, which has crashed or has stopped deciding. Even the slots that it has
    /// acknowledged need a new holder, and this node may have their only counters.
    ///
    /// The slots that another node owns become undelivered, and so will be offered to that node. The slots that are
    /// `owned` by this node are returned. The caller must either open them or request them from `recipient`.
    pub(super) fn cancel_transfer(&mut self, recipient: &NodeId, owned: &SlotSet) -> SlotSet {
        let Some(transfer) = self.transfers.remove(recipient) else {
            return SlotSet::new();
        };
        let not_owned = transfer.slots().without(owned);
        self.undelivered.extend(&not_owned);
        // Their checks go to the owner again, instead of to `recipient`.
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

    /// Notes that another member may still hold `slots`, so that this node does not give its replicas away at once.
    pub(super) fn note_held_elsewhere(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.is_empty() {
            self.held_elsewhere.note(now, &slots.without(&self.held));
        }
    }
}

// Where the checks of slots that this node does not hold go.
impl Ledger {
    /// Makes the checks of `slots` wait for a handoff to this node. If this node gave a slot away earlier, it stops
    /// relaying the slot's checks, because the recipient may already be handing the slot back.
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
