//! Reads a bucket for one *tier* (a limit and capacity), the *reader*, after another tier has charged it.
//!
//! A caller must not regain quota by switching tiers. So the *excess*, the part of the level (used capacity) above the
//! smaller capacity, drains at the larger rate, and the rest at the smaller rate. Say `pro` allows 600 a minute and
//! `free` 60. A caller uses all 600 and moves to `free`: the excess of 540 drains in 54 s, and the last 60 take a
//! minute. If the caller charges as `free` and returns to `pro`, that usage still drains at 60 a minute until the next
//! charge.
//!
//! With a burst of 6,000, `pro` would leave an excess that blocks `free` for ten minutes. So after a downgrade, the
//! reader sees the excess for at most one window. It is then *paced*: it sees less than the bucket holds.
//!
//! | Time since the last write | Full level | What `free` sees |
//! | --- | --- | --- |
//! | 30 s | 5,700 | 5,700 |
//! | 60 s | 5,400 | 60 |
//! | 70 s | 5,300 | 50 |
//!
//! If `free` charges 4 at 70 s, it must see 54. So the write is dated 66 s back ([`age_of_paced_write`]). It adds to
//! the full level and keeps the parameters of `pro`, which thus regains nothing either.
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
    /// `None` if the tiers are the same, or if the limit itself was edited. An edit changes the *ceiling* (the largest
    /// capacity of all tiers), or the rate of a bucket whose capacity is its ceiling.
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
        last.capacity = last.capacity.min(reader.ceiling);
        let difference = Difference::between(reader, last, counter.recorded_capacity)?;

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
                // Debt, a level above both capacities, must drain before the one window begins.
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

    pub(super) fn is_paced(&self) -> bool {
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

/// How long ago the last write must have been for a paced `reader` to see `level`.
///
/// Such a reader sees its full capacity one window after the write. That is as if the write had left its capacity plus
/// one window's drain.
pub(super) fn age_of_paced_write(reader: &BucketParams, level: Parts) -> Nanos {
    let level_at_write = reader.to_parts(reader.capacity.saturating_add(reader.limit));
    reader.time_to_drain(level_at_write.saturating_sub(level))
}
