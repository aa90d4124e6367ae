//! The node's periodic task. All timed work on counters shares one task, because a wakeup costs more than the work.
//!
//! Each run detects pauses of this process and replicates the changes that are due. At most every 100 ms, a run also
//! includes an *inspection*, which examines the links to the peers and removes expired state.
//!
//! The task then sleeps until the first of these times, but for at least 5 ms:
//!
//! | Wakeup | Condition |
//! | --- | --- |
//! | At once | An event, such as a changed counter, wakes the task, or the last run left work over |
//! | When a change is due for replication | |
//! | After 50 ms | A counter has changed in the last 300 ms |
//! | 100 ms after the last inspection | The node is not idle |
//! | 500 ms after the last inspection | The node is idle: no event woke that run, and no link is in trouble |
//!
//! Late wakeups and slow pings show that this node is overloaded. From both, the task derives the node's *slack*: the
//! time added to failure detection timeouts, so that the node does not blame its peers for its own delays.

use std::sync::{Arc, Weak};

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::{PING_INTERVAL, TimeoutSlack};
use tollgate_limit::{Nanos, Series};
use tracing::{debug, warn};

use super::{Node, monitor::Monitor, settling::Settling};
use crate::{
    clock::Clock as _,
    owner::LocalNode,
    telemetry::{LogThrottle, memory::CLEAR_BELOW_PERCENT},
};

const MIN_TICK: Nanos = Nanos::from_millis(5);
const BUSY_TICK: Nanos = Nanos::from_millis(50);
const INSPECTION_INTERVAL: Nanos = PING_INTERVAL;
const IDLE_TICK: Nanos = Nanos::from_millis(500);
/// How long a node counts as loaded after a counter has changed.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
/// While the owner of a key is unreachable, this node counts in its place. It tries this often to report those counts.
const REPORT_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The sweep covers one of the store's 1,024 shards per this many milliseconds, so a round takes about ten seconds.
const SWEEP_MS_PER_SHARD: u64 = 9;
/// How often expired entries are dropped from the caches.
const CACHES_INTERVAL: Nanos = Nanos::from_millis(10_000);
/// A node that is paused again within this time is starved of CPU.
const STARVED_FOR: Nanos = Nanos::from_millis(500);

#[derive(Debug, Default)]
struct Maintenance {
    health: TimeoutSlack,
    pauses: PauseLog,
    /// Determines whether the cluster is stable enough for the store to compact counters.
    settling: Settling,
    /// When the last pause ended.
    resumed_at: Nanos,
    busy_until: Nanos,
    last_inspection: Nanos,
    next_report: Nanos,
    next_caches: Nanos,
    scratch: Vec<Series>,
}

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<Node>, seed: u64) {
    let (mut state, mut monitor) = (Maintenance::default(), Monitor::new(seed));
    let mut planned_wakeup = Nanos::MAX;
    while let Some(node) = node.upgrade() {
        let now = node.clock.now();
        let lateness = now.saturating_sub(planned_wakeup);
        state.health.handle_delay(now, lateness);
        state.detect_pause(&node, now);
        let next_send = state.restore_and_replicate(&node, now);
        let mut inspection_interval = INSPECTION_INTERVAL;
        if now >= state.last_inspection.saturating_add(INSPECTION_INTERVAL) {
            let has_link_work = state.inspect_links(&node, &mut monitor, now);
            state.clean_up(&node, now);
            state.last_inspection = now;
            // The node is idle only if no event woke this task ahead of its timer.
            let was_woken_early = now < planned_wakeup;
            if !has_link_work && !was_woken_early {
                inspection_interval = IDLE_TICK;
            }
        }
        let next_inspection = state.last_inspection.saturating_add(inspection_interval);
        let earliest = now.saturating_add(MIN_TICK);
        let latest = next_inspection.min(next_send).max(earliest);
        let local = Arc::clone(&node.local);
        drop(node);
        planned_wakeup = sleep(&local, earliest, latest).await;
    }
}

/// Sleeps until `latest` or until an event wakes the task, but at least until `earliest`.
///
/// Returns the planned wakeup. If the next run starts before that time, an event woke it. If it starts after that time,
/// the process is running late. The pause detector is told of each timer, or it would take the sleep for a pause.
async fn sleep(local: &LocalNode, earliest: Nanos, latest: Nanos) -> Nanos {
    let clock = &local.clock;
    local.pause.expect_sleep_until(latest);
    drop(timeout_at(clock.instant(latest), local.activity.woken()).await);
    if clock.now() >= earliest {
        return latest;
    }
    local.pause.expect_sleep_until(earliest);
    sleep_until(clock.instant(earliest)).await;
    earliest
}

impl Maintenance {
    /// Gives the pause detector its heartbeat, and records any pause since the previous one.
    fn detect_pause(&mut self, node: &Node, now: Nanos) {
        let Some(pause) = node.local.pause.heartbeat(now) else {
            return;
        };
        node.local.metrics.pauses.increment();
        self.pauses.record(now, pause.length);
        let ran_for = now
            .saturating_sub(pause.length)
            .saturating_sub(self.resumed_at);
        // Peers fail over while this node is starved. Its keys are then *contested*: two nodes may decide them, so this
        // node marks its responses as degraded.
        if ran_for < STARVED_FOR && !node.view().members.is_empty() {
            node.local
                .degradation
                .set_contested(now.saturating_add(STARVED_FOR));
        }
        self.resumed_at = now;
    }

    /// Advances the restore from disk, if any. Then sends due changes to replicas, and counts made for other owners to
    /// those owners. Returns when to call it again.
    fn restore_and_replicate(&mut self, node: &Node, now: Nanos) -> Nanos {
        if now >= self.next_report {
            self.next_report = now.saturating_add(REPORT_INTERVAL);
            node.replication.review_unreported();
        }
        // This reads and clears a flag that every change of a counter sets.
        let has_counter_changed = node.local.activity.take_counter_changed();
        let persister = node.persister.as_ref();
        let has_more_to_restore = persister.is_some_and(|it| it.advance(now, &node.view()));
        self.settling.review_if_alone(node, now);
        let has_more_to_send = node.replication.send(&mut self.scratch);
        let has_reports_pending = || !node.local.unreported.reports().is_all_acknowledged();
        if has_counter_changed || has_reports_pending() {
            self.busy_until = now.saturating_add(BUSY_FOR);
        }
        let at_once = (has_more_to_send || has_more_to_restore).then_some(now);
        let busy_tick = (now < self.busy_until).then(|| now.saturating_add(BUSY_TICK));
        let times = [at_once, node.local.store.next_due(), busy_tick];
        times.into_iter().flatten().min().unwrap_or(Nanos::MAX)
    }

    /// Updates the slack and runs the monitor. Returns whether a link needs another inspection soon.
    fn inspect_links(&mut self, node: &Node, monitor: &mut Monitor, now: Nanos) -> bool {
        self.health.handle_delay(now, monitor.typical_round_trip);
        let slack = self.health.slack(now);
        node.local.activity.set_slack(slack);
        monitor.inspect(node, now, slack)
    }

    /// Updates the state that changes with time alone. The first step realigns fixed windows if the wall clock was set.
    fn clean_up(&mut self, node: &Node, now: Nanos) {
        node.follow_wall_clock();
        node.traffic.sample(now);
        node.operator_state.expire();
        // This call records that the node has received the operators' changes from its peers, which then stays true.
        // Make it regularly, so that the result does not depend on when a client first asks.
        let _is_caught_up = node.operator_state.update_caught_up();
        retract_losses(node, now);
        self.sweep_counters(node, now);
        self.watch_memory(node, now);
        self.sweep_caches(node, now);
    }

    /// Removes expired counters from the next few shards, and compacts the others.
    ///
    /// A counter has one part for each node that has charged it, and compaction merges those parts. That is safe only
    /// once the other nodes have stopped writing, which `cluster_state` tells the store.
    fn sweep_counters(&mut self, node: &Node, now: Nanos) {
        let elapsed = now.saturating_sub(self.last_inspection).min(IDLE_TICK);
        let shards = usize::try_from(elapsed.ceil_millis() / SWEEP_MS_PER_SHARD).unwrap_or(1);
        node.local.store.sweep(now, shards);
        let cluster_state = self.settling.update(node, now);
        node.local.store.compact(now, shards, cluster_state);
        // `shares` has the fallback counters, which decide checks while neither owner nor standby responds.
        node.checker.pipeline.shares.sweep(now, shards);
    }

    /// Updates the memory warning. That locks every shard, so it is done only when a cache sweep is due, or when usage
    /// is high enough for a warning to last. Call it before `sweep_caches`, which resets `next_caches`.
    fn watch_memory(&self, node: &Node, now: Nanos) {
        let (store, budget) = (&node.local.store, node.config.max_memory_bytes);
        if now >= self.next_caches || store.used_bytes() >= budget / 100 * CLEAR_BELOW_PERCENT {
            let (stats, view) = (store.stats(), node.view());
            let mut memory = node.local.memory.lock();
            memory.observe(now, &stats);
            if let Some(own) = view.own {
                memory.forecast(now, &stats, &view.placement, own);
            }
        }
    }

    /// Drops the expired entries of the caches that are kept beside the store.
    fn sweep_caches(&mut self, node: &Node, now: Nanos) {
        if now >= self.next_caches {
            self.next_caches = now.saturating_add(CACHES_INTERVAL);
            node.server.callers.sweep(now);
            node.checker.pipeline.shares.sweep_answers(now);
            node.checker.pipeline.cache.denials.sweep(now);
        }
    }
}

/// Nodes announce a *loss* when a member disappears with the only copy of some counters. This reviews the known losses,
/// and tells the peers about those whose member has returned.
fn retract_losses(node: &Node, now: Nanos) {
    let (degradation, routes) = (&node.local.degradation, node.routes.load());
    let retractions = degradation.lost.update(now, &routes.view, |member| {
        let persistence = degradation.persistence.get();
        persistence.is_some_and(|it| it.recovery.has_restored(member))
    });
    if !retractions.is_empty() {
        let mut status = node.server.statuses.own();
        status.losses = retractions;
        routes.announce_status(&status);
    }
}

/// Aggregates pauses into one warning a minute.
#[derive(Debug, Default)]
struct PauseLog {
    throttle: LogThrottle,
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
        if !self.throttle.try_acquire(now) {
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
