//! The old holder's side of a handoff. A node *holds* the slots (partitions of the keys) whose
//! checks it decides. It hands a slot off when its *view* (member list) names another *owner*.
//!
//! This node sends `Offer`. The owner, a *follower* of this node's counters, replies `Take`. This
//! node then *gives* the slots: it stops deciding, sends its last changes and `Final`, and *relays*
//! later checks to the owner, which replies `Acked`. A *transfer* records what one member was
//! given.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{
    action::{HandoffAction, Output},
    assignment::{Assignment, MAX_VIEW_LAG},
    incoming::Incoming,
    slot_states::NewState,
    takes::Takes,
    transfers::{Transfer, Transfers},
};
use crate::sabotage::{self, Sabotage};

pub(super) const ANSWER_DELAY: Nanos = Nanos::from_millis(1_000);

const ACK_TIMEOUT: Nanos = Nanos::from_millis(1_000);

const RELAY_FOR: Nanos = Nanos::from_millis(1_000);

#[derive(Debug, Default)]
pub(super) struct Holdings {
    pub(super) held: SlotSet,
    /// Slots that this node does not hold, but whose counters it must keep until a recipient acks.
    pub(super) unacknowledged: SlotSet,
    /// Slots already offered, or to be offered once the stream to their owner is up.
    pub(super) offered: SlotSet,
    pub(super) takes: Takes,
    pub(super) transfers: Transfers,
    /// Slots that another member may still hold, as of `held_elsewhere_at`.
    held_elsewhere: SlotSet,
    held_elsewhere_at: Nanos,
}

impl Holdings {
    pub(super) fn open(&mut self, slots: &SlotSet, output: &mut Output) {
        output.push(HandoffAction::Open(slots.clone()));
        output.publish(slots, NewState::Yes);
        self.held.extend(slots);
        self.unacknowledged.subtract(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.remove_slots(slots);
    }

    /// Stops deciding every slot, and keeps the counters for the next owners.
    pub(super) fn close_all(&mut self, output: &mut Output) {
        let held = std::mem::take(&mut self.held);
        output.publish(&held, NewState::No);
        self.unacknowledged.extend(&held);
        output.push(HandoffAction::Close(held));
    }

    /// Notes that counters have arrived from another node. Those of slots not held here must be
    /// passed on, even if the slot was already given: that transfer is now *outdated*.
    pub(super) fn receive(&mut self, slots: &SlotSet) {
        let to_pass_on = slots.without(&self.held);
        for transfer in self.transfers.by_recipient.values_mut() {
            let already_sent = to_pass_on.common(&transfer.slots);
            transfer.outdated.extend(&already_sent);
        }
        self.unacknowledged.extend(&to_pass_on);
    }

    pub(super) fn note_held_elsewhere(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.is_empty() {
            self.held_elsewhere_at = now;
            self.held_elsewhere.extend(&slots.without(&self.held));
        }
    }

    /// The slots that this node does not own, with counters that it has yet to send to their owner.
    pub(super) fn outgoing(&self, view: Option<&Assignment>) -> SlotSet {
        let mut outgoing = self.unacknowledged.clone();
        for transfer in self.transfers.by_recipient.values() {
            outgoing.subtract(&transfer.in_flight);
        }
        outgoing.extend(&self.held);
        if let Some(view) = view {
            outgoing.subtract(&view.owned);
        }
        outgoing
    }

    /// Offers slots to their connected owners. While no member is active, offers the held ones to all members.
    pub(super) fn offer(
        &mut self,
        slots: &SlotSet,
        view: Option<&Assignment>,
        incoming: &Incoming,
        output: &mut Output,
    ) {
        let Some(view) = view.filter(|_| !slots.is_empty()) else {
            return;
        };
        self.offered.extend(slots);
        if view.is_vacant() {
            let held = slots.common(&self.held);
            for member in incoming.sources.keys() {
                output.push(HandoffAction::Offer(member.clone(), held.clone()));
            }
        }
        for (owner, slots) in view.by_owner(slots).iter() {
            if incoming.sources.contains_key(owner) {
                output.push(HandoffAction::Offer(owner.clone(), slots.clone()));
            }
        }
    }

    /// Gives `slots` to a follower, whether or not this node holds them. Returns whether it did.
    pub(super) fn give(
        &mut self,
        now: Nanos,
        follower: &NodeId,
        slots: &SlotSet,
        view: Option<&Assignment>,
        output: &mut Output,
    ) -> bool {
        let boot = self.boot_of_follower(follower, view);
        // A follower that has begun to leave would not open the slots, so no node would hold them.
        let member = view.and_then(|view| view.members.get(follower));
        if slots.is_empty() || member == Some(&(boot, Phase::Leaving)) {
            return false;
        }
        output.push(HandoffAction::Give(follower.clone(), slots.clone()));
        output.publish(slots, NewState::Given(follower.clone(), boot));
        self.held.subtract(slots);
        self.unacknowledged.extend(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.record(now, follower, boot, slots);
        self.takes.mark_answered(follower, slots);
        if sabotage::is(Sabotage::DeleteBeforeAck) {
            self.unacknowledged.subtract(slots);
            output.push(HandoffAction::Forget(slots.clone()));
        }
        true
    }

    /// Answers pending `Take`s by giving the slots. The follower then starts deciding, so the
    /// answer waits while a third node may still decide. For each requested slot:
    ///
    /// - If this node holds it, it is given at once.
    /// - If this node owns it and *awaits* its handoff from another node, it is given after that.
    /// - If this node has requested it elsewhere, or another member recently held or was given it,
    ///   it is given after [`ANSWER_DELAY`]. That member can offer it to the follower meanwhile.
    /// - Any other slot is given at once. No slot is given if the view names a different owner.
    pub(super) fn answer_takes(
        &mut self,
        now: Nanos,
        backoff: Nanos,
        view: Option<&Assignment>,
        incoming: &mut Incoming,
        output: &mut Output,
    ) {
        if self.takes.is_empty() {
            return;
        }
        let awaited = incoming.awaited.all();
        let mut recently_given = self.transfers.recent(now, ANSWER_DELAY, |_| false);
        let mut held_elsewhere = incoming.requested.all();
        if now < self.held_elsewhere_at.saturating_add(ANSWER_DELAY) {
            held_elsewhere.extend(&self.held_elsewhere);
        }
        for (follower, take) in self.takes.unexpired(now, backoff) {
            let mut ready = take.slots.without(&awaited);
            if now < take.grown_at.saturating_add(ANSWER_DELAY) {
                ready.subtract(&held_elsewhere);
                let mut given_to_others = ready.common(&recently_given);
                if let Some(transfer) = self.transfers.by_recipient.get(&follower) {
                    given_to_others.subtract(&transfer.slots);
                }
                ready.subtract(&given_to_others);
            }
            ready.extend(&take.slots.common(&self.held));
            // A request that had to wait may be outdated, so skip the slots that the view assigns to another member.
            if let Some(view) = view {
                ready = view.owned_by_or_ownerless(&follower, &ready);
            }
            if self.give(now, &follower, &ready, view, output) {
                // A `Final` that is still on its way to this node must not open them here.
                incoming.requested.remove_slots(&ready);
            }
            recently_given.extend(&ready);
        }
    }

    pub(super) fn boot_of_follower(&self, follower: &NodeId, view: Option<&Assignment>) -> BootId {
        let boot = self.takes.boot_of(follower);
        boot.or_else(|| view?.boot(follower)).unwrap_or(BootId(0))
    }

    /// Handles `Acked`. Returns whether there is a transfer to that follower.
    pub(super) fn acknowledge(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) -> bool {
        let Some(transfer) = self.transfers.by_recipient.get_mut(follower) else {
            return false;
        };
        let acked = slots.common(&transfer.slots);
        transfer.in_flight.subtract(&acked);
        transfer.updated_at = now;
        let delivered = acked.without(&transfer.outdated);
        self.unacknowledged.subtract(&delivered);
        true
    }

    /// Removes a transfer. Returns its `owned` slots and the recipient's boot (process run). The
    /// other slots will be offered to their owners.
    pub(super) fn cancel_transfer(
        &mut self,
        recipient: &NodeId,
        owned: &SlotSet,
        output: &mut Output,
    ) -> Option<(SlotSet, BootId)> {
        let transfer = self.transfers.by_recipient.remove(recipient)?;
        let not_owned = transfer.slots.without(owned);
        self.unacknowledged.extend(&not_owned);
        output.publish(&transfer.relayed.common(&not_owned), NewState::No);
        Some((transfer.slots.common(owned), transfer.boot))
    }

    /// Acts on how long each transfer has been idle, that is, neither sent nor acknowledged:
    ///
    /// - After [`ACK_TIMEOUT`] plus `backoff` (extra delay under load), it may be sent again.
    /// - After [`RELAY_FOR`], this node stops relaying the acknowledged slots that it does not own.
    /// - After [`MAX_VIEW_LAG`], it asks the recipient to return the slots that it still owns.
    pub(super) fn expire_transfers(
        &mut self,
        now: Nanos,
        backoff: Nanos,
        owned: &SlotSet,
        incoming: &mut Incoming,
        output: &mut Output,
    ) {
        let awaited = incoming.awaited.all();
        for (recipient, transfer) in &mut self.transfers.by_recipient {
            if transfer.is_idle_for(now, ACK_TIMEOUT.saturating_add(backoff)) {
                transfer.in_flight = SlotSet::new();
            }
            if transfer.is_idle_for(now, RELAY_FOR) {
                let mut finished = transfer.relayed.without(owned);
                finished.subtract(&self.unacknowledged);
                transfer.relayed.subtract(&finished);
                output.publish(&finished, NewState::No);
            }
            if transfer.is_idle_for(now, MAX_VIEW_LAG) {
                let reclaimed = transfer.slots.common(owned).without(&awaited);
                incoming.awaited.add(recipient, &reclaimed);
            }
        }
    }

    /// Whether a request is unanswered, or `expire_transfers` has work left.
    pub(super) fn needs_timer(&self, view: Option<&Assignment>) -> bool {
        let owned = view.map(|view| &view.owned);
        let is_unfinished = |transfer: &Transfer| {
            let may_return = owned.is_some_and(|owned| !transfer.slots.common(owned).is_empty());
            let is_relayed = owned.is_none_or(|owned| !transfer.relayed.without(owned).is_empty());
            may_return || is_relayed || !transfer.in_flight.is_empty()
        };
        !self.takes.is_empty() || self.transfers.by_recipient.values().any(is_unfinished)
    }
}
