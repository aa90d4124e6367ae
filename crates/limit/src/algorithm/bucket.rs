//! Token and leaky buckets. The *level* is the used capacity: it rises with each charge and drains at `limit / window`.
//!
//! The token bucket admits while the level stays within its capacity. The leaky bucket also delays each request until
//! the level below it has drained. These are the two forms of the generic cell rate algorithm (ITU-T I.371).
//!
//! *Tiers* (a limit's values for different callers, such as a free and a paid plan) can share a bucket. The *ceiling*
//! is their largest capacity, and a level above it is *debt*.
//!
//! This file reads and charges a bucket. [`layout`] says how it is stored, and [`refund`] takes charges back.
//!
//! Invariants:
//! - The state records usage, not the remaining capacity. If the limit is edited, the new rate applies to all the time
//!   since the last charge. A lowered ceiling clamps the level, but debt is preserved.
//! - A caller gains nothing by switching to another tier and back. After a downgrade, the larger tier's usage stops
//!   counting beyond the smaller capacity within a window. See [`tier_switch`].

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
    /// Set if another tier wrote the bucket last.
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
    let stored_ceiling = counter.recorded_capacity;
    if params.ceiling >= stored_ceiling {
        return level;
    }
    let debt = level.saturating_sub(params.to_parts(stored_ceiling));
    level.min(params.to_parts(params.ceiling).saturating_add(debt))
}

/// Adds `units` without checking the limit. Returns the charge's [`position`], by which a refund finds it.
pub(crate) fn charge(params: BucketParams, counter: CounterMut<'_>, now: Nanos, units: u64) -> u64 {
    WriteBase::for_check(params, counter.view(), now, units).charge(counter, units)
}

/// Like [`charge`], for an *adjustment*: a change after the check. `params` date from the check and may be outdated, so
/// the bucket keeps its stored ones.
pub(crate) fn charge_adjustment(
    params: BucketParams,
    counter: CounterMut<'_>,
    now: Nanos,
    units: u64,
) {
    WriteBase::for_adjustment(params, counter.view(), now, units).charge(counter, units);
}

/// The state to which a charge or a refund is applied.
#[derive(Clone, Copy, Debug)]
struct WriteBase {
    /// The parameters that the write stores.
    params: BucketParams,
    /// The level at `recorded_at`, before the write.
    level: Parts,
    /// The time to which the write is dated. That is now, except after a switch to a much smaller tier.
    recorded_at: Nanos,
}

impl WriteBase {
    /// The base for a check's charge of `units`.
    fn for_check(params: BucketParams, counter: CounterRef<'_>, now: Nanos, units: u64) -> Self {
        let usage = BucketUsage::at(params, counter, now);
        let Some(switch) = usage.switch.filter(TierSwitch::is_paced) else {
            return Self {
                params,
                level: usage.level,
                recorded_at: now,
            };
        };
        // This tier sees only part of the level, and its room grows with the time since the last write. Dating the
        // write to now would use up all that room, so it is dated back. It adds to the larger tier's full level.
        let age = tier_switch::age_of_paced_write(&params, usage.after_charge(units).level);
        let recorded_at = now.saturating_sub(age).max(counter.updated_at);
        let larger = switch.larger_params();
        let drained_since = larger.drained_in(now.saturating_sub(recorded_at));
        Self {
            params: larger,
            level: switch.full_level().saturating_add(drained_since),
            recorded_at,
        }
    }

    /// The base for an extra charge of `units`, or for a refund if `units` is zero. It is dated like a check of the
    /// caller's tier, `params`, but read with the stored tier, so that outdated `params` do not replace that.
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

    /// Writes a charge of `units`, and returns its position.
    fn charge(&self, mut counter: CounterMut<'_>, units: u64) -> u64 {
        let previous_write = *counter.updated_at;
        counter.advance_to(self.recorded_at);
        let (words, charged_at) = (counter.words, *counter.updated_at);

        let has_new_rate = limit_of(words) != self.params.limit;
        let mut history = History::new(words, previous_write);
        if has_new_rate || !history.has_span_for(&self.params) {
            // History from another drain rate is useless. Assume that the whole level was charged now.
            history.restart_with_level(&self.params, self.level, charged_at);
        }
        let slice = history.add(self.params.window, charged_at, units);

        let level = self.level.saturating_add(self.params.to_parts(units));
        layout::set_level(words, level);
        layout::set_tier(words, self.params.tier());
        layout::record_own_charge(words, charged_at, units);
        position::encode(slice, layout::add_to_charge_sum(words, charged_at, units))
    }
}

#[cfg(test)]
mod tests;
