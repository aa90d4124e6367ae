//! Chooses the state from which a write to a bucket starts.
//!
//! A bucket stores a level, the *date* of that level, and a *tier*: the drain rate and capacity of the caller's plan.
//! Normally a check stores the level that the caller sees plus the charge, dated now, with the caller's tier.
//!
//! That fails for a caller that has moved to a much smaller tier. Say the tier `pro` holds 6,000 units and drains 10 a
//! second, and `free` holds 60 and drains 1 a second. A caller fills `pro` at 0 s and moves to `free`. So that the
//! caller is not blocked for ten minutes, `free` sees a level of its own, which follows from the date alone. It is 60
//! when the date is one window (60 s) old, and 1 less for each further second.
//!
//! The bucket thus holds two levels, and a charge must raise both. If `free` charges 4 at 70 s:
//!
//! | | Stored level | Date | `pro` sees at 70 s | `free` sees at 70 s |
//! | --- | --- | --- | --- | --- |
//! | Before | 6,000 | 0 s | 6,000 - 700 = 5,300 | 60 - 10 = 50 |
//! | After | 5,964 | 4 s | 5,964 - 660 = 5,304 | 60 - 6 = 54 |
//!
//! The date advances by only 4 s, which adds 4 for `free`. The stored level is `pro`'s level at 4 s, plus 4. The stored
//! tier stays `pro`, because the stored level drains at `pro`'s rate.

use tollgate_limit::Nanos;

use super::{BucketParams, BucketUsage, layout, params::Parts, tier_switch::TierSwitch};
use crate::algorithm::CounterRef;

/// What a write stores, before its charge is added or its refund is subtracted.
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

    /// For an adjustment. It adds `units`, or 0 if it is a refund.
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
