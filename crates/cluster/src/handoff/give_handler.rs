//! Decides when this node *gives* a slot: stops deciding it, and sends its counters to the requester.
//!
//! The new owner asks for the slot with a `Take` message, and the holder may prompt that request with an `Offer`.
//!
//! Say that B asks this node for a slot. There are two cases:
//!
//! - This node holds the slot. It gives the slot at once.
//! - This node has only a replica. B believes that the holder, A, has crashed, or B takes this node for the holder after
//!   overlapping joins. B starts deciding as soon as it gets an answer, so if A is running, both would decide.
//!
//! So this node delays giving a replica whenever it has a *doubt*: a sign that another member still holds the slot. The
//! delay gives A time to offer the slot to B. If a sign disappears, the wait ends early.
//!
//! | Sign | The answer waits |
//! | --- | --- |
//! | this node is itself waiting for the holder to hand it the slot | for as long as this node waits |
//! | this node has sent its own `Take` for the slot, and has no answer yet | for a delay |
//! | the placement has just changed, and the old holder may still run | for a delay |
//! | this node has just given the slot to a member other than B | for a delay |
//!
//! The delay only keeps the counts exact. A replica has no [token](crate::SlotTokens), so B marks its responses until A
//! has stopped, however slow A is.

use std::collections::BTreeMap;

use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_wire::identity::BootId;

use super::{HandoffAction, ledger::Ledger, transfers::Transfers, view::View};
use crate::placement::MAX_MEMBERS;

/// How long a doubt delays the answer, from when the requester last added a slot to its `Take`. An event that is older
/// than this has not "just" happened.
pub(super) const SHORT_DELAY: Nanos = Nanos::from_millis(1_000);

/// A request that is not repeated expires after one to two periods. This is a period's length without backoff.
const EXPIRY_PERIOD: Nanos = Nanos::from_millis(300);

/// The most requesters, and the most pending requests. Further ones are ignored.
const MAX_REQUESTERS: usize = 2 * MAX_MEMBERS;

/// Stands for the boot of a requester that has no stream to this node and is not in the view.
const UNKNOWN_BOOT: BootId = BootId(0);

/// Borrows the parts of the handoff state machine that giving needs.
pub(super) struct GiveHandler<'a> {
    /// The member list and placement, once this node has any.
    pub(super) view: Option<&'a View>,
    /// Records which slots this node holds, has given away or waits for, and queues the messages to send.
    pub(super) ledger: &'a mut Ledger,
    /// The requests that this node has yet to answer.
    pub(super) takes: &'a mut Takes,
    /// The extra delay between a member's repeated requests under load. Requests expire later to allow for it.
    pub(super) backoff: Nanos,
}

impl GiveHandler<'_> {
    /// Offers those of the `outgoing` slots, which other nodes now own, that this node has not offered before.
    pub(super) fn offer_new(&mut self, outgoing: &SlotSet) {
        self.offer(&outgoing.without(self.ledger.offered()));
    }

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
        let mut unsent = slots.without(&self.ledger.transfers.in_flight_to(requester));
        // A request for a slot that the requester has just acknowledged answers an old offer. The requester may have
        // passed the slot on since, and would take a second `Final` for new counters that it must also pass on.
        unsent.subtract(&self.just_delivered_to(now, requester));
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
        let mut doubts = Doubts::collect(now, self.ledger);
        for (requester, take) in self.takes.pending.clone() {
            let transfers = &self.ledger.transfers;
            let mut ready = doubts.undoubted_slots(now, &requester, &take, transfers);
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
            doubts.recently_given.extend(&ready);
        }
    }

    /// The requester's boot: the one that opened its replication stream to this node, or else the one in the view.
    pub(super) fn boot_of(&self, requester: &NodeId) -> BootId {
        let on_stream = self.takes.boots.get(requester).copied();
        let in_view = || self.view?.boot(requester);
        on_stream.or_else(in_view).unwrap_or(UNKNOWN_BOOT)
    }

    fn just_delivered_to(&self, now: Nanos, requester: &NodeId) -> SlotSet {
        let mut recent = self.ledger.transfers.updated_within(now, SHORT_DELAY);
        match recent.find(|(recipient, _)| *recipient == requester) {
            Some((_, slots)) => slots.without(self.ledger.undelivered()),
            None => SlotSet::new(),
        }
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

/// The doubtful slots, with one set for each row of the table above.
struct Doubts {
    awaited: SlotSet,
    requested: SlotSet,
    recently_moved: SlotSet,
    recently_given: SlotSet,
}

impl Doubts {
    fn collect(now: Nanos, ledger: &Ledger) -> Self {
        let mut recently_given = SlotSet::new();
        for (_recipient, slots) in ledger.transfers.updated_within(now, SHORT_DELAY) {
            recently_given.extend(slots);
        }
        let mut recently_moved = SlotSet::new();
        if now < ledger.held_elsewhere_at.saturating_add(SHORT_DELAY) {
            recently_moved.extend(&ledger.held_elsewhere);
        }
        Self {
            awaited: ledger.incoming.all_awaited(),
            requested: ledger.incoming.all_requested(),
            recently_moved,
            recently_given,
        }
    }

    /// The slots of `requester`'s `take` that may be given now. `transfers` records to whom this node has given slots.
    fn undoubted_slots(
        &self,
        now: Nanos,
        requester: &NodeId,
        take: &PendingTake,
        transfers: &Transfers,
    ) -> SlotSet {
        // With backoff, an abandoned request can outlast the delay. Its answer could then overtake the holder's.
        if now >= take.last_requested_at.saturating_add(EXPIRY_PERIOD) {
            return SlotSet::new();
        }
        let mut undoubted = take.slots.without(&self.awaited);
        let has_waited = now >= take.last_slot_added_at.saturating_add(SHORT_DELAY);
        if !has_waited {
            // Sending a slot to the same member again cannot create a second holder.
            let given_to_others = self.recently_given.without(&transfers.slots_of(requester));
            undoubted.subtract(&given_to_others);
            undoubted.subtract(&self.requested);
            undoubted.subtract(&self.recently_moved);
        }
        undoubted
    }
}

/// The `Take`s that this node has yet to answer.
///
/// A requester repeats its request for as long as it wants the slots. There is no cancel message, so a slot that it
/// stops requesting expires: time is cut into periods, and a slot that was not requested during a whole period is
/// dropped at its end.
#[derive(Debug, Default)]
pub(super) struct Takes {
    /// The boot that opened each requester's latest stream.
    boots: BTreeMap<NodeId, BootId>,
    pending: BTreeMap<NodeId, PendingTake>,
}

#[derive(Clone, Debug, Default)]
struct PendingTake {
    slots: SlotSet,
    /// Every slot has been pending at least since this time. A delayed answer is timed from here.
    last_slot_added_at: Nanos,
    last_requested_at: Nanos,
    /// The slots that will outlast the current period.
    requested_this_period: SlotSet,
    period_start: Nanos,
}

impl Takes {
    /// Records a requester's new stream, and drops the request from its old one. False if there is no room.
    pub(super) fn connect(&mut self, requester: &NodeId, boot: BootId) -> bool {
        let has_room = has_room(&self.boots, requester);
        if has_room {
            self.boots.insert(requester.clone(), boot);
            self.pending.remove(requester);
        }
        has_room
    }

    /// Records a new or repeated request. False if it is empty or there is no room. `backoff` is the requester's extra
    /// delay between requests, which lengthens the period.
    fn add(&mut self, now: Nanos, backoff: Nanos, requester: &NodeId, slots: &SlotSet) -> bool {
        if slots.is_empty() || !has_room(&self.pending, requester) {
            return false;
        }
        let entry = self.pending.entry(requester.clone());
        let take = entry.or_insert_with(|| PendingTake {
            period_start: now,
            ..PendingTake::default()
        });
        take.expire(now, backoff);
        if !slots.without(&take.slots).is_empty() {
            take.last_slot_added_at = now;
        }
        take.last_requested_at = now;
        take.slots.extend(slots);
        take.requested_this_period.extend(slots);
        true
    }

    fn mark_answered(&mut self, requester: &NodeId, slots: &SlotSet) {
        if let Some(take) = self.pending.get_mut(requester) {
            take.slots.subtract(slots);
            take.requested_this_period.subtract(slots);
        }
    }

    /// Drops the slots that are no longer requested, and the requests that have no slots left.
    fn expire(&mut self, now: Nanos, backoff: Nanos) {
        self.pending.retain(|_, take| {
            take.expire(now, backoff);
            !take.slots.is_empty()
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }
}

impl PendingTake {
    /// Ends the period once it has lasted `EXPIRY_PERIOD + 2 * backoff`, and drops the slots that were not requested
    /// during it.
    fn expire(&mut self, now: Nanos, backoff: Nanos) {
        let period = EXPIRY_PERIOD.saturating_add(backoff.saturating_add(backoff));
        if now >= self.period_start.saturating_add(period) {
            self.slots = std::mem::take(&mut self.requested_this_period);
            self.period_start = now;
        }
    }
}

fn has_room<V>(map: &BTreeMap<NodeId, V>, requester: &NodeId) -> bool {
    map.len() < MAX_REQUESTERS || map.contains_key(requester)
}
