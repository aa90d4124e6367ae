//! Computes the *level* (used capacity) that a caller sees in its bucket after it has switched tiers.
//!
//! A *tier* is a drain rate (`limit` units per window) and a capacity. Say the tier `pro` allows 600 a minute, and
//! `free` allows 60. A caller keeps its bucket when it switches, and must not regain quota by switching. The bucket
//! stores the tier of its last write. This file applies while the caller's present tier, the *reader*, differs from the
//! stored tier. Levels are measured in [`Parts`], which are fractions of a unit, so that draining needs no rounding.
//!
//! # Two drain rates
//!
//! The part of the level above the smaller capacity is the *excess*. The excess drains first, at the larger rate. The
//! rest then drains at the smaller rate. If a caller uses all 600 of `pro` and moves to `free`, the excess of 540
//! drains in 54 s, and the last 60 take a minute. The same rule holds for a move from `free` to `pro`.
//!
//! # Hiding a large excess
//!
//! If `pro` has a capacity of 6,000, its excess would block `free` for ten minutes. So a reader with the smaller
//! capacity sees the excess for at most one window. After that, the bucket still holds the excess, but hides it:
//!
//! | Time since the last write | Full level, which `pro` would see | Visible level, which `free` sees |
//! | --- | --- | --- |
//! | 30 s | 5,700 | 5,700 |
//! | 60 s | 5,400 | 60 |
//! | 70 s | 5,300 | 50 |
//!
//! The visible level is not stored. It follows from the time since the last write. So if `free` charges 4 at 70 s, the
//! write must be dated such that `free` sees 54. That takes 60 s to hide the excess, and 6 s to drain from 60 to 54.
//! The write is therefore dated 66 s back, as [`write_age_that_shows`] computes. It stores the tier `pro`, and the full
//! level of that earlier time plus the 4. So `pro` gains no drain from the earlier date.
//!
//! See also `docs/decisions/0006-algorithms-in-cells.md`.

use super::{
    BucketParams, layout,
    params::{Parts, Tier},
};
use crate::{algorithm::CounterRef, units::Nanos};

/// A bucket between two tiers, in either direction, at one instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierSwitch {
    /// The smaller limit and the smaller capacity, which may belong to different tiers.
    smaller: BucketParams,
    larger: BucketParams,
    level_at_last_write: Parts,
    /// The time since the last write.
    elapsed: Nanos,
    /// How long after the last write the reader sees an excess.
    excess_visible_for: Nanos,
}

/// How the reader's tier differs from that of the last write.
#[derive(Clone, Copy, Debug)]
enum Difference {
    SmallerCapacity,
    /// The reader drains at another rate, and its capacity is not smaller.
    OtherRate,
}

impl Difference {
    /// `None` if there was no switch of tiers.
    ///
    /// The rate also changes when an operator edits the configuration, and that is not a switch. The *ceiling*, the
    /// largest capacity of all tiers, tells the two apart. A new rate is taken for an edit in two cases:
    /// - The ceiling has changed, which a switch never causes.
    /// - The last tier's capacity equals the ceiling. The reader's capacity is not smaller, so both have the largest
    ///   capacity. If two such tiers had different rates, the policy compiler would have set the ceiling one higher.
    #[inline]
    const fn between(reader: &BucketParams, last: Tier, last_ceiling: u64) -> Option<Self> {
        let is_new_bucket = last.limit == 0;
        let may_be_edit = reader.ceiling != last_ceiling || last.capacity >= reader.ceiling;
        if is_new_bucket {
            None
        } else if reader.capacity < last.capacity {
            Some(Self::SmallerCapacity)
        } else if reader.limit != last.limit && !may_be_edit {
            Some(Self::OtherRate)
        } else {
            None
        }
    }
}

impl TierSwitch {
    /// `None` unless a tier other than the reader's made the last write to `counter`, `elapsed` ago.
    #[inline]
    pub(super) fn detect(
        reader: &BucketParams,
        counter: CounterRef<'_>,
        level_at_last_write: Parts,
        elapsed: Nanos,
    ) -> Option<Self> {
        let mut last = layout::tier_of(counter.words);
        // No tier exceeds the ceiling, unless an edit has lowered it. Without this clamp, an edit that lowers the only
        // capacity from 100 to 50 would look like a switch to a smaller tier.
        last.capacity = last.capacity.min(reader.ceiling);
        let last_ceiling = counter.recorded_capacity;
        let difference = Difference::between(reader, last, last_ceiling)?;

        let smaller = reader.with_tier(Tier {
            limit: last.limit.min(reader.limit),
            capacity: last.capacity.min(reader.capacity),
        });
        let larger = reader.with_tier(Tier {
            limit: last.limit.max(reader.limit),
            capacity: last.capacity.max(reader.capacity),
        });
        let time_to_drain_to = |units| {
            larger.time_to_drain(level_at_last_write.saturating_sub(larger.to_parts(units)))
        };
        let excess_drains_in = time_to_drain_to(smaller.capacity);
        let excess_visible_for = match difference {
            Difference::OtherRate => excess_drains_in,
            Difference::SmallerCapacity => {
                // Charges that are added after a check can push the level above both capacities. That debt is never
                // hidden: the one window begins when it has drained.
                let debt_drains_in = time_to_drain_to(larger.capacity);
                excess_drains_in.min(debt_drains_in.saturating_add(reader.window.span()))
            }
        };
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

    /// The level as the larger tier sees it.
    pub(super) fn full_level(&self) -> Parts {
        let drained = self.larger.drained_in(self.elapsed);
        self.level_at_last_write.saturating_sub(drained)
    }

    /// The level as the reader sees it.
    pub(super) fn visible_level(&self) -> Parts {
        if self.elapsed < self.excess_visible_for {
            return self.full_level();
        }
        let without_excess = self.level_at_last_write.min(self.smaller_capacity());
        let since_excess_ended = self.elapsed.saturating_sub(self.excess_visible_for);
        without_excess.saturating_sub(self.smaller.drained_in(since_excess_ended))
    }

    /// Whether the reader sees less than the bucket holds.
    pub(super) fn hides_part_of_level(&self) -> bool {
        self.visible_level() < self.full_level()
    }

    /// The time until the reader sees a level of at most `target`.
    pub(super) fn wait_until_level(&self, target: Parts) -> Nanos {
        let (level, smaller_capacity) = (self.visible_level(), self.smaller_capacity());
        let excess = level.saturating_sub(smaller_capacity.max(target));
        let rest = level.min(smaller_capacity).saturating_sub(target);
        let excess_hidden_in = self.excess_visible_for.saturating_sub(self.elapsed);
        let wait_for_excess = self.larger.time_to_drain(excess).min(excess_hidden_in);
        wait_for_excess.saturating_add(self.smaller.time_to_drain(rest))
    }

    fn smaller_capacity(&self) -> Parts {
        self.smaller.to_parts(self.smaller.capacity)
    }
}

/// How long ago the last write must have been for `reader` to see `level`, while the excess is hidden.
///
/// The answer is one window, plus the time to drain from the reader's capacity to `level`. One window drains `limit`
/// units, so this equals the time to drain from `capacity + limit` to `level`.
pub(super) fn write_age_that_shows(reader: &BucketParams, level: Parts) -> Nanos {
    let level_at_write = reader.to_parts(reader.capacity.saturating_add(reader.limit));
    reader.time_to_drain(level_at_write.saturating_sub(level))
}
