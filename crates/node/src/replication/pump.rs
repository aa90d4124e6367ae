//! The pump: sends what has changed to those who follow, and reports what was counted without an owner.

use std::sync::{Arc, Weak};

use tokio::time::sleep_until;
use tollgate_limit::{Nanos, Series};
use tollgate_wire::identity::Phase;

use super::reports::report_owed;
use crate::{
    clock::Clock as _, fallback::LocalShares, gossip::Control, owner::Owner, routes::RouteTable,
    status::StatusBoard,
};

/// Counters that are taken at once.
const AT_ONCE: usize = 1_024;
/// Takes in one turn: what is left waits for the next.
const TAKES: usize = 16;
/// How long the motion's timer sleeps at most.
const LONGEST_WAIT: Nanos = Nanos::from_millis(5_000);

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
    /// Sends the changes and reports that are due. Returns whether more changes are due already.
    pub(crate) fn send(&self, series: &mut Vec<Series>) -> bool {
        let has_more = send_changes(&self.owner, series);
        report_owed(
            &self.owner,
            &self.shares,
            &self.routes.load(),
            self.owner.clock.now(),
        );
        has_more
    }

    /// Makes the fallback counts that have rested since the last call due for reporting.
    pub(crate) fn release_shares(&self, now: Nanos) {
        let rebalancer = &self.owner.rebalancer;
        if !self.owner.degradation.is_minority() {
            rebalancer.release_held_shares();
        }
        rebalancer.rest_shares();
        rebalancer.tell_owed(&self.owner.store, now);
    }

    /// Tells the motion of the time when it wants to be told, until the node is gone.
    pub(crate) async fn run_handoff_timer(pump: Weak<Self>) {
        loop {
            let Some(strong) = pump.upgrade() else { return };
            strong.tell_warm();
            let owner = Arc::clone(&strong.owner);
            let backoff = strong.handoff_backoff();
            drop(strong);
            // Looks up now and then whether the node is still there.
            let longest = owner.clock.now().saturating_add(LONGEST_WAIT);
            let due = owner.rebalancer.poll_timeout(backoff);
            let wake = due.map_or(longest, |due| due.min(longest));
            tokio::select! {
                biased;
                () = sleep_until(owner.clock.instant(wake)) => {
                    let now = owner.clock.now();
                    if due.is_some_and(|due| due <= now) {
                        owner.rebalancer.handle(&owner.store, now, |motion| motion.handle_timeout(now));
                    }
                }
                () = owner.rebalancer.timer_changed() => {}
            }
        }
    }

    /// Repeating handoff requests faster than peers read them would keep a cluster overloaded. A node
    /// can have one outstanding with every peer, so each peer above 16 adds 60 ms, up to 2.4 s.
    fn handoff_backoff(&self) -> Nanos {
        let peers = self
            .routes
            .load()
            .view
            .members
            .len()
            .saturating_sub(16)
            .min(40);
        Nanos::from_millis(60 * peers as u64 + self.owner.activity.slack().ceil_millis())
    }

    /// Tells control, while joining, that the counts of the slots to come are here.
    fn tell_warm(&self) {
        let view = self.control.view();
        // Once this node is active, a member without a connection to it would have to fail over.
        let is_known =
            || view.placement.members().is_empty() || self.statuses.has_heard_from_all(&view);
        if view.phase() == Phase::Joining && self.owner.rebalancer.is_warm_for(&view) && is_known()
        {
            self.control.warm(&view);
        }
    }
}

fn send_changes(owner: &Owner, series: &mut Vec<Series>) -> bool {
    for _ in 0..TAKES {
        let now = owner.clock.now();
        series.clear();
        let has_more = owner
            .rebalancer
            .send_due(&owner.store, now, AT_ONCE, series);
        if !series.is_empty() {
            let slots = series.iter().map(|series| series.key.slot());
            // Counted here, since it was due, but decided by another: it must get to know.
            owner
                .rebalancer
                .owe(slots.filter(|slot| !owner.states.holds(*slot)));
        }
        if !has_more {
            return false;
        }
    }
    true
}
