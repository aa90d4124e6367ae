//! Reads a bucket for one *tier* (a limit and capacity), the *reader*, after another tier has charged it.
//!
//! A caller must not regain quota by switching tiers. So the *excess*, the part of the *level* (used capacity) above
//! the smaller capacity, drains at the larger rate, and the rest at the smaller rate. Say `pro` allows 600 a minute and
//! `free` 60. A caller uses all 600 and moves to `free`: the excess of 540 drains in 54 s, and the last 60 take a
//! minute. If the caller charges as `free` and returns to `pro`, that usage still drains at 60 a minute until the next
//! charge.
//!
//! With a burst of 6,000, `pro` would leave an excess that blocks `free` for ten minutes. So a tier with a smaller
//! capacity ignores the excess from one window after the last charge. *Debt* (a level above both capacities) postpones
//! that by the time that it needs to drain.
//!
//! The smaller tier then sees less than the bucket holds, and is *paced*: its level follows from the time since the
//! last write alone. Its charges add to the whole level, keep the larger tier's parameters, and advance the time of the
//! last write only by what they cost at the smaller rate. The larger tier thus regains nothing either.
//!
//! See also `docs/decisions/0006-algorithms-in-cells.md`.

use super::{BucketParams, capacity_of, limit_of};
use crate::units::Nanos;

/// A bucket between two tiers, in either direction, at one instant.
#[derive(Clone, Copy, Debug)]
pub(super) struct TierSwitch {
    /// The smaller limit and the smaller capacity, which may belong to different tiers.
    smaller: BucketParams,
    larger: BucketParams,
    /// The level at the last charge, in parts.
    stored: u128,
    /// The time since the last charge.
    elapsed: Nanos,
    /// How long after the last charge the reader sees an excess.
    excess_lasts: Nanos,
}

impl TierSwitch {
    /// `None` if the reader's tier made the last charge, or if the limit itself was edited. An edit changes the ceiling,
    /// or the rate of a bucket whose capacity is its ceiling.
    #[inline]
    pub(super) fn of(
        reader: &BucketParams,
        words: &[u64],
        stored_ceiling: u64,
        (stored, elapsed): (u128, Nanos),
    ) -> Option<Self> {
        // The tier that made the last charge. A new bucket has a limit of 0.
        let (limit, capacity) = (limit_of(words), capacity_of(words).min(reader.ceiling));
        let is_downgrade = reader.capacity < capacity;
        // A capacity below an unchanged ceiling shows that the other rate is another tier's, and not an edit.
        let has_other_rate =
            reader.limit != limit && reader.ceiling == stored_ceiling && capacity < reader.ceiling;
        if limit == 0 || !(is_downgrade || has_other_rate) {
            return None;
        }
        let [smaller, larger] = [u64::min, u64::max].map(|pick| BucketParams {
            limit: pick(limit, reader.limit),
            capacity: pick(capacity, reader.capacity),
            ..*reader
        });
        let time_above =
            |units| larger.time_to_drain(stored.saturating_sub(larger.units_to_parts(units)));
        let mut excess_lasts = time_above(smaller.capacity);
        if is_downgrade {
            let for_debt = time_above(larger.capacity);
            excess_lasts = excess_lasts.min(for_debt.saturating_add(reader.window.span()));
        }
        Some(Self {
            smaller,
            larger,
            stored,
            elapsed,
            excess_lasts,
        })
    }

    /// The level that the reader sees, in parts.
    pub(super) fn level(&self) -> u128 {
        if self.elapsed < self.excess_lasts {
            return self.level_at_larger_rate();
        }
        let drained = (self.smaller).drained(self.elapsed.saturating_sub(self.excess_lasts));
        self.stored
            .min(self.smaller_capacity())
            .saturating_sub(drained)
    }

    /// If the reader is paced: the larger tier's parameters, and its level in parts.
    pub(super) fn unseen_level(&self) -> Option<(BucketParams, u128)> {
        let level = self.level_at_larger_rate();
        (level > self.level()).then_some((self.larger, level))
    }

    /// The time until the reader sees at most `parts`.
    pub(super) fn wait_until(&self, parts: u128) -> Nanos {
        let (level, smaller_capacity) = (self.level(), self.smaller_capacity());
        let excess = (self.larger).time_to_drain(level.saturating_sub(smaller_capacity.max(parts)));
        let rest = (self.smaller).time_to_drain(level.min(smaller_capacity).saturating_sub(parts));
        let excess_left = self.excess_lasts.saturating_sub(self.elapsed);
        excess.min(excess_left).saturating_add(rest)
    }

    fn level_at_larger_rate(&self) -> u128 {
        let drained = self.larger.drained(self.elapsed);
        self.stored.saturating_sub(drained)
    }

    /// In parts, the fractions of a unit in which levels are measured.
    fn smaller_capacity(&self) -> u128 {
        self.smaller.units_to_parts(self.smaller.capacity)
    }
}
