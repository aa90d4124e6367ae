//! Estimates the *round trip* to a peer as the shortest of the last three pings, so one slow ping does not raise it.

use tollgate_cluster::PING_INTERVAL;
use tollgate_limit::Nanos;

/// Round trips below this never affect a timeout.
const SHORT_ROUND_TRIP: Nanos = Nanos::from_millis(8);
/// How long after a pause of the peer the estimate cannot rise.
const HOLD_AFTER_PAUSE: Nanos = Nanos::from_millis(1_000);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTrips {
    /// The latest round trips, newest first.
    samples: [Option<Nanos>; 3],
    sampled_at: Nanos,
    held_until: Nanos,
}

impl RoundTrips {
    pub(super) fn record(&mut self, now: Nanos, sample: Nanos) {
        self.sampled_at = now;
        self.samples.rotate_right(1);
        self.samples[0] = Some(sample);
        if sample.saturating_sub(self.shortest().unwrap_or(sample)) > PING_INTERVAL {
            self.held_until = now.saturating_add(HOLD_AFTER_PAUSE);
        }
    }

    /// The estimate that follows `previous`. The samples of a peer that keeps pausing measure its backlog, and waiting
    /// for that would leave no time for the standby.
    pub(super) fn next_estimate(&self, previous: Nanos) -> Nanos {
        let shortest = self.shortest().unwrap_or_default();
        match self.sampled_at < self.held_until {
            true => shortest.min(previous),
            false => shortest,
        }
    }

    /// The shortest recent round trip, which leaves out queueing and retransmission.
    pub(crate) fn shortest(&self) -> Option<Nanos> {
        self.samples.into_iter().flatten().min()
    }

    /// As [`shortest`](Self::shortest), but only with three samples: the first samples of a connection
    /// include its setup.
    pub(crate) fn confirmed(&self) -> Option<Nanos> {
        // `None` sorts before `Some`, so one missing sample makes the result `None`.
        self.samples.into_iter().min().flatten()
    }

    /// The latest round trip, if it ended after `since`.
    pub(crate) fn sample_since(&self, since: Nanos) -> Option<Nanos> {
        self.samples[0].filter(|_| self.sampled_at > since)
    }

    /// Whether there are three samples, and the latest is too short to affect a timeout.
    pub(crate) fn is_short(&self) -> bool {
        self.confirmed().is_some() && self.samples[0] <= Some(SHORT_ROUND_TRIP)
    }

    /// Whether the estimate is long enough to affect a timeout, although the samples disagree.
    pub(super) fn is_inflated(&self) -> bool {
        self.shortest().is_some_and(|it| it > SHORT_ROUND_TRIP) && self.needs_sample()
    }

    /// Whether to ping again, because there is no sample or a long one may be an outlier. A long sample is trusted once
    /// both earlier ones are within a quarter of it: 40 ms is trusted after 35 and 45 ms, but not after 2 and 45 ms.
    pub(crate) fn needs_sample(&self) -> bool {
        let Some(latest) = self.samples[0] else {
            return true;
        };
        let confirms = |sample: &Option<Nanos>| {
            sample
                .is_some_and(|it| it.as_nanos().abs_diff(latest.as_nanos()) < latest.as_nanos() / 4)
        };
        latest > SHORT_ROUND_TRIP && !self.samples.iter().all(confirms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_ping_confirms_no_round_trip() {
        let mut round_trips = RoundTrips::default();
        let confirmed = [200, 2, 3].map(|millis| {
            round_trips.record(Nanos::ZERO, Nanos::from_millis(millis));
            round_trips.confirmed()
        });
        assert_eq!(confirmed, [None, None, Some(Nanos::from_millis(2))]);
    }

    #[test]
    fn distance_raises_the_estimate_and_starvation_does_not() {
        let highest = |samples: [u64; 4]| {
            let mut round_trips = RoundTrips::default();
            let mut estimate = Nanos::ZERO;
            let samples = (0..).zip([1].into_iter().chain(samples.repeat(5)));
            let estimates = samples.map(|(tick, millis)| {
                round_trips.record(Nanos::from_millis(tick * 100), Nanos::from_millis(millis));
                estimate = round_trips.next_estimate(estimate);
                estimate.ceil_millis()
            });
            estimates.max().unwrap()
        };
        assert_eq!(
            [[342, 242, 142, 42], [30; 4], [150; 4]].map(highest),
            [1, 30, 150]
        );
    }

    #[test]
    fn the_pings_of_a_pause_inflate_the_estimate() {
        let is_inflated = |samples: [u64; 3]| {
            let mut round_trips = RoundTrips::default();
            for millis in samples {
                round_trips.record(Nanos::ZERO, Nanos::from_millis(millis));
            }
            round_trips.is_inflated()
        };
        assert!(is_inflated([242, 142, 42]));
        assert!(!is_inflated([142, 42, 1]));
        assert!(!is_inflated([150, 140, 145]));
    }
}
