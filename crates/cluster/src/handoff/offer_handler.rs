//! Decides whether to accept an `Offer` from a member that has a slot's counters and takes this node for its owner.
//!
//! This node accepts by sending `Take`. The member then stops deciding the slot's checks, and sends the counters. The
//! answer depends on whether this node owns the slot in its own view, and on whether it already holds the slot:
//!
//! | This node | Answer |
//! | --- | --- |
//! | owns the slot, and does not hold it | accepts, and *awaits* the slot: checks wait until the counters arrive |
//! | owns and holds the slot, as after a network split | accepts to get the member's counts, and keeps deciding |
//! | does not own the slot | declines |
//!
//! The first row has two exceptions. This node declines if the member is still joining, or if this node has just given
//! the slot to a third member.
//!
//! Declining sends no message. The offer is kept briefly in [`EarlyOffers`], because this node's view may be behind.
//!
//! Offers have a second use. When all members are joining or leaving, the view is *vacant*: no slot has an owner. The
//! holders then offer their slots to everyone, which tells this node where to send checks.

use tollgate_limit::{Nanos, NodeId, SlotSet};

use super::{
    give_handler::SHORT_DELAY, incoming::RETRY, ledger::Ledger, slots_by_member::SlotsByMember,
    view::View,
};

/// Borrows the parts of the handoff state machine that answering an offer needs.
pub(super) struct OfferHandler<'a> {
    pub(super) view: &'a View,
    /// Records which slots this node holds, awaits or has given away, and queues the messages to send.
    pub(super) ledger: &'a mut Ledger,
    pub(super) early_offers: &'a mut EarlyOffers,
}

impl OfferHandler<'_> {
    pub(super) fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        // Record the holder even if the view is not vacant: the offer may arrive before this node learns that it is.
        let not_owned = slots.without(&self.view.owned);
        self.ledger.holders.remove_slots(&not_owned);
        self.ledger.holders.add(member, &not_owned);
        self.ledger.route_to_holders_if_vacant(self.view);

        let declined = self.accept(now, member, slots);
        self.early_offers.replace(now, member, slots, &declined);
    }

    /// Reconsiders the declined offers, after this node's view has changed.
    pub(super) fn retry_early_offers(&mut self, now: Nanos) {
        for (member, slots) in self.early_offers.drain_unexpired(now).iter() {
            if self.ledger.incoming.is_connected(member) {
                let declined = self.accept(now, member, slots);
                self.early_offers.slots.add(member, &declined);
            }
        }
    }

    /// Accepts as many of the `offered` slots as possible, and returns the rest.
    fn accept(&mut self, now: Nanos, member: &NodeId, offered: &SlotSet) -> SlotSet {
        let owned = offered.intersection(&self.view.owned);
        let to_take_over = self.slots_to_take_over(now, member, &owned);
        // A slot is awaited from one member only. If that is a different member, this node still sends `Take` to this
        // one, to get its counts too. Checks then wait until either member has sent its counters.
        let newly_awaited = to_take_over.without(&self.ledger.incoming.all_awaited());
        self.ledger.incoming.mark_awaited(member, &newly_awaited);
        self.ledger.make_checks_wait(&newly_awaited);

        let mut accepted = owned.intersection(self.ledger.held());
        accepted.extend(&to_take_over);
        // A timer already repeats every unanswered `Take` for an awaited slot, so do not send another.
        let incoming = &self.ledger.incoming;
        let unanswered = incoming.requested_from(member);
        let repeated_by_timer = unanswered.intersection(&incoming.awaited().of(member));
        self.ledger
            .send_take(member, &accepted.without(&repeated_by_timer));
        offered.without(&accepted)
    }

    /// The first row of the table: those of the `owned` slots that this node does not hold, less the two exceptions.
    fn slots_to_take_over(&self, now: Nanos, member: &NodeId, owned: &SlotSet) -> SlotSet {
        // A joining member decides no slot, so no check should wait for its counters.
        if self.view.is_joining(member) {
            return SlotSet::new();
        }
        let mut slots = owned.without(self.ledger.held());
        // If this node has given a slot to a third member within the last second, that member probably holds it, and
        // the offer is out of date. A recipient that is leaving does not count, because it will not keep the slot.
        let recently_given = self.ledger.transfers.updated_within(now, SHORT_DELAY);
        for (recipient, given) in recently_given {
            if recipient != member && !self.view.is_leaving(recipient) {
                slots.subtract(given);
            }
        }
        slots
    }
}

/// Offers that this node has declined, usually because it had yet to learn of the placement that makes it the owner.
///
/// They are reconsidered with the next view. Otherwise checks would have to wait until the member repeats its offer.
#[derive(Debug, Default)]
pub(super) struct EarlyOffers {
    slots: SlotsByMember,
    last_offer_at: Nanos,
}

impl EarlyOffers {
    /// Records a new offer: drops all earlier offers of the `offered` slots, and keeps the `declined` part of this one.
    fn replace(&mut self, now: Nanos, member: &NodeId, offered: &SlotSet, declined: &SlotSet) {
        self.expire(now);
        self.slots.remove_slots(offered);
        self.slots.add(member, declined);
        self.last_offer_at = now;
    }

    fn drain_unexpired(&mut self, now: Nanos) -> SlotsByMember {
        self.expire(now);
        std::mem::take(&mut self.slots)
    }

    /// A member repeats a valid offer at the interval [`RETRY`]. If no offer has come for that long, drops them all.
    fn expire(&mut self, now: Nanos) {
        if now >= self.last_offer_at.saturating_add(RETRY) {
            self.slots = SlotsByMember::default();
        }
    }
}
