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
        Self::with_max_limit(source, now, u64::MAX)
    }

    /// Like [`Self::at`], but drains no more than `max_limit` units per window.
    pub(super) fn with_max_limit(source: SeriesRef<'_>, now: Nanos, max_limit: u64) -> Self {
        let bucket = BucketState::decode(source.words);
        let elapsed = now.saturating_sub(source.local_latest(now));
        Self {
            level: bucket.level_after(elapsed, bucket.limit.min(max_limit)),
            own: bucket.totals_of(source.writer),
            others: encoding::other_writers(source.words).collect(),
        }
    }

    pub(super) fn included(&self) -> IncludedTotals {
        let mut included = IncludedTotals::default();
        included.include_all(self.others.iter().copied().chain([self.own]));
        included
    }

    /// [`Self::others`] without the `deleted` writers, whose totals here may date from before their deletion.
    pub(super) fn others_except(&self, deleted: &[u64]) -> impl Iterator<Item = WriterTotals> {
        let others = self.others.iter().copied();
        others.filter(|totals| !deleted.contains(&totals.writer))
    }
}

/// All estimates of one bucket.
pub(super) struct Estimates<'a> {
    /// A missing charge is capped by the level of the first estimate that reports it. The highest
    /// level comes first, so that the cap errs on the high side.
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
    pub(super) fn upper_bound(&self, level: u128, mut included: IncludedTotals) -> u128 {
        let to_parts = |units: u64| parts_per_unit(self.window).saturating_mul(u128::from(units));
        let (mut charged, mut undrained, mut scaled_refunds) = (0_u128, 0_u128, 0_u128);
        for estimate in &self.highest_first {
            let missing = included.include_all(self.reported_by(estimate));
            charged = charged.saturating_add(to_parts(missing.charged));
            // No more of these charges can remain than the level of the estimate that reports them.
            undrained = undrained.saturating_add(to_parts(missing.charged).min(estimate.level));
            scaled_refunds = scaled_refunds.saturating_add(to_parts(missing.refunded));
        }
        let refunded = scaled_refunds.checked_div(REFUND_SCALE.into()).unwrap_or(0);
        // The first bound ignores that the missing charges drain, and the second ignores the missing refunds.
        let without_drain = level.saturating_add(charged).saturating_sub(refunded);
        let without_refunds = level.saturating_add(undrained);
        // A refund may be of a charge that `level` no longer holds, and must not cancel the undrained charges instead.
        without_drain.max(undrained).min(without_refunds)
    }

    /// The charged units, drained or not, that the estimates report and that are missing from `included`.
    pub(super) fn missing_units(&self, mut included: IncludedTotals) -> u64 {
        let estimates = self.highest_first.iter();
        let reported = estimates.flat_map(|estimate| self.reported_by(estimate));
        included.include_all(reported).charged
    }

    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterTotals> {
        std::iter::once(estimate.own).chain(estimate.others_except(self.deleted))
    }
}
