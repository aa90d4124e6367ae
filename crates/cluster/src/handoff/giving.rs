//! The giving side of a handoff: offers *slots* (partitions of the keys) to new owners, and answers their requests.
//!
//! A new owner requests slots with `Take`. To *give* them, this node stops deciding their checks and sends their
//! counters. A slot that this node *holds* (decides) is given at once. One of which it has only a replica may have to
//! wait, because its real holder may be alive: see [`Doubts`].

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{action::HandoffAction, doubts::Doubts, ledger::Ledger, takes::Takes, view::View};

/// Stands for the *boot* (process run) of a requester that has no stream to this node and is not in the view.
const UNKNOWN_BOOT: BootId = BootId(0);

/// Borrows the parts of the handoff state machine that giving needs.
pub(super) struct GiveHandler<'a> {
    /// The member list and placement, once this node has any.
    pub(super) view: Option<&'a View>,
    pub(super) ledger: &'a mut Ledger,
    pub(super) takes: &'a mut Takes,
    /// The extra delay between a member's repeated requests under load.
    pub(super) backoff: Nanos,
}

impl GiveHandler<'_> {
    /// Sends `Offer`, which prompts a `Take`, to each connected owner of `slots`.
    ///
    /// If no member is active, the slots have no owner. This node then offers the held ones to all connected members.
    pub(super) fn offer(&mut self, slots: &SlotSet) {
        let Some(view) = self.view else { return };
        if slots.is_empty() {
            return;
        }
        let ledger = &mut *self.ledger;
        ledger.mark_offered(slots);
        if view.is_vacant() {
            let held = slots.intersection(ledger.held());
            for member in ledger.incoming.connected_sources() {
                ledger
                    .output
                    .push(HandoffAction::Offer(member.clone(), held.clone()));
            }
        }
        for (owner, slots) in view.by_owner(slots).iter() {
            if ledger.incoming.is_connected(owner) {
                ledger
                    .output
                    .push(HandoffAction::Offer(owner.clone(), slots.clone()));
            }
        }
    }

    /// Records a `Take`, and gives the held slots. The others are left to [`Self::answer_pending_takes`].
    ///
    /// Ignores the slots that are already on their way to the requester.
    pub(super) fn handle_take(&mut self, now: Nanos, requester: &NodeId, slots: &SlotSet) {
        let unsent = slots.without(&self.ledger.transfers.in_flight_to(requester));
        let is_recorded = self.takes.add(now, self.backoff, requester, &unsent);
        let held = unsent.intersection(self.ledger.held());
        if is_recorded && !held.is_empty() && !self.is_leaving(requester) {
            self.give(now, requester, &held);
        }
    }

    /// Gives each requester those of its slots that no longer have to wait.
    pub(super) fn answer_pending_takes(&mut self, now: Nanos) {
        if self.takes.is_empty() {
            return;
        }
        self.takes.expire(now, self.backoff);
        let ledger = &*self.ledger;
        let mut doubts = Doubts::collect(
            now,
            &ledger.incoming,
            &ledger.transfers,
            &ledger.held_elsewhere,
        );
        for (requester, take) in self.takes.pending().clone() {
            let mut ready = doubts.cleared_slots(now, &requester, &take, &self.ledger.transfers);
            ready.extend(&take.slots.intersection(self.ledger.held()));
            // The view may have changed while the request waited, and now name another owner.
            if let Some(view) = self.view {
                ready = view.receivable_by(&requester, &ready);
            }
            if !ready.is_empty() && !self.is_leaving(&requester) {
                self.give(now, &requester, &ready);
                // Say this node requested a slot from A, and has now given it to B. If A's answer still made this node
                // the holder, both this node and B would decide the slot.
                self.ledger.incoming.cancel_requests(&ready);
            }
            doubts.add_recently_given(&ready);
        }
    }

    /// The run of the requester's process that opened its stream to this node, or else the one in the view.
    pub(super) fn boot_of(&self, requester: &NodeId) -> BootId {
        let on_stream = self.takes.boot_of(requester);
        let in_view = || self.view?.boot(requester);
        on_stream.or_else(in_view).unwrap_or(UNKNOWN_BOOT)
    }

    /// A requester that has begun to leave gets no slots. It would not decide them, so no node would.
    fn is_leaving(&self, requester: &NodeId) -> bool {
        let boot = self.boot_of(requester);
        self.view
            .is_some_and(|view| view.is_leaving(requester) && view.boot(requester) == Some(boot))
    }

    fn give(&mut self, now: Nanos, requester: &NodeId, slots: &SlotSet) {
        let boot = self.boot_of(requester);
        self.ledger.give(now, requester, boot, slots);
        self.takes.mark_answered(requester, slots);
    }
}
