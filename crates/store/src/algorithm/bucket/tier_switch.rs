//! Computes the level that a caller sees in its bucket after it has switched tiers.
//!
//! Each tier has a capacity and a drain rate (`limit` units per window). A caller keeps its bucket when it switches.
//! Cutting the level to a smaller capacity would let the caller switch back and regain the difference. Draining all of
//! it at the smaller rate would block the caller for long. So until the next write, and whichever way the caller has
//! switched, the level drains in two steps:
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
//! # What a switch can regain
//!
//! If one tier has at least the rate and the capacity of the other, the larger tier alone would admit every check that
//! any sequence of the two admits. A charge under another tier never lowers the level that the cell's own tier sees,
//! apart from debt.
//!
//! Time on the larger tier does drain the bucket at that tier's rate, also for a caller that then returns. Say that a
//! caller fills `free`, and is charged one unit as `pro` at once and another 2 s later. Its level is then 2, so back on
//! `free` it has 18 units, where staying would have given it 2. The reason is that a caller who has upgraded for good
//! makes the same two charges, and must get the rate of `pro`. Only a level for each tier could tell the two apart.
//!
//! # While an excess is hidden
//!
//! The smaller tier derives its level from the time of the last charge, which only moves forwards. Therefore:
//!
//! - Its refunds and rollbacks lower only the full level, and it owes at most one window of what it settles above an
//!   estimate.
//! - A change of owner restarts its wait, and checks with several limits may then wait until the excess has drained.
//! - A refund of the larger tier's charge can also remove up to one burst of the smaller tier's.

use tollgate_limit::{Nanos, bucket_ceiling};

use super::{
    BucketParams, layout,
    params::{Parts, Tier},
};
use crate::algorithm::CounterRef;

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
