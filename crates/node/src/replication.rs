//! Runs the tasks that copy counters between nodes.
//!
//! A node subscribes to a peer's slots on one stream (`follower_task`), and the peer serves the other end
//! (`source_task`). This file has the three jobs that run on timers instead:
//!
//! - It queues changed counters for the peers that subscribe to them.
//! - It sends *backfills*, which give a slot's owner the counts that this node made while the owner was unreachable.
//! - It fires the timeouts of handoffs. The same task repeats roll calls, and activates a joining node.
//!
//! Owed counts can be in three places.
//!
//! | Place | How the counts got there | Sending them |
//! | --- | --- | --- |
//! | the store | this node charged its replica while the owner was unreachable | copies them |
//! | the staging area | this node read them from disk after a restart | copies them |
//! | the fallback counters | this node could reach neither the owner nor a replica | *withdraws* (removes) them |
//!
//! The [`BackfillScheduler`] chooses the slots and the destination of each backfill, and returns that plan as a [`Backfill`].
//! Withdrawn series have no other copy, so the scheduler also keeps them until the owner acknowledges them.

mod follower_task;
mod source_task;

use std::sync::{Arc, Weak};

use tokio::time::sleep_until;
use tollgate_cluster::{Backfill, BackfillScheduler, BackfillTo, SlotState};
use tollgate_limit::{Nanos, NodeId, Series, SlotId};
use tollgate_wire::{
    CodecError, frame,
    identity::Phase,
    limit_ids,
    replica::{BATCH_BYTES, MAX_BATCH, Order, size_of},
};

pub(crate) use self::source_task::serve_follower;
use crate::{
    clock::Clock as _,
    fallback_counters::FallbackCounters,
    gossip::Control,
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
    status::StatusBoard,
};

/// The request number that the tasks of a stream put in their frames, which are not matched with responses.
const UNNUMBERED: u64 = 0;
/// The most counters that are published under one lock.
const BATCH_SIZE: usize = 1_024;
/// The most batches in one call of [`ReplicationDriver::send`].
const MAX_BATCHES: usize = 16;
const MAX_BACKFILLS_PER_CALL: usize = 16;
/// How often the idle handoff timer checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The periodic work of replication and handoff.
#[derive(Debug)]
pub(crate) struct ReplicationDriver {
    fallback_counters: Arc<FallbackCounters>,
    routes: Arc<RouteTable>,
    statuses: Arc<StatusBoard>,
    control: Control,
}

impl ReplicationDriver {
    pub(crate) const fn new(
        fallback_counters: Arc<FallbackCounters>,
        routes: Arc<RouteTable>,
        statuses: Arc<StatusBoard>,
        control: Control,
    ) -> Self {
        Self {
            fallback_counters,
            routes,
            statuses,
            control,
        }
    }

    /// Queues changes and backfills for sending, with `buffer` as scratch space. Returns whether more changes wait.
    pub(crate) fn send(&self, local: &LocalNode, buffer: &mut Vec<Series>) -> bool {
        local.replicator.release_overdue(local.clock.now());
        let has_more = Self::publish_changes(local, buffer);
        self.send_backfills(local);
        has_more
    }

    /// Queues changed counters for the peers that replicate them. Returns whether more are waiting.
    fn publish_changes(local: &LocalNode, series: &mut Vec<Series>) -> bool {
        let is_claim = |series: &Series| local.degradation.is_claim(series);
        for _ in 0..MAX_BATCHES {
            let (store, now) = (&local.store, local.clock.now());
            series.clear();
            let has_more = local
                .replicator
                .publish_due(store, now, BATCH_SIZE, is_claim, series);
            if !series.is_empty() {
                // A change in a slot that this node does not decide may be unknown to the owner, so schedule a backfill.
                // A needless backfill is harmless, because merging the same counts twice changes nothing.
                let slots = series.iter().map(|series| series.key.slot());
                let not_held = slots.filter(|slot| !local.slot_states.holds(*slot));
                local.owed.record_replica_charges(not_held);
            }
            if !has_more {
                return false;
            }
        }
        true
    }

    /// Builds and queues the backfills that the scheduler has ready.
    fn send_backfills(&self, local: &LocalNode) {
        let routes = self.routes.load();
        let now = local.clock.now();
        if self.fallback_counters.is_in_use() && !local.may_be_replaced(now) {
            let is_held = |slot| local.slot_states.holds(slot);
            local.owed.release_decided_slots(is_held);
        }
        let mut scheduler = local.owed.backfills();
        for _ in 0..MAX_BACKFILLS_PER_CALL {
            let Some(mut backfill) =
                scheduler.poll_backfill(now, |slot| Self::destination(local, now, &routes, slot))
            else {
                return;
            };
            let withdrawn = self.withdraw(local, now, &mut backfill);
            match backfill.to.clone() {
                Some(owner) => {
                    Self::send_to_peer(local, now, &mut scheduler, &owner, backfill, withdrawn);
                }
                // This node has become the owner itself, so its own store gets the counts.
                None => {
                    local.replicator.restore(&local.store, now, &backfill.slots);
                    local.replicator.merge(&local.store, now, withdrawn);
                    // With zero frames, the scheduler expects no acknowledgement and considers the backfill complete.
                    scheduler.handle_sent(now, backfill, (0, Vec::new()));
                }
            }
        }
    }

    /// Withdraws the fallback counts of a backfill's slots. The result includes the series of failed earlier attempts.
    fn withdraw(&self, local: &LocalNode, now: Nanos, backfill: &mut Backfill) -> Vec<Series> {
        let (owed, fallback) = (&local.owed, &self.fallback_counters);
        let mut withdrawn = std::mem::take(&mut backfill.kept);
        // While this node is cut off from the majority, some fallback counters are still enforcing limits. Skip their
        // slots. `owed` schedules those again once the majority is back.
        let slots = owed.without_minority_slots(backfill.slots.clone());
        // The scheduler can keep only `room` more series. Slots whose series do not fit are left for a later backfill.
        let left_over = fallback.withdraw(now, &slots, backfill.room, &mut withdrawn);
        owed.mark_due(&left_over);
        withdrawn
    }

    /// Queues a backfill of the `withdrawn` series, and of the counts in the other two places.
    fn send_to_peer(
        local: &LocalNode,
        now: Nanos,
        scheduler: &mut BackfillScheduler,
        owner: &NodeId,
        backfill: Backfill,
        withdrawn: Vec<Series>,
    ) {
        let Some(queue) = local.replicator.order_queue(owner) else {
            scheduler.handle_unsent(now, &backfill, withdrawn);
            return;
        };
        let mut series = withdrawn.clone();
        if let Some(persistence) = local.replicator.persistence.get() {
            persistence
                .staging
                .export(now, &backfill.slots, &mut series);
        }
        // This exports only what this node has counted, not the rest of the replica.
        local.store.export_local(now, &backfill.slots, &mut series);
        let frames = split_into_frames(series);
        let frame_count = u64::try_from(frames.len()).unwrap_or(u64::MAX);
        let numbers = scheduler.handle_sent(now, backfill, (frame_count, withdrawn));
        for (number, series) in numbers.zip(frames) {
            queue.push(Order::Backfill { number, series });
        }
    }

    fn destination(local: &LocalNode, now: Nanos, routes: &Routes, slot: SlotId) -> BackfillTo {
        let replicator = &local.replicator;
        let has_room = |peer| replicator.order_queue(peer).is_some_and(|it| it.has_room());
        match local.target(routes, slot) {
            // This node owns the slot, but its previous holder is late in handing it off. Wait until
            // that completes, or until another node turns out to hold the slot.
            Target::Local if local.slot_states.state(slot) == SlotState::Overdue => {
                BackfillTo::Later
            }
            // A permit would go into this store, and its release to the node that has taken over.
            Target::Local if local.may_be_replaced(now) => BackfillTo::Later,
            Target::Local => BackfillTo::Here,
            Target::Peer(link) if link.is_usable() && has_room(link.peer()) => {
                BackfillTo::Peer(link.peer().clone())
            }
            // The owner cannot take a backfill now. Checks may still be using the fallback counters, so leave those.
            Target::Peer(_) | Target::Unavailable => BackfillTo::Later,
        }
    }

    /// Allows [`send`](Self::send) to backfill the fallback counters that have waited long enough. Called once a second.
    pub(crate) fn review_owed(local: &LocalNode) {
        local.owed.review(local.degradation.is_minority());
        // The handoff state machine drops unused replicas. Tell it which ones have yet to be backfilled.
        if let Some(slots) = local.owed.poll_due_slots() {
            local.handoff_event(|machine, now| machine.handle_owed(now, &slots));
        }
    }

    /// Fires the timeouts of the handoff state machine and activates a joining node, until the driver is dropped.
    pub(crate) async fn run_handoff_timer(driver: Weak<Self>, local: Arc<LocalNode>) {
        while let Some(driver) = driver.upgrade() {
            driver.activate_if_ready(&local);
            local.handoff.set_backoff(local.activity.retry_delay());
            drop(driver);
            let idle_until = local.clock.now().saturating_add(IDLE_WAIT);
            let deadline = local.handoff.poll_timeout();
            let backoff = local.activity.congestion().peer_backoff();
            let roll_call = local.handoff.run_token_timer(local.clock.now(), backoff);
            let wake = deadline
                .into_iter()
                .chain(roll_call)
                .fold(idle_until, Nanos::min);
            tokio::select! {
                biased;
                () = sleep_until(local.clock.instant(wake)) => {
                    if deadline.is_some_and(|at| at <= local.clock.now()) {
                        local.handoff_event(|machine, now| machine.handle_timeout(now));
                    }
                }
                () = local.handoff.timer_woken() => {}
            }
        }
    }

    /// Lets a joining node become active, and so own slots, once it has replicas of them and every member can reach it.
    fn activate_if_ready(&self, local: &LocalNode) {
        let view = self.control.view();
        if view.phase() != Phase::Joining || !local.handoff.is_warm_for(&view) {
            return;
        }
        // A member's status message proves that the member is connected, and so can send checks here. If no member is
        // active, no slot has an owner at all, and this node does not wait for that proof.
        let is_none_active = view.placement.members().is_empty();
        let may_get_tokens = || local.handoff.read_tokens(|tokens| tokens.is_known_to_all());
        if is_none_active || (self.statuses.has_heard_from_all(&view) && may_get_tokens()) {
            // The membership task then makes this node active, unless the view has changed meanwhile.
            self.control.report_counters_received(&view);
        }
    }
}

fn split_into_frames(series: Vec<Series>) -> Vec<Vec<Series>> {
    let mut frames = Vec::new();
    let mut frame = Vec::new();
    let mut bytes = 0_usize;
    for series in series {
        bytes = bytes.saturating_add(size_of(&series));
        frame.push(series);
        if bytes >= BATCH_BYTES || frame.len() >= MAX_BATCH {
            frames.push(std::mem::take(&mut frame));
            bytes = 0;
        }
    }
    if !frame.is_empty() {
        frames.push(frame);
    }
    frames
}

/// Appends a frame whose message `put` writes. The limit ids of a batch's or a backfill's `series` precede it.
fn put_frame(
    bytes: &mut Vec<u8>,
    series: Option<&[Series]>,
    put: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
) -> Result<(), CodecError> {
    let Some(series) = series else {
        return frame::put(bytes, UNNUMBERED, put);
    };
    frame::put_versioned(bytes, limit_ids::VERSION, UNNUMBERED, |body| {
        limit_ids::put(body, series.iter().map(|series| series.key.limit()));
        put(body)
    })
}
