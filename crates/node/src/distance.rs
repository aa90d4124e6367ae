//! Extends an unset check deadline to cover the round trip to the farthest member.
//!
//! One round trip serves for all keys, because a check can pass through any standby or relay. The timeout for an owner
//! still follows that owner's own link, so a distant member does not delay the failover from a nearby one.
//!
//! The deadline leaves time to wait for one handoff. Nodes that join at the same instant can pass a slot on twice,
//! which takes eight round trips and can degrade a few responses. So can overlapping changes among more than about 16
//! members, because nodes apply changes in batches.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::Duration,
};

use tollgate_limit::Nanos;

/// The unset deadline on a fast network.
pub(crate) const MIN_DEADLINE: Duration = Duration::from_millis(50);
/// The most to which distance or throttling extends it. The clients' default timeouts are longer.
pub(crate) const MAX_DEADLINE: Duration = Duration::from_millis(400);
/// The most for a caller with a short timeout, such as 100 ms.
const MAX_SHORT_DEADLINE: Duration = Duration::from_millis(90);

/// Has no effect until [`enable`](Self::enable) is called.
#[derive(Debug, Default)]
pub(crate) struct Distance {
    is_enabled: AtomicBool,
    longest_round_trip_ns: AtomicU64,
}

impl Distance {
    pub(crate) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    /// Takes in one link's estimate at once, so that the link's first check already waits long enough.
    pub(crate) fn handle_round_trip(&self, round_trip: Nanos) {
        if self.is_enabled() {
            self.longest_round_trip_ns
                .fetch_max(round_trip.as_nanos(), Ordering::Relaxed);
        }
    }

    /// Replaces the round trip with the longest estimate of all links, which may be shorter.
    pub(crate) fn handle_round_trips(&self, round_trips: impl Iterator<Item = Nanos>) {
        if self.is_enabled() {
            let longest = round_trips.max().unwrap_or_default();
            self.longest_round_trip_ns
                .store(longest.as_nanos(), Ordering::Relaxed);
        }
    }

    /// What to add to the deadline, so that a check has time to fail over or to wait for a handoff.
    #[inline]
    pub(crate) fn extension(&self) -> Nanos {
        let round_trips = self.longest_round_trip().as_nanos().saturating_mul(4);
        extension_to(Nanos::new(round_trips).saturating_add(Nanos::from_millis(10)))
    }

    /// What to add so that there is just time to ask the owner.
    #[inline]
    pub(crate) fn least_extension(&self) -> Nanos {
        let round_trip = self.longest_round_trip();
        let jitter = Nanos::new(round_trip.as_nanos() / 4);
        let wait = round_trip.saturating_add(jitter);
        extension_to(wait.saturating_add(Nanos::from_millis(2)))
    }

    /// What to add for a caller with a short timeout.
    #[inline]
    pub(crate) fn short_extension(&self) -> Nanos {
        self.least_extension()
            .min(const { MAX_SHORT_DEADLINE.saturating_sub(MIN_DEADLINE) }.into())
    }

    #[inline]
    fn longest_round_trip(&self) -> Nanos {
        Nanos::new(self.longest_round_trip_ns.load(Ordering::Relaxed))
    }
}

#[inline]
fn extension_to(deadline: Nanos) -> Nanos {
    deadline
        .min(MAX_DEADLINE.into())
        .saturating_sub(MIN_DEADLINE.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deadline_rises_and_falls_with_the_longest_round_trip() {
        let distance = Distance::default();
        distance.enable();
        let deadlines = [300, 80, 36, 10].map(|millis| {
            distance.handle_round_trips([1, millis].map(Nanos::from_millis).into_iter());
            [
                distance.extension(),
                distance.least_extension(),
                distance.short_extension(),
            ]
            .map(|extension| 50 + extension.ceil_millis())
        });
        assert_eq!(
            deadlines,
            [[400, 377, 90], [330, 102, 90], [154, 50, 50], [50, 50, 50]]
        );
    }
}
