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

mod housekeeping;
mod pauses;

use std::sync::{Arc, Weak};

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::{PING_INTERVAL, TimeoutSlack};
use tollgate_limit::{Nanos, Series};

use self::{housekeeping::Housekeeping, pauses::PauseTracker};
use super::{Node, monitor::Monitor, settling::ClusterStateTracker};
use crate::{clock::Clock as _, owner::LocalNode};

const MIN_SLEEP: Nanos = Nanos::from_millis(5);
const FULL_RUN_INTERVAL: Nanos = PING_INTERVAL;
const IDLE_FULL_RUN_INTERVAL: Nanos = Nanos::from_millis(500);
/// After a counter has changed, the task runs at least every [`BUSY_INTERVAL`] for this long.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
const BUSY_INTERVAL: Nanos = Nanos::from_millis(50);
/// While the owner of a key is unreachable, this node counts in its place. It tries this often to report those counts.
const REPORT_INTERVAL: Nanos = Nanos::from_millis(1_000);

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
    housekeeping: Housekeeping,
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
            housekeeping: Housekeeping::default(),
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
            self.housekeeping
                .run(node, now, elapsed, &mut self.cluster_state);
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
