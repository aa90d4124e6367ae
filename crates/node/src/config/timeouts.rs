//! A node's timeouts. A forwarded check waits for its key's owner, and then for the standby, which has a replica.
//! Both waits share one deadline. A short wait gives up on a distant owner, and a long one leaves the standby no time.
//!
//! A wait is either configured or *adaptive*. An adaptive wait grows with the peer's round trip; see [`timeout`].

use std::time::Duration;

use tollgate_limit::Nanos;
use tollgate_wire::peer::Route;

/// The part of a check's deadline that is reserved for responding, since a timer can fire a millisecond late.
const RESPONSE_RESERVE: Duration = Duration::from_millis(2);
/// What an adaptive timeout adds to the round trips, for timer granularity and processing at both ends.
const MARGIN: Duration = Duration::from_millis(4);
/// An adaptive wait for the owner leaves this much of the deadline to a standby on this node.
pub(crate) const LOCAL_FAILOVER: Duration = Duration::from_millis(2);

/// A node's timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The maximum time to answer a check.
    pub check_deadline: Duration,
    /// How long to wait for the owner. May be [`Self::ADAPTIVE`].
    pub forward: Duration,
    /// How long to wait for the standby. May be [`Self::ADAPTIVE`].
    pub standby: Duration,
    /// How long a joining node looks for others.
    pub join: Duration,
    /// The maximum age of a connection. Its replacement uses the certificates that are current then.
    pub connection_age: Duration,
}

impl Timeouts {
    /// A value for `forward` and `standby` that makes them follow each peer's measured round trip.
    pub const ADAPTIVE: Duration = Duration::ZERO;

    /// The defaults of the `tollgate` program: as [`Default`], with adaptive timeouts.
    #[must_use]
    pub fn adaptive() -> Self {
        Self {
            forward: Self::ADAPTIVE,
            standby: Self::ADAPTIVE,
            ..Self::default()
        }
    }

    /// How long a check or an adjustment (such as a refund) may wait for other nodes: the deadline less
    /// [`RESPONSE_RESERVE`], but at least three quarters of the deadline.
    pub(crate) fn longest_wait(&self) -> Nanos {
        let reserve = RESPONSE_RESERVE.min(self.check_deadline / 4);
        self.check_deadline.saturating_sub(reserve).into()
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            check_deadline: Duration::from_millis(50),
            forward: Duration::from_millis(20),
            standby: Duration::from_millis(20),
            join: Duration::from_secs(3),
            connection_age: Duration::from_secs(12 * 3600),
        }
    }
}

/// A setting that is too short for a peer's round trip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimeoutAdvice {
    /// Its name in `node.toml`.
    pub setting: &'static str,
    /// Its value.
    pub current: Duration,
    /// A value that covers the round trip.
    pub needed: Duration,
}

/// How long to wait for a peer. `way` says whether it is owner or standby. `budget` is the time for the whole check.
///
/// An adaptive wait is two round trips (four for a standby) plus [`MARGIN`]. It is capped at `budget` minus
/// [`LOCAL_FAILOVER`], and then raised to at least the default. With a budget of 48 ms, round trips of 1, 15 and
/// 30 ms give the owner 20 ms (the default), 34 ms and 46 ms (the cap).
///
/// A budget below [`Timeouts::longest_wait`] shrinks a configured wait in proportion. A budget below 48 ms shrinks the
/// default in the same way: a budget of 12 ms turns 20 ms into 5 ms.
pub(crate) fn timeout(timeouts: &Timeouts, way: Route, round_trip: Nanos, budget: Nanos) -> Nanos {
    let defaults = Timeouts::default();
    let (configured, default) = match way {
        Route::Owner | Route::Relayed { .. } => (timeouts.forward, defaults.forward),
        // Only the local fallback, which takes no time, follows. So the standby gets all that the owner leaves.
        Route::Standby { .. } => (
            timeouts.standby,
            Duration::from(defaults.longest_wait()) - defaults.forward,
        ),
    };
    // A standby needs twice as long, because it spends the first half on relaying to the owner.
    let trips = if matches!(way, Route::Standby { .. }) {
        4
    } else {
        2
    };
    let (budget, usual) = (
        Duration::from(budget),
        Duration::from(timeouts.longest_wait()),
    );
    let scaled = |timeout: Duration, full: Duration| match budget < full {
        true => timeout.mul_f64(budget.div_duration_f64(full)),
        false => timeout,
    };
    if configured != Timeouts::ADAPTIVE {
        return scaled(configured, usual).into();
    }
    let measured = Duration::from(round_trip) * trips + MARGIN;
    let measured = measured.min(budget.saturating_sub(LOCAL_FAILOVER));
    scaled(default, defaults.longest_wait().into())
        .max(measured)
        .into()
}

/// The first setting that is below 1.25 round trips, if any. The advised value is two round trips (four for the
/// deadline) plus [`MARGIN`], rounded up to 10 ms.
pub(crate) fn advice(timeouts: &Timeouts, round_trip: Nanos) -> Option<TimeoutAdvice> {
    let round_trip = Duration::from(round_trip);
    let least = round_trip + round_trip / 4;
    let is_short = |timeout| timeout != Timeouts::ADAPTIVE && timeout < least;
    let (setting, current, trips) = if Duration::from(timeouts.longest_wait()) < least {
        ("check_deadline_ms", timeouts.check_deadline, 4)
    } else if is_short(timeouts.forward) {
        ("forward_timeout_ms", timeouts.forward, 2)
    } else if is_short(timeouts.standby) {
        ("standby_timeout_ms", timeouts.standby, 2)
    } else {
        return None;
    };
    let needed = Nanos::from(round_trip * trips + MARGIN).ceil_millis();
    let mut needed = Duration::from_millis(needed.next_multiple_of(10));
    if current < timeouts.check_deadline {
        // A timeout above the deadline is a configuration error.
        needed = needed.min(timeouts.check_deadline);
    }
    Some(TimeoutAdvice {
        setting,
        current,
        needed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(timeouts: Timeouts, round_trip: u64, budget: u64) -> u64 {
        let ms = Nanos::from_millis;
        timeout(&timeouts, Route::Owner, ms(round_trip), ms(budget)).ceil_millis()
    }

    #[test]
    fn adaptive_timeouts_follow_the_round_trip_within_the_deadline() {
        let waits = [1, 15, 30].map(|round_trip| wait(Timeouts::adaptive(), round_trip, 48));
        assert_eq!(waits, [20, 34, 46]);
    }

    #[test]
    fn an_explicit_timeout_wins_and_is_named_if_it_is_too_short() {
        assert_eq!(wait(Timeouts::default(), 30, 48), 20);
        let advice = advice(&Timeouts::default(), Nanos::from_millis(30)).unwrap();
        assert_eq!(
            (advice.setting, advice.needed.as_millis()),
            ("forward_timeout_ms", 50)
        );
    }

    #[test]
    fn a_short_deadline_leaves_time_for_the_standby() {
        assert_eq!(wait(Timeouts::adaptive(), 0, 12), 5);
        assert_eq!(wait(Timeouts::default(), 0, 12), 5);
    }
}
