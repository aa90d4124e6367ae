//! Replication: the tasks that copy the counters of *slots* (fixed parts of the key space) between nodes.
//!
//! A node subscribes to a peer's slots on one stream (`follower`), and the peer serves the other end (`source`).
//! The same stream carries *handoffs*, which move a slot from the node that decides its checks to a new owner, and
//! *reports*, which give an owner the counts that other nodes made while it was unreachable (`reports`).
//!
//! This file has the work that no stream triggers. The maintenance task calls [`ReplicationDriver::send`] and
//! [`ReplicationDriver::review_unreported`]. A task of its own runs [`ReplicationDriver::run_handoff_timer`].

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
    fallback::FallbackCounters,
    gossip::{Control, SMALL_CLUSTER},
    owner::LocalNode,
    routes::RouteTable,
    status::StatusBoard,
};

/// The request number in a replication stream's frames, which are not matched with responses.
const UNNUMBERED: u64 = 0;
/// The most counters that are published under one lock.
const BATCH_SIZE: usize = 1_024;
/// The most batches in one call of [`ReplicationDriver::send`].
const MAX_BATCHES: usize = 16;
/// How often the idle handoff timer checks whether its node still exists.
const IDLE_WAIT: Nanos = Nanos::from_millis(5_000);

/// The periodic work of replication and handoff.
#[derive(Debug)]
pub(crate) struct ReplicationDriver {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) fallback_counters: Arc<FallbackCounters>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) statuses: Arc<StatusBoard>,
    pub(crate) control: Control,
}

impl ReplicationDriver {
    /// Queues the changes and reports that are due, with `buffer` as scratch space. Returns whether more are due.
    pub(crate) fn send(&self, buffer: &mut Vec<Series>) -> bool {
        let has_more = self.publish_changes(buffer);
        let (routes, now) = (self.routes.load(), self.local.clock.now());
        reports::send_due(&self.local, &self.fallback_counters, &routes, now);
        has_more
    }

    fn publish_changes(&self, series: &mut Vec<Series>) -> bool {
        let local = &*self.local;
        for _ in 0..MAX_BATCHES {
            let (store, now) = (&local.store, local.clock.now());
            series.clear();
            let has_more = local.replicator.publish_due(store, now, BATCH_SIZE, series);
            if !series.is_empty() {
                // Changes in slots that this node does not hold are failover charges, which the owner must learn of.
                let slots = series.iter().map(|series| series.key.slot());
                let not_held = slots.filter(|slot| !local.slot_states.holds(*slot));
                local.unreported.record_replica_charges(not_held);
            }
            if !has_more {
                return false;
            }
        }
        true
    }

    /// Called about once a second. Schedules reports for the fallback counters, which decide when a key's owner and
    /// standby do not respond. A report resets such a counter, so it waits until the counter may no longer be needed:
    ///
    /// - One that was charged while this node could not reach a majority of the cluster waits until it can.
    /// - Any other waits for the second call after its charge. By then an unresponsive owner has been detected.
    pub(crate) fn review_unreported(&self) {
        let local = &*self.local;
        if !local.degradation.is_minority() {
            local.unreported.release_minority_slots();
        }
        local.unreported.advance_period();
        // The handoff state machine drops unused replicas, and must keep those with unreported counts.
        if let Some(unreported) = local.unreported.poll_due_slots() {
            local.handoff_event(|machine, now| machine.handle_unreported(now, &unreported));
        }
    }

    /// Fires the timeouts of the handoff state machine and activates a joining node, until the driver is dropped.
    pub(crate) async fn run_handoff_timer(driver: Weak<Self>) {
        while let Some(driver) = driver.upgrade() {
            driver.activate_if_ready();
            let local = Arc::clone(&driver.local);
            local.handoff.set_backoff(driver.handoff_backoff());
            drop(driver);
            let idle_until = local.clock.now().saturating_add(IDLE_WAIT);
            let due = local.handoff.poll_timeout();
            let wake = due.map_or(idle_until, |due| due.min(idle_until));
            tokio::select! {
                biased;
                () = sleep_until(local.clock.instant(wake)) => {
                    if due.is_some_and(|due| due <= local.clock.now()) {
                        local.handoff_event(|machine, now| machine.handle_timeout(now));
                    }
                }
                () = local.handoff.timer_woken() => {}
            }
        }
    }

    /// The extra delay before a handoff request is repeated, since repeats would prolong an overload: 60 ms per peer
    /// above [`SMALL_CLUSTER`] (at most 2.4 s), plus the *slack*, which this node adds to timeouts while overloaded.
    fn handoff_backoff(&self) -> Nanos {
        let peers = self.routes.load().view.members.len();
        let extra_peers = peers.saturating_sub(SMALL_CLUSTER).min(40) as u64;
        Nanos::from_millis(60 * extra_peers + self.local.activity.slack().ceil_millis())
    }

    /// Lets a joining node become active once it has replicated the slots that it will own.
    fn activate_if_ready(&self) {
        let view = self.control.view();
        // A member that has no connection to this node would have to fail over the checks for this node's slots. So
        // wait for each member's status message, which proves that connection.
        let all_members_are_connected =
            || view.placement.members().is_empty() || self.statuses.has_heard_from_all(&view);
        if view.phase() == Phase::Joining
            && self.local.handoff.is_warm_for(&view)
            && all_members_are_connected()
        {
            self.control.report_counters_received(&view);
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
