//! The node's periodic task. All timed work on counters shares one task, because a wakeup costs more than the work.
//!
//! Each run detects pauses of this process and replicates the changes that are due. A *full run* also checks the links
//! to the peers and removes expired state. Full runs are at least 100 ms apart.
//!
//! The task then sleeps until the first of these times, but for at least 5 ms:
//!
//! | Wakeup | Condition |
//! | --- | --- |
//! | At once | An event, such as a changed counter, wakes the task, or the last run left work over |
//! | When a change is due for replication | Always |
//! | After 50 ms | In the last 300 ms, a counter changed or counts sent to an owner were unacknowledged |
//! | 100 ms after the last full run | The node is not idle |
//! | 500 ms after the last full run | The node is idle: no event woke that run, and no link is in trouble |

use std::sync::{Arc, Weak};

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::{PING_INTERVAL, TimeoutSlack};
use tollgate_limit::{Nanos, Series};
use tracing::{debug, warn};

use super::{Node, pings_and_reachability::Monitor, settled_cluster::ClusterStateTracker};
use crate::{
    clock::Clock as _,
    owner::LocalNode,
    telemetry::{LogThrottle, memory_warnings::CLEAR_BELOW_PERCENT},
};

const MIN_SLEEP: Nanos = Nanos::from_millis(5);
const FULL_RUN_INTERVAL: Nanos = PING_INTERVAL;
const IDLE_FULL_RUN_INTERVAL: Nanos = Nanos::from_millis(500);
/// After a counter has changed, the task runs at least every [`BUSY_INTERVAL`] for this long.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
const BUSY_INTERVAL: Nanos = Nanos::from_millis(50);
/// While the owner of a key is unreachable, this node counts in its place. It tries this often to report those counts.
const REPORT_INTERVAL: Nanos = Nanos::from_millis(1_000);
/// The sweep covers one of the store's 1,024 shards per this many milliseconds, so a round takes about ten seconds.
const SWEEP_MS_PER_SHARD: u64 = 9;
/// How often expired entries are dropped from the caches that are kept beside the store.
const CACHE_SWEEP_INTERVAL: Nanos = Nanos::from_millis(10_000);

/// Runs until the node is dropped.
pub(super) async fn run(node: Weak<Node>, rng_seed: u64) {
    let mut maintenance = Maintenance::new(rng_seed);
    while let Some(node) = node.upgrade() {
        let window = maintenance.run_once(&node);
        // Do not keep the node alive during the sleep.
        let local = Arc::clone(&node.local);
        drop(node);
        maintenance.schedule.planned_wakeup = Some(sleep(&local, window).await);
    }
}

#[derive(Debug)]
struct Maintenance {
    schedule: Schedule,
    /// The time to add to failure detection timeouts while this node is overloaded, so that it does not blame its peers
    /// for its own delays. Late wakeups and slow pings raise it.
    slack: TimeoutSlack,
    pauses: PauseTracker,
    link_monitor: Monitor,
    /// Determines whether the cluster is stable enough for the store to compact counters.
    cluster_state: ClusterStateTracker,
    next_cache_sweep: Nanos,
    next_report: Nanos,
    send_buffer: Vec<Series>,
}

impl Maintenance {
    fn new(rng_seed: u64) -> Self {
        Self {
            schedule: Schedule::default(),
            slack: TimeoutSlack::default(),
            pauses: PauseTracker::default(),
            link_monitor: Monitor::new(rng_seed),
            cluster_state: ClusterStateTracker::default(),
            next_cache_sweep: Nanos::ZERO,
            next_report: Nanos::ZERO,
            send_buffer: Vec::new(),
        }
    }

    /// Does the work that is due, and returns when to run again.
    fn run_once(&mut self, node: &Node) -> WakeWindow {
        let now = node.clock.now();
        self.slack.handle_delay(now, self.schedule.lateness(now));
        self.pauses.heartbeat(node, now);
        let next_send = self.send_counters(node, now);

        let mut is_idle = false;
        if self.schedule.is_full_run_due(now) {
            let has_link_work = self.check_links(node, now);
            let elapsed = now.saturating_sub(self.schedule.last_full_run);
            self.do_housekeeping(node, now, elapsed);
            self.schedule.last_full_run = now;
            is_idle = !has_link_work && self.schedule.was_woken_by_timer(now);
        }
        self.schedule.next_window(now, next_send, is_idle)
    }

    /// Sends changed counters to their replicas. Returns the time of the next send, if that is known.
    ///
    /// This node may also have counts for keys that it does not own: it made them while the owner was unreachable, or
    /// read them from disk after a restart. Those go to the owners.
    fn send_counters(&mut self, node: &Node, now: Nanos) -> Option<Nanos> {
        if now >= self.next_report {
            self.next_report = now.saturating_add(REPORT_INTERVAL);
            node.replication.review_unreported();
        }
        let has_counter_changed = node.local.activity.take_counter_changed();
        let mut has_work_left = false;
        if let Some(persister) = &node.persister {
            persister.advance(now, &node.view());
            has_work_left = persister.is_sending_saved_counters();
        }
        // A node without peers is stable as soon as it has restored its counters, so do not wait for a full run.
        self.cluster_state.update_if_alone(node, now);
        has_work_left |= node.replication.send(&mut self.send_buffer);

        if has_counter_changed || !node.local.unreported.reports().is_all_acknowledged() {
            self.schedule.busy_until = now.saturating_add(BUSY_FOR);
        }
        match has_work_left {
            true => Some(now),
            false => node.local.store.next_due(),
        }
    }

    /// Updates the state that changes with time alone: follows the wall clock, samples the traffic, watches the memory
    /// and removes whatever has expired. `elapsed` is the time since the previous full run.
    fn do_housekeeping(&mut self, node: &Node, now: Nanos, elapsed: Nanos) {
        follow_wall_clock(node);
        node.traffic.sample(now);
        node.operator_state.expire();
        // A node has "caught up" once it has received the operators' overrides from its peers. Record that promptly.
        node.operator_state.update_caught_up();
        retract_losses(node, now);
        sweep_counters(node, now, elapsed, &mut self.cluster_state);

        let is_cache_sweep_due = now >= self.next_cache_sweep;
        // The update locks every shard, so it is frequent only above the usage at which a warning is cleared.
        if is_cache_sweep_due || is_memory_usage_high(node) {
            update_memory_warning(node, now);
        }
        if is_cache_sweep_due {
            self.next_cache_sweep = now.saturating_add(CACHE_SWEEP_INTERVAL);
            node.server.callers.sweep(now);
            node.fallback.sweep_answers(now);
            node.checker.pipeline.cache.refusals.sweep(now);
        }
    }

    /// Publishes the slack and checks the links to all peers. Returns whether a link needs another check soon.
    fn check_links(&mut self, node: &Node, now: Nanos) -> bool {
        let round_trip = self.link_monitor.typical_round_trip;
        self.slack.handle_delay(now, round_trip);
        let slack = self.slack.slack(now);
        node.local.activity.set_slack(slack);
        self.link_monitor.check_links(node, now, slack)
    }
}

/// Computes the wakeups in the table at the top of this file.
#[derive(Debug, Default)]
struct Schedule {
    /// When the timer of the last sleep was to fire; `None` in the first run.
    planned_wakeup: Option<Nanos>,
    last_full_run: Nanos,
    busy_until: Nanos,
}

/// The task sleeps until `deadline`. An event wakes it sooner, but not before `not_before`.
#[derive(Clone, Copy, Debug)]
struct WakeWindow {
    not_before: Nanos,
    deadline: Nanos,
}

impl Schedule {
    fn lateness(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.planned_wakeup.unwrap_or(now))
    }

    fn was_woken_by_timer(&self, now: Nanos) -> bool {
        self.planned_wakeup.is_some_and(|planned| now >= planned)
    }

    fn is_full_run_due(&self, now: Nanos) -> bool {
        now >= self.last_full_run.saturating_add(FULL_RUN_INTERVAL)
    }

    fn next_window(&self, now: Nanos, next_send: Option<Nanos>, is_idle: bool) -> WakeWindow {
        let full_run_interval = match is_idle {
            true => IDLE_FULL_RUN_INTERVAL,
            false => FULL_RUN_INTERVAL,
        };
        let mut deadline = self.last_full_run.saturating_add(full_run_interval);
        if let Some(next_send) = next_send {
            deadline = deadline.min(next_send);
        }
        if now < self.busy_until {
            deadline = deadline.min(now.saturating_add(BUSY_INTERVAL));
        }
        let not_before = now.saturating_add(MIN_SLEEP);
        WakeWindow {
            not_before,
            deadline: deadline.max(not_before),
        }
    }
}

/// Sleeps as `window` says, and returns the time for which it set its last timer.
///
/// The pause detector is told of each timer, or it would take the sleep for a pause of the process.
async fn sleep(local: &LocalNode, window: WakeWindow) -> Nanos {
    let clock = &local.clock;
    local.pause.expect_sleep_until(window.deadline);
    drop(timeout_at(clock.instant(window.deadline), local.activity.woken()).await);
    if clock.now() >= window.not_before {
        return window.deadline;
    }
    local.pause.expect_sleep_until(window.not_before);
    sleep_until(clock.instant(window.not_before)).await;
    window.not_before
}

/// Realigns fixed windows if the wall clock has changed. Otherwise it costs three clock reads.
fn follow_wall_clock(node: &Node) {
    node.clock.follow_system();
    let (old_origin, origin) = (node.local.store.unix_origin(), node.clock.unix_origin());
    if origin == old_origin {
        return;
    }
    let now = node.now();
    node.local.store.set_unix_origin(now, origin);
    node.fallback.set_unix_origin(now, origin);
    if let Some(persister) = &node.persister {
        persister.handle_clock_change(now);
    }
    let step_ms = origin
        .ceil_millis()
        .wrapping_sub(old_origin.ceil_millis())
        .cast_signed();
    warn!(step_ms, "wall clock changed");
}

/// Nodes announce a *loss* when a member disappears with the only copy of some counters. This reviews the known losses,
/// and tells the peers about those whose member has returned, or has restored the counters from its disk.
fn retract_losses(node: &Node, now: Nanos) {
    let (degradation, routes) = (&node.local.degradation, node.routes.load());
    let retractions = degradation.lost.update(now, &routes.view, |member| {
        let persistence = degradation.persistence.get();
        persistence.is_some_and(|it| it.recovery.has_restored(member))
    });
    if !retractions.is_empty() {
        let mut status = node.statuses.base_status();
        // A retraction travels in the same list as the loss that it withdraws.
        status.losses = retractions;
        routes.announce_status(&status);
    }
}

/// Removes expired counters from the next few shards of the store, and compacts counters that are still live.
///
/// A counter has one part for each node that has charged it, and compaction merges those parts. That is safe only once
/// the other nodes have stopped writing, which `cluster_state` tracks.
fn sweep_counters(
    node: &Node,
    now: Nanos,
    elapsed: Nanos,
    cluster_state: &mut ClusterStateTracker,
) {
    let elapsed_ms = elapsed.min(IDLE_FULL_RUN_INTERVAL).ceil_millis();
    let shards = usize::try_from(elapsed_ms / SWEEP_MS_PER_SHARD).unwrap_or(1);
    node.local.store.sweep(now, shards);
    let state = cluster_state.update(node, now);
    node.local.store.compact(now, shards, state);
    node.fallback.sweep(now, shards);
}

fn is_memory_usage_high(node: &Node) -> bool {
    node.local.store.used_bytes() >= node.config.max_memory_bytes / 100 * CLEAR_BELOW_PERCENT
}

fn update_memory_warning(node: &Node, now: Nanos) {
    let (stats, view) = (node.local.store.stats(), node.view());
    let mut memory = node.local.memory.lock();
    memory.observe(now, &stats);
    if let Some(own_index) = view.own {
        memory.forecast(now, &stats, &view.placement, own_index);
    }
}

/// A node that is paused again within this time is starved of CPU, and stays degraded for as long.
const STARVATION_WINDOW: Nanos = Nanos::from_millis(500);

/// Counts and logs the pauses of this process, such as those from a suspend or from CPU starvation.
///
/// A pause shows as a gap between two heartbeats of the maintenance task. If pauses follow each other closely, peers
/// fail over and decide this node's keys too, so this node marks its responses as degraded.
#[derive(Debug, Default)]
struct PauseTracker {
    last_pause_ended_at: Nanos,
    log: PauseLog,
}

impl PauseTracker {
    /// Gives the pause detector its heartbeat, and handles any pause since the previous one.
    fn heartbeat(&mut self, node: &Node, now: Nanos) {
        let Some(pause) = node.local.pause.heartbeat(now) else {
            return;
        };
        node.local.metrics.pauses.increment();
        self.log.record(now, pause.length);
        let pause_began_at = now.saturating_sub(pause.length);
        let is_starved =
            pause_began_at.saturating_sub(self.last_pause_ended_at) < STARVATION_WINDOW;
        // `members` excludes this node. Without peers, no other node can decide its keys.
        if is_starved && !node.view().members.is_empty() {
            let until = now.saturating_add(STARVATION_WINDOW);
            node.local.degradation.extend_contested(until);
        }
        self.last_pause_ended_at = now;
    }
}

/// Aggregates pauses into one warning a minute.
#[derive(Debug, Default)]
struct PauseLog {
    throttle: LogThrottle,
    since_last_warning: PauseSummary,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct PauseSummary {
    count: u64,
    longest: Nanos,
}

impl PauseLog {
    fn record(&mut self, now: Nanos, length: Nanos) {
        let length_ms = length.ceil_millis();
        match self.add(now, length) {
            Some(summary) => warn!(
                pauses = summary.count,
                longest_ms = summary.longest.ceil_millis(),
                "this process was paused: what waited is answered as too late"
            ),
            None => debug!(length_ms, "this process was paused again"),
        }
    }

    /// Adds a pause. If a warning is due, returns the pauses since the last one.
    fn add(&mut self, now: Nanos, length: Nanos) -> Option<PauseSummary> {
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

    use super::{PauseLog, PauseSummary};

    #[test]
    fn the_first_pause_is_logged_at_once_and_later_ones_once_a_minute() {
        let at = |second: u64| Nanos::from_millis(second * 1_000);
        let long = Nanos::from_millis;
        let warning = |count, longest| Some(PauseSummary { count, longest });
        let mut log = PauseLog::default();
        assert_eq!(log.add(at(1), long(60)), warning(1, long(60)));
        assert_eq!(log.add(at(2), long(400)), None);
        assert_eq!(log.add(at(60), long(70)), None);
        assert_eq!(log.add(at(61), long(80)), warning(3, long(400)));
        assert_eq!(log.add(at(130), long(90)), warning(1, long(90)));
    }
}
