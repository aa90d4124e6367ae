//! Decides when the maintenance task runs.
//!
//! A *full run* also checks the links to the peers. The task sleeps for at least 5 ms, until the first of these times:
//!
//! | Wakeup | Condition |
//! | --- | --- |
//! | At once | An event wakes the task, or the last run left work over. While the 50 ms timer runs, few checks are such events |
//! | When a change is due for replication | Always |
//! | At the next multiple of 50 ms | In the last 300 ms, a counter changed or counts sent to an owner were unacknowledged |
//! | 100 ms after the last full run | The node is not idle |
//! | 500 ms after the last full run | The node is idle: only timers have woken the task, punctually, and no link is in trouble |
//!
//! In a cluster of over three, any wakeup at least 100 ms after the last full run starts another.
//!
//! The 50 ms timer also runs under light load, where it costs more than the checks. It is the heartbeat that reveals a
//! stall: after a longer sleep, a node could miss one in which its standbys have admitted checks. A node without
//! peers has no standby, so it only wakes at the end of each round of replication.

use tokio::time::{sleep_until, timeout_at};
use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;
use tollgate_store::Rounds;

use crate::{clock::Clock as _, owner::LocalNode};

const MIN_SLEEP: Nanos = Nanos::from_millis(5);
const FULL_RUN_INTERVAL: Nanos = PING_INTERVAL;
pub(super) const IDLE_FULL_RUN_INTERVAL: Nanos = Nanos::from_millis(500);
/// After a counter has changed, the heartbeat runs for this long.
const BUSY_FOR: Nanos = Nanos::from_millis(300);
/// The checks that may wait for the next timed run. Under more load the task runs sooner, and so notices shorter stalls.
const QUIET_CHECKS: i32 = 32;
const LONE_QUIET_CHECKS: i32 = 128;

/// Computes the wakeups in the table at the top of this file.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// When the timer of the last sleep was to fire; `None` in the first run.
    planned_wakeup: Option<Nanos>,
    last_full_run: Nanos,
    busy_until: Nanos,
    /// Set by a full run, and cleared by anything that may need the next one soon.
    is_idle: bool,
    has_peers: bool,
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

    fn is_busy(&self, now: Nanos) -> bool {
        now < self.busy_until
    }

    const fn quiet_checks(&self) -> i32 {
        match self.has_peers {
            true => QUIET_CHECKS,
            false => LONE_QUIET_CHECKS,
        }
    }

    pub(super) fn lateness(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.planned_wakeup.unwrap_or(now))
    }

    /// Brings the next full run forward, after something that may need it.
    pub(super) const fn end_idle(&mut self) {
        self.is_idle = false;
    }

    /// Whether this is a run of an idle node between two full runs.
    pub(super) fn is_idle_tick(&self, now: Nanos) -> bool {
        self.is_idle && !self.is_full_run_due(now)
    }

    /// Records a full run, and returns the time since the previous one.
    pub(super) fn handle_full_run(&mut self, now: Nanos, has_link_work: bool) -> Nanos {
        let was_woken_by_timer = self.planned_wakeup.is_some_and(|planned| now >= planned);
        self.is_idle = !has_link_work && was_woken_by_timer;
        now.saturating_sub(std::mem::replace(&mut self.last_full_run, now))
    }

    /// Ends a run, and returns when to run again.
    pub(super) fn plan(
        &mut self,
        local: &LocalNode,
        now: Nanos,
        next_send: Option<Nanos>,
    ) -> WakeWindow {
        self.has_peers = local.degradation.tokens.has_peers();
        local.activity.set_alone(!self.has_peers);
        if self.is_busy(now) {
            local.activity.expect_timed_run(self.quiet_checks());
        }
        self.next_window(now, local.store.rounds(), next_send)
    }

    pub(super) fn is_full_run_due(&self, now: Nanos) -> bool {
        now >= self.next_full_run()
    }

    fn next_full_run(&self) -> Nanos {
        self.last_full_run.saturating_add(match self.is_idle {
            true => IDLE_FULL_RUN_INTERVAL,
            false => FULL_RUN_INTERVAL,
        })
    }

    fn next_window(&self, now: Nanos, rounds: Rounds, next_send: Option<Nanos>) -> WakeWindow {
        let mut deadline = self.next_full_run();
        if let Some(next_send) = next_send {
            deadline = deadline.min(next_send);
        }
        if self.is_busy(now) {
            // Every round ends with a heartbeat, so one wakeup serves both.
            let ticks = match self.has_peers {
                true => Rounds::SHORTEST,
                false => rounds,
            };
            deadline = deadline.min(ticks.end(now));
        }
        let not_before = now.saturating_add(MIN_SLEEP);
        WakeWindow {
            not_before,
            deadline: deadline.max(not_before),
        }
    }

    /// Sleeps as `window` says.
    ///
    /// The pause detector is told of each timer, or it would take the sleep for a pause of the process.
    pub(super) async fn sleep(&mut self, local: &LocalNode, window: WakeWindow) {
        let clock = &local.clock;
        self.planned_wakeup = Some(window.deadline);
        local.stalls.expect_sleep_until(window.deadline);
        let event = timeout_at(clock.instant(window.deadline), local.activity.woken()).await;
        self.is_idle &= event.is_err();
        if clock.now() < window.not_before {
            self.planned_wakeup = Some(window.not_before);
            local.stalls.expect_sleep_until(window.not_before);
            sleep_until(clock.instant(window.not_before)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_with_peers_has_a_heartbeat() {
        let wakeups = [true, false].map(|has_peers| {
            let mut schedule = Schedule {
                is_idle: true,
                has_peers,
                last_full_run: Nanos::from_millis(500),
                ..Schedule::default()
            };
            let now = Nanos::from_millis(510);
            schedule.mark_busy(now);
            schedule
                .next_window(now, Rounds::within(Nanos::MAX), None)
                .deadline
                .ceil_millis()
        });
        assert_eq!(wakeups, [550, 950]);
    }
}
