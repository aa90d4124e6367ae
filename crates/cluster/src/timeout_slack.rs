//! Computes the *slack* that a slow node adds to its failure detection timeouts, after Lifeguard (arXiv 1707.00788).
//!
//! A node whose timers fire late, or whose packets queue, cannot tell a slow peer from its own delay. It waits longer
//! before it suspects one, and repeats messages less often. A delay raises the slack to `4 * (delay - 10 ms)`, at most
//! 4 s, and the slack then halves every 2 s.

use tollgate_limit::Nanos;

/// Timers on a healthy host can be this late.
const TOLERANCE: Nanos = Nanos::from_millis(10);
/// An indirect probe has four hops, and each may be delayed as much as this node is.
const HOPS: u64 = 4;
const MAX_SLACK: Nanos = Nanos::from_millis(4_000);
const HALF_LIFE: Nanos = Nanos::from_millis(2_000);

/// The recent delays of one thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutSlack {
    peak: Nanos,
    at: Nanos,
}

impl TimeoutSlack {
    /// Records that a timer or a typical response was late by `delay`.
    pub fn handle_delay(&mut self, now: Nanos, delay: Nanos) {
        let late = delay.saturating_sub(TOLERANCE);
        let peak = Nanos::new(late.as_nanos().saturating_mul(HOPS)).min(MAX_SLACK);
        if peak >= self.slack(now) {
            *self = Self { peak, at: now };
        }
    }

    /// The time to add to failure detection timeouts: at most 4 s, halving every 2 s.
    #[must_use]
    pub fn slack(&self, now: Nanos) -> Nanos {
        let elapsed = now.saturating_sub(self.at).as_nanos();
        let halvings = elapsed.checked_div(HALF_LIFE.as_nanos());
        let slack = halvings.and_then(|it| self.peak.as_nanos().checked_shr(it.try_into().ok()?));
        Nanos::new(slack.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_follows_lateness_and_decays() {
        let (mut health, ms) = (TimeoutSlack::default(), Nanos::from_millis);
        health.handle_delay(ms(10), ms(10));
        assert_eq!(health.slack(ms(10)), Nanos::ZERO);
        health.handle_delay(ms(1_000), ms(110));
        health.handle_delay(ms(1_500), ms(0));
        assert_eq!(health.slack(ms(1_500)), ms(400));
        assert_eq!(health.slack(ms(5_000)), ms(100));
        assert_eq!(health.slack(ms(900_000)), Nanos::ZERO);
        health.handle_delay(ms(900_000), ms(5_000));
        assert_eq!(health.slack(ms(900_000)), MAX_SLACK);
    }
}
