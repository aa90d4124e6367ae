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

/// One writer's level, with the *progress* that it includes: how much each writer had charged and refunded.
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

    /// Like [`Self::new`], but drains no more than `rate_cap` units per window.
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
    pub(super) fn others_except(&self, deleted: &[u64]) -> impl Iterator<Item = WriterProgress> {
        let others = self.others.iter().copied();
        others.filter(|other| !deleted.contains(&other.writer))
    }
}

/// The newest progress of each writer but `local` that `estimates` report, whether first-hand or second-hand.
pub(super) fn foreign_progress(
    estimates: &[Estimate],
    local: u64,
    deleted: &[u64],
) -> VersionVector {
    let first_hand = estimates.iter().map(|it| it.own);
    let second_hand = estimates.iter().flat_map(|it| it.others_except(deleted));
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
        // Every level may still hold a deleted writer's charges. A bound that starts from an empty bucket does not.
        let has_deleted = !self.deleted.is_empty();
        let from_empty = has_deleted.then(|| self.bound_from_empty(VersionVector::default()));
        bounds.chain(from_empty).min().unwrap_or(Parts::ZERO)
    }

    /// The most that the charges beyond `known` can leave in a bucket that is otherwise empty.
    pub(super) fn bound_from_empty(&self, known: VersionVector) -> Parts {
        self.upper_bound(Parts::ZERO, known)
    }

    /// The charged units, drained or not, that the estimates report beyond `known`.
    pub(super) fn missing_units(&self, mut known: VersionVector) -> u64 {
        let estimates = self.highest_first.iter();
        let reports = estimates.flat_map(|estimate| self.reported_by(estimate));
        known.merge_and_measure(reports).charged
    }

    /// Corrects `level` by the charges and refunds that the estimates report beyond what it has `included`.
    ///
    /// The result is the smaller of two bounds:
    /// - `level + undrained`, which ignores the missing refunds;
    /// - `level + charged - refunded`, which ignores that the missing charges drain. It is at least `undrained`,
    ///   because a refund may be of a charge that has drained from `level`. Say `level` is 0, and B has refunded 3 of
    ///   such a charge and then charged 4. All 4 may remain, not 0 + 4 - 3.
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

    fn missing_from(&self, mut known: VersionVector) -> Missing {
        let mut missing = Missing::default();
        // A refund can be a fraction of a unit, so progress counts refunds multiplied by `REFUND_SCALE`.
        let mut scaled_refunds = Parts::ZERO;
        // No more of a charge can remain than the level of an estimate that includes it. Each charge is counted for the
        // first such estimate. The highest level comes first, so that this cap errs on the high side.
        for estimate in &self.highest_first {
            let growth = known.merge_and_measure(self.reported_by(estimate));
            let charged = Parts::from_units(growth.charged, self.window);
            let scaled_refund = Parts::from_units(growth.refunded, self.window);
            missing.charged = missing.charged.saturating_add(charged);
            missing.undrained = missing
                .undrained
                .saturating_add(charged.min(estimate.level));
            scaled_refunds = scaled_refunds.saturating_add(scaled_refund);
        }
        missing.refunded = Parts(scaled_refunds.0 / REFUND_SCALE);
        missing
    }

    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterProgress> {
        iter::once(estimate.own).chain(estimate.others_except(self.deleted))
    }
}
