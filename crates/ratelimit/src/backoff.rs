//! Decides when to retry a check. The caller supplies the time and the randomness.
//!
//! A refusal is retried after its retry time, and an error with exponential backoff and full jitter. A wait
//! that would exceed the total time is never started.

use std::time::Duration;

#[cfg(test)]
mod tests;

/// The bounds on retrying a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// The maximum number of attempts, including the first.
    pub max_attempts: u32,
    /// The maximum time from the first attempt to the start of the last.
    pub max_total: Duration,
    /// The longest wait after the first error; it doubles with each further one.
    pub first_wait: Duration,
    /// The longest wait after any error.
    pub max_wait: Duration,
}

impl Default for RetryPolicy {
    /// Four attempts within a second; waits from 10 ms to 250 ms.
    fn default() -> Self {
        Self {
            max_attempts: 4,
            max_total: Duration::from_secs(1),
            first_wait: Duration::from_millis(10),
            max_wait: Duration::from_millis(250),
        }
    }
}

/// Why an attempt needs a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setback {
    /// The check was refused, but can be admitted later.
    Refused {
        /// The retry time in the node's response.
        retry_after: Duration,
    },
    /// The check failed with a transient error.
    Failed,
}

/// Whether and when to retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Retry after this delay.
    Wait(Duration),
    /// Stop retrying.
    GiveUp,
}

/// The retry state of one check.
#[derive(Clone, Debug)]
pub struct Backoff {
    policy: RetryPolicy,
    attempts: u32,
    steps: Steps,
}

impl Backoff {
    /// Creates the state for a check that has not been attempted yet.
    #[must_use]
    pub const fn new(policy: RetryPolicy) -> Self {
        Self {
            policy,
            attempts: 0,
            steps: Steps::new(policy.first_wait, policy.max_wait),
        }
    }

    /// Records an unsuccessful attempt and decides whether to retry. `elapsed` is the time since the first
    /// attempt began, and `random` is a uniformly distributed value for the jitter.
    pub fn after(&mut self, setback: Setback, elapsed: Duration, random: u64) -> Next {
        self.attempts = self.attempts.saturating_add(1);
        if self.attempts >= self.policy.max_attempts {
            return Next::GiveUp;
        }
        let wait = match setback {
            Setback::Failed => self.steps.next(random),
            // Jitter only lengthens the wait, because an earlier retry would be refused.
            Setback::Refused { retry_after } => {
                retry_after.saturating_add(jitter(self.policy.first_wait, random))
            }
        };
        if elapsed.saturating_add(wait) > self.policy.max_total {
            return Next::GiveUp;
        }
        Next::Wait(wait)
    }
}

/// Exponential backoff with full jitter: each wait is uniform between zero and a bound that doubles.
#[derive(Clone, Debug)]
pub(crate) struct Steps {
    first: Duration,
    bound: Duration,
    max: Duration,
}

impl Steps {
    pub(crate) const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            bound: first,
            max,
        }
    }

    pub(crate) fn next(&mut self, random: u64) -> Duration {
        let bound = self.bound.min(self.max);
        self.bound = bound.saturating_mul(2);
        jitter(bound, random)
    }

    pub(crate) const fn reset(&mut self) {
        self.bound = self.first;
    }
}

/// Scales `span` by `random / 2^64`.
fn jitter(span: Duration, random: u64) -> Duration {
    let nanos = u64::try_from(span.as_nanos()).unwrap_or(u64::MAX);
    let part = (u128::from(nanos) * u128::from(random)) >> 64;
    Duration::from_nanos(u64::try_from(part).unwrap_or(nanos))
}
