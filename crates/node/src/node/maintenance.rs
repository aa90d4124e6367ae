//! The one periodic task of the data plane. It detects pauses of this process, sends due replication updates, has the
//! monitor examine the links, and sweeps expired counters and caches. From its own lateness it derives the node's
//! *slack*: the time added to failure detection timeouts under overload.
//!
//! It runs when a counter changes and when that change is due for replication, at most every 5 ms.
//! Otherwise it runs every 50 ms under load, every 100 ms while a link is in trouble, and every 500 ms
//! when idle. Waking a process costs more than any of this work.

use std::sync::{Arc, Weak};

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::{LocalHealth, PING_INTERVAL};
use tollgate_limit::{Nanos, Series};
use tracing::{debug, warn};

use super::{Node, monitor::Monitor, settling::Settling};
use crate::{
    clock::Clock as _,
    telemetry::{OnceAMinute, memory::CLEAR_BELOW_PERCENT},
};

const MIN_TICK: Nanos = Nanos::from_millis(5);
const BUSY_TICK: Nanos = Nanos::from_millis(50);
const IDLE_TICK: Nanos = Nanos::from_millis(500);
/// How long a node counts as loaded after a counter has changed.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
/// How often *shares* (local fallback counters) are reviewed. A charge is normally released for
/// reporting to its owner at the second review.
const SHARES_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The sweep covers one of the store's 1,024 shards per this many milliseconds, so a round takes about ten seconds.
const SWEEP_MS_PER_SHARD: u64 = 9;
/// How often expired entries are dropped from the caches.
const CACHES_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// A node that is paused again within this time is starved of CPU, and marks its decisions as degraded for as long.
const STARVED_FOR: Nanos = Nanos::from_millis(500);

#[derive(Debug, Default)]
struct Maintenance {
    health: LocalHealth,
    pauses: PauseLog,
    settling: Settling,
    resumed_at: Nanos,
    busy_until: Nanos,
    /// When the monitor and the sweep last ran. They run at most once in [`PING_INTERVAL`].
    last_inspection: Nanos,
    next_shares: Nanos,
    next_caches: Nanos,
    series: Vec<Series>,
}

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<Node>, seed: u64) {
    let (mut state, mut monitor) = (Maintenance::default(), Monitor::new(seed));
    let mut due = Nanos::MAX;
    while let Some(node) = node.upgrade() {
        let now = node.clock.now();
        state.health.handle_delay(now, now.saturating_sub(due));
        state.detect_pause(&node, now);
        let next_send = state.replicate(&node, now);
        let mut interval = PING_INTERVAL;
        if now >= state.last_inspection.saturating_add(PING_INTERVAL) {
            state.health.handle_delay(now, monitor.typical_round_trip);
            let slack = state.health.slack(now);
            node.owner.activity.set_slack(slack);
            if !monitor.inspect(&node, now, slack) && now >= due {
                interval = IDLE_TICK;
            }
            state.sweep(&node, now);
        }
        let earliest = now.saturating_add(MIN_TICK);
        due = state
            .last_inspection
            .saturating_add(interval)
            .min(next_send)
            .max(earliest);
        node.owner.pause.rest_until(due);
        let (clock, owner) = (node.clock.clone(), Arc::clone(&node.owner));
        drop(node);
        drop(timeout_at(clock.instant(due), owner.activity.woken()).await);
        if clock.now() < earliest {
            due = earliest;
            owner.pause.rest_until(due);
            sleep_until(clock.instant(due)).await;
        }
    }
}

impl Maintenance {
    fn detect_pause(&mut self, node: &Node, now: Nanos) {
        let Some(pause) = node.owner.pause.beat(now) else {
            return;
        };
        node.owner.counters.pauses.increment();
        self.pauses.record(now, pause.length);
        let ran_for = now
            .saturating_sub(pause.length)
            .saturating_sub(self.resumed_at);
        if ran_for < STARVED_FOR && !node.view().members.is_empty() {
            node.owner
                .degradation
                .set_contested(now.saturating_add(STARVED_FOR));
        }
        self.resumed_at = now;
    }

    /// Sends due changes to replicas, and counts made for other owners to those owners. Returns when to call it again.
    fn replicate(&mut self, node: &Node, now: Nanos) -> Nanos {
        if now >= self.next_shares {
            self.next_shares = now.saturating_add(SHARES_INTERVAL);
            node.pump.release_shares();
        }
        let has_changed = node.owner.activity.take();
        let is_restoring = node
            .persister
            .as_ref()
            .is_some_and(|it| it.turn(now, &node.view()));
        self.settling.review_if_alone(node, now);
        let has_more = node.pump.send(&mut self.series) || is_restoring;
        if has_changed || !node.owner.unreported.reports().is_settled() {
            self.busy_until = now.saturating_add(BUSY_FOR);
        }
        let tick = (now < self.busy_until).then(|| now.saturating_add(BUSY_TICK));
        let times = [has_more.then_some(now), node.owner.store.next_due(), tick];
        times.into_iter().flatten().min().unwrap_or(Nanos::MAX)
    }

    fn sweep(&mut self, node: &Node, now: Nanos) {
        let elapsed = now.saturating_sub(self.last_inspection).min(IDLE_TICK);
        let shards = usize::try_from(elapsed.ceil_millis() / SWEEP_MS_PER_SHARD).unwrap_or(1);
        self.last_inspection = now;
        node.follow_wall_clock();
        node.traffic.sample(now);
        node.state.expire();
        // Evaluated here too, so that it does not depend on when a caller first asks.
        node.state.is_caught_up();
        let (degradation, routes) = (&node.owner.degradation, node.routes.load());
        let tombstones = degradation.lost.review(now, &routes.view, |member| {
            let saved = degradation.saved.get();
            saved.is_some_and(|saved| saved.exchange.has_restored(member))
        });
        // Each tombstone withdraws an earlier announcement that a member's counters were lost.
        if !tombstones.is_empty() {
            let mut status = node.server.statuses.own();
            status.losses = tombstones;
            routes.announce_status(&status);
        }
        node.owner.store.sweep(now, shards);
        let cluster = self.settling.review(node, now);
        node.owner.store.compact(now, shards, cluster);
        node.checker.pipeline.shares.sweep(now, shards);
        // The statistics lock every shard, so they are read rarely while memory is plentiful.
        let (store, budget) = (&node.owner.store, node.config.max_memory_bytes);
        if now >= self.next_caches || store.used_bytes() >= budget / 100 * CLEAR_BELOW_PERCENT {
            let stats = store.stats();
            node.owner.memory.lock().observe(now, &stats);
        }
        if now >= self.next_caches {
            self.next_caches = now.saturating_add(CACHES_INTERVAL);
            node.server.callers.sweep(now);
            node.checker.pipeline.shares.sweep_answers(now);
            node.checker.pipeline.cache.denials.sweep(now);
        }
    }
}

/// Aggregates pauses into one warning a minute.
#[derive(Debug, Default)]
struct PauseLog {
    throttle: OnceAMinute,
    count: u64,
    longest: Nanos,
}

impl PauseLog {
    fn record(&mut self, now: Nanos, length: Nanos) {
        let length_ms = length.ceil_millis();
        match self.add(now, length) {
            Some((pauses, longest)) => warn!(
                pauses,
                longest_ms = longest.ceil_millis(),
                "this process was paused: what waited is answered as too late"
            ),
            None => debug!(length_ms, "this process was paused again"),
        }
    }

    /// Adds a pause. If a warning is due, returns the number of pauses since the last one and the longest.
    fn add(&mut self, now: Nanos, length: Nanos) -> Option<(u64, Nanos)> {
        self.count = self.count.saturating_add(1);
        self.longest = self.longest.max(length);
        if !self.throttle.is_due(now) {
            return None;
        }
        let (count, longest) = (self.count, self.longest);
        (self.count, self.longest) = (0, Nanos::default());
        Some((count, longest))
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;

    use super::PauseLog;

    #[test]
    fn the_first_pause_is_logged_at_once_and_later_ones_once_a_minute() {
        let at = |second: u64| Nanos::from_millis(second * 1_000);
        let long = Nanos::from_millis;
        let mut log = PauseLog::default();
        assert_eq!(log.add(at(1), long(60)), Some((1, long(60))));
        assert_eq!(log.add(at(2), long(400)), None);
        assert_eq!(log.add(at(60), long(70)), None);
        assert_eq!(log.add(at(61), long(80)), Some((3, long(400))));
        assert_eq!(log.add(at(130), long(90)), Some((1, long(90))));
    }
}
