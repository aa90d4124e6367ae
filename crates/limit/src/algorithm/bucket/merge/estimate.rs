//! Computes one *level* (used capacity) for a bucket that several *writers* (nodes) charge.
//!
//! Each writer's level is only an *estimate*, because it misses the charges and refunds that have not reached that
//! writer. The estimates cannot be summed, because they include many of the same charges. Instead, each estimate is
//! corrected by what it misses, which gives an upper bound on the true level. The smallest bound is the result.
//!
//! | Writer | Level | Misses | Upper bound |
//! | --- | --- | --- | --- |
//! | A | 11 | 4 units that B charged | 11 + 4 = 15 |
//! | B | 9 | 7 units that A charged | 9 + 7 = 16 |
//!
//! The merged level is 15. Two things can lower a bound, shown here for A's:
//!
//! - Missed charges may have drained. If B's level were 1, at most 1 of its 4 units could be left, giving 11 + 1.
//! - Refunds can be missed too. If B had refunded 2 units that A has not seen, A's bound would be 11 + 4 - 2.
//!
//! To show what it misses, each estimate comes with the *progress* of every writer: the running totals of that writer's
//! charges and refunds that the level includes. A [`VersionVector`] holds one progress per writer.
//!
//! Progress counts units. Levels are in [`Parts`]: a unit has as many parts as the window has nanoseconds.

use std::{cmp::Reverse, iter};

use smallvec::SmallVec;

use super::{
    encoding::{BucketState, decode_other_writers},
    progress::{VersionVector, WriterProgress},
};
use crate::{
    algorithm::bucket::{layout::REFUND_SCALE, params::Parts},
    series::SeriesRef,
    units::{Nanos, Window},
};

/// One writer's level, with the progress that the level includes.
#[derive(Clone, Debug)]
pub(super) struct Estimate {
    pub(super) level: Parts,
    pub(super) own: WriterProgress,
    /// The other writers' progress, as far as this writer has received it.
    pub(super) others: SmallVec<[WriterProgress; 2]>,
}

impl Estimate {
    /// Decodes a writer's replicated bucket, and drains it until `now` at the limit stored in it.
    pub(super) fn new(series: SeriesRef<'_>, now: Nanos) -> Self {
        Self::with_rate_cap(series, now, None)
    }

    /// Like [`Self::new`], but drains no more than `rate_cap` units per window. A caller passes a cap if the limit may
    /// have been lowered since the series was written.
    pub(super) fn with_rate_cap(series: SeriesRef<'_>, now: Nanos, rate_cap: Option<u64>) -> Self {
        let bucket = BucketState::decode(series.words);
        let elapsed = now.saturating_sub(series.local_updated_at(now));
        Self {
            level: bucket.level_after(elapsed, bucket.capped_limit(rate_cap)),
            own: WriterProgress::new(series.writer, bucket.progress),
            others: decode_other_writers(series.words).collect(),
        }
    }

    /// The progress of every writer that this level includes.
    pub(super) fn included(&self) -> VersionVector {
        let mut included = VersionVector::default();
        included.merge(self.others.iter().copied().chain([self.own]));
        included
    }

    /// [`Self::others`] without the `deleted` writers. This estimate may predate a reset, and would otherwise report
    /// the deleted charges as missing, which would bring them back.
    pub(super) fn others_without_deleted(
        &self,
        deleted: &[u64],
    ) -> impl Iterator<Item = WriterProgress> {
        let others = self.others.iter().copied();
        others.filter(|other| !deleted.contains(&other.writer))
    }
}

/// The newest progress of each writer other than `local`. It may come from that writer's own estimate (first-hand), or
/// from another writer's (second-hand).
pub(super) fn foreign_progress(
    estimates: &[Estimate],
    local: u64,
    deleted: &[u64],
) -> VersionVector {
    let first_hand = estimates.iter().map(|it| it.own);
    let second_hand = estimates
        .iter()
        .flat_map(|it| it.others_without_deleted(deleted));
    let mut newest = VersionVector::default();
    newest.merge(first_hand.chain(second_hand.filter(|it| it.writer != local)));
    newest
}

/// The charges and refunds that a level does not include.
#[derive(Default)]
struct Missing {
    charged: Parts,
    /// The most of `charged` that can still be in the bucket.
    undrained: Parts,
    refunded: Parts,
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
        highest_first.sort_by_key(|it| (Reverse(it.level), it.own.writer));
        Self {
            highest_first,
            deleted,
            window,
        }
    }

    /// The smallest of the estimates' upper bounds.
    pub(super) fn merged_level(&self) -> Parts {
        let estimates = self.highest_first.iter();
        let bounds = estimates.map(|it| self.upper_bound(it.level, it.included()));
        // Every level may still hold a deleted writer's charges. So add one more bound, which starts from an empty
        // bucket and counts only the charges of the remaining writers.
        let has_deleted = !self.deleted.is_empty();
        let from_empty = has_deleted.then(|| self.max_left_of_missing(VersionVector::default()));
        bounds.chain(from_empty).min().unwrap_or(Parts::ZERO)
    }

    /// The most that can still be in the bucket of the charges that `included` misses.
    pub(super) fn max_left_of_missing(&self, included: VersionVector) -> Parts {
        self.upper_bound(Parts::ZERO, included)
    }

    /// The charged units that `included` misses, whether or not they have drained.
    pub(super) fn missing_units(&self, mut included: VersionVector) -> u64 {
        let estimates = self.highest_first.iter();
        let reports = estimates.flat_map(|estimate| self.reported_by(estimate));
        included.merge_and_measure(reports).charged
    }

    /// Corrects `level`, which includes the progress in `included`, by the charges and refunds that it misses.
    ///
    /// The result is the smaller of two bounds:
    /// - `level + undrained`, which ignores the missing refunds.
    /// - `level + charged - refunded`, which ignores that the missing charges drain.
    ///
    /// The second bound can subtract too much, because a refunded charge may already have drained from `level`. Say
    /// `level` has drained to 0. B refunds an old charge of 3, and then charges 4. The formula gives 0 + 4 - 3 = 1, but
    /// all 4 may remain. So the second bound is raised to at least `undrained`.
    fn upper_bound(&self, level: Parts, included: VersionVector) -> Parts {
        let Missing {
            charged,
            undrained,
            refunded,
        } = self.missing_from(included);
        let ignoring_refunds = level.saturating_add(undrained);
        let ignoring_drain = level.saturating_add(charged).saturating_sub(refunded);
        ignoring_refunds.min(ignoring_drain.max(undrained))
    }

    /// Adds up the charges and refunds that the estimates report and `included` misses.
    fn missing_from(&self, mut included: VersionVector) -> Missing {
        let mut missing = Missing::default();
        // A refund can be a fraction of a unit, so progress counts refunds multiplied by `REFUND_SCALE`.
        let mut scaled_refunds = 0_u128;
        // An estimate's level holds all that is left of the charges that it reports. So that level caps how much of
        // them can be undrained. If several estimates report a charge, their caps differ. To be cautious, the charge is
        // counted with the highest of them, which comes first.
        for estimate in &self.highest_first {
            // This also adds the reports to `included`, so that later estimates do not count the same charges again.
            let missed = included.merge_and_measure(self.reported_by(estimate));
            let charged = Parts::from_units(missed.charged, self.window);
            let Parts(scaled_refund) = Parts::from_units(missed.refunded, self.window);
            missing.charged = missing.charged.saturating_add(charged);
            missing.undrained = missing
                .undrained
                .saturating_add(charged.min(estimate.level));
            scaled_refunds = scaled_refunds.saturating_add(scaled_refund);
        }
        missing.refunded = Parts(scaled_refunds / REFUND_SCALE);
        missing
    }

    /// All progress in `estimate`, except what it has heard of deleted writers.
    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterProgress> {
        iter::once(estimate.own).chain(estimate.others_without_deleted(self.deleted))
    }
}
