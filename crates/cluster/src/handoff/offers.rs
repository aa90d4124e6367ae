//! Answers `Offer`s. With one, a member says: "I have counters of these *slots* (partitions of the keys), and I think
//! that you are their owner." This node accepts by sending `Take`, to which the member responds with the counters.
//!
//! | In this node's *view* (member list and placement) | What this node does |
//! | --- | --- |
//! | it owns the slot, but does not *hold* it (decide its checks) | accepts, and makes checks wait for the counters |
//! | it owns and holds the slot, as after a partition | accepts to get the member's counts, and keeps deciding |
//! | it does not own the slot | keeps the offer in [`EarlyOffers`], in case its view is behind |

use tollgate_limit::{Nanos, NodeId, SlotSet};

use super::{
    by_member::SlotsByMember, doubts::DOUBT_LIFETIME, incoming::RETRY, ledger::Ledger, view::View,
};

/// Borrows the parts of the handoff state machine that answering an offer needs.
pub(super) struct OfferHandler<'a> {
    pub(super) view: &'a View,
    pub(super) ledger: &'a mut Ledger,
    pub(super) early_offers: &'a mut EarlyOffers,
}

impl OfferHandler<'_> {
    pub(super) fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        // While no slot has an owner, offers are how this node learns where to send checks.
        let not_owned = slots.without(&self.view.owned);
        self.ledger.vacancy.record_offer(member, &not_owned);
        self.ledger.route_to_holders_if_vacant(self.view);

        let declined = self.accept(now, member, slots);
        self.early_offers.replace(now, member, slots, &declined);
    }

    /// Tries the offers that this node has declined again, after its view has changed.
    pub(super) fn retry_early_offers(&mut self, now: Nanos) {
        for (member, slots) in self.early_offers.drain_unexpired(now).iter() {
            if self.ledger.incoming.is_connected(member) {
                let declined = self.accept(now, member, slots);
                self.early_offers.put_back(member, &declined);
            }
        }
    }

    /// Accepts as many of the `offered` slots as possible, and returns the rest.
    fn accept(&mut self, now: Nanos, member: &NodeId, offered: &SlotSet) -> SlotSet {
        let owned = offered.intersection(&self.view.owned);
        let to_take_over = self.slots_to_take_over(now, member, &owned);
        let newly_awaited = to_take_over.without(&self.ledger.incoming.all_awaited());
        self.ledger.incoming.mark_awaited(member, &newly_awaited);
        self.ledger.make_checks_wait(&newly_awaited);

        let mut accepted = owned.intersection(self.ledger.held());
        accepted.extend(&to_take_over);
        self.send_take(member, &accepted);
        offered.without(&accepted)
    }

    /// Those of the `offered` slots that this node does not hold, and whose checks should wait for `member`.
    fn slots_to_take_over(&self, now: Nanos, member: &NodeId, offered: &SlotSet) -> SlotSet {
        // A joining member decides no slot, so no check should wait for its counters.
        if self.view.is_joining(member) {
            return SlotSet::new();
        }
        let mut slots = offered.without(self.ledger.held());
        // If this node has just given a slot to a third member, the offer may be out of date, so this node declines it.
        // A leaving recipient does not count, because it will not keep the slot.
        for (recipient, given) in self.ledger.transfers.updated_within(now, DOUBT_LIFETIME) {
            if recipient != member && !self.view.is_leaving(recipient) {
                slots.subtract(given);
            }
        }
        slots
    }

    fn send_take(&mut self, member: &NodeId, slots: &SlotSet) {
        let ledger = &mut *self.ledger;
        // If an earlier `Take` crossed the offer, a second one would only add delay.
        let requested = ledger.incoming.requested_from(member);
        let under_way = requested.intersection(&ledger.incoming.awaited().of(member));
        ledger
            .incoming
            .request(member, &slots.without(&under_way), &mut ledger.output);
        // For a slot that this node already holds, the `Take` only fetches counts. The answer must not make this node
        // the holder, because it may have given the slot away by then.
        ledger.cancel_requests_for_held();
    }
}

/// Offers that this node has declined, usually because it had yet to learn of the placement that makes it the owner.
/// They are tried again when it does, because checks cannot wait until the member repeats its offer.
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

    fn put_back(&mut self, member: &NodeId, slots: &SlotSet) {
        self.slots.add(member, slots);
    }

    /// Drops all offers if the last one is [`RETRY`] old. A member repeats an offer for as long as it stands.
    fn expire(&mut self, now: Nanos) {
        if now >= self.last_offer_at.saturating_add(RETRY) {
            self.slots = SlotsByMember::default();
        }
    }
}
