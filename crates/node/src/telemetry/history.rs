//! An hour of running totals, from which the number of checks in any recent span can be read.

use std::collections::VecDeque;

use tollgate_limit::Nanos;
use tollgate_wire::peer::CheckCounts;

/// An hour plus a minute, because the longest report has 60 complete minutes and the current one.
const RETENTION: Nanos = Nanos::from_millis(3_660_000);

/// Samples of counts that only grow. A sample takes 32 bytes.
#[derive(Debug)]
pub(super) struct History {
    /// The least time between two samples, which bounds their number.
    interval: Nanos,
    /// Never empty, oldest first.
    samples: VecDeque<Sample>,
}

/// The running totals at one time.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) at: Nanos,
    pub(super) totals: CheckCounts,
}

impl History {
    pub(super) fn new(interval: Nanos, first: Sample) -> Self {
        Self {
            interval,
            samples: VecDeque::from([first]),
        }
    }

    /// Takes a sample if one is due, and drops those that are no longer needed.
    pub(super) fn record(&mut self, at: Nanos, totals: impl FnOnce() -> CheckCounts) {
        let last = self.samples.back();
        if last.is_some_and(|last| at.saturating_sub(last.at) < self.interval) {
            return;
        }
        let totals = totals();
        // An idle period keeps only its first and its last sample.
        let newest = self.samples.iter().rev().take(2);
        if newest.filter(|it| it.totals == totals).count() == 2 {
            self.samples.pop_back();
        }
        self.samples.push_back(Sample { at, totals });
        let is_old = |it: &Sample| at.saturating_sub(it.at) > RETENTION;
        // Keep one sample that is too old, because the longest span starts between it and the next sample.
        while self.samples.get(1).is_some_and(is_old) {
            self.samples.pop_front();
        }
    }

    /// The checks in the `span` before `current`. Checks between two samples count as evenly spread.
    pub(super) fn counts_in_last(&self, span: Nanos, current: Sample) -> CheckCounts {
        let start = current.at.saturating_sub(span);
        let next = self.samples.partition_point(|it| it.at <= start);
        let after = self.samples.get(next).unwrap_or(&current);
        let before = next.checked_sub(1).and_then(|it| self.samples.get(it));
        let totals_at_start = before.map_or(after.totals, |before| {
            let elapsed = u128::from(start.saturating_sub(before.at).as_nanos());
            let interval = u128::from(after.at.saturating_sub(before.at).as_nanos()).max(1);
            before.totals.zip(after.totals, |from, to| {
                let gained = u128::from(to.saturating_sub(from)) * elapsed / interval;
                from.saturating_add(u64::try_from(gained).unwrap_or(u64::MAX))
            })
        });
        difference(current.totals, totals_at_start)
    }
}

/// Subtracts each count of `part` from the same count of `whole`.
pub(super) fn difference(whole: CheckCounts, part: CheckCounts) -> CheckCounts {
    whole.zip(part, u64::saturating_sub)
}

#[cfg(test)]
mod tests {
    use tollgate_limit::Nanos;
    use tollgate_wire::peer::CheckCounts;

    use super::{History, Sample};

    fn seconds(seconds: u64) -> Nanos {
        Nanos::from_millis(seconds * 1_000)
    }

    /// Offers a sample each second up to `end`, to a history that takes one in ten.
    fn filled(end: u64, admitted: impl Fn(u64) -> u64) -> (History, Sample) {
        let sample = |second| Sample {
            at: seconds(second),
            totals: CheckCounts::new(admitted(second), 0, 0),
        };
        let mut history = History::new(seconds(10), sample(0));
        for second in 1..=end {
            history.record(seconds(second), || sample(second).totals);
        }
        (history, sample(end))
    }

    #[test]
    fn a_day_of_checks_leaves_an_exact_hour_in_bounded_memory() {
        let (history, current) = filled(86_403, |second| second * 7);
        assert!(history.samples.len() <= 368, "{}", history.samples.len());
        for span in [0, 1, 5, 64, 3_600, 3_660] {
            assert_eq!(
                history.counts_in_last(seconds(span), current).admitted,
                span * 7
            );
        }
    }

    #[test]
    fn a_burst_keeps_its_time_between_idle_periods() {
        let (history, current) = filled(3_000, |second| if second > 1_000 { 500 } else { 0 });
        assert_eq!(history.samples.len(), 4);
        let admitted = |span| history.counts_in_last(seconds(span), current).admitted;
        assert_eq!([1_990, 2_000, 3_600].map(admitted), [0, 500, 500]);
    }
}
