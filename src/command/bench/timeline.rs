//! Counts a verdict's responses by the second in which they arrived.

use std::fmt;

use serde::Serialize;
use tollgate_limit::Nanos;

use super::failover::Outcome;

pub(super) const HEADER: &str =
    "second  admitted  refused  failed  repeated  without owner  degraded  nodes down  slowest";

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Second {
    pub(super) second: u64,
    pub(super) admitted: u64,
    pub(super) refused: u64,
    pub(super) failed: u64,
    /// Checks whose first attempt was lost.
    pub(super) repeated: u64,
    /// Checks that a standby or a fallback decided.
    pub(super) without_owner: u64,
    pub(super) degraded: u64,
    /// The listed nodes that were marked down at the end of the second.
    pub(super) nodes_down: usize,
    pub(super) slowest_ms: u64,
}

impl Second {
    pub(super) fn count(&mut self, outcome: &Outcome, took: Nanos) {
        self.slowest_ms = self.slowest_ms.max(took.ceil_millis());
        self.repeated += u64::from(outcome.lost_attempts > 0);
        let Ok(response) = &outcome.response else {
            self.failed += 1;
            return;
        };
        self.admitted += u64::from(response.allowed);
        self.refused += u64::from(!response.allowed);
        let mut deciders = response
            .limits
            .iter()
            .map(|limit| limit.decided_by.as_str());
        self.without_owner +=
            u64::from(deciders.any(|role| matches!(role, "standby" | "fallback")));
        self.degraded += u64::from(response.limits.iter().any(|limit| limit.degraded));
    }
}

impl fmt::Display for Second {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:>6}{:>10}{:>9}{:>8}{:>10}{:>15}{:>10}{:>12}{:>6} ms",
            self.second,
            self.admitted,
            self.refused,
            self.failed,
            self.repeated,
            self.without_owner,
            self.degraded,
            self.nodes_down,
            self.slowest_ms
        )
    }
}
