//! The giving side of a handoff: which *slots* (partitions of the keys) this node decides, and how it gives them away.
//!
//! Say this node *holds* a slot: it decides the slot's checks. Then a new *view* (member list and placement) makes B
//! the slot's *owner*. B is a *follower*: it receives this node's counters over a stream.
//!
//! | Event | What this node does | The slot is then | In B's [`Transfer`], it is |
//! | --- | --- | --- | --- |
//! | the view names B | sends `Offer` | `held`, `offered` | |
//! | B sends `Take` | *gives* it: stops deciding, sends `Final` | `undelivered` | `in_flight`, `relayed` |
//! | B sends `Acked` | may drop the counters | | `relayed`: its checks go to B |
//! | [`RELAY_FOR`] passes | stops relaying | | only in `slots` |
//!
//! This node also gives slots of which it has only a replica, because B asks for a replica when the holder H has
//! crashed. But H may be alive, and B's view wrong. If this node answered at once, B and H would both decide. So if
//! this node has [`Doubts`], it *withholds* the slot:
//!
//! 1. At 0 s, B sends `Take`. This node has just learned that H may hold the slot, so it does not answer.
//! 2. If H is alive, H offers the slot to B meanwhile.
//! 3. At 1 s ([`WITHHOLD_FOR`]), if B is still asking, this node gives its replica.
//!
//! [`Incoming`] is this node's other side: the slots that it awaits or has requested as a new owner. Checks learn where
//! a slot is decided from the state that [`Output::publish`] sets.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{
    action::{HandoffAction, Output},
    assignment::{Assignment, MAX_VIEW_LAG},
    incoming::Incoming,
    slot_states::NewState,
    takes::{PendingTake, Takes},
    transfers::{Transfer, Transfers},
};
use crate::sabotage::{self, Sabotage};

/// The longest that a `Take` waits because a third node may hold the slot.
///
/// The evidence of a third holder (a note in `held_elsewhere`, or a transfer) expires after the same time.
pub(super) const WITHHOLD_FOR: Nanos = Nanos::from_millis(1_000);

/// How long this node waits for `Acked` before a repeated `Take` makes it send the slots again.
const ACK_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// How long this node keeps relaying after `Acked`, for members that still send it the slots' checks.
const RELAY_FOR: Nanos = Nanos::from_millis(1_000);

/// Stands for the *boot* (process run) of a follower that has no stream to this node and is not in the view.
const UNKNOWN_BOOT: BootId = BootId(0);

#[derive(Debug, Default)]
pub(super) struct Holdings {
    pub(super) held: SlotSet,
    /// Slots that this node does not hold, but whose counters it must keep until a recipient acknowledges them. They
    /// are either `in_flight` in a transfer, or yet to be sent.
    pub(super) undelivered: SlotSet,
    /// Slots already offered, or to be offered once the stream to their owner is up.
    pub(super) offered: SlotSet,
    pub(super) takes: Takes,
    pub(super) transfers: Transfers,
    /// Slots that another member may still hold. The whole set counts for [`WITHHOLD_FOR`] after `held_elsewhere_at`,
    /// so a new note also renews the older entries.
    held_elsewhere: SlotSet,
    held_elsewhere_at: Nanos,
}

/// The slots that a third node may still decide, so that this node must not give them to a follower yet.
struct Doubts {
    /// This node owns these and waits for their holder to hand them off. It gives them only after that.
    awaited: SlotSet,
    /// This node has sent another member a `Take` for these, or has recently noted that another member holds them. A
    /// `Take` for them is withheld.
    maybe_held: SlotSet,
    /// This node has recently given these to some member. A `Take` from any other follower is withheld.
    recently_given: SlotSet,
}

/// What remains of a cancelled [`Transfer`].
pub(super) struct Cancelled {
    /// The slots that this node owns, and so must get back.
    pub(super) owned: SlotSet,
    pub(super) recipient_boot: BootId,
}

impl Holdings {
    /// Starts deciding `slots`.
    pub(super) fn open(&mut self, slots: &SlotSet, output: &mut Output) {
        output.push(HandoffAction::Open(slots.clone()));
        output.publish(slots, NewState::Held);
        self.held.extend(slots);
        self.undelivered.subtract(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.remove_slots(slots);
    }

    /// Stops deciding every slot, and keeps the counters for the next owners.
    pub(super) fn close_all(&mut self, output: &mut Output) {
        let held = std::mem::take(&mut self.held);
        output.publish(&held, NewState::NotHeld);
        self.undelivered.extend(&held);
        output.push(HandoffAction::Close(held));
    }

    /// Handles counters that have arrived from another node. Those of slots not held here must go on to their owner.
    /// If this node has given such a slot already, what it sent is now *outdated*, so it must send the slot again.
    pub(super) fn pass_on_unheld(&mut self, slots: &SlotSet) {
        let to_pass_on = slots.without(&self.held);
        for transfer in self.transfers.by_recipient.values_mut() {
            let already_sent = to_pass_on.intersection(&transfer.slots);
            transfer.outdated.extend(&already_sent);
        }
        self.undelivered.extend(&to_pass_on);
    }

    /// Notes that another member may still decide `slots`, which delays giving them: see [`Doubts::maybe_held`].
    pub(super) fn note_held_elsewhere(&mut self, now: Nanos, slots: &SlotSet) {
        if !slots.is_empty() {
            self.held_elsewhere_at = now;
            self.held_elsewhere.extend(&slots.without(&self.held));
        }
    }

    /// The slots that this node does not own, with counters that it has yet to send to their owner.
    pub(super) fn outgoing(&self, view: Option<&Assignment>) -> SlotSet {
        let mut outgoing = self.undelivered.clone();
        for transfer in self.transfers.by_recipient.values() {
            outgoing.subtract(&transfer.in_flight);
        }
        outgoing.extend(&self.held);
        if let Some(view) = view {
            outgoing.subtract(&view.owned);
        }
        outgoing
    }

    /// Offers slots to their connected owners. If the view is *vacant* (no member is active), the slots have no owner,
    /// and this node offers the held ones to all connected members.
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
            let held = slots.intersection(&self.held);
            for member in incoming.connected.keys() {
                output.push(HandoffAction::Offer(member.clone(), held.clone()));
            }
        }
        for (owner, slots) in view.by_owner(slots).iter() {
            if incoming.connected.contains_key(owner) {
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
        output.publish(slots, NewState::HandedOff(follower.clone(), boot));
        self.held.subtract(slots);
        self.undelivered.extend(slots);
        self.offered.subtract(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.record(now, follower, boot, slots);
        self.takes.mark_answered(follower, slots);
        // A deliberate bug that only tests can switch on.
        if sabotage::is(Sabotage::DeleteBeforeAck) {
            self.undelivered.subtract(slots);
            output.push(HandoffAction::Forget(slots.clone()));
        }
        true
    }

    /// Answers the pending `Take`s by giving each follower the slots that are ready. `backoff` is the extra delay
    /// between a follower's requests under load.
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
        let mut doubts = self.doubts(now, incoming);
        for (follower, take) in self.takes.unexpired(now, backoff) {
            let mut ready = self.ready_slots(now, &follower, &take, &doubts);
            // The view may have changed while the request waited, and now name another owner.
            if let Some(view) = view {
                ready = view.receivable_by(&follower, &ready);
            }
            if self.give(now, &follower, &ready, view, output) {
                // Say this node requested a slot from A, and has now given it to B. If A's `Final`
                // still opened the slot here, both this node and B would decide it.
                incoming.requested.remove_slots(&ready);
            }
            doubts.recently_given.extend(&ready);
        }
    }

    fn doubts(&self, now: Nanos, incoming: &Incoming) -> Doubts {
        let mut maybe_held = incoming.requested.all();
        if now < self.held_elsewhere_at.saturating_add(WITHHOLD_FOR) {
            maybe_held.extend(&self.held_elsewhere);
        }
        let no_recipient = |_: &NodeId| false;
        Doubts {
            awaited: incoming.awaited.all(),
            maybe_held,
            recently_given: self
                .transfers
                .recent_except(now, WITHHOLD_FOR, no_recipient),
        }
    }

    /// The requested slots that can be given now: those that this node holds, those without [`Doubts`], and those that
    /// have been withheld long enough.
    fn ready_slots(
        &self,
        now: Nanos,
        follower: &NodeId,
        take: &PendingTake,
        doubts: &Doubts,
    ) -> SlotSet {
        let mut ready = take.slots.without(&doubts.awaited);
        let has_waited = now >= take.last_slot_added_at.saturating_add(WITHHOLD_FOR);
        if !has_waited {
            let mut given_to_others = doubts.recently_given.clone();
            if let Some(to_follower) = self.transfers.by_recipient.get(follower) {
                given_to_others.subtract(&to_follower.slots);
            }
            ready.subtract(&given_to_others);
            ready.subtract(&doubts.maybe_held);
        }
        ready.extend(&take.slots.intersection(&self.held));
        ready
    }

    pub(super) fn boot_of_follower(&self, follower: &NodeId, view: Option<&Assignment>) -> BootId {
        let boot = self.takes.boot_of(follower);
        boot.or_else(|| view?.boot(follower))
            .unwrap_or(UNKNOWN_BOOT)
    }

    /// Handles `Acked`. Returns whether there is a transfer to that follower.
    pub(super) fn acknowledge(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) -> bool {
        let Some(transfer) = self.transfers.by_recipient.get_mut(follower) else {
            return false;
        };
        let acked = slots.intersection(&transfer.slots);
        transfer.in_flight.subtract(&acked);
        transfer.updated_at = now;
        let delivered = acked.without(&transfer.outdated);
        self.undelivered.subtract(&delivered);
        true
    }

    /// Removes a transfer. Its slots that this node does not own will be offered to their owners.
    pub(super) fn cancel_transfer(
        &mut self,
        recipient: &NodeId,
        owned: &SlotSet,
        output: &mut Output,
    ) -> Option<Cancelled> {
        let transfer = self.transfers.by_recipient.remove(recipient)?;
        let not_owned = transfer.slots.without(owned);
        self.undelivered.extend(&not_owned);
        output.publish(
            &transfer.relayed.intersection(&not_owned),
            NewState::NotHeld,
        );
        Some(Cancelled {
            owned: transfer.slots.intersection(owned),
            recipient_boot: transfer.boot,
        })
    }

    /// Applies the timeouts of each transfer, which run from its last `Final` or `Acked`.
    ///
    /// - After [`ACK_TIMEOUT`] plus `backoff` (extra delay under load), its slots may be sent again.
    /// - After [`RELAY_FOR`], this node stops relaying the acknowledged slots that it does not own.
    /// - After [`MAX_VIEW_LAG`], this node wants back the slots that it still owns. Say B took a slot on the strength
    ///   of a view that this node never received. This node marks the slot as awaited from B, and the caller sends
    ///   `Take`.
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
                finished.subtract(&self.undelivered);
                transfer.relayed.subtract(&finished);
                output.publish(&finished, NewState::NotHeld);
            }
            if transfer.is_idle_for(now, MAX_VIEW_LAG) {
                let reclaimed = transfer.slots.intersection(owned).without(&awaited);
                incoming.awaited.add(recipient, &reclaimed);
            }
        }
    }

    /// Whether a request is unanswered, or `expire_transfers` has work left.
    pub(super) fn needs_timer(&self, view: Option<&Assignment>) -> bool {
        let owned = view.map(|view| &view.owned);
        let is_unfinished = |transfer: &Transfer| {
            let may_return =
                owned.is_some_and(|owned| !transfer.slots.intersection(owned).is_empty());
            let is_relayed = owned.is_none_or(|owned| !transfer.relayed.without(owned).is_empty());
            may_return || is_relayed || !transfer.in_flight.is_empty()
        };
        !self.takes.is_empty() || self.transfers.by_recipient.values().any(is_unfinished)
    }
}
