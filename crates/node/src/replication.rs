//! Replication: the tasks that copy the counters of *slots* (fixed parts of the key space) between nodes.
//!
//! A node subscribes to a peer's slots on one stream (`follower`), and the peer serves the other end (`source`).
//! The same stream carries *handoffs*, which move a slot from the node that decides its checks to a new owner, and
//! *reports*, which give an owner the counts that other nodes made while it was unreachable (`reports`).
//!
//! While an owner is unreachable, counts arise in two places. The owner's *standby* charges its replica of the slot. If
//! the standby is unreachable too, the node that received the check charges a local *fallback counter*. A slot with
//! such counts is *due* once they may be reported.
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
/// How much each peer beyond [`SMALL_CLUSTER`] delays the repeat of a handoff request.
const BACKOFF_PER_PEER_MS: u64 = 60;
/// The most peers that add to that delay, which thus stops growing at 2.4 s.
const MAX_BACKOFF_PEERS: usize = 40;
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

    /// Queues changed counters for the peers that replicate them. Returns whether more are waiting.
    fn publish_changes(&self, series: &mut Vec<Series>) -> bool {
        let local = &*self.local;
        for _ in 0..MAX_BATCHES {
            let (store, now) = (&local.store, local.clock.now());
            series.clear();
            let has_more = local.replicator.publish_due(store, now, BATCH_SIZE, series);
            if !series.is_empty() {
                // If this node does not hold a slot, a change in it is a charge on the replica. The owner needs a
                // report.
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

    /// Makes the slots of fallback counters due, so that [`send`](Self::send) reports them. Called about once a second.
    ///
    /// A report empties a fallback counter. So a slot must not become due so early that its counter is emptied during
    /// the outage.
    pub(crate) fn review_unreported(&self) {
        let local = &*self.local;
        // Counters that were charged while this node was cut off from the majority wait until the majority is back.
        if !local.degradation.is_minority() {
            local.unreported.release_minority_slots();
        }
        // Other counters wait for the second call after their charge. By then an owner that is still down is known to
        // be unresponsive, and no report is sent to such an owner.
        local.unreported.advance_period();
        // The handoff state machine drops unused replicas. It must keep those of the due slots, which have yet to be
        // reported.
        if let Some(due) = local.unreported.poll_due_slots() {
            local.handoff_event(|machine, now| machine.handle_unreported(now, &due));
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

    /// The extra delay before a handoff request is repeated. Repeats would prolong an overload, so the delay grows with
    /// the size of the cluster and with this node's load.
    fn handoff_backoff(&self) -> Nanos {
        let peers = self.routes.load().view.members.len();
        let extra_peers = peers.saturating_sub(SMALL_CLUSTER).min(MAX_BACKOFF_PEERS) as u64;
        // The slack is the time that this node adds to its timeouts while it is overloaded.
        let slack_ms = self.local.activity.slack().ceil_millis();
        Nanos::from_millis(BACKOFF_PER_PEER_MS * extra_peers + slack_ms)
    }

    /// Lets a joining node become active, and so own slots, once it is *warm*: it has replicated the slots that it will
    /// own.
    fn activate_if_ready(&self) {
        let view = self.control.view();
        // A member that has no connection to this node could not send it checks, and would turn to the standby. So wait
        // for each member's status message, which proves that connection. If the placement is empty, no member is
        // active and no slot has an owner. This node then does not wait.
        let all_members_are_connected =
            || view.placement.members().is_empty() || self.statuses.has_heard_from_all(&view);
        if view.phase() == Phase::Joining
            && self.local.handoff.is_warm_for(&view)
            && all_members_are_connected()
        {
            // This tells the membership task, which makes the node active unless the view has changed meanwhile.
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
