//! Counts the outcomes of each limit's checks, for metrics. A check updates the counts without a lookup.
//!
//! The atomics are relaxed: each count is exact, but several counts are not read as one snapshot.

use std::sync::atomic::{AtomicU64, Ordering};

use super::{
    duties::{Duty, DutyRecord},
    match_recorder::MatchRecorder,
    skip_cause::SkipRecorder,
};
use crate::verdict::{DecidedBy, Outcome, Reason, Verdict};

/// The outcome counts of one limit.
#[derive(Debug, Default)]
pub struct Tally {
    /// By who decided, as numbered by `decider_index`.
    allowed: [AtomicU64; 5],
    refused: [AtomicU64; 5],
    /// The refusals that were not enforced. They are not in `refused`.
    shadow_refused: [AtomicU64; 5],
    reasons: [AtomicU64; Reason::ALL.len()],
    /// The refusals of invalid requests, which have no [`Reason`]. They are also in `refused`.
    invalid: AtomicU64,
    skipped: AtomicU64,
    remote: AtomicU64,
    pub(super) skips: SkipRecorder,
    pub(super) matches: MatchRecorder,
    pub(super) duties: [DutyRecord; Duty::END],
}

impl Tally {
    /// Counts one verdict.
    pub fn count(&self, verdict: &Verdict, decided_by: DecidedBy) {
        self.count_as(verdict, decided_by, true);
    }

    /// Counts one verdict of a limit that may be in shadow mode.
    pub fn count_as(&self, verdict: &Verdict, decided_by: DecidedBy, is_enforced: bool) {
        match verdict.outcome {
            Outcome::Allow => increment(&self.allowed, decider_index(decided_by)),
            Outcome::Refuse(reason) => {
                let refused = match is_enforced {
                    true => &self.refused,
                    false => &self.shadow_refused,
                };
                increment(refused, decider_index(decided_by));
                increment(&self.reasons, reason_index(reason));
            }
        }
    }

    /// Counts the refusal of an invalid request, which needs no counter.
    pub fn count_invalid(&self) {
        increment(&self.refused, decider_index(DecidedBy::Cached));
        self.invalid.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of requests that were refused as invalid.
    #[must_use]
    pub fn invalid(&self) -> u64 {
        self.invalid.load(Ordering::Relaxed)
    }

    /// Records that another node gave the verdict that was just counted.
    pub fn count_remote(&self) {
        self.remote.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of verdicts that another node gave.
    #[must_use]
    pub fn remote(&self) -> u64 {
        self.remote.load(Ordering::Relaxed)
    }

    /// Counts a check that skipped the limit because an attribute was missing.
    pub fn skip(&self) {
        self.skipped.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of checks that `decided_by` admitted.
    #[must_use]
    pub fn allowed(&self, decided_by: DecidedBy) -> u64 {
        read(&self.allowed, decider_index(decided_by))
    }

    /// The number of checks that `decided_by` refused, also in shadow mode.
    #[must_use]
    pub fn refused(&self, decided_by: DecidedBy) -> u64 {
        let index = decider_index(decided_by);
        read(&self.refused, index).saturating_add(read(&self.shadow_refused, index))
    }

    /// The number of refusals outside shadow mode.
    #[must_use]
    pub fn enforced_refusals(&self) -> u64 {
        sum(&self.refused)
    }

    /// The number of refusals in shadow mode.
    #[must_use]
    pub fn shadow_refusals(&self) -> u64 {
        sum(&self.shadow_refused)
    }

    /// The number of checks refused for `reason`.
    #[must_use]
    pub fn refused_because(&self, reason: Reason) -> u64 {
        read(&self.reasons, reason_index(reason))
    }

    /// The number of checks that skipped the limit because an attribute was missing.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.skipped.load(Ordering::Relaxed)
    }
}

fn increment(counters: &[AtomicU64], index: usize) {
    if let Some(counter) = counters.get(index) {
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

fn read(counters: &[AtomicU64], index: usize) -> u64 {
    counters
        .get(index)
        .map_or(0, |counter| counter.load(Ordering::Relaxed))
}

fn sum(counters: &[AtomicU64]) -> u64 {
    counters
        .iter()
        .map(|counter| counter.load(Ordering::Relaxed))
        .sum()
}

const fn decider_index(decided_by: DecidedBy) -> usize {
    match decided_by {
        DecidedBy::Owner => 0,
        DecidedBy::Standby => 1,
        DecidedBy::Cached => 2,
        DecidedBy::Fallback => 3,
        DecidedBy::Switch => 4,
    }
}

const fn reason_index(reason: Reason) -> usize {
    match reason {
        Reason::LimitExceeded => 0,
        Reason::CostExceedsLimit => 1,
        Reason::LimitIsZero => 2,
        Reason::Undecided => 3,
        Reason::QueueFull => 4,
        Reason::SetAside => 5,
        Reason::Banned => 6,
    }
}

#[cfg(test)]
mod tests {
    use super::Tally;
    use crate::verdict::{DecidedBy, Outcome, Reason, Verdict};

    fn verdict(outcome: Outcome) -> Verdict {
        Verdict {
            outcome,
            ..Verdict::UNCOUNTED
        }
    }

    #[test]
    fn verdicts_are_counted_by_decider_and_reason() {
        let tally = Tally::default();
        let deciders = [
            DecidedBy::Owner,
            DecidedBy::Standby,
            DecidedBy::Cached,
            DecidedBy::Fallback,
            DecidedBy::Switch,
        ];
        let reasons = Reason::ALL;
        for (times, decided_by) in (1..).zip(deciders) {
            for _ in 0..times {
                tally.count(&verdict(Outcome::Allow), decided_by);
            }
        }
        for (times, reason) in (1..).zip(reasons) {
            for _ in 0..times {
                tally.count(&verdict(Outcome::Refuse(reason)), DecidedBy::Owner);
            }
        }
        tally.skip();
        assert_eq!(
            deciders.map(|decided_by| tally.allowed(decided_by)),
            [1, 2, 3, 4, 5]
        );
        assert_eq!(
            deciders.map(|decided_by| tally.refused(decided_by)),
            [28, 0, 0, 0, 0]
        );
        assert_eq!(
            reasons.map(|reason| tally.refused_because(reason)),
            [1, 2, 3, 4, 5, 6, 7]
        );
        assert_eq!(tally.skipped(), 1);
    }
}
