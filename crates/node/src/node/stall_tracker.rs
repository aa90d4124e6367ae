//! Drives the [`StallRules`], and counts and logs the long stalls of this process.
//!
//! Each run of the maintenance task is a heartbeat, and a stall shows as a heartbeat that comes late. A stall that ends
//! before the next heartbeat is due goes unnoticed: up to 0.5 s when idle, or 0.1 s under light load.

use std::sync::atomic::Ordering;

use tollgate_cluster::{Cause, REPLACED_AFTER, StallRules};
use tollgate_limit::Nanos;
use tollgate_telemetry::LogThrottle;
use tollgate_wire::identity::Phase;
use tracing::{debug, warn};

use super::Node;

/// How many peers a node asks for the cluster's view.
const VIEW_SAMPLE: usize = 4;

#[derive(Debug, Default)]
pub(super) struct StallTracker {
    rules: StallRules,
    log: StallLog,
}

impl StallTracker {
    /// Gives the stall detector its heartbeat, and handles any stall since the previous one. Returns whether the
    /// node still awaits the cluster's view after a stall.
    pub(super) fn heartbeat(&mut self, node: &Node, now: Nanos) -> bool {
        let local = &node.local;
        let has_peers = local.degradation.tokens.has_peers();
        if let Some(actions) = self.rules.handle_gap(now, &local.stalls, has_peers) {
            local.outages.record_stall(now);
            if actions.revokes_tokens {
                local.token_event(|tokens, _now| tokens.ownership.handle_stall());
            }
            if actions.asks_for_view {
                local.awaits_view.store(true, Ordering::Release);
                for link in node.routes.load().active_links().take(VIEW_SAMPLE) {
                    link.ping(now);
                }
            }
            if let Some(until) = actions.starved_until {
                local.degradation.mark_until(Cause::Starvation, until);
            }
        }
        if let Some(stall) = local.stalls.heartbeat(now) {
            local.metrics.stalls.increment();
            self.log.record(now, stall.length);
        }
        // Checks return to the store only in a run of this task, which also moves their fallback's charges there.
        if !local.stalls.may_be_replaced(now)
            && self.rules.poll_view(now, |since| has_view(node, since))
        {
            local.awaits_view.store(false, Ordering::Release);
        }
        self.rules.awaits_view()
    }
}

/// Whether the routes reflect what the cluster did during the stall.
fn has_view(node: &Node, resumed_at: Nanos) -> bool {
    let routes = node.routes.load();
    match routes.view.phase() {
        // The node has closed its slots.
        Phase::Joining => true,
        Phase::Active => routes.active_links().any(|link| {
            // A longer round trip belongs to a ping from before the stall.
            let round_trip = link.health().round_trips.sample_since(resumed_at);
            round_trip.is_some_and(|round_trip| round_trip < REPLACED_AFTER)
                && link.fingerprints().map(|pong| pong.placement)
                    == Some(routes.view.placement.fingerprint())
        }),
        // The placement omits a leaving node, and so does not show whether it was removed.
        Phase::Leaving => false,
    }
}

/// Aggregates long stalls into one warning a minute.
#[derive(Debug, Default)]
struct StallLog {
    throttle: LogThrottle,
    since_last_warning: StallSummary,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct StallSummary {
    count: u64,
    longest: Nanos,
}

impl StallLog {
    fn record(&mut self, now: Nanos, length: Nanos) {
        let length_ms = length.ceil_millis();
        match self.add(now, length) {
            Some(summary) => warn!(
                pauses = summary.count,
                longest_ms = summary.longest.ceil_millis(),
                "this process was paused: what waited is answered as too late; give it more CPU, \
                 and do not suspend it"
            ),
            None => debug!(length_ms, "this process was paused again"),
        }
    }

    /// Adds a stall. If a warning is due, returns the stalls since the last one.
    fn add(&mut self, now: Nanos, length: Nanos) -> Option<StallSummary> {
        let summary = &mut self.since_last_warning;
        summary.count = summary.count.saturating_add(1);
        summary.longest = summary.longest.max(length);
        let is_warning_due = self.throttle.try_acquire(now);
        is_warning_due.then(|| std::mem::take(summary))
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::{StallLog, StallSummary};

    #[test]
    fn the_first_stall_is_logged_at_once_and_later_ones_once_a_minute() {
        let at = |second: u64| Nanos::from_millis(second * 1_000);
        let long = Nanos::from_millis;
        let warning = |count, longest| Some(StallSummary { count, longest });
        let mut log = StallLog::default();
        assert_eq!(log.add(at(1), long(60)), warning(1, long(60)));
        assert_eq!(log.add(at(2), long(400)), None);
        assert_eq!(log.add(at(60), long(70)), None);
        assert_eq!(log.add(at(61), long(80)), warning(3, long(400)));
        assert_eq!(log.add(at(130), long(90)), warning(1, long(90)));
    }
}
