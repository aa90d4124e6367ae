//! Slots in motion: in which slots this node decides, and how they come and go.
//!
//! A view says who ought to decide in a slot; who does is another matter. A holder decides until it has handed
//! over: whoever comes to own a slot orders it from who owned it before (`Take`), that one stops, says its last
//! word (`Final`) and relays from then on, and only what is acknowledged is ever forgotten. A holder that is
//! not the owner offers (`Offer`), and the owner takes. Who owned a slot and is gone is not waited for: the new
//! owner opens with its copy. Orders are repeated while they are unanswered, and each is idempotent.
//!
//! While no member is active, the leaving members keep deciding. Each offers its slots to all members, which
//! forward checks to it. The first member to become active takes the slots from there.
//!
//! INV-ONE-HOLDER: of a slot that is handed over the giver has stopped before the taker starts; two hold a slot
//! only if one of them took the other for gone, or as long as their views differ. INV-ACK-BEFORE-FORGET: what a
//! node held is forgotten by it only when another has acknowledged it. Both are tested over several nodes.
//!
//! A pure state machine: knows nothing of stores, streams and clocks. After each event call
//! [`poll_action`](Motion::poll_action) until `None` and carry out each action before the next, then look at
//! [`poll_timeout`](Motion::poll_timeout).

mod by_member;
mod follow;
mod forgetting;
mod moves;
mod passed;
mod peers;
mod queue;
mod states;
mod view;
mod wanted;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::{BootId, Phase};

use self::{
    by_member::ByMember, forgetting::Forgetting, passed::Passed, queue::Queue, states::Shown,
    view::Reading, wanted::Wanted,
};
pub use self::{
    forgetting::FORGET_AFTER,
    states::{Hold, SlotStates},
};
use crate::placement::{MAX_MEMBERS, MemberIndex, Placement};

/// How often an order is repeated that was not answered.
pub const RETRY: Nanos = Nanos::from_millis(100);

/// How long who does not hold a slot lets its new owner wait, if another one seems to hold it.
const PATIENCE: Nanos = Nanos::from_millis(1_000);

/// What was handed over and not acknowledged for so long is offered and given again.
const ACK_WAIT: Nanos = Nanos::from_millis(1_000);

/// How long checks of a slot are relayed that was handed over and is another's by the view too.
const RELAY: Nanos = Nanos::from_millis(1_000);

/// Who handed a slot over takes it back if its own view still says after this that it is the owner; and so
/// long is waited for a member that no view names and no stream leads to: it may be new.
const RECLAIM: Nanos = Nanos::from_millis(2_000);

/// The most members that have taken slots, or wait for some; what others order is not heard.
const MAX_FOLLOWERS: usize = 2 * MAX_MEMBERS;

/// The cluster as this node sees it.
#[derive(Clone, Debug)]
pub struct MotionView {
    /// Who owns what: the active members.
    pub placement: Arc<Placement>,
    /// This node in it; `None` while it is not active.
    pub own: Option<MemberIndex>,
    /// This node's phase.
    pub phase: Phase,
    /// While joining: the placement with this node in it.
    pub prospective: Option<Arc<Placement>>,
    /// The other members, whatever their phase, in the order of their names.
    pub members: Vec<(NodeId, BootId, Phase)>,
}

/// What is to be done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MotionAction {
    /// Let the store decide in these slots.
    Open(SlotSet),
    /// Do not let it any more; what it counted is kept.
    Close(SlotSet),
    /// Forget the counters of these slots.
    Forget(SlotSet),
    /// Order from a source to be kept up to date on just these slots.
    Subscribe(NodeId, SlotSet),
    /// Order a source to hand these slots over.
    Take(NodeId, SlotSet),
    /// Tell a source that its last word was taken in.
    Acked(NodeId, SlotSet),
    /// Offer a member slots that it owns and this node has counts of that it must have.
    Offer(NodeId, SlotSet),
    /// Hand slots over to a follower: [`Source::give`](crate::Source::give), then `SlotStates` says so.
    Give(NodeId, SlotSet),
}

impl MotionAction {
    /// The slots that it is about.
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

/// Where each slot is in its way to or from this node.
#[derive(Debug, Default)]
pub struct Motion {
    states: Arc<SlotStates>,
    queue: Queue,
    view: Option<Reading>,
    /// The last view in which this node was active, from when it is not any more.
    last_active: Option<Reading>,
    /// The sources that this node has a stream to.
    connected: BTreeMap<NodeId, BootId>,
    /// The followers that have a stream to this node.
    followers: BTreeMap<NodeId, BootId>,
    /// Where this node decides.
    held: SlotSet,
    /// Where it does not, and has counts that nobody has acknowledged.
    kept: SlotSet,
    /// Own slots that are not held, by who must hand them over.
    awaiting: ByMember,
    /// Of those, the members that no view names and no stream leads to, and since when that was noticed.
    unknown: BTreeMap<NodeId, Nanos>,
    /// What was ordered on the streams that are up and is not held: a last word on it makes it so.
    asked: ByMember,
    /// What was handed over.
    passed: BTreeMap<NodeId, Passed>,
    /// What this node waited for in vain until its view changed, or another one was to hand over by that
    /// change, and when it was: another one holds it.
    elsewhere: (Nanos, SlotSet),
    /// What followers have ordered.
    wanted: BTreeMap<NodeId, Wanted>,
    /// Slots that need no first offer: it was sent, or will be when the stream to their owner is up.
    offered: SlotSet,
    /// Slots that other members have offered although this node does not own them.
    holders: ByMember,
    /// Offers that may be ahead of this node's view, and when the last one arrived.
    early_offers: (Nanos, ByMember),
    /// What the sources were told that this node wants copied.
    subscribed: ByMember,
    /// The sources whose subscription may be out of date.
    resubscribe: BTreeSet<NodeId>,
    /// What is copied of which start of an owner.
    copied: BTreeMap<NodeId, (BootId, SlotSet)>,
    /// Of what something is still to be reported.
    owed: SlotSet,
    forgetting: Forgetting,
    /// When to repeat what was not answered.
    repeat_at: Option<Nanos>,
    /// Added to [`RETRY`].
    backoff: Nanos,
}

impl Motion {
    /// A node that holds nothing.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Where readers see how each slot is held.
    #[must_use]
    pub fn states(&self) -> Arc<SlotStates> {
        Arc::clone(&self.states)
    }

    /// Repeats orders less often than every [`RETRY`], and expects followers to do the same.
    pub const fn set_backoff(&mut self, backoff: Nanos) {
        self.backoff = backoff;
    }

    /// The view has changed.
    pub fn handle_view(&mut self, now: Nanos, view: &MotionView) {
        let reading = Reading::new(view, self.view.as_ref());
        let before = self.view.replace(reading);
        let sources = self.connected.keys().chain(self.copied.keys());
        self.resubscribe.extend(sources.cloned());
        self.follow_view(now, before.as_ref());
        if let Some(before) = before.filter(Reading::is_active) {
            self.last_active = Some(before);
        }
        let (arrived, offers) = std::mem::take(&mut self.early_offers);
        if now < arrived.saturating_add(RETRY) {
            for (member, slots) in offers.iter() {
                if self.connected.contains_key(member) {
                    self.accept_offer(now, member, slots);
                }
            }
            self.early_offers.0 = arrived;
        }
        self.settle(now);
    }

    /// The replica stream to a member is up: orders can be sent.
    pub fn handle_connected(&mut self, now: Nanos, source: &NodeId, boot: BootId) {
        if self.copied.get(source).is_some_and(|(of, _)| *of != boot) {
            self.drop_copy(source);
        }
        self.asked.remove(source);
        self.subscribed.remove(source);
        self.resubscribe.insert(source.clone());
        self.connected.insert(source.clone(), boot);
        let awaited = self.awaiting.of(source);
        self.ask(source, &awaited);
        if let Some(view) = &self.view {
            self.offer(&view.owned_by(source, &self.astray()));
        }
        self.settle(now);
    }

    /// It is gone; what was ordered is forgotten by the source.
    pub fn handle_disconnected(&mut self, now: Nanos, source: &NodeId) {
        self.connected.remove(source);
        self.asked.remove(source);
        self.subscribed.remove(source);
        self.settle(now);
    }

    /// A follower's replica stream to this node is up, for the first time or again: what it ordered and was
    /// told on another is forgotten.
    pub fn handle_followed(&mut self, now: Nanos, follower: &NodeId, boot: BootId) {
        if self.followers.len() >= MAX_FOLLOWERS && !self.followers.contains_key(follower) {
            return;
        }
        self.followers.insert(follower.clone(), boot);
        self.wanted.remove(follower);
        match self.passed.get_mut(follower) {
            Some(passed) if passed.boot == boot => passed.in_flight = SlotSet::new(),
            Some(_) => self.lose_taker(follower),
            None => {}
        }
        self.settle(now);
    }

    /// A source has copied slots.
    pub fn handle_copied(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let Some(boot) = self.connected.get(source).copied() else {
            return;
        };
        let slots = slots.common(&self.subscribed.of(source));
        self.states.show_copy(&slots, source, boot);
        let (_, copied) = self
            .copied
            .entry(source.clone())
            .or_insert_with(|| (boot, SlotSet::new()));
        copied.extend(&slots);
        self.settle(now);
    }

    /// A source has said its last word on slots.
    pub fn handle_final(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let opened = slots.common(&self.asked.of(source)).without(&self.held);
        self.asked.take_of(source, slots);
        self.open(&opened);
        // Who is told that it came has no part in it any more: what is not held here is to go on to its owner.
        let kept = slots.without(&self.held);
        for passed in self.passed.values_mut() {
            passed.outdated.extend(&kept.common(&passed.slots));
        }
        self.kept.extend(&kept);
        self.queue
            .act(MotionAction::Acked(source.clone(), slots.clone()));
        self.settle(now);
    }

    /// A follower orders slots to be handed over.
    pub fn handle_take(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let boot = self.boot_of_follower(follower);
        let passed = self.passed.get(follower);
        if passed.is_some_and(|passed| passed.boot != boot) {
            self.lose_taker(follower);
        }
        let in_flight = self.passed.get(follower).map(|passed| &passed.in_flight);
        let fresh = in_flight.map_or_else(|| slots.clone(), |in_flight| slots.without(in_flight));
        let has_room = self.wanted.len() < MAX_FOLLOWERS || self.wanted.contains_key(follower);
        if !fresh.is_empty() && has_room {
            let wanted = self.wanted.entry(follower.clone());
            let wanted = wanted.or_insert_with(|| Wanted::new(now));
            wanted.turn(now, self.backoff);
            wanted.order(now, &fresh);
            self.give(now, follower, &fresh.common(&self.held));
        }
        self.settle(now);
    }

    /// A follower has taken in the last word on slots.
    pub fn handle_acked(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        let Some(passed) = self.passed.get_mut(follower) else {
            return;
        };
        let acked = slots.common(&passed.slots);
        passed.in_flight.subtract(&acked);
        passed.since = now;
        self.kept.subtract(&acked.without(&passed.outdated));
        self.settle(now);
    }

    /// A member decides in slots that are this node's, or has counts of them that it must have.
    pub fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = &self.view else { return };
        let foreign = slots.without(&view.own);
        self.holders.take(&foreign);
        self.holders.add(member, &foreign);
        self.route_to_holders();
        if now >= self.early_offers.0.saturating_add(RETRY) {
            self.early_offers.1 = ByMember::default();
        }
        self.early_offers.0 = now;
        self.early_offers.1.take(slots);
        self.accept_offer(now, member, slots);
        self.settle(now);
    }

    /// Takes the offered slots that the view agrees with. The next view may agree with the rest, and
    /// checks cannot wait until the offer is repeated.
    fn accept_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        let Some(view) = self.view.as_ref() else {
            return;
        };
        let own = slots.common(&view.own);
        let mut taken = own.common(&self.held);
        // Who joins decides nowhere: what it kept is taken once this node holds the slot. What went to
        // another lately is there, whatever was offered before, unless that one is leaving.
        if !view.is_joining(member) {
            let mut new = own.without(&self.held);
            let may_have_moved = |taker: &NodeId| taker == member || view.is_leaving(taker);
            new.subtract(&self.lately_passed(now, may_have_moved));
            taken.extend(&new);
            new.subtract(&self.awaiting.all());
            self.awaiting.add(member, &new);
        }
        self.early_offers.1.add(member, &slots.without(&taken));
        // An offer often crosses the request. A second request would delay the first response.
        let requested = self.asked.of(member).common(&self.awaiting.of(member));
        self.ask(member, &taken.without(&requested));
    }

    /// Checks have waited in vain for these slots: those that are still awaited are decided on the copy until
    /// their counts come, and what is counted so is to be reported to whoever holds them instead. Which these
    /// are.
    pub fn handle_overdue(&mut self, slots: &SlotSet) -> SlotSet {
        let is_awaited = |slot: &SlotId| self.states.hold(*slot) == Hold::Awaiting;
        let overdue: SlotSet = slots.iter().filter(is_awaited).collect();
        // Where it was given away before.
        self.queue.act(MotionAction::Open(overdue.clone()));
        self.queue.show(&overdue, Shown::Overdue);
        overdue
    }

    /// Just of these slots something is to be reported still: they are not forgotten.
    pub fn handle_owed(&mut self, now: Nanos, slots: &SlotSet) {
        self.owed = slots.clone();
        self.settle(now);
    }

    /// Time has passed.
    pub fn handle_timeout(&mut self, now: Nanos) {
        if self.repeat_at.is_some_and(|at| at <= now) {
            self.repeat_at = None;
            self.repeat(now);
        }
        let due = self.forgetting.handle_timeout(now);
        let due = due.without(&self.needed());
        for passed in self.passed.values_mut() {
            passed.take(&due);
        }
        self.queue.act(MotionAction::Forget(due));
        self.settle(now);
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next, or `None` if no timed work is pending.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Nanos> {
        let at = [self.repeat_at, self.forgetting.poll_timeout()];
        at.into_iter().flatten().min()
    }

    /// What is to be done next, in this order.
    pub fn poll_action(&mut self) -> Option<MotionAction> {
        self.queue.poll(&self.states)
    }

    /// While joining: whether the counts of all slots to come have been copied.
    #[must_use]
    pub fn is_warm(&self) -> bool {
        let Some(view) = &self.view else { return false };
        if view.phase != Phase::Joining {
            return true;
        }
        let is_copied = |owner: &NodeId, slots: &SlotSet| {
            let copied = self.copied.get(owner);
            view.boot(owner).is_none_or(|boot| {
                copied.is_some_and(|(of, copied)| *of == boot && slots.without(copied).is_empty())
            })
        };
        (view.knows_what_comes || self.holders.all() == SlotSet::all())
            && view
                .copies
                .iter()
                .all(|(owner, slots)| is_copied(owner, slots))
    }

    /// While leaving: whether all slots have been handed over.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let has_takers = self.view.as_ref().is_some_and(Reading::has_owners);
        !has_takers || (self.held.is_empty() && self.kept.is_empty())
    }

    /// Whether this node decides in any slot.
    #[must_use]
    pub const fn holds_any(&self) -> bool {
        !self.held.is_empty()
    }

    /// The slots that this node owns and that `source` has yet to hand off.
    #[must_use]
    pub fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.awaiting.of(source)
    }

    /// The slots of which this node has a complete replica from that process of `source`.
    #[must_use]
    pub fn copied_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        let copied = self.copied.get(source).filter(|(of, _)| *of == boot);
        copied.map_or_else(SlotSet::new, |(_, slots)| slots.clone())
    }

    /// Slots on their way to this node, and away from it.
    #[must_use]
    pub fn moving(&self) -> (usize, usize) {
        (self.awaiting.all().len(), self.astray().len())
    }
}

#[cfg(test)]
mod tests;
