//! Replication: the tasks that copy the counters of *slots* (fixed parts of the key space) between nodes.
//!
//! A node subscribes to a peer's slots on one stream (`follower`), and the peer serves the other end (`source`). The
//! [`Pump`] queues changed counters for followers, sends the counts made during an outage to their owners (`reports`),
//! runs the handoff timer, and activates a joining node. [`Owner`] has the state of all these tasks.
//!
//! The placement names a slot's *owner*. The node that decides its checks *holds* it, and a *handoff* moves it to a new
//! owner. Invariants: the new owner merges the *final delta* (the old holder's last changes) before its handoff state
//! machine learns that the handoff is complete. The old holder keeps the counters until they are acknowledged.

mod follower;
mod reports;
mod source;

use std::sync::{Arc, Weak};

use tokio::time::sleep_until;
use tollgate_limit::{Nanos, Series};
use tollgate_wire::identity::Phase;

pub(crate) use self::source::serve_follower;
use crate::{
    clock::Clock as _,
    fallback::LocalShares,
    gossip::{Control, SMALL_CLUSTER},
    owner::Owner,
    routes::RouteTable,
    status::StatusBoard,
};

/// The most counters that are published under one lock.
const BATCH_SIZE: usize = 1_024;
/// The most batches in one call of [`Pump::send`].
const MAX_BATCHES: usize = 16;
/// How often the idle handoff timer checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The periodic work of replication. Its tasks end when it is dropped.
#[derive(Debug)]
pub(crate) struct Pump {
    pub(crate) owner: Arc<Owner>,
    pub(crate) shares: Arc<LocalShares>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) statuses: Arc<StatusBoard>,
    pub(crate) control: Control,
}

impl Pump {
    /// Queues the changes and reports that are due, with `buffer` as scratch space. Returns whether more are due.
    pub(crate) fn send(&self, buffer: &mut Vec<Series>) -> bool {
        let has_more = self.publish_changes(buffer);
        let (routes, now) = (self.routes.load(), self.owner.clock.now());
        reports::send_due(&self.owner, &self.shares, &routes, now);
        has_more
    }

    fn publish_changes(&self, series: &mut Vec<Series>) -> bool {
        let owner = &*self.owner;
        for _ in 0..MAX_BATCHES {
            let (store, now) = (&owner.store, owner.clock.now());
            series.clear();
            let has_more = owner.replicator.publish_due(store, now, BATCH_SIZE, series);
            if !series.is_empty() {
                // Changes in slots that this node does not hold are failover charges, which the owner must learn of.
                let slots = series.iter().map(|series| series.key.slot());
                let not_held = slots.filter(|slot| !owner.states.holds(*slot));
                owner.unreported.record_replica_charges(not_held);
            }
            if !has_more {
                return false;
            }
        }
        true
    }

    /// Called about once a second. Makes *shares* (local fallback counters) due for reporting to
    /// their owners: at the second call after a charge or, if charged in a minority, once the
    /// majority is back. Also tells the handoff state machine to keep replicas with unreported
    /// counts.
    pub(crate) fn release_shares(&self) {
        let owner = &*self.owner;
        if !owner.degradation.is_minority() {
            owner.unreported.release_minority_shares();
        }
        owner.unreported.advance_period();
        if let Some(pinned) = owner.unreported.poll_pinned() {
            owner.handoff_event(|machine, now| machine.handle_owed(now, &pinned));
        }
    }

    /// Fires the timeouts of the handoff state machine until the pump is dropped.
    pub(crate) async fn run_handoff_timer(pump: Weak<Self>) {
        while let Some(pump) = pump.upgrade() {
            pump.activate_if_warm();
            let owner = Arc::clone(&pump.owner);
            let backoff = pump.handoff_backoff();
            drop(pump);
            let idle_until = owner.clock.now().saturating_add(IDLE_WAIT);
            let due = owner.handoff.poll_timeout(backoff);
            let wake = due.map_or(idle_until, |due| due.min(idle_until));
            tokio::select! {
                biased;
                () = sleep_until(owner.clock.instant(wake)) => {
                    if due.is_some_and(|due| due <= owner.clock.now()) {
                        owner.handoff_event(|machine, now| machine.handle_timeout(now));
                    }
                }
                () = owner.handoff.timer_woken() => {}
            }
        }
    }

    /// The extra delay before a handoff request is repeated, since repeats would prolong an overload: 60 ms per peer
    /// above [`SMALL_CLUSTER`] (at most 2.4 s), plus the *slack*, which this node adds to timeouts while overloaded.
    fn handoff_backoff(&self) -> Nanos {
        let peers = self.routes.load().view.members.len();
        let extra_peers = peers.saturating_sub(SMALL_CLUSTER).min(40) as u64;
        Nanos::from_millis(60 * extra_peers + self.owner.activity.slack().ceil_millis())
    }

    /// Lets a joining node become active once it has replicated the slots that it will own.
    fn activate_if_warm(&self) {
        let view = self.control.view();
        // A member's status proves its connection. Without one, its checks would fail over.
        let is_known =
            || view.placement.members().is_empty() || self.statuses.has_heard_from_all(&view);
        if view.phase() == Phase::Joining && self.owner.handoff.is_warm_for(&view) && is_known() {
            self.control.warm(&view);
        }
    }
}

/// Runs a closure when it is dropped: when a stream ends, or its task is cancelled.
struct OnDrop<F: FnMut()>(F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}
