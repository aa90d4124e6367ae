//! The handoff state machine: moves *slots* (partitions of the keys) between nodes, so that one node decides each slot.
//!
//! Say node A *holds* a slot: A decides its checks. Then B joins, and the new *view* (member list and placement) makes
//! B the slot's *owner*. If B just started deciding, both nodes would admit the full limit. So A stops first:
//!
//! 1. B sends `Take`, which A may have prompted with `Offer`. B now *awaits* the slot, and makes its checks wait.
//! 2. A *closes* the slot (stops deciding), and sends its last changes (the *final delta*) and `Final`. A records the
//!    slot in its *transfer* to B, and relays late checks to B.
//! 3. B *opens* the slot (starts deciding) and sends `Acked`. A may now drop the counters.
//!
//! The messages travel on a replication stream, on which A is the *source* and B the *follower*. Every node plays both
//! parts: [`Holdings`] is A's side, and [`Incoming`] is B's. The rest of this file handles what can go wrong:
//!
//! | Problem | Remedy | See |
//! | --- | --- | --- |
//! | a message is lost | the sender repeats it | `retry` |
//! | A is slow | B decides from its replica meanwhile | `handle_overdue` |
//! | A crashes | B asks another member, or opens the slot on its replica | `lose_source` |
//! | B crashes | A reopens the slot, or offers it to the next owner | `lose_recipient_if` |
//! | A has counters that B does not know of, as after a partition | A offers them | `accept_offer` |
//! | all members are joining or leaving, so no slot has an owner | checks go to the holders | `route_to_holders` |
//!
//! Checks never call the machine. They read each slot's [`SlotState`], which the machine *publishes* as a
//! [`NewState`]. A *boot* is one run of a member's process.

use std::sync::Arc;

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{
    action::{HandoffAction, Output},
    assignment::{Assignment, HandoffView, MAX_VIEW_LAG},
    by_member::SlotsByMember,
    holdings::{Cancelled, Holdings, WITHHOLD_FOR},
    incoming::{EarlyOffers, Incoming, RETRY},
    replicas::{Retention, Subscriptions},
    slot_states::{NewState, SlotState, SlotStates},
    view_change::{ViewChange, sources_of},
};
use crate::sabotage::{self, Sabotage};

/// Tracks which slots this node holds, and hands them off when the placement changes.
///
/// After each `handle_*` call, call [`poll_action`](Self::poll_action) until it returns `None`, and execute each
/// action before polling the next. Then read [`poll_timeout`](Self::poll_timeout).
#[derive(Debug, Default)]
pub struct Handoff {
    states: Arc<SlotStates>,
    output: Output,
    view: Option<Assignment>,
    /// The latest earlier view in which this node was active. After a vacant view, it tells where the counters are.
    last_active_view: Option<Assignment>,
    /// The slots on their way here. Checks wait for the `awaited` ones. A `Final` opens only the `requested` ones,
    /// whose `Take` is unanswered on a current stream.
    incoming: Incoming,
    /// The slots that this node holds or is giving away.
    pub(super) holdings: Holdings,
    /// Offers that this node could not accept, and tries again with the next view.
    early_offers: EarlyOffers,
    /// The member that has offered each slot that this node does not own. While the view is *vacant* (no member is
    /// active, so no slot has an owner), checks go to that member.
    vacancy_holders: SlotsByMember,
    /// Slots that this node charged while their owners were unreachable, and has yet to report to those owners.
    owed: SlotSet,
    /// The slots that each source streams to this node, because this node replicates or awaits them.
    subscriptions: Subscriptions,
    /// When to drop the counters of slots that are no longer needed.
    retention: Retention,
    retry_at: Option<Nanos>,
    backoff: Nanos,
}

impl Handoff {
    /// A node that holds no slot.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The state of each slot, which checks read without a lock.
    #[must_use]
    pub fn states(&self) -> Arc<SlotStates> {
        Arc::clone(&self.states)
    }

    /// Lengthens [`RETRY`], and the timeouts that wait for a peer's retry, by `backoff` under load.
    pub const fn set_backoff(&mut self, backoff: Nanos) {
        self.backoff = backoff;
    }

    /// The membership or the placement has changed.
    pub fn handle_view(&mut self, now: Nanos, view: &HandoffView) {
        let assignment = Assignment::new(view, self.view.as_ref());
        let before = self.view.replace(assignment);
        self.subscriptions
            .invalidate(self.incoming.connected.keys());
        self.apply_view(now, before.as_ref());
        if let Some(before) = before.filter(Assignment::is_active) {
            self.last_active_view = Some(before);
        }
        for (member, slots) in self.early_offers.take_recent(now).iter() {
            if self.incoming.connected.contains_key(member) {
                self.accept_offer(now, member, slots);
            }
        }
        self.finish_event(now);
    }

    /// This node's replication stream to `source` is up. The stream also carries this node's `Offer`s to that member.
    pub fn handle_source_connected(&mut self, now: Nanos, source: &NodeId, boot: BootId) {
        self.subscriptions
            .handle_connected(&self.states, source, boot);
        self.incoming.connect(source, boot, &mut self.output);
        if let Some(view) = &self.view {
            self.offer(&view.receivable_by(source, &self.outgoing()));
        }
        self.finish_event(now);
    }

    /// The stream to `source` has ended, and with it the requests and the subscription that it carried.
    pub fn handle_source_disconnected(&mut self, now: Nanos, source: &NodeId) {
        self.incoming.disconnect(source);
        self.subscriptions.handle_disconnected(source);
        self.finish_event(now);
    }

    /// A follower has opened a replication stream. Messages on its earlier stream may have been lost.
    pub fn handle_follower_connected(&mut self, now: Nanos, follower: &NodeId, boot: BootId) {
        let has_room_for_follower = self.holdings.takes.connect(follower, boot);
        if !has_room_for_follower {
            return;
        }
        self.lose_recipient_if(follower, |old| old != boot);
        if let Some(transfer) = self.holdings.transfers.by_recipient.get_mut(follower) {
            // Let the next `Take` send the unacknowledged slots again.
            transfer.in_flight = SlotSet::new();
        }
        self.finish_event(now);
    }

    /// A source has sent a complete copy of `slots`.
    pub fn handle_copied(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let Some(boot) = self.incoming.connected.get(source).copied() else {
            return;
        };
        self.subscriptions
            .handle_copied(&self.states, source, boot, slots);
        self.finish_event(now);
    }

    /// A source has sent the final delta of `slots`. This node opens the slots that it still requests from that source.
    ///
    /// A `Final` can outlast its request: this node asks A for a slot, and gives the slot to C before A answers. The
    /// slot then stays closed, and this node passes A's counters on to the slot's owner.
    pub fn handle_final(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let requested = slots.intersection(&self.incoming.requested.of(source));
        self.incoming.requested.remove_slots_of(source, slots);
        self.open(&requested.without(&self.holdings.held));
        self.holdings.pass_on_unheld(slots);
        self.output
            .push(HandoffAction::Acked(source.clone(), slots.clone()));
        self.finish_event(now);
    }

    /// Handles a `Take`. Hands off the held `slots` at once, and leaves the others to
    /// `Holdings::answer_takes`. Skips slots whose final delta awaits this follower's `Acked`.
    pub fn handle_take(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let boot = self.holdings.boot_of_follower(follower, self.view.as_ref());
        self.lose_recipient_if(follower, |old| old != boot);
        let (holdings, view) = (&mut self.holdings, self.view.as_ref());
        let transfer = holdings.transfers.by_recipient.get(follower);
        let unsent = transfer.map_or_else(|| slots.clone(), |it| slots.without(&it.in_flight));
        let is_recorded = holdings.takes.add(now, self.backoff, follower, &unsent);
        if is_recorded {
            let held = unsent.intersection(&holdings.held);
            holdings.give(now, follower, &held, view, &mut self.output);
        }
        self.finish_event(now);
    }

    /// A follower has acknowledged the final delta of `slots`.
    pub fn handle_acked(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        if self.holdings.acknowledge(now, follower, slots) {
            self.finish_event(now);
        }
    }

    /// Handles an `Offer`: a member holds `slots`, or has counters of them, and considers this node their owner.
    pub fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = &self.view else { return };
        let not_owned = slots.without(&view.owned);
        self.vacancy_holders.remove_slots(&not_owned);
        self.vacancy_holders.add(member, &not_owned);
        self.route_to_holders();
        // This offer replaces any earlier offer of the same slots.
        self.early_offers.supersede(now, slots);
        self.accept_offer(now, member, slots);
        self.finish_event(now);
    }

    /// Checks of `slots` have reached their deadline. Opens the slots whose handoff is still awaited, so that this node
    /// decides them from its replica, and returns them. Another member may end up owning them, so the caller must
    /// report this node's charges in these slots to their eventual owner.
    pub fn handle_overdue(&mut self, slots: &SlotSet) -> SlotSet {
        let is_awaited = |slot: &SlotId| self.states.state(*slot) == SlotState::Awaiting;
        let overdue: SlotSet = slots.iter().filter(is_awaited).collect();
        self.output.push(HandoffAction::Open(overdue.clone()));
        self.output.publish(&overdue, NewState::Overdue);
        overdue
    }

    /// Sets the slots whose counts this node must still report to their owner, and so must not drop.
    pub fn handle_unreported(&mut self, now: Nanos, slots: &SlotSet) {
        self.owed = slots.clone();
        self.finish_event(now);
    }

    /// The instant that [`poll_timeout`](Self::poll_timeout) returned has come.
    pub fn handle_timeout(&mut self, now: Nanos) {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.retry(now);
        }
        let expired = self.retention.take_expired(now).without(&self.needed());
        for transfer in self.holdings.transfers.by_recipient.values_mut() {
            transfer.remove_slots(&expired);
        }
        self.output.push(HandoffAction::Forget(expired));
        self.finish_event(now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next, or `None` if no timed work is pending.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        let deadlines = [self.retry_at, self.retention.next_deadline()];
        deadlines.into_iter().flatten().min()
    }

    /// The next action. The previous one must have been executed.
    pub fn poll_action(&mut self) -> Option<HandoffAction> {
        self.output.poll(&self.states)
    }

    /// Whether a joining node is *warm*: it knows which slots it will own, and has a complete replica of each.
    ///
    /// False before the first view, and true if this node is not joining.
    #[must_use]
    pub fn is_warm(&self) -> bool {
        let Some(view) = &self.view else { return false };
        let is_copied = |(owner, slots): (&NodeId, &SlotSet)| {
            // An owner that is not in the member list cannot send a copy, so do not wait for one.
            view.boot(owner).is_none_or(|boot| {
                let complete = self.subscriptions.complete(owner, boot);
                complete.is_some_and(|complete| slots.without(complete).is_empty())
            })
        };
        // If no member is active, this node will own every slot. It is ready once each slot has been offered.
        let knows_slots =
            || view.knows_future_slots || self.vacancy_holders.all() == SlotSet::all();
        view.phase != Phase::Joining || (knows_slots() && view.replicated.iter().all(is_copied))
    }

    /// Whether a leaving node has handed off all its slots, or has no member to hand them to.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let has_recipients = self.view.as_ref().is_some_and(Assignment::has_recipients);
        let holdings = &self.holdings;
        !has_recipients || (holdings.held.is_empty() && holdings.undelivered.is_empty())
    }

    /// Whether this node holds any slot.
    #[must_use]
    pub const fn holds_any(&self) -> bool {
        !self.holdings.held.is_empty()
    }

    /// The slots that this node owns and that `source` has yet to hand off.
    #[must_use]
    pub fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.incoming.awaited.of(source)
    }

    /// The slots of which this node has a complete replica from that process of `source`.
    #[must_use]
    pub fn complete_replicas_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        let complete = self.subscriptions.complete(source, boot);
        complete.cloned().unwrap_or_default()
    }

    /// The numbers of incoming and of outgoing slots.
    #[must_use]
    pub fn moving(&self) -> (usize, usize) {
        (self.incoming.awaited.all().len(), self.outgoing().len())
    }

    /// Ends an event: answers waiting `Take`s, offers new outgoing slots, and updates subscriptions and timers.
    fn finish_event(&mut self, now: Nanos) {
        let (view, incoming, output) = (self.view.as_ref(), &mut self.incoming, &mut self.output);
        self.holdings
            .answer_takes(now, self.backoff, view, incoming, output);
        let outgoing = self.outgoing();
        self.offer(&outgoing.without(&self.holdings.offered));
        if let Some(view) = &self.view {
            let changed = self
                .subscriptions
                .update(&self.states, &view.replicated, &self.incoming);
            for (source, slots) in changed {
                self.output.push(HandoffAction::Subscribe(source, slots));
            }
        }
        self.retention.set_needed(now, self.needed());
        let next_retry = now.saturating_add(RETRY).saturating_add(self.backoff);
        let needs_retry = !outgoing.is_empty()
            || !self.incoming.awaited.is_empty()
            || self.holdings.needs_timer(self.view.as_ref());
        self.retry_at = needs_retry.then_some(self.retry_at.unwrap_or(next_retry));
    }

    /// The slots whose counters this node has yet to send to their owner.
    pub(super) fn outgoing(&self) -> SlotSet {
        self.holdings.outgoing(self.view.as_ref())
    }

    fn offer(&mut self, slots: &SlotSet) {
        let (view, output) = (self.view.as_ref(), &mut self.output);
        self.holdings.offer(slots, view, &self.incoming, output);
    }

    /// The slots whose counters this node must keep.
    fn needed(&self) -> SlotSet {
        let view = self.view.as_ref();
        let mut needed = view.map_or_else(SlotSet::new, |view| view.owned_or_replicated.clone());
        needed.extend(&self.holdings.held);
        needed.extend(&self.holdings.undelivered);
        needed.extend(&self.owed);
        needed
    }

    fn owned(&self) -> SlotSet {
        let view = self.view.as_ref();
        view.map_or_else(SlotSet::new, |view| view.owned.clone())
    }

    /// Moves from the view `before` to the current one.
    fn apply_view(&mut self, now: Nanos, before: Option<&Assignment>) {
        let Some(view) = &self.view else { return };
        let owned = view.owned.clone();
        let change = before.map(|before| ViewChange::between(before, view, &self.holdings.offered));
        let change = change.unwrap_or_default();
        // `finish_event` offers these slots to their new owners.
        self.holdings.offered.subtract(&change.to_offer_again);
        // `sabotage` is a deliberate bug that only tests can switch on.
        if view.phase == Phase::Joining && !sabotage::is(Sabotage::JoiningNodeOwns) {
            // This node is joining again, as after a pause, so others may have taken its slots.
            self.holdings.close_all(&mut self.output);
        }
        // First recover the handoffs that the change has interrupted, because `gained` reads the result.
        for (node, boot) in &change.gone {
            self.lose_member(node, *boot);
        }
        for node in &change.rejoining {
            self.reclaim_from(node);
        }
        self.stop_awaiting_unowned(now, &owned);
        // A slot that moves between peers is still decided by its old owner, so this node must not give it away yet.
        // Slots whose counters this node has yet to deliver are exempt: this node had those slots last.
        let still_on_peers = change.moving_from_peers.without(&self.holdings.undelivered);
        self.holdings.note_held_elsewhere(now, &still_on_peers);
        self.acquire(&self.gained(&owned, before), before);
        self.route_to_holders();
    }

    /// Stops waiting for the slots that this node no longer owns. Their source may still hold them.
    fn stop_awaiting_unowned(&mut self, now: Nanos, owned: &SlotSet) {
        let unowned = self.incoming.awaited.all().without(owned);
        self.incoming.awaited.retain_slots(owned);
        self.route_to_owner(&unowned);
        self.holdings.note_held_elsewhere(now, &unowned);
        // `handle_overdue` may have opened some of them without a handoff.
        self.output.push(HandoffAction::Close(unowned));
    }

    /// The newly `owned` slots, which this node must acquire.
    ///
    /// Say B joins, and takes a slot before this node learns that B is active. This node's next view may still assign
    /// the slot to this node, but taking it back would undo the handoff. So a slot that this node owned `before` and
    /// gave away is not gained. If the view never catches up, [`Holdings::expire_transfers`] takes the slot back.
    fn gained(&self, owned: &SlotSet, before: Option<&Assignment>) -> SlotSet {
        let mut gained = owned.without(&self.holdings.held);
        gained.subtract(&self.incoming.awaited.all());
        if let Some(before) = before {
            let given = self.holdings.transfers.union(|it| &it.slots);
            gained.subtract(&given.intersection(&before.owned));
        }
        gained
    }

    /// Requests newly owned slots from the members that have their counters, and opens the rest.
    fn acquire(&mut self, gained: &SlotSet, before: Option<&Assignment>) {
        let mut sources = self.end_vacancy(before);
        sources.retain_slots(gained);
        if let Some(view) = self.view.as_ref().filter(|it| it.phase != Phase::Joining) {
            let rest = gained.without(&sources.all());
            let last_active = self.last_active_view.as_ref();
            for (source, slots) in sources_of(&rest, before, view, last_active).iter() {
                sources.add(source, slots);
            }
        }
        let awaited = sources.all();
        self.open(&gained.without(&awaited));
        self.make_checks_wait(&awaited);
        self.incoming.await_and_request(&sources, &mut self.output);
    }

    /// While the view is vacant, forwards checks to the members that have offered their slots.
    ///
    /// Say the last active member begins to leave while this node is joining. That member keeps deciding, and offers
    /// its slots to all members, so that they know where to send checks.
    fn route_to_holders(&mut self) {
        let Some(view) = self.view.as_ref().filter(|view| view.is_vacant()) else {
            return;
        };
        for (member, slots) in self.vacancy_holders.iter() {
            if let Some(boot) = view.boot(member) {
                // This node gave nothing, but `HandedOff` is the state that sends checks to a named member.
                let route = NewState::HandedOff(member.clone(), boot);
                self.output
                    .publish(&slots.without(&self.holdings.held), route);
            }
        }
    }

    /// If the view has just ceased to be vacant, stops forwarding to the `vacancy_holders`, and returns them.
    fn end_vacancy(&mut self, before: Option<&Assignment>) -> SlotsByMember {
        if !before.is_some_and(Assignment::is_vacant)
            || self.view.as_ref().is_some_and(Assignment::is_vacant)
        {
            return SlotsByMember::default();
        }
        let holders = std::mem::take(&mut self.vacancy_holders);
        self.route_to_owner(&holders.all().without(&self.holdings.held));
        holders
    }

    /// Sends the checks of `slots` to their owner. Skips slots that a transfer still relays.
    fn route_to_owner(&mut self, slots: &SlotSet) {
        let relayed = self.holdings.transfers.union(|it| &it.relayed);
        self.output
            .publish(&slots.without(&relayed), NewState::NotHeld);
    }

    /// Makes checks wait for `slots`, and stops relaying them: the recipient may already be handing the slots back.
    fn make_checks_wait(&mut self, slots: &SlotSet) {
        for transfer in self.holdings.transfers.by_recipient.values_mut() {
            transfer.relayed.subtract(slots);
        }
        self.output.publish(slots, NewState::Awaiting);
    }

    /// Makes this node the holder.
    fn open(&mut self, slots: &SlotSet) {
        if !slots.is_empty() {
            self.holdings.open(slots, &mut self.output);
            self.incoming.awaited.remove_slots(slots);
            self.incoming.requested.remove_slots(slots);
            self.vacancy_holders.remove_slots(slots);
        }
    }

    /// Requests the offered slots that this node owns, and keeps the other offers for the next view.
    ///
    /// - If this node does not hold such a slot, checks wait for the member's final delta.
    /// - If it does, it keeps deciding. It only wants the counts that the member made, as in a partition.
    fn accept_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = self.view.as_ref() else {
            return;
        };
        let owned = slots.intersection(&view.owned);
        let to_take_over = self.slots_to_take_over(now, view, member, &owned);
        let newly_awaited = to_take_over.without(&self.incoming.awaited.all());
        self.incoming.awaited.add(member, &newly_awaited);
        self.make_checks_wait(&newly_awaited);

        let mut accepted = owned.intersection(&self.holdings.held);
        accepted.extend(&to_take_over);
        self.early_offers.add(member, &slots.without(&accepted));
        self.request_offered(member, &accepted);
    }

    /// Those of the `offered` slots that this node does not hold, and for which checks should wait on `member`.
    fn slots_to_take_over(
        &self,
        now: Nanos,
        view: &Assignment,
        member: &NodeId,
        offered: &SlotSet,
    ) -> SlotSet {
        // A joining member decides no slot, so no check should wait for its counters.
        if view.is_in(member, Phase::Joining) {
            return SlotSet::new();
        }
        // If this node has just given a slot to a third member, the offer may be older than that transfer, so this node
        // ignores the offer. A leaving recipient is no such third member, because it will not keep the slot.
        let is_offerer_or_leaving = |to: &NodeId| to == member || view.is_in(to, Phase::Leaving);
        let given_to_third =
            self.holdings
                .transfers
                .recent_except(now, WITHHOLD_FOR, is_offerer_or_leaving);
        let mut unheld = offered.without(&self.holdings.held);
        unheld.subtract(&given_to_third);
        unheld
    }

    /// Answers an `Offer` with a `Take`.
    fn request_offered(&mut self, member: &NodeId, slots: &SlotSet) {
        // If an earlier `Take` crossed the offer, a second one would only add delay.
        let requested = self.incoming.requested.of(member);
        let under_way = requested.intersection(&self.incoming.awaited.of(member));
        self.incoming
            .request(member, &slots.without(&under_way), &mut self.output);
        // For a slot that this node already holds, the `Take` only fetches counts. Its `Final` must not open the slot,
        // which this node may have given away by then. So the slot must not stay in `requested`.
        self.incoming.requested.remove_slots(&self.holdings.held);
    }

    /// Forgets a boot that has left the view or restarted, and recovers the slots that were moving to or from it.
    fn lose_member(&mut self, node: &NodeId, boot: BootId) {
        self.vacancy_holders.remove(node);
        self.lose_source(node);
        self.lose_recipient_if(node, |to| to == boot);
        self.subscriptions
            .discard_if(&self.states, node, |from| from == boot);
        self.states.remove_peer(node, boot);
    }

    /// Requests the slots that were awaited from `gone` from their next source, or else opens them on the replica.
    fn lose_source(&mut self, gone: &NodeId) {
        self.incoming.requested.remove(gone);
        let orphans = self.incoming.awaited.remove(gone);
        let next = self.next_sources(&orphans, gone);
        self.open(&orphans.without(&next.all()));
        self.incoming.await_and_request(&next, &mut self.output);
    }

    /// Picks a new source for each of the `orphans`, the slots that this node awaited from `gone`.
    ///
    /// The first choice is a member to which this node once gave the slot. The second is the slot's *successor*, which
    /// would own it without this node. The successor may have received the slot from `gone`, or may have taken the slot
    /// over before this node became its owner.
    fn next_sources(&self, orphans: &SlotSet, gone: &NodeId) -> SlotsByMember {
        let mut next = SlotsByMember::default();
        let Some(view) = &self.view else { return next };
        let owned = orphans.intersection(&view.owned);
        for (recipient, transfer) in &self.holdings.transfers.by_recipient {
            if recipient != gone && view.boot(recipient) == Some(transfer.boot) {
                next.add(recipient, &transfer.slots.intersection(&owned));
            }
        }
        for (successor, slots) in view.successors(&owned.without(&next.all())).iter() {
            if successor != gone {
                next.add(successor, slots);
            }
        }
        next
    }

    /// If the recipient's boot `has_ended`, cancels its transfer, and reopens those of its slots
    /// that this node owns, on the counters that it kept.
    fn lose_recipient_if(&mut self, recipient: &NodeId, has_ended: impl Fn(BootId) -> bool) {
        let boot = self.holdings.transfers.boot_of(recipient);
        if boot.is_some_and(has_ended)
            && let Some(cancelled) = self.cancel_transfer(recipient)
        {
            self.open(&cancelled.owned);
            self.states.remove_peer(recipient, cancelled.recipient_boot);
        }
    }

    /// Requests this node's slots back from a recipient that is joining again: it has the newest counts.
    fn reclaim_from(&mut self, recipient: &NodeId) {
        if let Some(Cancelled { owned, .. }) = self.cancel_transfer(recipient) {
            self.output.publish(&owned, NewState::Awaiting);
            self.incoming.awaited.add(recipient, &owned);
            self.incoming.request(recipient, &owned, &mut self.output);
        }
    }

    fn cancel_transfer(&mut self, recipient: &NodeId) -> Option<Cancelled> {
        let (owned, output) = (self.owned(), &mut self.output);
        self.holdings.cancel_transfer(recipient, &owned, output)
    }

    /// Applies the timeouts, and repeats every unanswered `Take` and `Offer`.
    fn retry(&mut self, now: Nanos) {
        self.lose_missing_members(now);
        let (owned, incoming, output) = (self.owned(), &mut self.incoming, &mut self.output);
        self.holdings
            .expire_transfers(now, self.backoff, &owned, incoming, output);
        incoming.await_and_request(&incoming.awaited.clone(), output);
        self.offer(&self.outgoing());
    }

    /// Gives up on sources and recipients that have been neither in the view nor connected for [`MAX_VIEW_LAG`].
    fn lose_missing_members(&mut self, now: Nanos) {
        let view = self.view.as_ref();
        let is_member = |node: &NodeId| view.is_some_and(|view| view.boot(node).is_some());
        let is_missing =
            |node: &&NodeId| !is_member(node) && !self.incoming.connected.contains_key(*node);
        let transfers = self.holdings.transfers.by_recipient.iter();
        let idle = transfers.filter(|(_, it)| it.is_idle_for(now, MAX_VIEW_LAG));
        let recipients: Vec<_> = idle.map(|it| it.0).filter(is_missing).cloned().collect();
        for source in self.incoming.take_lost(now, is_member) {
            self.lose_source(&source);
        }
        for recipient in recipients {
            self.lose_recipient_if(&recipient, |_| true);
        }
    }
}
