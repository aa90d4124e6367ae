//! Reads and charges token and leaky buckets.
//!
//! A bucket stores its *level*, the capacity in use. The level rises with each charge, and drains at `limit` units per
//! window. Levels are measured in [`Parts`], which are fractions of a unit, so that draining needs no rounding.
//!
//! The token bucket admits a request if the level stays within the capacity. The leaky bucket also delays the request
//! until the level below it has drained. These are the two forms of the generic cell rate algorithm (ITU-T I.371).
//!
//! A *tier* is a limit and a capacity for some callers, such as those on a free plan. A caller that changes plans keeps
//! its bucket, so one tier may read a level that another tier wrote. [`tier_switch`] computes what the new tier sees.
//! The largest capacity of all tiers is the bucket's *ceiling*. A charge that is added after the check can push the
//! level above the ceiling, and the part above is *debt*.
//!
//! Invariants:
//! - The bucket stores usage, not the remaining capacity. If an operator edits the limit, the new rate applies to all
//!   the time since the last charge. If the edit lowers the ceiling, the level is cut to the new ceiling plus any debt.
//! - A caller gains nothing by switching to another tier and back.
//!
//! [`layout`] says how a bucket is stored, and [`refund`] takes charges back.

mod history;
mod layout;
pub(crate) mod merge;
mod params;
mod position;
pub(crate) mod refund;
mod tier_switch;

use self::{history::History, params::Parts, tier_switch::TierSwitch};
pub(crate) use self::{
    layout::{WORDS, capacity_of, limit_of},
    params::BucketParams,
};
use super::{CounterMut, CounterRef, admission};
use crate::units::{Cost, Nanos};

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

    /// The time for the level plus `pending` to drain.
    pub(crate) fn backlog(&self, pending: Cost) -> Nanos {
        let backlog = self.after_charge(pending.units()).level;
        let wait = self.params.time_to_drain(backlog);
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

impl admission::Usage for BucketUsage {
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

/// The level at the last write. If the ceiling has been lowered since, it clamps the level, except for the debt.
fn stored_level_under_ceiling(params: &BucketParams, counter: CounterRef<'_>) -> Parts {
    let level = layout::level_of(counter.words);
    // For a bucket, the recorded capacity is the ceiling at the last write.
    let stored_ceiling = counter.recorded_capacity;
    if params.ceiling >= stored_ceiling {
        return level;
    }
    let debt = level.saturating_sub(params.to_parts(stored_ceiling));
    level.min(params.to_parts(params.ceiling).saturating_add(debt))
}

/// Adds `units` without checking the limit. Returns the charge's [`position`], a number by which a refund finds it.
pub(crate) fn charge(params: BucketParams, counter: CounterMut<'_>, now: Nanos, units: u64) -> u64 {
    WriteBase::for_check(params, counter.view(), now, units).charge(counter, units)
}

/// Like [`charge`], for an *adjustment*: a charge or refund that follows an earlier check. `params` date from that
/// check and may be outdated, so the bucket keeps its stored tier.
pub(crate) fn charge_adjustment(
    params: BucketParams,
    counter: CounterMut<'_>,
    now: Nanos,
    units: u64,
) {
    WriteBase::for_adjustment(params, counter.view(), now, units).charge(counter, units);
}

/// The state of a bucket just before a charge or a refund is written to it.
#[derive(Clone, Copy, Debug)]
struct WriteBase {
    /// The parameters that the write stores.
    params: BucketParams,
    /// The level at `recorded_at`, before the write.
    level: Parts,
    /// The time to which the write is dated. That is now, unless [`Self::for_check`] dates it back.
    recorded_at: Nanos,
}

impl WriteBase {
    /// The base for a check's charge of `units`. Usually that is the current level, dated now.
    ///
    /// The exception is a caller that has moved to a much smaller tier. That tier is shown only part of the stored
    /// level, and the part depends only on the time since the last write. If this write were dated now, the tier would
    /// see a full bucket, however little it had charged. So the write is dated back, to the time that makes the tier
    /// see its present level plus `units`.
    fn for_check(params: BucketParams, counter: CounterRef<'_>, now: Nanos, units: u64) -> Self {
        let usage = BucketUsage::at(params, counter, now);
        let Some(switch) = usage.switch.filter(TierSwitch::hides_part_of_level) else {
            return Self {
                params,
                level: usage.level,
                recorded_at: now,
            };
        };
        // The bucket keeps the larger tier's parameters and the whole level, so that the larger tier regains nothing.
        let age = tier_switch::write_age_that_shows(&params, usage.after_charge(units).level);
        let recorded_at = now.saturating_sub(age).max(counter.updated_at);
        let larger = switch.larger_params();
        // `full_level` is the level now. The level at `recorded_at` was higher, by what has drained since.
        let drained_since = larger.drained_in(now.saturating_sub(recorded_at));
        Self {
            params: larger,
            level: switch.full_level().saturating_add(drained_since),
            recorded_at,
        }
    }

    /// The base for an extra charge of `units` after a check. The caller's tier, `params`, decides only how the write
    /// is dated. The level is read with the bucket's stored tier, which the write keeps.
    fn for_adjustment(
        params: BucketParams,
        counter: CounterRef<'_>,
        now: Nanos,
        units: u64,
    ) -> Self {
        let recorded_at = Self::for_check(params, counter, now, units).recorded_at;
        let stored_params = BucketParams {
            ceiling: params.ceiling.max(counter.recorded_capacity),
            ..params.with_tier(layout::tier_of(counter.words))
        };
        Self {
            params: stored_params,
            level: BucketUsage::at(stored_params, counter, recorded_at).level,
            recorded_at,
        }
    }

    /// The base for a refund, which is an adjustment that charges nothing.
    fn for_refund(params: BucketParams, counter: CounterRef<'_>, now: Nanos) -> Self {
        Self::for_adjustment(params, counter, now, 0)
    }

    /// Writes a charge of `units`, and returns its position.
    fn charge(&self, mut counter: CounterMut<'_>, units: u64) -> u64 {
        let previous_write = *counter.updated_at;
        counter.advance_to(self.recorded_at);
        let (words, charged_at) = (counter.words, *counter.updated_at);

        // The history counts recent charges per slice of time, so that a refund can tell which charges came later.
        let has_new_rate = limit_of(words) != self.params.limit;
        let mut history = History::new(words, previous_write);
        if has_new_rate || !history.has_span_for(&self.params) {
            // The history was recorded for another drain rate, or covers the wrong length of time. Start it again, as
            // if the whole level had been charged now.
            history.restart_with_level(&self.params, self.level, charged_at);
        }
        let slice = history.add(self.params.window, charged_at, units);

        let level = self.level.saturating_add(self.params.to_parts(units));
        layout::set_level(words, level);
        layout::set_tier(words, self.params.tier());
        // Replicas learn from this count how much this node has charged.
        layout::record_own_charge(words, charged_at, units);
        // A refund learns from this running sum how much was charged after its own charge.
        let charge_sum = layout::add_to_charge_sum(words, charged_at, units);
        position::encode(slice, charge_sum)
    }
}

#[cfg(test)]
mod tests;
