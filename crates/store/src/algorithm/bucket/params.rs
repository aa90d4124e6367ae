//! A bucket's parameters, and exact arithmetic on its level.
//!
//! Draining whole units would need rounding, so the level is measured in [`Parts`]. A unit has as many parts as the
//! window has nanoseconds. At 5 per second, a unit is 10^9 parts, and exactly 5 parts drain per nanosecond.

use tollgate_limit::{Nanos, Rule, Window, bucket_ceiling::BucketRule};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BucketParams {
    /// Units that drain per window.
    pub(super) limit: u64,
    pub(super) window: Window,
    pub(super) capacity: u64,
    /// The largest capacity that any caller of the bucket can have, whatever its plan.
    pub(super) ceiling: u64,
}

impl BucketParams {
    pub(crate) const fn from_rule(rule: &Rule) -> Self {
        Self {
            limit: rule.algorithm.units_per_window(),
            window: rule.window(),
            capacity: rule.capacity(),
            ceiling: rule.algorithm.ceiling(),
        }
    }

    pub(super) const fn tier(&self) -> Tier {
        Tier {
            limit: self.limit,
            capacity: self.capacity,
        }
    }

    pub(super) const fn with_tier(self, tier: Tier) -> Self {
        Self {
            limit: tier.limit,
            capacity: tier.capacity,
            ..self
        }
    }

    pub(super) fn to_parts(self, units: u64) -> Parts {
        Parts::from_units(units, self.window)
    }

    pub(super) fn drained_in(&self, time: Nanos) -> Parts {
        Parts::drained_in(time, self.limit)
    }

    pub(super) fn time_to_drain(&self, parts: Parts) -> Nanos {
        parts.time_to_drain(self.limit)
    }
}

/// The parameters that can differ between the callers of one bucket, such as those on a free and on a paid plan. An
/// edit of the limit changes them too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tier {
    /// Units that drain per window.
    pub(super) limit: u64,
    pub(super) capacity: u64,
}

impl Tier {
    /// False for the stored tier of a bucket that was never charged, but created by a refund.
    pub(super) const fn is_set(self) -> bool {
        self.limit > 0 || self.capacity > 0
    }

    pub(super) const fn under_ceiling(self, ceiling: u64) -> BucketRule {
        BucketRule {
            rate: self.limit,
            capacity: self.capacity,
            ceiling,
        }
    }
}

/// An amount in a bucket, in fractions of a unit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Parts(pub(super) u128);

impl Parts {
    pub(super) const ZERO: Self = Self(0);

    pub(super) fn from_units(units: u64, window: Window) -> Self {
        Self(parts_per_unit(window).saturating_mul(u128::from(units)))
    }

    /// What drains in `time`, at `limit` units per window.
    pub(super) fn drained_in(time: Nanos, limit: u64) -> Self {
        Self(u128::from(limit).saturating_mul(u128::from(time.as_nanos())))
    }

    /// Whole units, rounded up.
    pub(super) fn ceil_units(self, window: Window) -> u64 {
        u64::try_from(self.0.div_ceil(parts_per_unit(window))).unwrap_or(u64::MAX)
    }

    /// Whole units, rounded down.
    pub(super) fn floor_units(self, window: Window) -> u64 {
        let units = self.0.checked_div(parts_per_unit(window)).unwrap_or(0);
        u64::try_from(units).unwrap_or(u64::MAX)
    }

    /// The time to drain at `limit` units per window, rounded up; [`Nanos::MAX`] if that is never.
    pub(super) fn time_to_drain(self, limit: u64) -> Nanos {
        if self == Self::ZERO {
            Nanos::ZERO
        } else if limit == 0 {
            Nanos::MAX
        } else {
            let nanos = self.0.div_ceil(u128::from(limit));
            Nanos::new(u64::try_from(nanos).unwrap_or(u64::MAX))
        }
    }

    pub(super) const fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    pub(super) const fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

fn parts_per_unit(window: Window) -> u128 {
    u128::from(window.span().as_nanos()).max(1)
}
