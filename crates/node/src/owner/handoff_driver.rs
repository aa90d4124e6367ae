//! Drives the handoff state machine, [`Handoff`]: feeds it events and executes its actions.
//!
//! The old owner may prompt a handoff with `Offer`. The new owner sends `Take`, the old owner responds with the final
//! delta (`Give`), and the new owner confirms with `Acked`. The messages other than `Give` are called *orders*.
//!
//! An event and all of its actions run under one lock, so actions take effect in the order in which
//! the machine emits them. In particular, a slot never opens before its final delta has been merged.
//! That lock is never held across an `await`.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::{Notify, futures::Notified};
use tollgate_cluster::{Handoff, HandoffAction, HandoffView, Placement, SlotStates};
use tollgate_limit::{Nanos, NodeId, SlotSet};
use tollgate_store::Store;
use tollgate_wire::{
    identity::{BootId, Phase},
    replica::{Order, tokens::Grant},
};
use tracing::debug;

use super::{
    handoff_pacing::Turns, owed::OwedCounts, replicator::Replicator, token_driver::TokenDriver,
};
use crate::view::{View, ViewStamp};

/// How often a leaving node checks whether owners have acknowledged its counts, which causes no handoff event.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Moves slots between this node and its peers.
#[derive(Debug)]
pub(crate) struct HandoffDriver {
    state: Mutex<State>,
    replicator: Arc<Replicator>,
    /// The counts that this node has made for other owners. A leaving node must deliver them first.
    owed: Arc<OwedCounts>,
    pub(crate) turns: Turns,
    /// Wakes the checks and tasks that wait for a handoff, after each event.
    state_changed: Notify,
    /// Wakes the task that fires the timeouts, whose next deadline any event may move.
    timer_wakeup: Notify,
}

#[derive(Debug)]
struct State {
    machine: Handoff,
    tokens: TokenDriver,
    /// Identifies the last view that the machine was given.
    view_stamp: ViewStamp,
    /// While this node is joining: the placement that will apply once it is active.
    prospective: Option<Arc<Placement>>,
}

impl HandoffDriver {
    /// A driver that holds no slots.
    pub(super) fn new(
        replicator: &Arc<Replicator>,
        owed: &Arc<OwedCounts>,
        tokens: TokenDriver,
    ) -> Self {
        Self {
            state: Mutex::new(State {
                machine: Handoff::new(),
                tokens,
                view_stamp: ViewStamp::default(),
                prospective: None,
            }),
            replicator: Arc::clone(replicator),
            owed: Arc::clone(owed),
            turns: Turns::default(),
            state_changed: Notify::new(),
            timer_wakeup: Notify::new(),
        }
    }

    /// The state of each slot, which checks read without a lock.
    pub(super) fn slot_states(&self) -> Arc<SlotStates> {
        self.state.lock().machine.states()
    }

    /// Applies an event to the state machine and executes the resulting actions.
    pub(super) fn apply(&self, store: &Store, now: Nanos, event: impl FnOnce(&mut Handoff)) {
        self.apply_to_state(store, now, |state| event(&mut state.machine));
    }

    /// Handles a source's `Final`, and the tokens that came with it.
    pub(crate) fn handle_final(
        &self,
        store: &Store,
        now: Nanos,
        source: &NodeId,
        slots: &SlotSet,
        grant: &Grant,
    ) {
        self.apply_to_state(
            store,
            now,
            |State {
                 machine, tokens, ..
             }| {
                machine.handle_final(now, source, slots);
                machine.update_tokens(&mut tokens.ownership.tokens);
                tokens.ownership.tokens.handle_grant(grant);
            },
        );
    }

    pub(super) fn apply_to_tokens<T>(
        &self,
        now: Nanos,
        event: impl FnOnce(&mut TokenDriver) -> T,
    ) -> T {
        let mut state = self.state.lock();
        let result = event(&mut state.tokens);
        state.tokens.publish(now);
        drop(state);
        self.wake_timer();
        result
    }

    pub(crate) fn read_tokens<T>(&self, read: impl FnOnce(&TokenDriver) -> T) -> T {
        read(&self.state.lock().tokens)
    }

    /// See [`TokenDriver::handle_timer`].
    pub(crate) fn run_token_timer(&self, now: Nanos, backoff: Nanos) -> Option<Nanos> {
        let State {
            machine, tokens, ..
        } = &mut *self.state.lock();
        tokens.handle_timer(now, backoff, machine)
    }

    fn apply_to_state(&self, store: &Store, now: Nanos, event: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        event(&mut state);
        let State {
            machine, tokens, ..
        } = &mut *state;
        // Checks must see a token before its slot opens.
        machine.update_tokens(&mut tokens.ownership.tokens);
        tokens.publish(now);
        while let Some(action) = machine.poll_action() {
            self.execute(store, now, tokens, action);
        }
        drop(state);
        self.state_changed.notify_waiters();
        self.timer_wakeup.notify_one();
    }

    fn execute(&self, store: &Store, now: Nanos, tokens: &mut TokenDriver, action: HandoffAction) {
        let replicator = &self.replicator;
        match action {
            HandoffAction::Open(slots) => {
                store.open(&slots);
                // A follower may have subscribed to these slots before this node held them.
                replicator.wake_followers();
            }
            HandoffAction::Close(slots) => store.close(&slots),
            HandoffAction::Forget(slots) => {
                let forgotten = replicator.forget(store, now, &slots);
                self.owed.handle_replicas_dropped(&slots);
                debug!(slots = slots.len(), forgotten, "dropped unused replicas");
            }
            HandoffAction::Subscribe(peer, slots) => {
                replicator.send_order(&peer, Order::Subscribe(slots));
            }
            HandoffAction::Take(peer, slots) => replicator.send_order(&peer, Order::Take(slots)),
            HandoffAction::Acked(peer, slots) => replicator.send_order(&peer, Order::Acked(slots)),
            HandoffAction::Offer(peer, slots) => replicator.send_order(&peer, Order::Offer(slots)),
            HandoffAction::Give(peer, slots) => {
                let release = || tokens.ownership.tokens.release(&slots);
                replicator.start_handoff(store, now, &peer, &slots, release);
                tokens.publish(now);
            }
        }
    }

    /// Follows a new view. Calls must not overlap.
    pub(super) fn handle_view(&self, store: &Store, now: Nanos, view: &View) {
        // Computing a placement is slow, so it happens outside the lock.
        let previous = self.state.lock().prospective.clone();
        let machine_view = machine_view(view, previous.as_ref());
        self.apply_to_state(store, now, |state| {
            state.tokens.handle_view(now, view);
            state.machine.handle_view(now, &machine_view);
            state.view_stamp = ViewStamp::of(view);
            state.prospective = machine_view.prospective;
        });
    }

    /// Completes at the state machine's first event after this call.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.state_changed.notified()
    }

    /// Sets the extra delay before a handoff request is repeated.
    pub(crate) fn set_backoff(&self, backoff: Nanos) {
        self.state.lock().machine.set_backoff(backoff);
    }

    /// When the state machine's next timed work is due.
    pub(crate) fn poll_timeout(&self) -> Option<Nanos> {
        self.state.lock().machine.poll_timeout()
    }

    /// Makes the handoff timer check its conditions again.
    pub(crate) fn wake_timer(&self) {
        self.timer_wakeup.notify_one();
    }

    /// Waits for an event or for [`wake_timer`](Self::wake_timer). Cancel safe.
    pub(crate) async fn timer_woken(&self) {
        self.timer_wakeup.notified().await;
    }

    /// The slots that `source` has yet to hand off to this node.
    pub(crate) fn awaited_from(&self, source: &NodeId) -> SlotSet {
        self.state.lock().machine.awaited_from(source)
    }

    /// The slots of which this node has received a full copy from this boot of `source`.
    pub(crate) fn complete_replicas_from(&self, source: &NodeId, boot: BootId) -> SlotSet {
        self.state
            .lock()
            .machine
            .complete_replicas_from(source, boot)
    }

    /// The slots that would lose counts if this node stopped now: it has yet to hand them off, and no member that
    /// stays replicates them.
    pub(crate) fn stranded_slots(&self, view: &View) -> SlotSet {
        let mut slots = self.state.lock().machine.outgoing();
        for member in view.members.iter() {
            if member.phase != Phase::Leaving {
                slots.subtract(&self.replicator.replicated_to(&member.node));
            }
        }
        slots
    }

    pub(crate) fn holds_any(&self) -> bool {
        self.state.lock().machine.holds_any()
    }

    /// The numbers of incoming and outgoing slots.
    pub(super) fn moving_slots(&self) -> (usize, usize) {
        self.state.lock().machine.moving()
    }

    pub(crate) fn has_moving_slots(&self) -> bool {
        let (incoming, outgoing) = self.moving_slots();
        incoming > 0 || outgoing > 0
    }

    /// Whether a joining node has replicated all the slots that it will own.
    pub(super) fn is_warm(&self) -> bool {
        self.state.lock().machine.is_warm()
    }

    /// As [`is_warm`](Self::is_warm), but false unless the state machine has exactly this view.
    pub(crate) fn is_warm_for(&self, view: &View) -> bool {
        let state = self.state.lock();
        state.view_stamp == ViewStamp::of(view) && state.machine.is_warm()
    }

    /// Whether a leaving node has handed off all slots, and has backfilled all counts that it made for other owners.
    /// Neither is required if no member can receive them. False unless the state machine has exactly this view.
    pub(crate) fn is_drained_for(&self, view: &View) -> bool {
        let is_backfilled = !view.has_handoff_target() || self.owed.is_empty();
        let state = self.state.lock();
        is_backfilled && state.view_stamp == ViewStamp::of(view) && state.machine.is_drained()
    }

    /// Waits until this node [is drained](Self::is_drained_for) for the then current view.
    pub(crate) async fn drained(&self, view: impl Fn() -> Arc<View>) {
        while !self.is_drained_for(&view()) {
            drop(tokio::time::timeout(DRAIN_POLL_INTERVAL, self.changed()).await);
        }
    }
}

/// The part of a view that the state machine uses. A joining node adds the *prospective* placement, which includes
/// itself. Deriving that from the `previous` prospective placement is cheaper than from the view's.
fn machine_view(view: &View, previous: Option<&Arc<Placement>>) -> HandoffView {
    let phase = view.phase();
    let prospective = (phase == Phase::Joining).then(|| {
        let mut members = vec![(view.identity.node.clone(), view.identity.weight)];
        let active = view.placement.members().iter();
        members.extend(active.map(|member| (member.node.clone(), member.weight)));
        Arc::new(previous.unwrap_or(&view.placement).with_members(&members))
    });
    let members = view.members.iter();
    HandoffView {
        placement: Arc::clone(&view.placement),
        own: view.own,
        phase,
        prospective,
        members: members
            .map(|member| (member.node.clone(), member.boot, member.phase))
            .collect(),
    }
}
