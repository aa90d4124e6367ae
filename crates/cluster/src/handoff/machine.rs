//! The handoff state machine. A *slot* is a partition of the keys, and its *holder* is the node that decides its
//! checks. A new *view* (member list and placement) can assign the slot to another node, its *owner*. If both nodes
//! decided, each would admit the full limit. So the holder stops before the owner starts:
//!
//! 1. The owner sends `Take`. The holder may prompt it with `Offer`. Each repeats its message until it is answered.
//! 2. The holder *closes* the slot: it stops deciding. It sends its last changes (the *final delta*), then `Final`.
//! 3. The owner *opens* the slot: it starts deciding. It sends `Acked`, and the old holder may drop the counters.
//!
//! The counters travel on a replication stream, from its *source* (the holder) to its *follower* (the owner).
//! A *boot* is one run of a process. To *publish* a slot's [`Hold`] state is to show it to checks.
//!
//! Members are joining, active or leaving, and only active ones own slots. A view without active members is *vacant*:
//! the holders then keep deciding, and the others forward checks to them. The parent module has the state table.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use super::{
    assignment::{Assignment, HandoffView},
    by_member::SlotsByMember,
    replicas::{Retention, Subscriptions},
    slot_states::{Hold, NewState, SlotStates},
    transfers::{PendingTake, Transfer, Transfers},
};
use crate::{
    placement::MAX_MEMBERS,
    sabotage::{self, Sabotage},
};

/// The interval at which an unanswered `Take` or `Offer` is repeated.
pub const RETRY: Nanos = Nanos::from_millis(100);

/// How long a `Take` waits if a third member may still hold the slot, so that this member can offer it first.
const ANSWER_DELAY: Nanos = Nanos::from_millis(1_000);

/// A transfer that stays unacknowledged for this long is offered and sent again.
const ACK_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// How long this node keeps relaying checks after an acknowledged transfer of slots that it no longer owns.
const RELAY_FOR: Nanos = Nanos::from_millis(1_000);

/// How long the view may lag behind a handoff. After that, a node reclaims slots that its view still assigns to
/// it, and stops waiting for a member that is neither in the view nor connected.
const MAX_VIEW_LAG: Nanos = Nanos::from_millis(2_000);

/// The most followers, and the most pending requests. Further ones are ignored.
const MAX_FOLLOWERS: usize = 2 * MAX_MEMBERS;

/// A command that the *driver*, the caller of [`Handoff`], must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HandoffAction {
    /// Let the store decide checks of these slots.
    Open(SlotSet),
    /// Stop deciding checks of these slots, and keep their counters.
    Close(SlotSet),
    /// Drop the counters of these slots.
    Forget(SlotSet),
    /// Replace the set of slots whose counters this source streams to this node.
    Subscribe(NodeId, SlotSet),
    /// Ask a source to hand off these slots.
    Take(NodeId, SlotSet),
    /// Acknowledge a source's final delta.
    Acked(NodeId, SlotSet),
    /// Tell the owner of these slots that this node has counters that it needs.
    Offer(NodeId, SlotSet),
    /// Close these slots and send their final delta to a follower, with [`Source::give`](crate::Source::give).
    Give(NodeId, SlotSet),
}

impl HandoffAction {
    /// The slots that the action applies to.
    #[must_use]
    pub const fn slots(&self) -> &SlotSet {
        match self {
            Self::Open(slots) | Self::Close(slots) | Self::Forget(slots) => slots,
            Self::Subscribe(_, slots)
            | Self::Take(_, slots)
            | Self::Acked(_, slots)
            | Self::Offer(_, slots)
            | Self::Give(_, slots) => slots,
        }
    }
}

/// Tracks which slots this node holds, and hands them off when the placement changes.
///
/// After each `handle_*` call, call [`poll_action`](Self::poll_action) until it returns `None`, and execute each
/// action before polling the next. Then read [`poll_timeout`](Self::poll_timeout).
#[derive(Debug, Default)]
pub struct Handoff {
    states: Arc<SlotStates>,
    output: Output,
    view: Option<Assignment>,
    /// The latest earlier view in which this node was active.
    last_active_view: Option<Assignment>,
    /// The members from which this node receives counters. This node opened those streams.
    sources: BTreeMap<NodeId, BootId>,
    /// The members to which this node sends counters. They opened those streams.
    followers: BTreeMap<NodeId, BootId>,

    /// The slots whose checks this node decides.
    held: SlotSet,
    /// Slots that this node does not hold, with counters that no other node has acknowledged.
    unacknowledged: SlotSet,
    /// Slots that this node charged while their owners were unreachable, and has yet to report to those owners.
    unreported: SlotSet,

    /// Slots that this node owns and does not hold, by the member that must hand them off.
    awaited: SlotsByMember,
    /// Slots with an unanswered `Take` on a current stream. A `Final` opens only these.
    requested: SlotsByMember,
    /// Awaited members that are neither in the view nor connected, and since when.
    unknown_since: BTreeMap<NodeId, Nanos>,
    /// Slots that a member has offered and this node does not own. In a vacant view, their checks go to that member.
    holders: SlotsByMember,
    /// Offers not accepted yet, as when this node's view lags. A view within [`RETRY`] of `last_offer_at` retries them.
    early_offers: SlotsByMember,
    last_offer_at: Nanos,

    /// Slots already offered, or to be offered once the stream to their owner is up. `retry` repeats the offers.
    offered: SlotSet,
    pending_takes: BTreeMap<NodeId, PendingTake>,
    /// For each *recipient*, a follower that this node gave slots to: those slots and their progress.
    transfers: Transfers,
    /// Slots whose old holder, another member, may not have stopped since the view changed. See [`ANSWER_DELAY`].
    held_elsewhere: SlotSet,
    held_elsewhere_at: Nanos,

    subscriptions: Subscriptions,
    retention: Retention,
    retry_at: Option<Nanos>,
    backoff: Nanos,
}

// Events and queries.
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

    /// Adds `backoff` to [`RETRY`] and to the timeouts that depend on it, because followers back off too.
    pub const fn set_backoff(&mut self, backoff: Nanos) {
        self.backoff = backoff;
    }

    /// The membership or the placement has changed.
    pub fn handle_view(&mut self, now: Nanos, view: &HandoffView) {
        let assignment = Assignment::new(view, self.view.as_ref());
        let before = self.view.replace(assignment);
        self.subscriptions.invalidate(self.sources.keys());
        self.apply_view(now, before.as_ref());
        if let Some(before) = before.filter(Assignment::is_active) {
            self.last_active_view = Some(before);
        }
        let offers = std::mem::take(&mut self.early_offers);
        if now < self.last_offer_at.saturating_add(RETRY) {
            for (member, slots) in offers.iter() {
                if self.sources.contains_key(member) {
                    self.accept_offer(now, member, slots);
                }
            }
        }
        self.finish_event(now);
    }

    /// This node's replication stream to `source` is up.
    pub fn handle_connected(&mut self, now: Nanos, source: &NodeId, boot: BootId) {
        self.subscriptions
            .handle_connected(&self.states, source, boot);
        self.requested.remove(source);
        self.sources.insert(source.clone(), boot);
        self.request(source, &self.awaited.of(source));
        if let Some(view) = &self.view {
            self.offer(&view.owned_by(source, &self.outgoing()));
        }
        self.finish_event(now);
    }

    /// The stream to `source` has ended, and with it the requests and the subscription that it carried.
    pub fn handle_disconnected(&mut self, now: Nanos, source: &NodeId) {
        self.sources.remove(source);
        self.requested.remove(source);
        self.subscriptions.handle_disconnected(source);
        self.finish_event(now);
    }

    /// A follower has opened a replication stream. Messages on its earlier stream may have been lost.
    pub fn handle_followed(&mut self, now: Nanos, follower: &NodeId, boot: BootId) {
        if self.followers.len() >= MAX_FOLLOWERS && !self.followers.contains_key(follower) {
            return;
        }
        self.followers.insert(follower.clone(), boot);
        self.pending_takes.remove(follower);
        match self.transfers.by_recipient.get_mut(follower) {
            Some(transfer) if transfer.boot == boot => transfer.in_flight = SlotSet::new(),
            Some(_) => self.lose_recipient(follower),
            None => {}
        }
        self.finish_event(now);
    }

    /// A source has sent a complete copy of `slots`.
    pub fn handle_copied(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let Some(boot) = self.sources.get(source).copied() else {
            return;
        };
        self.subscriptions
            .handle_copied(&self.states, source, boot, slots);
        self.finish_event(now);
    }

    /// A source has sent the final delta of `slots`.
    pub fn handle_final(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let opened = slots.common(&self.requested.of(source)).without(&self.held);
        self.requested.remove_slots_of(source, slots);
        self.open(&opened);
        // The acknowledgement releases the source, so this node must pass on the slots that it does not hold.
        let to_pass_on = slots.without(&self.held);
        for transfer in self.transfers.by_recipient.values_mut() {
            transfer
                .outdated
                .extend(&to_pass_on.common(&transfer.slots));
        }
        self.unacknowledged.extend(&to_pass_on);
        self.output
            .push(HandoffAction::Acked(source.clone(), slots.clone()));
        self.finish_event(now);
    }

    /// Handles a `Take`: hands off the held `slots` at once, and keeps the others pending. Skips slots in flight.
    pub fn handle_take(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let boot = self.boot_of_follower(follower);
        if self.transfer_to(follower).is_some_and(|it| it.boot != boot) {
            self.lose_recipient(follower);
        }
        let transfer = self.transfer_to(follower);
        let unsent = transfer.map_or_else(|| slots.clone(), |it| slots.without(&it.in_flight));
        let has_room =
            self.pending_takes.len() < MAX_FOLLOWERS || self.pending_takes.contains_key(follower);
        if !unsent.is_empty() && has_room {
            let entry = self.pending_takes.entry(follower.clone());
            let pending = entry.or_insert_with(|| PendingTake::new(now));
            pending.expire(now, self.backoff);
            pending.add(now, &unsent);
            self.give(now, follower, &unsent.common(&self.held));
        }
        self.finish_event(now);
    }

    /// A follower has acknowledged the final delta of `slots`.
    pub fn handle_acked(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let Some(transfer) = self.transfers.by_recipient.get_mut(follower) else {
            return;
        };
        let acked = slots.common(&transfer.slots);
        transfer.in_flight.subtract(&acked);
        transfer.updated_at = now;
        self.unacknowledged
            .subtract(&acked.without(&transfer.outdated));
        self.finish_event(now);
    }

    /// Handles an `Offer`: a member holds `slots`, or has counters of them, and considers this node their owner.
    pub fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = &self.view else { return };
        let not_owned = slots.without(&view.owned);
        self.holders.remove_slots(&not_owned);
        self.holders.add(member, &not_owned);
        self.route_to_holders();
        if now >= self.last_offer_at.saturating_add(RETRY) {
            self.early_offers = SlotsByMember::default();
        }
        self.last_offer_at = now;
        self.early_offers.remove_slots(slots);
        self.accept_offer(now, member, slots);
        self.finish_event(now);
    }

    /// Checks of `slots` have reached their deadline. Opens the slots that are still awaited, using this node's
    /// replica, and returns them. The caller must report what it counts in them, in case another member keeps them.
    pub fn handle_overdue(&mut self, slots: &SlotSet) -> SlotSet {
        let is_awaited = |slot: &SlotId| self.states.hold(*slot) == Hold::Awaiting;
        let overdue: SlotSet = slots.iter().filter(is_awaited).collect();
        self.output.push(HandoffAction::Open(overdue.clone()));
        self.output.publish(&overdue, NewState::Overdue);
        overdue
    }

    /// Sets the slots whose counts this node must still report to their owner, and so must not drop.
    pub fn handle_owed(&mut self, now: Nanos, slots: &SlotSet) {
        self.unreported = slots.clone();
        self.finish_event(now);
    }

    /// The instant that [`poll_timeout`](Self::poll_timeout) returned has come.
    pub fn handle_timeout(&mut self, now: Nanos) {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.retry(now);
        }
        let expired = self.retention.take_expired(now).without(&self.needed());
        for transfer in self.transfers.by_recipient.values_mut() {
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

    /// Whether a joining node is *warm*: it has a complete replica of each slot that it will own, and either knows
    /// those slots or has had an offer for every slot. False before the first view, and true in the other phases.
    #[must_use]
    pub fn is_warm(&self) -> bool {
        let Some(view) = &self.view else { return false };
        let is_copied = |(owner, slots): (&NodeId, &SlotSet)| {
            view.boot(owner).is_none_or(|boot| {
                let complete = self.subscriptions.complete(owner, boot);
                complete.is_some_and(|complete| slots.without(complete).is_empty())
            })
        };
        view.phase != Phase::Joining
            || (view.knows_future_slots || self.holders.all() == SlotSet::all())
                && view.replicated.iter().all(is_copied)
    }

    /// Whether a leaving node has handed off all its slots, or has no member to hand them to.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let has_recipients = self.view.as_ref().is_some_and(Assignment::has_recipients);
        !has_recipients || (self.held.is_empty() && self.unacknowledged.is_empty())
    }

    /// Whether this node holds any slot.
    #[must_use]
    pub const fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    /// The slots that this node owns and that `source` has yet to hand off.
    #[must_use]
    pub fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.awaited.of(source)
    }

    /// The slots of which this node has a complete replica from that process of `source`.
    #[must_use]
    pub fn copied_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        let complete = self.subscriptions.complete(source, boot);
        complete.cloned().unwrap_or_default()
    }

    /// The numbers of incoming and of outgoing slots.
    #[must_use]
    pub fn moving(&self) -> (usize, usize) {
        (self.awaited.all().len(), self.outgoing().len())
    }

    /// Ends an event: answers waiting `Take`s, offers new outgoing slots, and updates subscriptions and timers.
    fn finish_event(&mut self, now: Nanos) {
        self.answer_pending_takes(now);
        let outgoing = self.outgoing();
        self.offer(&outgoing.without(&self.offered));
        if let Some(view) = &self.view {
            let (assigned, awaited) = (&view.replicated, &self.awaited);
            let changed = self
                .subscriptions
                .update(&self.states, assigned, awaited, &self.sources);
            for (source, slots) in changed {
                self.output.push(HandoffAction::Subscribe(source, slots));
            }
        }
        self.retention.set_needed(now, self.needed());
        let next_retry = now.saturating_add(RETRY).saturating_add(self.backoff);
        let needs_retry = !outgoing.is_empty() || self.has_unfinished_handoff();
        self.retry_at = needs_retry.then_some(self.retry_at.unwrap_or(next_retry));
    }

    /// The slots that this node does not own, with counters that it has yet to send to their owner.
    pub(super) fn outgoing(&self) -> SlotSet {
        let mut outgoing = self.unacknowledged.clone();
        for transfer in self.transfers.by_recipient.values() {
            outgoing.subtract(&transfer.in_flight);
        }
        outgoing.extend(&self.held);
        if let Some(view) = &self.view {
            outgoing.subtract(&view.owned);
        }
        outgoing
    }

    /// The slots whose counters this node must keep.
    fn needed(&self) -> SlotSet {
        let view = self.view.as_ref();
        let mut needed = view.map_or_else(SlotSet::new, |view| view.owned_or_replicated.clone());
        for more in [&self.held, &self.unacknowledged, &self.unreported] {
            needed.extend(more);
        }
        needed
    }

    fn owned(&self) -> SlotSet {
        let view = self.view.as_ref();
        view.map_or_else(SlotSet::new, |view| view.owned.clone())
    }

    pub(super) fn transfer_to(&self, recipient: &NodeId) -> Option<&Transfer> {
        self.transfers.by_recipient.get(recipient)
    }
}

// View changes.
impl Handoff {
    /// Handles the members that left or are joining again. Stops awaiting lost slots, and acquires gained ones.
    fn apply_view(&mut self, now: Nanos, before: Option<&Assignment>) {
        let Some(view) = &self.view else { return };
        let (owned, is_joining) = (view.owned.clone(), view.phase == Phase::Joining);
        let (mut gone, mut rejoining, mut moving_from_peers) =
            (Vec::new(), Vec::new(), SlotSet::new());
        if let Some(before) = before {
            // A slot's new owner has had no offer yet.
            let reassigned = before.reassigned(view, &self.offered);
            self.offered.subtract(&reassigned);
            gone = before.gone_in(view);
            rejoining = before.rejoining_in(view);
            moving_from_peers = before.moving_from_peers(view);
        }
        if is_joining && !sabotage::is(Sabotage::JoiningNodeOwns) {
            self.close_all();
        }
        for (node, boot) in gone {
            self.lose_member(&node, boot);
        }
        for node in rejoining {
            self.reclaim_from(&node);
        }

        let no_longer_owned = self.awaited.all().without(&owned);
        self.awaited.retain_slots(&owned);
        self.stop_routing(&no_longer_owned);
        // `handle_overdue` may have opened some of them without a handoff.
        self.output
            .push(HandoffAction::Close(no_longer_owned.clone()));
        // Record the slots that another member may still hold. Not the unacknowledged ones: this node held those last.
        moving_from_peers.subtract(&self.unacknowledged);
        for slots in [&no_longer_owned, &moving_from_peers] {
            if !slots.is_empty() {
                self.held_elsewhere_at = now;
                self.held_elsewhere.extend(&slots.without(&self.held));
            }
        }

        let mut gained = owned.without(&self.held);
        gained.subtract(&self.awaited.all());
        if let Some(before) = before {
            // Skip slots that a follower with a newer view has taken. `expire_transfers` reclaims them later.
            gained.subtract(&self.transfers.union(|it| &it.slots).common(&before.owned));
        }
        self.acquire(&gained, before);
        self.route_to_holders();
    }

    /// Requests newly owned slots from the members that have their counters, and opens the rest.
    fn acquire(&mut self, gained: &SlotSet, before: Option<&Assignment>) {
        let mut sources = self.end_vacancy(before);
        sources.retain_slots(gained);
        if let Some(view) = self.view.as_ref().filter(|it| it.phase != Phase::Joining) {
            let rest = gained.without(&sources.all());
            let last_active = self.last_active_view.as_ref();
            for (source, slots) in view.sources(before, last_active, &rest).iter() {
                sources.add(source, slots);
            }
        }
        let awaited = sources.all();
        self.open(&gained.without(&awaited));
        self.hold_checks(&awaited);
        self.await_from(&sources);
    }

    /// While the view is vacant, forwards checks to the members that have offered their slots.
    fn route_to_holders(&mut self) {
        let Some(view) = self.view.as_ref().filter(|view| view.is_vacant()) else {
            return;
        };
        for (member, slots) in self.holders.iter() {
            if let Some(boot) = view.boot(member) {
                let route = NewState::Given(member.clone(), boot);
                self.output.publish(&slots.without(&self.held), route);
            }
        }
    }

    /// If the view has just ceased to be vacant, stops forwarding to the members in `holders`, and returns them.
    fn end_vacancy(&mut self, before: Option<&Assignment>) -> SlotsByMember {
        if !before.is_some_and(Assignment::is_vacant)
            || self.view.as_ref().is_some_and(Assignment::is_vacant)
        {
            return SlotsByMember::default();
        }
        let holders = std::mem::take(&mut self.holders);
        self.stop_routing(&holders.all().without(&self.held));
        holders
    }

    /// Publishes `No` for `slots`, so that their checks go to the owner. Skips slots that a transfer still relays.
    fn stop_routing(&mut self, slots: &SlotSet) {
        let relayed = self.transfers.union(|it| &it.relayed);
        self.output.publish(&slots.without(&relayed), NewState::No);
    }

    /// Forgets a boot that has left the view or restarted, and recovers the slots that were moving to or from it.
    fn lose_member(&mut self, node: &NodeId, boot: BootId) {
        self.holders.remove(node);
        self.lose_source(node);
        if self.transfer_to(node).is_some_and(|it| it.boot == boot) {
            self.lose_recipient(node);
        }
        self.subscriptions
            .discard_if(&self.states, node, |from| from == boot);
        self.states.remove_peer(node, boot);
    }
}

// Incoming slots.
impl Handoff {
    /// Makes this node the holder. The store is opened before checks can see the new state.
    fn open(&mut self, slots: &SlotSet) {
        if slots.is_empty() {
            return;
        }
        self.output.push(HandoffAction::Open(slots.clone()));
        self.output.publish(slots, NewState::Yes);
        self.held.extend(slots);
        self.unacknowledged.subtract(slots);
        self.offered.subtract(slots);
        self.awaited.remove_slots(slots);
        self.holders.remove_slots(slots);
        self.requested.remove_slots(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.remove_slots(slots);
    }

    /// Sends `Take`. Without a stream, `handle_connected` requests the awaited slots later.
    fn request(&mut self, source: &NodeId, slots: &SlotSet) {
        if self.sources.contains_key(source) {
            self.requested.add(source, &slots.without(&self.held));
            self.output
                .push(HandoffAction::Take(source.clone(), slots.clone()));
        }
    }

    /// Makes checks wait for `slots`, and stops relaying them: the recipient may already be handing the slots back.
    fn hold_checks(&mut self, slots: &SlotSet) {
        for transfer in self.transfers.by_recipient.values_mut() {
            transfer.relayed.subtract(slots);
        }
        self.output.publish(slots, NewState::Awaiting);
    }

    fn await_from(&mut self, sources: &SlotsByMember) {
        for (source, slots) in sources.iter() {
            self.awaited.add(source, slots);
            self.request(source, slots);
        }
    }

    /// Requests the offered slots that this node owns, even those that it holds, to get the member's counts. Keeps the
    /// rest in `early_offers` for the next view, because checks cannot wait until the member repeats its offer.
    fn accept_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = self.view.as_ref() else {
            return;
        };
        let owned = slots.common(&view.owned);
        let mut accepted = owned.common(&self.held);
        // A joining member holds nothing, so its counters are requested only once this node holds the slot.
        if !view.is_joining(member) {
            let mut missing = owned.without(&self.held);
            // The offer may be older than a recent transfer to a third member, which then holds the slot.
            let may_have_moved =
                |recipient: &NodeId| recipient == member || view.is_leaving(recipient);
            missing.subtract(&self.transfers.recent(now, ANSWER_DELAY, may_have_moved));
            accepted.extend(&missing);
            missing.subtract(&self.awaited.all());
            self.awaited.add(member, &missing);
            self.hold_checks(&missing);
        }
        self.early_offers.add(member, &slots.without(&accepted));
        // The offer may have been sent before this node's `Take` arrived. A second `Take` would delay the response.
        let requested = self.requested.of(member).common(&self.awaited.of(member));
        self.request(member, &accepted.without(&requested));
    }

    /// Requests the slots that were awaited from `gone` from their next source, or else opens them on the replica.
    fn lose_source(&mut self, gone: &NodeId) {
        self.requested.remove(gone);
        let orphans = self.awaited.remove(gone);
        let next = self.next_sources(&orphans, gone);
        self.open(&orphans.without(&next.all()));
        self.await_from(&next);
    }

    /// Picks a new source for each slot awaited from `gone`: the member to which this node once handed it, or else the
    /// member that would own it without this node. That member may have got it from `gone`, or taken it over first.
    fn next_sources(&self, orphans: &SlotSet, gone: &NodeId) -> SlotsByMember {
        let mut next = SlotsByMember::default();
        let Some(view) = &self.view else { return next };
        let owned = orphans.common(&view.owned);
        for (recipient, transfer) in &self.transfers.by_recipient {
            if recipient != gone && view.boot(recipient) == Some(transfer.boot) {
                next.add(recipient, &transfer.slots.common(&owned));
            }
        }
        for (successor, slots) in view.successors(&owned.without(&next.all())).iter() {
            if successor != gone {
                next.add(successor, slots);
            }
        }
        next
    }
}

// Outgoing slots.
impl Handoff {
    /// Closes every held slot, because a joining node must hold none. Keeps the counters for the next owners.
    fn close_all(&mut self) {
        let held = std::mem::take(&mut self.held);
        self.output.publish(&held, NewState::No);
        self.output.push(HandoffAction::Close(held.clone()));
        self.unacknowledged.extend(&held);
    }

    /// Offers slots to their owners, or to all members in a vacant view. An unconnected member gets its offer later.
    fn offer(&mut self, slots: &SlotSet) {
        let Some(view) = self.view.as_ref().filter(|_| !slots.is_empty()) else {
            return;
        };
        self.offered.extend(slots);
        if view.is_vacant() {
            let held = slots.common(&self.held);
            for member in self.sources.keys() {
                self.output
                    .push(HandoffAction::Offer(member.clone(), held.clone()));
            }
        }
        for (owner, slots) in view.by_owner(slots).iter() {
            if self.sources.contains_key(owner) {
                self.output
                    .push(HandoffAction::Offer(owner.clone(), slots.clone()));
            }
        }
    }

    /// Sends the final delta of `slots`, whether or not this node holds them.
    fn give(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let boot = self.boot_of_follower(follower);
        // A follower that has begun to leave would not open the slots, so no node would hold them.
        let is_leaving =
            |view: &Assignment| view.is_leaving(follower) && view.boot(follower) == Some(boot);
        if slots.is_empty() || self.view.as_ref().is_some_and(is_leaving) {
            return;
        }
        self.output
            .push(HandoffAction::Give(follower.clone(), slots.clone()));
        self.output
            .publish(slots, NewState::Given(follower.clone(), boot));
        self.held.subtract(slots);
        self.unacknowledged.extend(slots);
        self.offered.subtract(slots);
        // A `Final` that is still on its way to this node must not open them again.
        self.requested.remove_slots(slots);
        self.held_elsewhere.subtract(slots);
        self.transfers.record(now, follower, boot, slots);
        if let Some(pending) = self.pending_takes.get_mut(follower) {
            pending.remove_slots(slots);
        }
        if sabotage::is(Sabotage::DeleteBeforeAck) {
            self.unacknowledged.subtract(slots);
            self.output.push(HandoffAction::Forget(slots.clone()));
        }
    }

    /// Answers the requests that `handle_take` could not answer at once.
    ///
    /// The answer, `Final`, makes the follower open the slot, so no other node should still be deciding it. This node
    /// answers for a slot that it awaits once that arrives, and for one held by a third member after [`ANSWER_DELAY`].
    fn answer_pending_takes(&mut self, now: Nanos) {
        if self.pending_takes.is_empty() {
            return;
        }
        let awaited = self.awaited.all();
        let mut recently_given = self.transfers.recent(now, ANSWER_DELAY, |_| false);
        let mut held_elsewhere = self.requested.all();
        if now < self.held_elsewhere_at.saturating_add(ANSWER_DELAY) {
            held_elsewhere.extend(&self.held_elsewhere);
        }
        let followers: Vec<NodeId> = self.pending_takes.keys().cloned().collect();
        for follower in followers {
            let Some(pending) = self.pending_takes.get_mut(&follower) else {
                continue;
            };
            pending.expire(now, self.backoff);
            let slots = pending.slots().clone();
            if slots.is_empty() {
                self.pending_takes.remove(&follower);
                continue;
            }
            let mut answered = slots.without(&awaited);
            if !pending.has_waited(now, ANSWER_DELAY) {
                answered.subtract(&held_elsewhere);
                let mut given_to_others = answered.common(&recently_given);
                if let Some(transfer) = self.transfer_to(&follower) {
                    given_to_others.subtract(&transfer.slots);
                }
                answered.subtract(&given_to_others);
            }
            answered.extend(&slots.common(&self.held));
            // A `Take` that had to wait may be outdated, so give only slots that the view assigns to no other member.
            if let Some(view) = &self.view {
                answered = view.owned_by(&follower, &answered);
            }
            self.give(now, &follower, &answered);
            recently_given.extend(&answered);
        }
    }

    fn boot_of_follower(&self, follower: &NodeId) -> BootId {
        let from_view = || self.view.as_ref().and_then(|view| view.boot(follower));
        let boot = self.followers.get(follower).copied().or_else(from_view);
        boot.unwrap_or(BootId(0))
    }

    /// Cancels the transfer to a recipient that has gone, and reopens this node's own slots with its old counters.
    fn lose_recipient(&mut self, recipient: &NodeId) {
        if let Some((owned, boot)) = self.cancel_transfer(recipient) {
            self.open(&owned);
            self.states.remove_peer(recipient, boot);
        }
    }

    /// Requests this node's slots back from a recipient that is joining again: it has the newest counts.
    fn reclaim_from(&mut self, recipient: &NodeId) {
        if let Some((owned, _)) = self.cancel_transfer(recipient) {
            self.output.publish(&owned, NewState::Awaiting);
            self.awaited.add(recipient, &owned);
            self.request(recipient, &owned);
        }
    }

    /// Removes a transfer, and returns its slots that this node owns. The others will be offered to their owners.
    fn cancel_transfer(&mut self, recipient: &NodeId) -> Option<(SlotSet, BootId)> {
        let transfer = self.transfers.by_recipient.remove(recipient)?;
        let owned = transfer.slots.common(&self.owned());
        let not_owned = transfer.slots.without(&owned);
        self.unacknowledged.extend(&not_owned);
        self.output
            .publish(&transfer.relayed.common(&not_owned), NewState::No);
        Some((owned, transfer.boot))
    }
}

// Retries and timeouts.
impl Handoff {
    fn retry(&mut self, now: Nanos) {
        self.lose_unknown_members(now);
        self.expire_transfers(now);
        for (source, slots) in self.awaited.clone().iter() {
            self.request(source, slots);
        }
        self.offer(&self.outgoing());
    }

    /// Gives up on sources and recipients that have been neither in the view nor connected for [`MAX_VIEW_LAG`].
    fn lose_unknown_members(&mut self, now: Nanos) {
        let is_unknown = |node: &&NodeId| {
            let in_view = self.view.as_ref().and_then(|view| view.boot(node));
            in_view.is_none() && !self.sources.contains_key(*node)
        };
        let sources = self.awaited.iter().map(|(source, _)| source);
        let sources: Vec<_> = sources.filter(is_unknown).cloned().collect();
        let transfers = self.transfers.by_recipient.iter();
        let idle = transfers.filter(|(_, it)| it.is_idle_for(now, MAX_VIEW_LAG));
        let recipients: Vec<_> = idle.map(|it| it.0).filter(is_unknown).cloned().collect();
        self.unknown_since.retain(|node, _| sources.contains(node));
        for source in sources {
            let since = *self.unknown_since.entry(source.clone()).or_insert(now);
            if now >= since.saturating_add(MAX_VIEW_LAG) {
                self.unknown_since.remove(&source);
                self.lose_source(&source);
            }
        }
        for recipient in recipients {
            self.lose_recipient(&recipient);
        }
    }

    /// - A transfer that is idle for [`ACK_TIMEOUT`] may be sent again.
    /// - After [`RELAY_FOR`], this node stops relaying the acknowledged slots that it does not own.
    /// - After [`MAX_VIEW_LAG`], it asks the recipient to return the slots that this node still owns.
    fn expire_transfers(&mut self, now: Nanos) {
        let (owned, awaited) = (self.owned(), self.awaited.all());
        for (recipient, transfer) in &mut self.transfers.by_recipient {
            if transfer.is_idle_for(now, ACK_TIMEOUT.saturating_add(self.backoff)) {
                transfer.in_flight = SlotSet::new();
            }
            if transfer.is_idle_for(now, RELAY_FOR) {
                let mut finished = transfer.relayed.without(&owned);
                finished.subtract(&self.unacknowledged);
                transfer.relayed.subtract(&finished);
                self.output.publish(&finished, NewState::No);
            }
            if transfer.is_idle_for(now, MAX_VIEW_LAG) {
                let reclaimed = transfer.slots.common(&owned).without(&awaited);
                self.awaited.add(recipient, &reclaimed);
            }
        }
    }

    fn has_unfinished_handoff(&self) -> bool {
        let owned = self.view.as_ref().map(|view| &view.owned);
        let is_unfinished = |transfer: &Transfer| {
            let may_return = owned.is_some_and(|owned| !transfer.slots.common(owned).is_empty());
            let is_relayed = owned.is_none_or(|owned| !transfer.relayed.without(owned).is_empty());
            may_return || is_relayed || !transfer.in_flight.is_empty()
        };
        !self.awaited.is_empty()
            || !self.pending_takes.is_empty()
            || self.transfers.by_recipient.values().any(is_unfinished)
    }
}

/// The actions of one event, interleaved with changes to [`SlotStates`]. A change is published only when the actions
/// before it have been executed, which is when the driver polls again.
#[derive(Debug, Default)]
struct Output {
    steps: VecDeque<Step>,
}

#[derive(Debug)]
enum Step {
    Execute(HandoffAction),
    Publish(SlotSet, NewState),
}

impl Output {
    fn push(&mut self, action: HandoffAction) {
        // An empty subscription cancels the previous one. Other empty actions have no effect.
        if !action.slots().is_empty() || matches!(action, HandoffAction::Subscribe(..)) {
            self.steps.push_back(Step::Execute(action));
        }
    }

    fn publish(&mut self, slots: &SlotSet, state: NewState) {
        if !slots.is_empty() {
            self.steps.push_back(Step::Publish(slots.clone(), state));
        }
    }

    fn poll(&mut self, states: &SlotStates) -> Option<HandoffAction> {
        loop {
            match self.steps.pop_front()? {
                Step::Execute(action) => return Some(action),
                Step::Publish(slots, state) => states.set(&slots, &state),
            }
        }
    }
}
