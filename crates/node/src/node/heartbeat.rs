//! The heartbeat by which a node notices that it was paused, and what it does when it stalls repeatedly.
//!
//! Each run of the maintenance task is a heartbeat, and a *pause* or *stall* shows as a heartbeat that comes late. A
//! pause that ends before the next heartbeat is due goes unnoticed: up to 0.5 s when idle, or 0.1 s under light load.
//!
//! A *full run* also checks the links to the peers. The task sleeps for at least 5 ms, until the first of these times:
//!
//! | Wakeup | Condition |
//! | --- | --- |
//! | At once | An event, such as a changed counter, wakes the task, or the last run left work over |
//! | When a change is due for replication | Always |
//! | After 50 ms | In the last 300 ms, a counter changed or counts sent to an owner were unacknowledged |
//! | 100 ms after the last full run | The node is not idle |
//! | 500 ms after the last full run | The node is idle: no event woke that run, and no link is in trouble |

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;
use tracing::{debug, warn};

use super::Node;
use crate::{clock::Clock as _, owner::LocalNode, telemetry::LogThrottle};

const MIN_SLEEP: Nanos = Nanos::from_millis(5);
const FULL_RUN_INTERVAL: Nanos = PING_INTERVAL;
pub(super) const IDLE_FULL_RUN_INTERVAL: Nanos = Nanos::from_millis(500);
/// After a counter has changed, the task runs at least every [`BUSY_INTERVAL`] for this long.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
const BUSY_INTERVAL: Nanos = Nanos::from_millis(50);

/// Computes the wakeups in the table at the top of this file.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// When the timer of the last sleep was to fire; `None` in the first run.
    pub(super) planned_wakeup: Option<Nanos>,
    pub(super) last_full_run: Nanos,
    busy_until: Nanos,
}

/// The task sleeps until `deadline`. An event wakes it sooner, but not before `not_before`.
#[derive(Clone, Copy, Debug)]
pub(super) struct WakeWindow {
    not_before: Nanos,
    deadline: Nanos,
}

impl Schedule {
    pub(super) const fn mark_busy(&mut self, now: Nanos) {
        self.busy_until = now.saturating_add(BUSY_FOR);
    }

    pub(super) fn lateness(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.planned_wakeup.unwrap_or(now))
    }

    pub(super) fn was_woken_by_timer(&self, now: Nanos) -> bool {
        self.planned_wakeup.is_some_and(|planned| now >= planned)
    }

    pub(super) fn is_full_run_due(&self, now: Nanos) -> bool {
        now >= self.last_full_run.saturating_add(FULL_RUN_INTERVAL)
    }

    pub(super) fn next_window(
        &self,
        now: Nanos,
        next_send: Option<Nanos>,
        is_idle: bool,
    ) -> WakeWindow {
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
pub(super) async fn sleep(local: &LocalNode, window: WakeWindow) -> Nanos {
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

/// A node that is paused again within this time is starved of CPU, and stays degraded for as long.
const STARVATION_WINDOW: Nanos = Nanos::from_millis(500);

/// Counts and logs the pauses of this process, such as those from a suspend or from CPU starvation.
///
/// A pause shows as a gap between two heartbeats of the maintenance task. If pauses follow each other closely, peers
/// fail over and decide this node's keys too, so this node marks its responses as degraded.
#[derive(Debug, Default)]
pub(super) struct PauseTracker {
    last_pause_ended_at: Nanos,
    log: PauseLog,
}

impl PauseTracker {
    /// Gives the pause detector its heartbeat, and handles any pause since the previous one.
    pub(super) fn heartbeat(&mut self, node: &Node, now: Nanos) {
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
