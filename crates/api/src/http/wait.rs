//! `?wait=true`: delays the response to an admitted check by the delay of its `leaky-bucket` limits.
//!
//! Invariants: at most [`MAX_WAITERS`] responses are delayed at once, and none beyond `max_wait` or
//! shutdown. A response that is not delayed in full reports the remaining delay.

#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::sync::{Notify, Semaphore};
use tollgate_limit::{Decision, Nanos};

/// The most responses that are delayed at once. Further ones are sent immediately and report their delay.
const MAX_WAITERS: usize = 10_000;

/// The responses that are being delayed.
#[derive(Debug)]
pub(super) struct Waiters {
    permits: Semaphore,
    ended: Notify,
}

impl Default for Waiters {
    fn default() -> Self {
        Self::at_most(MAX_WAITERS)
    }
}

impl Waiters {
    const fn at_most(waiters: usize) -> Self {
        Self {
            permits: Semaphore::const_new(waiters),
            ended: Notify::const_new(),
        }
    }

    /// Releases all delayed responses, and delays no more.
    pub(super) fn end(&self) {
        self.permits.close();
        self.ended.notify_waiters();
    }

    /// Sleeps for an admitted check's delay, at most `longest`, and subtracts the time slept from
    /// the decision's times. Cancel safe.
    pub(super) async fn hold(
        &self,
        decision: &mut Decision,
        longest: Duration,
        now: impl Fn() -> Nanos,
    ) {
        let longest = Nanos::new(u64::try_from(longest.as_nanos()).unwrap_or(u64::MAX));
        let wait = decision.delay().min(longest);
        if wait == Nanos::ZERO || !decision.is_allowed() {
            return;
        }
        // Subscribe before taking a permit, so that a concurrent `end` is not missed.
        let ended = self.ended.notified();
        let Ok(_permit) = self.permits.try_acquire() else {
            return;
        };
        let since = now();
        let waited = tokio::select! {
            () = tokio::time::sleep(Duration::from_nanos(wait.as_nanos())) => wait,
            () = ended => now().saturating_sub(since).min(wait),
        };
        for limit in &mut decision.limits {
            let verdict = &mut limit.verdict;
            for time in [
                &mut verdict.delay,
                &mut verdict.more_after,
                &mut verdict.reset_after,
            ] {
                *time = time.saturating_sub(waited);
            }
        }
    }
}
