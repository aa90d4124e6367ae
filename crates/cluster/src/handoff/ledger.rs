//! Records where each slot stands on this node, with one method for each transition.
//!
//! The ledger answers four questions about a slot:
//!
//! | Question | Set | A slot normally enters when | It normally leaves when |
//! | --- | --- | --- | --- |
//! | Does this node decide it? | `held` | `Final` arrives | this node gives it away |
//! | Is it on its way here? | `incoming` | this node asks for it | `Final` arrives |
//! | Must its counters still reach another node? | `undelivered` | this node gives it away | `Acked` arrives |
//! | To whom did it go? | `transfers` | this node gives it away | its counters are dropped |
//!
//! A held slot is in none of the other three sets. Those three can overlap, because the placement can change again
//! before a handoff ends.
//!
//! The ledger performs no I/O. It queues its effects in [`Output`]: `push` queues a message or a command for the
//! counter store, and `publish` queues a change in where a slot's checks go.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{
    HandoffAction, Output, incoming::Incoming, slot_states::NewState,
    slots_by_member::SlotsByMember, transfers::Transfers, view::View,
};
use crate::sabotage::{self, Sabotage};

#[derive(Debug, Default)]
pub(super) struct Ledger {
    held: SlotSet,
    pub(super) incoming: Incoming,
    undelivered: SlotSet,
    pub(super) transfers: Transfers,
    /// Held or undelivered slots that this node has invited their owner to take. This avoids an invitation per event.
    offered: SlotSet,
    /// Slots that have just got a new owner, and whose old holder may still be deciding them. If the new owner asks
    /// this node for its replica of such a slot, the answer is delayed, so that two nodes do not decide at once.
    pub(super) held_elsewhere: SlotSet,
    /// When slots were last added to `held_elsewhere`. All share this time, so new slots also renew the older ones.
    pub(super) held_elsewhere_at: Nanos,
    /// The member that last offered each slot that this node does not own: see [`Self::route_to_holders_if_vacant`].
    pub(super) holders: SlotsByMember,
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

    /// The held or undelivered slots that this node has yet to send to another owner. Slots *in flight* (sent, but not
    /// yet acknowledged) are left out.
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
        self.held_elsewhere.subtract(slots);
        self.transfers.remove_slots(slots);
        self.incoming.remove_slots(slots);
        self.holders.remove_slots(slots);
    }

    /// Sends `Take` to `member`, and records the request, so that the member's `Final` opens the slots.
    ///
    /// After a network partition, two nodes can hold the same slot. This node then asks for a slot that it holds, only
    /// to get the other node's counts. That record is removed at once. Otherwise a late `Final` could reopen the slot
    /// after this node has given it away.
    pub(super) fn send_take(&mut self, member: &NodeId, slots: &SlotSet) {
        self.incoming.request(member, slots, &mut self.output);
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
        // C's acknowledgement of the replica will not cover the counters that have just arrived.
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
        self.held_elsewhere.subtract(slots);
        self.transfers.record(now, recipient, boot, slots);
        if sabotage::is(Sabotage::DeleteBeforeAck) {
            self.undelivered.subtract(slots);
            self.output.push(HandoffAction::Forget(slots.clone()));
        }
    }

    /// Handles `Acked`: `recipient` has received the counters of `slots`.
    pub(super) fn receive_acked(&mut self, now: Nanos, recipient: &NodeId, slots: &SlotSet) {
        let delivered = self.transfers.acknowledge(now, recipient, slots);
        self.undelivered.subtract(&delivered);
    }

    /// Undoes all handoffs to `recipient`, which no longer decides any slot. That includes acknowledged handoffs, if
    /// their counters have not been dropped here yet.
    ///
    /// The slots that another node owns become undelivered, and so will be offered to that node. Returns the
    /// other slots, which are `owned` by this node. The caller must arrange for this node to hold them again.
    pub(super) fn cancel_transfer(&mut self, recipient: &NodeId, owned: &SlotSet) -> SlotSet {
        let Some(transfer) = self.transfers.remove(recipient) else {
            return SlotSet::new();
        };
        let not_owned = transfer.slots.without(owned);
        self.undelivered.extend(&not_owned);
        // Their checks go to the owner again, instead of to `recipient`.
        let relayed = transfer.relayed.intersection(&not_owned);
        self.output.publish(&relayed, NewState::NotHeld);
        transfer.slots.intersection(owned)
    }

    /// Stops deciding every slot, and keeps the counters for the next owners.
    pub(super) fn close_all(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.output.publish(&held, NewState::NotHeld);
        self.undelivered.extend(&held);
        self.output.push(HandoffAction::Close(held));
    }

    pub(super) fn note_held_elsewhere(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.is_empty() {
            self.held_elsewhere.extend(&slots.without(&self.held));
            self.held_elsewhere_at = now;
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

    /// Sends checks to the members that hold the slots, if `view` is *vacant*: all members are joining or leaving, so
    /// no slot has an owner.
    ///
    /// Say that the last active member, A, begins to leave while this node is joining. A keeps deciding. It offers its
    /// slots to all members, so that they know where to send checks. When this node becomes active, the vacancy ends,
    /// and this node takes the slots from A.
    pub(super) fn route_to_holders_if_vacant(&mut self, view: &View) {
        if !view.is_vacant() {
            return;
        }
        for (holder, slots) in self.holders.iter() {
            if let Some(boot) = view.boot(holder) {
                let relay = NewState::RelayTo(holder.clone(), boot);
                self.output.publish(&slots.without(&self.held), relay);
            }
        }
    }
}
