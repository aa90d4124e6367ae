//! Reads and charges token and leaky buckets.
//!
//! A bucket stores its *level*, the capacity in use. The level rises with each charge, and drains at `limit` units per
//! window. Levels are measured in [`Parts`], which are fractions of a unit, so that draining needs no rounding.
//!
//! The token bucket admits a request if the level stays within the capacity. The leaky bucket also delays the request
//! until the level below it has drained. These are the two forms of the generic cell rate algorithm (ITU-T I.371).
//!
//! The bucket stores usage and not the remaining capacity, so the level stays valid when its parameters change:
//!
//! - An operator edits the limit. The new rate then applies to all the time since the last charge.
//! - The caller moves to another tier. The caller keeps its bucket, and [`tier_switch`] computes the level that the new
//!   tier sees.
//! - An operator lowers the *ceiling*, the largest capacity of all tiers. The level is then cut to the new ceiling.

mod charge_sum;
mod history;
mod layout;
pub(crate) mod merge;
mod params;

pub(crate) mod refund;
mod starting_point;
mod tier_switch;

use tollgate_limit::{Algorithm, Cost, Nanos, Outcome, Rule};

pub(crate) use self::{
    charge_sum::Position,
    layout::{WORDS, capacity_of, limit_of},
    params::BucketParams,
};
use self::{
    history::History, params::Parts, starting_point::StartingPoint, tier_switch::TierSwitch,
};
use super::{CounterMut, CounterRef, admission::Usage};

/// A bucket's usage at one instant, as one tier sees it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketUsage {
    params: BucketParams,
    level: Parts,
    /// How far the clock has gone back since the last write. Nothing drains until it catches up, so every wait includes
    /// this.
    clock_regression: Nanos,
    /// Set if the last write was made under another tier than that of `params`.
    switch: Option<TierSwitch>,
}

impl BucketUsage {
    pub(crate) fn at(params: BucketParams, counter: CounterRef<'_>, now: Nanos) -> Self {
        let level_at_last_write = stored_level_under_ceiling(&params, counter);
        let elapsed = now.saturating_sub(counter.updated_at);
        let switch = TierSwitch::detect(&params, counter, level_at_last_write, elapsed);
        Self {
            params,
            level: match &switch {
                Some(switch) => switch.visible_level(),
                None => level_at_last_write.saturating_sub(params.drained_in(elapsed)),
            },
            clock_regression: counter.updated_at.saturating_sub(now),
            switch,
        }
    }

    /// The usage just after a charge of `units`.
    pub(crate) fn after_charge(&self, units: u64) -> Self {
        Self {
            level: self.level.saturating_add(self.params.to_parts(units)),
            switch: None,
            ..*self
        }
    }

    /// How long a request is delayed. A leaky bucket delays an admitted one until the backlog before it has drained.
    #[inline]
    pub(crate) fn queue_delay(&self, rule: &Rule, outcome: Outcome, pending: Cost) -> Nanos {
        if matches!(rule.algorithm, Algorithm::LeakyBucket(_)) && outcome == Outcome::Allow {
            self.backlog(pending)
        } else {
            Nanos::ZERO
        }
    }

    /// The time for the level plus `pending` to drain.
    fn backlog(&self, pending: Cost) -> Nanos {
        let level = self.after_charge(pending.units()).level;
        let wait = self.params.time_to_drain(level);
        wait.saturating_add(self.clock_regression)
    }

    fn wait_until_level(&self, target: Parts) -> Nanos {
        if self.level <= target {
            return Nanos::ZERO;
        }
        let wait = match &self.switch {
            Some(switch) => switch.wait_until_level(target),
            None => self.params.time_to_drain(self.level.saturating_sub(target)),
        };
        wait.saturating_add(self.clock_regression)
    }
}

impl Usage for BucketUsage {
    fn used(&self) -> u64 {
        self.level.ceil_units(self.params.window)
    }

    fn wait_until_within(&self, room: u64) -> Nanos {
        self.wait_until_level(self.params.to_parts(room))
    }

    fn wait_until_empty(&self) -> Nanos {
        self.wait_until_level(Parts::ZERO)
    }
}

/// The level at the last write, cut down if an operator has lowered the ceiling since.
fn stored_level_under_ceiling(params: &BucketParams, counter: CounterRef<'_>) -> Parts {
    let level = layout::level_of(counter.words);
    if params.ceiling >= counter.last_ceiling() {
        return level;
    }
    // `charge_adjustment` can charge beyond the ceiling. The caller still owes that debt after the cut.
    let debt = level.saturating_sub(params.to_parts(counter.last_ceiling()));
    level.min(params.to_parts(params.ceiling).saturating_add(debt))
}

/// Adds `units` without checking the limit. Returns the charge's [`Position`], a number by which a refund finds it.
pub(crate) fn charge(params: BucketParams, counter: CounterMut<'_>, now: Nanos, units: u64) -> u64 {
    let start = StartingPoint::for_check(params, counter.view(), now, units);
    write_charge(start, counter, units).0
}

/// Adds `units` for an earlier check that turned out to cost more. `params` date from that check and may be outdated,
/// so the bucket keeps its stored tier.
pub(crate) fn charge_adjustment(
    params: BucketParams,
    counter: CounterMut<'_>,
    now: Nanos,
    units: u64,
) -> u64 {
    let start = StartingPoint::for_adjustment(params, counter.view(), now, units);
    write_charge(start, counter, units).0
}

/// Stores the level `start.level + units`, dated `start.date`, and returns the charge's position.
fn write_charge(start: StartingPoint, mut counter: CounterMut<'_>, units: u64) -> Position {
    let params = start.params;
    let previous_write = *counter.updated_at;
    // If the clock has gone back, the charge gets the time of the previous write.
    counter.advance_to(start.date);
    let charged_at = *counter.updated_at;
    let words = counter.words;

    // A refund must not erase later charges, so the history counts the recent charges per slice of time.
    let has_new_rate = limit_of(words) != params.limit;
    let mut history = History::new(words, previous_write);
    if has_new_rate || !history.has_span_for(&params) {
        // The history was recorded for other parameters. Start it again, as if the whole level had been charged now.
        history.restart_with_level(&params, start.level, charged_at);
    }
    let slice = history.add(params.window, charged_at, units);

    layout::set_level(words, start.level.saturating_add(params.to_parts(units)));
    layout::set_tier(words, params.tier());
    // Replicas learn from this count how much this node has charged.
    layout::record_own_charge(words, units);
    // A refund finds its charge by the slice, and learns from the charge sum exactly how much was charged afterwards.
    charge_sum::record_first_write(words, charged_at);
    Position::new(slice, charge_sum::add(words, charged_at, units))
}

#[cfg(test)]
mod tests;
