//! Decides how a slot and its counters move from one node to another.
//!
//! Node A holds a slot. Then B joins, and the new placement makes B the slot's owner. If B simply started deciding, A
//! and B would each admit the full limit. So they exchange three messages:
//!
//! | Message | Before it is sent | [`SlotState`] on A | [`SlotState`] on B |
//! | --- | --- | --- | --- |
//! | B sends `Take` | B makes the slot's checks wait | `Held` | `Awaiting` |
//! | A sends `Final` | A stops deciding, and sends its last changes | `HandedOff` | `Awaiting` |
//! | B sends `Acked` | B starts deciding | `HandedOff` | `Held` |
//!
//! While the slot is `HandedOff`, A relays its checks to B. A second after `Acked`, the slot becomes `NotHeld`, and A
//! treats it like any slot of another node.
//!
//! If A learns of the new placement first, A sends `Offer`, which prompts B to send `Take`. Both of these messages are
//! repeated until they are answered.
//!
//! INV-ONE-HOLDER: A stops deciding before B starts. There are three exceptions: B gets the slot from a third node
//! that has given up waiting for A, one node wrongly considers the other down, or the handoff is late (see below).
//! `SlotTokens` then makes all but one of them mark their responses.
//!
//! INV-ACK-BEFORE-FORGET: A drops the slot's counters only after another node has acknowledged them.
//!
//! # When a handoff does not finish
//!
//! - The handoff is late, and a waiting check reaches its deadline. The slot becomes `Overdue` on B. B decides on its
//!   replica until `Final` arrives, although A may still be deciding too.
//! - A crashes. B sends `Take` to a member that has a replica, and that member answers in A's place. If there is no
//!   such member, B starts deciding with whatever counters it has.
//! - B crashes. A still has the counters, and offers them to the next owner. If A is that owner, it resumes deciding.
//! - The placement changes again. B stops waiting, and sends the slot's checks to the new owner.
//!
//! # The state machine
//!
//! Every node opens a replication stream to each peer. It sends its requests (`Take`, `Acked`, `Offer`, `Subscribe`) on
//! that stream, and gets counters and `Final` back. So each peer has two roles. The methods call a peer a *source* when
//! they mean this node's stream to it, and a *follower* when they mean its stream to this node.
//!
//! This file receives the events, repeats unanswered messages, keeps the subscriptions current, and drops counters that
//! are no longer needed. The [`Ledger`] records where each slot stands. Each other job has a handler that borrows it:
//!
//! | Handler | Job |
//! | --- | --- |
//! | [`ViewHandler`] | requests the slots that a new *view* (member list and placement) assigns to this node |
//! | [`GiveHandler`] | sends `Offer`, and answers `Take` |
//! | [`OfferHandler`] | answers `Offer` |
//! | [`RecoveryHandler`] | repairs handoffs whose other party has failed |
//!
//! Checks do not call the machine, unless they time out. They read each slot's [`SlotState`], which the machine sets.

mod give_handler;
mod incoming;
mod ledger;
mod locator;
mod offer_handler;
mod recovery;
mod retention;
mod slot_states;
mod slots_by_member;
mod subscriptions;
#[cfg(test)]
mod tests;
mod transfers;
mod view;
mod view_handler;

use std::{collections::VecDeque, sync::Arc};

use tollgate_limit::{Nanos, NodeId, SlotId, SlotSet};
use tollgate_wire::identity::BootId;

use self::{
    give_handler::{GiveHandler, Takes},
    ledger::Ledger,
    offer_handler::{EarlyOffers, OfferHandler},
    recovery::RecoveryHandler,
    retention::Retention,
    slot_states::NewState,
    subscriptions::Subscriptions,
    view::View,
    view_handler::ViewHandler,
};
pub use self::{
    incoming::RETRY,
    retention::FORGET_AFTER,
    slot_states::{SlotState, SlotStates},
    view::HandoffView,
};
use crate::slot_tokens::SlotTokens;

/// Tracks which slots this node holds, and hands them off when the placement changes.
///
/// After each `handle_*` call, call [`poll_action`](Self::poll_action) until it returns `None`, and execute each
/// action before polling the next. Then read [`poll_timeout`](Self::poll_timeout).
#[derive(Debug, Default)]
pub struct Handoff {
    states: Arc<SlotStates>,
    /// `None` until the first view arrives.
    view: Option<View>,
    /// The latest earlier view in which this node could own slots. [`ViewHandler`] may need it to find their counters.
    last_active_view: Option<View>,
    /// Where each slot stands, and the queue of actions. Besides being held, a slot can be:
    ///
    /// - *awaited*: this node is B in the example, and has yet to get `Final`. `ledger.incoming` tracks these.
    /// - *undelivered*: this node is A in the example, and has yet to get `Acked`. `ledger.transfers` remembers B.
    ledger: Ledger,
    /// The `Take`s that this node has yet to answer.
    takes: Takes,
    /// Offers that this node could not accept, and tries again with the next view.
    early_offers: EarlyOffers,
    /// Slots that this node charged while their owners were unreachable, and has yet to backfill to those owners.
    owed: SlotSet,
    /// The slots that each source streams to this node, because this node replicates or awaits them.
    subscriptions: Subscriptions,
    /// When to drop the counters of slots that are no longer needed.
    retention: Retention,
    /// When to repeat the unanswered messages.
    retry_at: Option<Nanos>,
    /// See [`Self::set_backoff`].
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

    /// Tells `tokens` which slots this node has.
    pub fn update_tokens(&self, tokens: &mut SlotTokens) {
        tokens.handle_slots(self.ledger.held(), self.ledger.undelivered());
    }

    /// The membership or the placement has changed.
    pub fn handle_view(&mut self, now: Nanos, view: &HandoffView) {
        let before = self.view.take();
        let after = self.view.insert(View::new(view, before.as_ref()));
        let mut handler = ViewHandler {
            before: before.as_ref(),
            after,
            last_active: self.last_active_view.as_ref(),
            ledger: &mut self.ledger,
            subscriptions: &mut self.subscriptions,
            states: &self.states,
        };
        handler.apply(now);
        if let Some(before) = before.filter(View::is_this_node_active) {
            self.last_active_view = Some(before);
        }
        if let Some(mut handler) = self.offer_handler() {
            handler.retry_early_offers(now);
        }
        self.finish_event(now);
    }

    /// This node has opened its replication stream to `source`. `boot` identifies the current run of that member's
    /// process.
    pub fn handle_source_connected(&mut self, now: Nanos, source: &NodeId, boot: BootId) {
        self.subscriptions
            .handle_connected(&self.states, source, boot);
        self.ledger
            .incoming
            .connect(source, boot, &mut self.ledger.output);
        // This node can now send requests to that member, so offer it the slots that it should own.
        if let Some(view) = &self.view {
            let to_offer = view.receivable_by(source, &self.outgoing());
            self.give_handler().offer(&to_offer);
        }
        self.finish_event(now);
    }

    /// The stream to `source` has ended, and with it the requests and the subscription that it carried.
    pub fn handle_source_disconnected(&mut self, now: Nanos, source: &NodeId) {
        self.ledger.incoming.disconnect(source);
        self.subscriptions.handle_disconnected(source);
        self.finish_event(now);
    }

    /// A follower has opened a replication stream. Messages on its earlier stream may have been lost.
    pub fn handle_follower_connected(&mut self, now: Nanos, follower: &NodeId, boot: BootId) {
        let has_room_for_follower = self.takes.connect(follower, boot);
        if !has_room_for_follower {
            // The table of followers is full, at twice the size of the largest cluster. Further ones are not tracked.
            return;
        }
        self.recovery_handler().recover_if_restarted(follower, boot);
        self.ledger.transfers.allow_resend(follower);
        self.finish_event(now);
    }

    /// A source has sent a complete copy of `slots`.
    pub fn handle_copied(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        let Some(boot) = self.ledger.incoming.boot_of(source) else {
            return;
        };
        self.subscriptions
            .handle_copied(&self.states, source, boot, slots);
        self.finish_event(now);
    }

    /// Handles `Final`: a source has stopped deciding `slots`, and has sent its last changes.
    ///
    /// This node starts deciding the slots, unless it has withdrawn its request because a newer owner has appeared. In
    /// that case, this node passes the counters on to the newer owner.
    pub fn handle_final(&mut self, now: Nanos, source: &NodeId, slots: &SlotSet) {
        self.ledger.receive_final(source, slots);
        self.finish_event(now);
    }

    /// Handles `Take`: a follower asks for `slots`.
    ///
    /// If this node holds a slot, it hands the slot off at once. If it has only a replica, it delays its answer while
    /// there are signs that another member still holds the slot.
    pub fn handle_take(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        // If the follower has restarted, it has lost the slots that this node gave it earlier. Undo those handoffs
        // first.
        let boot = self.give_handler().boot_of(follower);
        self.recovery_handler().recover_if_restarted(follower, boot);
        self.give_handler().handle_take(now, follower, slots);
        self.finish_event(now);
    }

    /// Handles `Acked`: a follower has received the `Final` of `slots`.
    pub fn handle_acked(&mut self, now: Nanos, follower: &NodeId, slots: &SlotSet) {
        if self.ledger.transfers.has_recipient(follower) {
            self.ledger.receive_acked(now, follower, slots);
            self.finish_event(now);
        }
    }

    /// Handles `Offer`: a member holds `slots`, or has counters of them, and considers this node their owner.
    pub fn handle_offer(&mut self, now: Nanos, member: &NodeId, slots: &SlotSet) {
        if let Some(mut handler) = self.offer_handler() {
            handler.handle_offer(now, member, slots);
            self.finish_event(now);
        }
    }

    /// Checks of `slots` have reached their deadline. Returns the slots whose checks were waiting for a handoff.
    ///
    /// Until that handoff arrives, this node decides those slots on its replica, as a stopgap. It does not become their
    /// holder. Another member may end up owning them, so the caller must backfill these charges to the eventual owner.
    pub fn handle_overdue(&mut self, slots: &SlotSet) -> SlotSet {
        let is_awaited = |slot: &SlotId| self.states.state(*slot) == SlotState::Awaiting;
        let overdue: SlotSet = slots.iter().filter(is_awaited).collect();
        // `Open` lets the counter store decide the slots. No slot changes hands, so `finish_event` is not needed.
        self.ledger
            .output
            .push(HandoffAction::Open(overdue.clone()));
        self.ledger.output.publish(&overdue, NewState::Overdue);
        overdue
    }

    /// Sets the slots whose counts this node must still backfill to their owner, and so must not drop.
    pub fn handle_owed(&mut self, now: Nanos, slots: &SlotSet) {
        self.owed = slots.clone();
        self.finish_event(now);
    }

    /// The instant that [`poll_timeout`](Self::poll_timeout) returned has come.
    pub fn handle_timeout(&mut self, now: Nanos) {
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.retry(now);
        }
        self.forget_unneeded_counters(now);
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
        self.ledger.output.poll(&self.states)
    }

    /// Whether a joining node is *warm*: it knows which slots it will own, and has a complete replica of each.
    ///
    /// False before the first view, and true if this node is not joining.
    #[must_use]
    pub fn is_warm(&self) -> bool {
        let is_warm = |view| self.subscriptions.is_warm(view, &self.ledger.holders);
        self.view.as_ref().is_some_and(is_warm)
    }

    /// Whether a leaving node has handed off all its slots, or has no member to hand them to.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        let has_recipients = self.view.as_ref().is_some_and(View::has_recipients);
        !has_recipients || (self.ledger.held().is_empty() && self.ledger.undelivered().is_empty())
    }

    /// Whether this node holds any slot.
    #[must_use]
    pub const fn holds_any(&self) -> bool {
        !self.ledger.held().is_empty()
    }

    /// The slots that this node owns and that `source` has yet to hand off.
    #[must_use]
    pub fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.ledger.incoming.awaited().of(source)
    }

    /// The slots of which this node has a complete replica from that process of `source`.
    #[must_use]
    pub fn complete_replicas_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        let complete = self.subscriptions.complete(source, boot);
        complete.cloned().unwrap_or_default()
    }

    /// The numbers of slots that this node awaits, and that it has yet to send.
    #[must_use]
    pub fn moving(&self) -> (usize, usize) {
        (
            self.ledger.incoming.all_awaited().len(),
            self.outgoing().len(),
        )
    }

    /// The slots that another node owns, and whose counters this node has yet to send to it.
    #[must_use]
    pub fn outgoing(&self) -> SlotSet {
        self.ledger.outgoing(self.view.as_ref())
    }

    /// Does the work that any event may have made possible or necessary.
    fn finish_event(&mut self, now: Nanos) {
        self.give_handler().answer_pending_takes(now);
        let outgoing = self.outgoing();
        self.give_handler().offer_new(&outgoing);
        self.update_subscriptions();
        self.retention.set_needed(now, self.slots_to_keep());
        self.schedule_retry(now, &outgoing);
    }

    /// Subscribes to the slots that this node must replicate or awaits, at each source for which those have changed.
    fn update_subscriptions(&mut self) {
        let Some(view) = &self.view else { return };
        let changed =
            self.subscriptions
                .update(&self.states, &view.replicated, &self.ledger.incoming);
        for (source, slots) in changed {
            self.ledger
                .output
                .push(HandoffAction::Subscribe(source, slots));
        }
    }

    /// Keeps the retry timer running for as long as any handoff is unfinished.
    fn schedule_retry(&mut self, now: Nanos, outgoing: &SlotSet) {
        let owned = self.view.as_ref().map(|view| &view.owned);
        let is_unfinished = !outgoing.is_empty()
            || !self.ledger.incoming.awaited().is_empty()
            || !self.takes.is_empty()
            // A slot that was given away may have to be sent again, or be taken back.
            || self.ledger.transfers.has_pending_timeout(owned);
        if !is_unfinished {
            self.retry_at = None;
        } else if self.retry_at.is_none() {
            self.retry_at = Some(now.saturating_add(RETRY).saturating_add(self.backoff));
        }
    }

    /// Applies the timeouts, and repeats every unanswered `Take` and `Offer`.
    fn retry(&mut self, now: Nanos) {
        let backoff = self.backoff;
        // A slow recipient may pass a slot on before a repeated `Final` arrives, so a resend waits as long as a replica
        // would. A `Final` that was lost with its stream is sent again as soon as the recipient reconnects.
        self.recovery_handler()
            .apply_timeouts(now, give_handler::SHORT_DELAY, backoff);
        self.ledger
            .incoming
            .repeat_requests(&mut self.ledger.output);
        let outgoing = self.outgoing();
        self.give_handler().offer(&outgoing);
    }

    fn forget_unneeded_counters(&mut self, now: Nanos) {
        let expired = self
            .retention
            .take_expired(now)
            .without(&self.slots_to_keep());
        self.ledger.transfers.forget_slots(&expired);
        self.ledger.output.push(HandoffAction::Forget(expired));
    }

    /// The slots whose counters this node must not drop.
    fn slots_to_keep(&self) -> SlotSet {
        let view = self.view.as_ref();
        let mut slots = view.map_or_else(SlotSet::new, |view| view.owned_or_replicated.clone());
        slots.extend(self.ledger.held());
        slots.extend(self.ledger.undelivered());
        slots.extend(&self.owed);
        slots
    }

    const fn give_handler(&mut self) -> GiveHandler<'_> {
        GiveHandler {
            view: self.view.as_ref(),
            ledger: &mut self.ledger,
            takes: &mut self.takes,
            backoff: self.backoff,
        }
    }

    /// `None` before the first view, when this node cannot tell which slots it owns.
    fn offer_handler(&mut self) -> Option<OfferHandler<'_>> {
        Some(OfferHandler {
            view: self.view.as_ref()?,
            ledger: &mut self.ledger,
            early_offers: &mut self.early_offers,
        })
    }

    fn recovery_handler(&mut self) -> RecoveryHandler<'_> {
        RecoveryHandler {
            view: self.view.as_ref(),
            ledger: &mut self.ledger,
            states: &self.states,
        }
    }
}

/// A command that the caller of [`Handoff`] must execute.
///
/// A *source* is a member that streams counters to this node. A *follower* is one to which this node streams them.
/// The *final delta* is the last changes that a node sends when it stops deciding a slot.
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
    /// Invite the owner of these slots to take their counters from this node.
    Offer(NodeId, SlotSet),
    /// Close these slots and send their final delta to a follower, with
    /// [`ReplicationSender::start_handoff`](crate::ReplicationSender::start_handoff).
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

/// Actions and [`SlotStates`] changes, in order. A change is *published* (shown to checks) only once the actions before
/// it have been executed. For example, checks learn that a slot is held only after the store has opened it.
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

    /// Queues a change of state, which [`Self::poll`] publishes in its turn.
    fn publish(&mut self, slots: &SlotSet, state: NewState) {
        if !slots.is_empty() {
            self.steps.push_back(Step::Publish(slots.clone(), state));
        }
    }

    /// Publishes the changes at the front of the queue, and returns the action that follows them.
    fn poll(&mut self, states: &SlotStates) -> Option<HandoffAction> {
        loop {
            match self.steps.pop_front()? {
                Step::Execute(action) => return Some(action),
                Step::Publish(slots, state) => states.set(&slots, &state),
            }
        }
    }
}
