//! Computes the *level* (used capacity) that a caller sees in its bucket after a switch of tiers, and what it stores.
//!
//! A *tier* is the capacity and the drain rate (`limit` units per window) of a plan. A caller keeps its bucket when it
//! switches. Cutting the level to a smaller capacity would let the caller switch back and regain the difference.
//! Draining all of it at the smaller rate would block the caller for long. So until the next write, and whichever way
//! the caller has switched, the level drains in two steps:
//!
//! 1. The *excess*, the part above the smaller capacity, drains at the larger rate.
//! 2. The rest then drains at the smaller rate.
//!
//! After a downgrade, the first step lasts at most one window. Any excess that is left is then *hidden*: the smaller
//! tier goes on to the second step, but the excess still counts if the caller returns to the larger tier.
//!
//! Say the window is 60 s. `pro` holds 1,000 units and drains 10 a second, and `free` holds 20 and drains 1 a second. A
//! caller fills `pro` and moves to `free`:
//!
//! | Time since the last write | Full level, for a return to `pro` | Visible level, for `free` |
//! | --- | --- | --- |
//! | 30 s | 700 | 700 |
//! | 60 s | 400 | 20, because the excess is now hidden |
//! | 70 s | 300 | 10 |
//!
//! Levels are measured in [`Parts`], which are fractions of a unit.

use super::{
    BucketParams, BucketUsage, layout,
    params::{Parts, Tier},
};
use crate::{algorithm::CounterRef, rule::bucket_ceiling, units::Nanos};

/// A bucket that was last written under another tier than the caller's current one.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierSwitch {
    /// The smaller of the two rates, and the smaller of the two capacities.
    smaller: BucketParams,
    /// The larger of each.
    larger: BucketParams,
    level_at_last_write: Parts,
    /// The time since the last write.
    elapsed: Nanos,
    /// How long the first step lasts, from the last write until the excess has drained or is hidden.
    excess_visible_for: Nanos,
}

impl TierSwitch {
    /// `None` unless the caller has switched to its `current` tier since the last write to `counter`, `elapsed` ago. An
    /// operator's edit of the tier is not a switch.
    #[inline]
    pub(super) fn detect(
        current: &BucketParams,
        counter: CounterRef<'_>,
        level_at_last_write: Parts,
        elapsed: Nanos,
    ) -> Option<Self> {
        let mut last = layout::tier_of(counter.words);
        let is_new_bucket = last.limit == 0;
        let last_rule = last.under_ceiling(counter.last_ceiling());
        let current_rule = current.tier().under_ceiling(current.ceiling);
        if is_new_bucket || !bucket_ceiling::is_switch(last_rule, current_rule) {
            return None;
        }

        // No tier may hold more than the ceiling, which an operator may have lowered since the last write.
        last.capacity = last.capacity.min(current.ceiling);
        let smaller = current.with_tier(Tier {
            limit: last.limit.min(current.limit),
            capacity: last.capacity.min(current.capacity),
        });
        let larger = current.with_tier(Tier {
            limit: last.limit.max(current.limit),
            capacity: last.capacity.max(current.capacity),
        });
        let time_to_drain_to = |units| {
            larger.time_to_drain(level_at_last_write.saturating_sub(larger.to_parts(units)))
        };
        let mut excess_visible_for = time_to_drain_to(smaller.capacity);
        let is_downgrade = current.capacity < last.capacity;
        if is_downgrade {
            // A request that cost more than it had reserved can overfill even the larger capacity. That debt is never
            // hidden, so the window begins only when the debt has drained.
            let hidden_after =
                time_to_drain_to(larger.capacity).saturating_add(current.window.span());
            excess_visible_for = excess_visible_for.min(hidden_after);
        }
        Some(Self {
            smaller,
            larger,
            level_at_last_write,
            elapsed,
            excess_visible_for,
        })
    }

    pub(super) const fn larger_params(&self) -> BucketParams {
        self.larger
    }

    /// The level if all of it drains at the larger rate, with nothing hidden.
    pub(super) fn full_level(&self) -> Parts {
        let drained = self.larger.drained_in(self.elapsed);
        self.level_at_last_write.saturating_sub(drained)
    }

    /// The level as the caller sees it.
    pub(super) fn visible_level(&self) -> Parts {
        if self.elapsed < self.excess_visible_for {
            return self.full_level();
        }
        let without_excess = self.level_at_last_write.min(self.smaller_capacity());
        let since_excess_ended = self.elapsed.saturating_sub(self.excess_visible_for);
        without_excess.saturating_sub(self.smaller.drained_in(since_excess_ended))
    }

    /// Whether the caller sees less than the bucket holds.
    pub(super) fn hides_part_of_level(&self) -> bool {
        self.visible_level() < self.full_level()
    }

    /// The time until the caller sees a level of at most `target`.
    pub(super) fn wait_until_level(&self, target: Parts) -> Nanos {
        let (level, smaller_capacity) = (self.visible_level(), self.smaller_capacity());
        let excess_to_drain = level.saturating_sub(smaller_capacity.max(target));
        let rest_to_drain = level.min(smaller_capacity).saturating_sub(target);
        let excess_hidden_in = self.excess_visible_for.saturating_sub(self.elapsed);
        let wait_for_excess = self
            .larger
            .time_to_drain(excess_to_drain)
            .min(excess_hidden_in);
        wait_for_excess.saturating_add(self.smaller.time_to_drain(rest_to_drain))
    }

    fn smaller_capacity(&self) -> Parts {
        self.smaller.to_parts(self.smaller.capacity)
    }
}

/// What a write stores, before its charge is added or its refund is subtracted.
///
/// A bucket stores a *level* (used capacity), the *date* of that level, and a *tier*: the drain rate and capacity of
/// the caller's plan. Normally a check stores the level that the caller sees plus the charge, dated now, with the
/// caller's tier.
///
/// That fails for a caller that has moved to a much smaller tier. Say the tier `pro` holds 6,000 units and drains 10 a
/// second, and `free` holds 60 and drains 1 a second. A caller fills `pro` at 0 s and moves to `free`. So that the
/// caller is not blocked for ten minutes, `free` sees a level of its own, which follows from the date alone. It is 60
/// when the date is one window (60 s) old, and 1 less for each further second.
///
/// The bucket thus holds two levels, and a charge must raise both. If `free` charges 4 at 70 s:
///
/// | | Stored level | Date | `pro` sees at 70 s | `free` sees at 70 s |
/// | --- | --- | --- | --- | --- |
/// | Before | 6,000 | 0 s | 6,000 - 700 = 5,300 | 60 - 10 = 50 |
/// | After | 5,964 | 4 s | 5,964 - 660 = 5,304 | 60 - 6 = 54 |
///
/// The date advances by only 4 s, which adds 4 for `free`. The stored level is `pro`'s level at 4 s, plus 4. The stored
/// tier stays `pro`, because the stored level drains at `pro`'s rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartingPoint {
    pub(super) params: BucketParams,
    /// The level at `date`.
    pub(super) level: Parts,
    pub(super) date: Nanos,
}

impl StartingPoint {
    /// For a check that charges `units`. `params` are those of the caller's tier.
    pub(super) fn for_check(
        params: BucketParams,
        counter: CounterRef<'_>,
        now: Nanos,
        units: u64,
    ) -> Self {
        let usage = BucketUsage::at(params, counter, now);
        let Some(switch) = usage.switch.filter(TierSwitch::hides_part_of_level) else {
            return Self {
                params,
                level: usage.level,
                date: now,
            };
        };
        // The bucket holds two levels. In the example, `free` must see 54, so the date must be 66 s old.
        let age = age_that_shows(&params, usage.after_charge(units).level);
        // A bucket's date never moves back.
        let date = now.saturating_sub(age).max(counter.updated_at);
        // `pro`'s level at `date` is its level now, plus what has drained since: 5,300 + 660.
        let larger = switch.larger_params();
        let drained_since = larger.drained_in(now.saturating_sub(date));
        Self {
            params: larger,
            level: switch.full_level().saturating_add(drained_since),
            date,
        }
    }

    /// For an *adjustment*, which corrects the charge of an earlier check. It adds `units`, or 0 if it is a refund.
    ///
    /// `params` are those of that earlier check. The tier or the configuration may have changed since, so the write
    /// keeps the stored tier.
    pub(super) fn for_adjustment(
        params: BucketParams,
        counter: CounterRef<'_>,
        now: Nanos,
        units: u64,
    ) -> Self {
        // The date may hold the smaller tier's level, so it must advance exactly as it would for a check.
        let date = Self::for_check(params, counter, now, units).date;
        let stored_params = BucketParams {
            // Reading a bucket cuts its level down to a lowered ceiling. An outdated ceiling must not cause that.
            ceiling: params.ceiling.max(counter.last_ceiling()),
            ..params.with_tier(layout::tier_of(counter.words))
        };
        Self {
            params: stored_params,
            level: BucketUsage::at(stored_params, counter, date).level,
            date,
        }
    }
}

/// How old the date must be for the `smaller` tier to see `level`: one window, plus the time to drain from its capacity
/// to `level`. One window drains `limit` units, so both are computed as one drain.
fn age_that_shows(smaller: &BucketParams, level: Parts) -> Nanos {
    let capacity_plus_window = smaller.to_parts(smaller.capacity.saturating_add(smaller.limit));
    smaller.time_to_drain(capacity_plus_window.saturating_sub(level))
}
