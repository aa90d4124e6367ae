//! Timeouts and failover depend on whether a peer responds, and how fast. [`Health`] tracks both for one peer.
//!
//! A peer's *silence* starts when this node expects a response, and ends with any response. An idle peer is not silent.
//! Its *round trip* is the shortest of the last three pings, so one slow ping does not raise it.

use tollgate_limit::Nanos;

/// A peer that responds after a failure counts as unreliable, not dead, for this long.
const UNRELIABLE_FOR: Nanos = Nanos::from_millis(5_000);
/// A crashed node has left the membership after this much silence, in a cluster of up to a thousand.
const DETECTION_BOUND: Nanos = Nanos::from_millis(15_000);
/// Round trips below this never affect a timeout.
const SHORT_ROUND_TRIP: Nanos = Nanos::from_millis(8);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Health {
    pub(crate) last_heard: Option<Nanos>,
    /// Since when a response has been expected and none has arrived.
    pub(crate) silent_since: Option<Nanos>,
    pub(crate) last_ping: Nanos,
    /// The latest round trips, newest first.
    samples: [Option<Nanos>; 3],
    sampled_at: Nanos,
    unreliable_until: Nanos,
}

impl Health {
    /// Starts the silence timer, unless it is running or the peer has responded after `since`.
    pub(super) fn expect_response(&mut self, since: Nanos) {
        if self.last_heard.is_none_or(|heard| heard <= since) {
            self.silent_since.get_or_insert(since);
        }
    }

    pub(super) const fn handle_response(&mut self, now: Nanos) {
        self.last_heard = Some(now);
        self.silent_since = None;
    }

    pub(super) fn handle_round_trip(&mut self, now: Nanos, sample: Nanos) {
        self.sampled_at = now;
        self.samples.rotate_right(1);
        self.samples[0] = Some(sample);
    }

    /// The peer is running but did not serve this node: it responded late or rejected a connection.
    pub(super) const fn handle_unreliable(&mut self, now: Nanos) {
        self.unreliable_until = now.saturating_add(UNRELIABLE_FOR);
    }

    pub(crate) fn silence(&self, now: Nanos) -> Nanos {
        now.saturating_sub(self.silent_since.unwrap_or(now))
    }

    /// The shortest recent round trip, which leaves out queueing and retransmission.
    pub(crate) fn round_trip(&self) -> Option<Nanos> {
        self.samples.into_iter().flatten().min()
    }

    /// As [`round_trip`](Self::round_trip), but only with three samples: the first samples of a connection
    /// include its setup.
    pub(crate) fn confirmed_round_trip(&self) -> Option<Nanos> {
        // `None` sorts before `Some`, so one missing sample makes the result `None`.
        self.samples.into_iter().min().flatten()
    }

    /// The latest round trip, if it ended after `since`.
    pub(crate) fn sample_since(&self, since: Nanos) -> Option<Nanos> {
        self.samples[0].filter(|_| self.sampled_at > since)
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

    /// Whether an unresponsive peer probably still serves others. That is so if it was recently unreliable.
    ///
    /// It is also so after a long silence. The peer is still a member, and gossip would have removed a crashed node by
    /// then. So other nodes must be hearing from it.
    pub(crate) fn may_still_serve_others(&self, now: Nanos) -> bool {
        now < self.unreliable_until || self.silence(now) > DETECTION_BOUND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_ping_confirms_no_round_trip() {
        let mut health = Health::default();
        let confirmed = [200, 2, 3].map(|millis| {
            health.handle_round_trip(Nanos::ZERO, Nanos::from_millis(millis));
            health.confirmed_round_trip()
        });
        assert_eq!(confirmed, [None, None, Some(Nanos::from_millis(2))]);
    }
}
