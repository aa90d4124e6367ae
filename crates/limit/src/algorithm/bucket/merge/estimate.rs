//! Computes one *level* (used capacity) for a bucket that several *writers* (nodes) charge.
//!
//! Each writer's level is only an *estimate*, because it misses the charges and refunds that have not reached that
//! writer. The estimates cannot be summed, because they include many of the same charges. Instead, each is corrected by
//! what it misses, which gives an upper bound on the true level. The smallest bound is the result.
//!
//! | Writer | Level | Misses | Upper bound |
//! | --- | --- | --- | --- |
//! | A | 11 | 4 units that B charged | 11 + 4 = 15 |
//! | B | 9 | 7 units that A charged | 9 + 7 = 16 |
//!
//! The merged level is 15. If B's level were 1, at least 3 of its 4 units would have drained, giving 11 + 1 = 12.
//! If instead B had also refunded 2 units that A has not seen, A's bound would be 11 + 4 - 2 = 13.

use smallvec::SmallVec;

use super::{
    encoding::{self, BucketState},
    totals::{IncludedTotals, WriterTotals},
};
use crate::{
    algorithm::bucket::{REFUND_SCALE, parts_per_unit},
    series::SeriesRef,
    units::{Nanos, Window},
};

/// One writer's level, with the running totals of charges and refunds that show what the level includes.
#[derive(Clone, Debug)]
pub(super) struct Estimate {
    /// In parts, the fractions of a unit defined by [`parts_per_unit`].
    pub(super) level: u128,
    /// The writer's own totals.
    pub(super) own: WriterTotals,
    /// The other writers' totals, as far as this writer has received them.
    pub(super) others: SmallVec<[WriterTotals; 2]>,
}

impl Estimate {
    /// Decodes a writer's replicated bucket, and drains it until `now` at the limit stored in it.
    pub(super) fn at(source: SeriesRef<'_>, now: Nanos) -> Self {
        Self::with_rate_cap(source, now, u64::MAX)
    }

    /// Like [`Self::at`], but drains no more than `rate_cap` units per window.
    pub(super) fn with_rate_cap(source: SeriesRef<'_>, now: Nanos, rate_cap: u64) -> Self {
        let bucket = BucketState::decode(source.words);
        let elapsed = now.saturating_sub(source.local_updated_at(now));
        Self {
            level: bucket.level_after(elapsed, bucket.limit.min(rate_cap)),
            own: bucket.totals_of(source.writer),
            others: encoding::other_writers(source.words).collect(),
        }
    }

    /// The running totals of every writer that this level includes.
    pub(super) fn included(&self) -> IncludedTotals {
        let mut included = IncludedTotals::default();
        included.include_missing(self.others.iter().copied().chain([self.own]));
        included
    }

    /// [`Self::others`] without the `deleted` writers. This estimate may predate a reset, and would otherwise report
    /// the deleted charges as missing, which would bring them back.
    pub(super) fn others_except(&self, deleted: &[u64]) -> impl Iterator<Item = WriterTotals> {
        let others = self.others.iter().copied();
        others.filter(|totals| !deleted.contains(&totals.writer))
    }
}

/// What a level misses, in parts.
struct MissingParts {
    charged: u128,
    /// The most of `charged` that can still be in the bucket.
    undrained: u128,
    refunded: u128,
}

/// All estimates of one bucket.
pub(super) struct Estimates<'a> {
    /// Sorted by level.
    highest_first: SmallVec<[Estimate; 2]>,
    /// The writers whose counts have been deleted, for example by a reset of the key.
    deleted: &'a [u64],
    window: Window,
}

impl<'a> Estimates<'a> {
    pub(super) fn new(
        window: Window,
        estimates: impl Iterator<Item = Estimate>,
        deleted: &'a [u64],
    ) -> Self {
        let mut highest_first: SmallVec<[Estimate; 2]> = estimates.collect();
        highest_first.sort_by_key(|it| (std::cmp::Reverse(it.level), it.own.writer));
        Self {
            highest_first,
            deleted,
            window,
        }
    }

    /// The smallest of the estimates' upper bounds.
    pub(super) fn merged_level(&self) -> u128 {
        let estimates = self.highest_first.iter();
        let bounds = estimates.map(|it| self.upper_bound(it.level, it.included()));
        // Every level may still hold a deleted writer's charges. A bound that starts from an empty bucket does not.
        let has_deleted = !self.deleted.is_empty();
        let from_empty = has_deleted.then(|| self.upper_bound(0, IncludedTotals::default()));
        bounds.chain(from_empty).min().unwrap_or(0)
    }

    /// Corrects `level` by the charges and refunds that the estimates report and that are missing from `included`.
    ///
    /// The result is the smaller of two bounds:
    /// - `level + undrained`, which ignores the missing refunds;
    /// - `level + charged - refunded`, which ignores that the missing charges drain. It is at least `undrained`,
    ///   because a refund may be of a charge that has drained from `level`. Say `level` is 0, and B has refunded 3 of
    ///   such a charge and then charged 4. All 4 may remain, not 0 + 4 - 3.
    pub(super) fn upper_bound(&self, level: u128, included: IncludedTotals) -> u128 {
        let MissingParts {
            charged,
            undrained,
            refunded,
        } = self.missing_parts(included);
        let ignoring_refunds = level.saturating_add(undrained);
        let ignoring_drain = level.saturating_add(charged).saturating_sub(refunded);
        ignoring_refunds.min(ignoring_drain.max(undrained))
    }

    fn missing_parts(&self, mut included: IncludedTotals) -> MissingParts {
        let to_parts = |units: u64| parts_per_unit(self.window).saturating_mul(u128::from(units));
        let (mut charged, mut undrained, mut scaled_refunds) = (0_u128, 0_u128, 0_u128);
        // No more of a charge can remain than the level of an estimate that includes it. Each charge is counted for the
        // first such estimate. The highest level comes first, so that this cap errs on the high side.
        for estimate in &self.highest_first {
            let missing = included.include_missing(self.reported_by(estimate));
            charged = charged.saturating_add(to_parts(missing.charged));
            undrained = undrained.saturating_add(to_parts(missing.charged).min(estimate.level));
            scaled_refunds = scaled_refunds.saturating_add(to_parts(missing.refunded));
        }
        MissingParts {
            charged,
            undrained,
            // A refund can be a fraction of a unit, so the running totals count refunds in `1 / REFUND_SCALE` units.
            refunded: scaled_refunds.checked_div(REFUND_SCALE.into()).unwrap_or(0),
        }
    }

    /// The charged units, drained or not, that the estimates report and that are missing from `included`.
    pub(super) fn missing_units(&self, mut included: IncludedTotals) -> u64 {
        let estimates = self.highest_first.iter();
        let reported = estimates.flat_map(|estimate| self.reported_by(estimate));
        included.include_missing(reported).charged
    }

    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterTotals> {
        std::iter::once(estimate.own).chain(estimate.others_except(self.deleted))
    }
}
