//! Computes the *level* (used capacity) that a caller sees in its bucket after it has switched tiers.
//!
//! A *tier* is the capacity and drain rate of a plan. Say `pro` holds 600 units and drains 10 a second, and `free`
//! holds 60 and drains 1 a second. A caller fills `pro` and moves to `free`, keeping its bucket. Cutting the level to
//! 60 would let the caller switch back and regain 540. Draining all 600 at `free`'s rate would take ten minutes.
//!
//! So the level drains in two steps. The *excess*, the part above the smaller capacity, drains at the larger rate: 540
//! units in 54 s. The rest then drains at the smaller rate: 60 units in 60 s. A move from `free` to `pro` drains in the
//! same way until the next write, so that time spent on `free` is not credited at `pro`'s rate.
//!
//! A large excess could still block `free` for long. So `free` sees the excess for at most one window, here 60 s. After
//! that the excess is *hidden*: it still counts if the caller returns to `pro`, but `free` goes on to the second step.
//! If `pro` holds 6,000 units, at the same rate, and was full:
//!
//! | Time since the last write | Full level, for a return to `pro` | Visible level, for `free` |
//! | --- | --- | --- |
//! | 30 s | 5,700 | 5,700 |
//! | 60 s | 5,400 | 60 |
//! | 70 s | 5,300 | 50 |

use super::{
    BucketParams, layout,
    params::{Parts, Tier},
};
use crate::{algorithm::CounterRef, units::Nanos};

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
    /// `None` unless the caller has switched to its `current` tier since the last write to `counter`, `elapsed` ago.
    #[inline]
    pub(super) fn detect(
        current: &BucketParams,
        counter: CounterRef<'_>,
        level_at_last_write: Parts,
        elapsed: Nanos,
    ) -> Option<Self> {
        let mut last = layout::tier_of(counter.words);
        // The *ceiling* is a configured bound on the capacities of all tiers. If an operator edits the only capacity
        // from 100 to 50, the ceiling falls to 50 too. This clamp keeps that edit from looking like a switch.
        last.capacity = last.capacity.min(current.ceiling);
        if !has_switched(current, last, counter.last_ceiling()) {
            return None;
        }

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
        if current.capacity < last.capacity {
            // Hide the excess after one window. If late charges have overfilled even the larger capacity, that window
            // begins only when the level is back at the larger capacity.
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

/// Whether the caller has switched tiers, as opposed to an operator having edited the `last` tier. A tier's `limit` is
/// its drain rate, in units per window.
#[inline]
const fn has_switched(current: &BucketParams, last: Tier, last_ceiling: u64) -> bool {
    let is_new_bucket = last.limit == 0;
    if is_new_bucket {
        return false;
    }
    if current.capacity < last.capacity {
        return true;
    }
    // Only an edit changes the ceiling.
    if current.ceiling != last_ceiling {
        return false;
    }
    // A capacity reaches the ceiling only if all tiers of that size have the same rate; see `Rule::ceiling`. The
    // caller's capacity has not fallen, so a new rate must come from an edit.
    if last.capacity >= current.ceiling {
        return false;
    }
    current.limit != last.limit
}
