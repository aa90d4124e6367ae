//! The giving side of a handoff, which moves a *slot* (partition of the keys) to another node.
//!
//! The *view* (member list and placement) names each slot's *owner*, the node that should decide the slot's checks. The
//! *holder* is the node that does decide them now. When the two differ, the owner asks for the slot with a `Take`
//! message, and the holder may prompt that request with an `Offer`. To *give* a slot is to stop deciding it and to send
//! its counters to the requester.
//!
//! Say that B asks this node for a slot. There are two cases:
//!
//! - This node holds the slot. It gives the slot at once.
//! - This node has only a replica. B asks because it believes that the holder has crashed, but B may be wrong. B and
//!   the holder would then both decide the slot. So if there is a sign that another member still holds the slot, this
//!   node waits for a second, during which that member can offer the slot to B. If this node is itself waiting for a
//!   handoff of the slot, B's request waits until that handoff ends. [`Doubts`] collects these signs.

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{action::HandoffAction, doubts::Doubts, ledger::Ledger, takes::Takes, view::View};

/// Stands for the *boot* (process run) of a requester that has no stream to this node and is not in the view.
const UNKNOWN_BOOT: BootId = BootId(0);

/// Borrows the parts of the handoff state machine that giving needs.
pub(super) struct GiveHandler<'a> {
    /// The member list and placement, once this node has any.
    pub(super) view: Option<&'a View>,
    /// Records which slots this node holds, has given away or waits for, and queues the messages to send.
    pub(super) ledger: &'a mut Ledger,
    /// The requests that this node has yet to answer. A request expires unless its sender keeps repeating it.
    pub(super) takes: &'a mut Takes,
    /// The extra delay between a member's repeated requests under load. Requests expire later to allow for it.
    pub(super) backoff: Nanos,
}

impl GiveHandler<'_> {
    /// Sends `Offer` to the owners of `slots`. An owner that is not connected gets its offer when it connects.
    ///
    /// If all members are joining or leaving, the view is *vacant*: no slot has an owner. This node then offers the
    /// slots that it holds to every connected member, so that those members know where to send checks.
    pub(super) fn offer(&mut self, slots: &SlotSet) {
        let Some(view) = self.view else { return };
        if slots.is_empty() {
            return;
        }
        let ledger = &mut *self.ledger;
        ledger.mark_offered(slots);
        if view.is_vacant() {
            let held = slots.intersection(ledger.held());
            for member in ledger.incoming.connected_members() {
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

    /// Records a `Take`, and gives the requested slots that this node holds. [`Self::answer_pending_takes`] gives the
    /// others later.
    ///
    /// The requester need not be the owner in this node's view, because the requester's view may be newer.
    pub(super) fn handle_take(&mut self, now: Nanos, requester: &NodeId, slots: &SlotSet) {
        // Requests are repeated, so the answer for some of the slots may already be on its way.
        let unsent = slots.without(&self.ledger.transfers.in_flight_to(requester));
        if !self.takes.add(now, self.backoff, requester, &unsent) {
            // No slot is left, or the bounded table of requests is full. The requester will ask again if it needs to.
            return;
        }
        let held = unsent.intersection(self.ledger.held());
        if !held.is_empty() && !self.is_leaving(requester) {
            self.give(now, requester, &held);
        }
    }

    /// Gives each requester those of its slots that no longer have to wait. Runs after every event.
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
            let mut ready = doubts.undoubted_slots(now, &requester, &take, &self.ledger.transfers);
            // This node may have become the holder since the request came. No doubt applies to a slot that it holds.
            ready.extend(&take.slots.intersection(self.ledger.held()));
            // The view may also have changed since then. Leave out the slots that another member now owns.
            if let Some(view) = self.view {
                ready = view.receivable_by(&requester, &ready);
            }
            if !ready.is_empty() && !self.is_leaving(&requester) {
                self.give(now, &requester, &ready);
                // Say that this node asked A for a slot, and has now given its replica to B. If A's answer still made
                // this node the holder, both this node and B would decide the slot. `handle_take` needs no such step,
                // because it gives only held slots, and this node never has a request of its own pending for those.
                self.ledger.incoming.cancel_requests(&ready);
            }
            // If the next requester in this loop wants the same slots, it must wait.
            doubts.add_recently_given(&ready);
        }
    }

    /// The requester's boot: the one that opened its replication stream to this node, or else the one in the view.
    pub(super) fn boot_of(&self, requester: &NodeId) -> BootId {
        let on_stream = self.takes.boot_of(requester);
        let in_view = || self.view?.boot(requester);
        on_stream.or_else(in_view).unwrap_or(UNKNOWN_BOOT)
    }

    /// Whether the requester is shutting down. It then gets no slots: it would not decide them, so no node would.
    ///
    /// The boots must match, because the view may still describe an earlier process of the requester.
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
