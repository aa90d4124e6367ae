//! Divides a check's deadline: how long this node waits for an owner, for a standby and for a handoff.
//!
//! A fixed 20 ms would always give up on a peer that is 30 ms away. An *adaptive* timeout grows with the round trip
//! instead. For fixed timeouts, a [`TimeoutAdvice`] tells the operator which setting to raise.
//! Adaptive timeouts also grow while a member is [throttled](crate::throttling). An unset deadline is adaptive too: see
//! [`distance`](crate::distance).

use std::time::Duration;

use tollgate_cluster::{Failure, SlotState, snapshot::TimeoutAdvice};
use tollgate_limit::{LimitCheck, Nanos};
use tollgate_wire::peer::Route;

use super::{
    CheckContext,
    forward::Forward,
    running_check::{CheckParams, CounterRequests},
};
use crate::{
    config::{PeerTimeout, Timeouts},
    distance::{MAX_DEADLINE, MIN_DEADLINE},
    owner::LocalNode,
};

/// The part of a check's deadline that is reserved for responding, since a timer can fire a millisecond late.
const RESPONSE_RESERVE: Duration = Duration::from_millis(2);
/// What an adaptive timeout adds to the round trips, for timer granularity and processing at both ends.
const MARGIN: Duration = Duration::from_millis(4);
/// Adaptive timeouts stop growing this long before a check's time is up, so that this node can still decide it.
pub(super) const LOCAL_DECISION_RESERVE: Duration = Duration::from_millis(2);
/// How many round trips an adaptive timeout allows the owner.
const OWNER_ROUND_TRIPS: u32 = 2;
/// A standby needs twice as long, because it first tries to relay the check to the owner.
const STANDBY_ROUND_TRIPS: u32 = 2 * OWNER_ROUND_TRIPS;
/// The least adaptive timeout for the owner.
const OWNER_FLOOR: Duration = Duration::from_millis(20);
/// The least adaptive timeout for the standby: the default 50 ms deadline, less [`RESPONSE_RESERVE`] and
/// [`OWNER_FLOOR`].
const STANDBY_FLOOR: Duration = Duration::from_millis(28);
/// The least adaptive timeout while a member is throttled. It exceeds [`MAX_SILENCE`](crate::throttling::MAX_SILENCE),
/// and leaves the standby more than one period of [`MAX_DEADLINE`].
const THROTTLED_FLOOR: Duration = Duration::from_millis(250);

/// How long one request to an owner or a standby waits for its response.
pub(super) fn attempt_timeout(context: &CheckContext, forward: &Forward, now: Nanos) -> Nanos {
    let budget = forward.params.deadline.saturating_sub(forward.params.now);
    // An overloaded node waits longer for a response, because failovers would multiply its work.
    let scheduling_delay = context.local.activity.hop_delay();
    let round_trip = forward.link.round_trip().max(scheduling_delay);
    let is_throttled = context.local.activity.throttling.extension(now).is_some();
    context
        .timeouts
        .for_route(forward.route, round_trip, budget, is_throttled)
}

/// Extends the deadline of a check that began before this node knew of throttling. Returns whether it did.
pub(super) fn extend_if_throttled(
    context: &CheckContext,
    params: &mut CheckParams,
    now: Nanos,
) -> bool {
    context.local.detect_throttling(now, &context.routes);
    let before = params.deadline;
    if let Some(usual) = params.extendable_deadline.take()
        && let Some(extension) = context.local.activity.throttling.extension(now)
    {
        params.deadline = before.max(usual.saturating_add(extension));
    }
    params.deadline > before
}

/// Whether overload makes it pointless to ask a remote standby after `failure`.
///
/// A timeout, unlike the other failures, may be due to this node's own overload. If less time is left than this node's
/// scheduling delay, another request would time out too, and only add to the load.
pub(super) fn skips_standby(
    local: &LocalNode,
    params: &CheckParams,
    now: Nanos,
    failure: Failure,
) -> bool {
    let time_left = params.deadline.saturating_sub(now);
    failure == Failure::Timeout && time_left < local.activity.hop_delay()
}

/// Waits until the check's deadline for the handoff of its counters, and returns whether they arrived in time.
pub(super) async fn await_handoff(
    local: &LocalNode,
    params: &CheckParams,
    selected: &[LimitCheck],
) -> bool {
    let requests: CounterRequests = selected.iter().map(LimitCheck::request).collect();
    // At least one key is awaited here. If the keys together are `NotHeld`, another of them is on a peer.
    let needs_peers_too = local.slot_state(&requests) == SlotState::NotHeld && requests.len() > 1;
    let until = match needs_peers_too {
        // Keep half the time for asking them.
        true => Nanos::new(params.now.as_nanos().midpoint(params.deadline.as_nanos())),
        false => params.deadline,
    };
    local.await_handoff(&requests, until).await
}

impl Timeouts {
    /// How long a check or an adjustment may wait for other nodes: the deadline less [`RESPONSE_RESERVE`], but at least
    /// three quarters of the deadline.
    pub(crate) fn longest_wait(&self) -> Nanos {
        let reserve = RESPONSE_RESERVE.min(self.check_deadline / 4);
        self.check_deadline.saturating_sub(reserve).into()
    }

    /// Whether distance and throttling extend the deadline. A fixed timeout for the owner could not use the time.
    pub(crate) fn is_deadline_adaptive(&self, is_explicit: bool) -> bool {
        !is_explicit && self.check_deadline == MIN_DEADLINE && self.forward == PeerTimeout::Adaptive
    }

    /// What throttling adds to the deadline; `None` if explicit timeouts leave no time to wait longer.
    pub(crate) fn throttled_extension(&self, is_deadline_adaptive: bool) -> Option<Nanos> {
        if is_deadline_adaptive {
            return Some(MAX_DEADLINE.saturating_sub(MIN_DEADLINE).into());
        }
        let has_time = self.forward == PeerTimeout::Adaptive && self.check_deadline > MIN_DEADLINE;
        has_time.then_some(Nanos::ZERO)
    }

    /// How long to wait for the owner or the standby, as `route` says. `budget` is the time for the whole check:
    /// normally [`Self::longest_wait`], but less if the caller set a shorter deadline.
    fn for_route(
        &self,
        route: Route,
        round_trip: Nanos,
        budget: Nanos,
        is_throttled: bool,
    ) -> Nanos {
        let (configured, floor, round_trips) = match route {
            // A relayed check is one that another node passes on to the owner.
            Route::Owner | Route::Relayed { .. } => (self.forward, OWNER_FLOOR, OWNER_ROUND_TRIPS),
            Route::Standby { .. } => (self.standby, STANDBY_FLOOR, STANDBY_ROUND_TRIPS),
        };
        let budget = Duration::from(budget);
        if let PeerTimeout::Fixed(configured) = configured {
            return shrink_to_budget(configured, self.longest_wait().into(), budget).into();
        }
        // With a 48 ms budget, round trips of 1, 15 and 30 ms give the owner 20 (the floor), 34 and 46 (the ceiling).
        let wanted = Duration::from(round_trip) * round_trips + MARGIN;
        let ceiling = budget.saturating_sub(LOCAL_DECISION_RESERVE);
        let usual_budget = OWNER_FLOOR + STANDBY_FLOOR;
        let floor = match is_throttled && budget > usual_budget {
            true => shrink_to_budget(THROTTLED_FLOOR, MAX_DEADLINE, budget),
            false => shrink_to_budget(floor, usual_budget, budget),
        };
        // If the two bounds conflict, the floor wins.
        wanted.min(ceiling).max(floor).into()
    }

    /// Advice on the first setting that allows less than 1.25 round trips to a peer. An adaptive deadline is named
    /// sooner, once its maximum cannot hold the two round trips of a failover or a relay.
    pub(crate) fn advice(
        &self,
        round_trip: Nanos,
        is_deadline_adaptive: bool,
    ) -> Option<TimeoutAdvice> {
        let round_trip = Duration::from(round_trip);
        let minimum = round_trip + round_trip / 4;
        // A fixed timeout for the standby can be raised only as far as the configured deadline.
        let (deadline, is_deadline_short) =
            match is_deadline_adaptive && self.standby == PeerTimeout::Adaptive {
                true => (
                    MAX_DEADLINE,
                    MAX_DEADLINE < round_trip * OWNER_ROUND_TRIPS + MARGIN,
                ),
                false => (
                    self.check_deadline,
                    Duration::from(self.longest_wait()) < minimum,
                ),
            };
        if is_deadline_short {
            return Some(TimeoutAdvice {
                setting: "check_deadline_ms",
                current: deadline,
                // The deadline must also leave time for failover.
                needed: advised_timeout(round_trip * STANDBY_ROUND_TRIPS),
            });
        }
        let too_short = |timeout: PeerTimeout| timeout.fixed().filter(|fixed| *fixed < minimum);
        let (setting, current, round_trips) = match too_short(self.forward) {
            Some(current) => ("forward_timeout_ms", current, OWNER_ROUND_TRIPS),
            None => (
                "standby_timeout_ms",
                too_short(self.standby)?,
                STANDBY_ROUND_TRIPS,
            ),
        };
        // The configuration would reject a timeout above the deadline.
        let needed = advised_timeout(round_trip * round_trips).min(self.check_deadline);
        Some(TimeoutAdvice {
            setting,
            current,
            needed,
        })
    }
}

/// Shrinks a timeout that was meant for `full_budget`, so that a check with less time can still fail over.
/// For example, 20 ms of 48 ms becomes 5 ms of 12 ms.
fn shrink_to_budget(timeout: Duration, full_budget: Duration, budget: Duration) -> Duration {
    if budget < full_budget {
        timeout.mul_f64(budget.div_duration_f64(full_budget))
    } else {
        timeout
    }
}

/// `network_time` plus the [`MARGIN`], rounded up to a multiple of 10 ms.
fn advised_timeout(network_time: Duration) -> Duration {
    let millis = Nanos::from(network_time + MARGIN).ceil_millis();
    Duration::from_millis(millis.next_multiple_of(10))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(timeouts: Timeouts, round_trip: u64, budget: u64) -> u64 {
        let ms = Nanos::from_millis;
        timeouts
            .for_route(Route::Owner, ms(round_trip), ms(budget), false)
            .ceil_millis()
    }

    #[test]
    fn adaptive_timeouts_follow_the_round_trip_within_the_deadline() {
        let waits = [1, 15, 30].map(|round_trip| wait(Timeouts::adaptive(), round_trip, 48));
        assert_eq!(waits, [20, 34, 46]);
    }

    #[test]
    fn an_explicit_timeout_wins_and_is_named_if_it_is_too_short() {
        assert_eq!(wait(Timeouts::default(), 30, 48), 20);
        let advice = Timeouts::default()
            .advice(Nanos::from_millis(30), false)
            .unwrap();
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

    #[test]
    fn the_advice_for_the_standby_leaves_time_for_a_relay() {
        let timeouts = Timeouts {
            standby: PeerTimeout::Fixed(Duration::from_millis(28)),
            check_deadline: Duration::from_millis(250),
            ..Timeouts::adaptive()
        };
        let advice = timeouts.advice(Nanos::from_millis(30), false).unwrap();
        assert_eq!(
            (advice.setting, advice.needed.as_millis()),
            ("standby_timeout_ms", 130)
        );
    }
}
