//! Computes one *level* (used capacity) for a bucket that several *writers* (nodes) charge.
//!
//! Each writer's level is only an *estimate*, because it misses the charges and refunds that have not reached that
//! writer. The estimates cannot be summed, because they include many of the same charges. Instead, each estimate is
//! corrected by what it misses, which gives an upper bound on the true level. The smallest bound is the result:
//!
//! | Writer | Level | Misses | Upper bound |
//! | --- | --- | --- | --- |
//! | A | 11 | 4 units that B charged | 11 + 4 = 15 |
//! | B | 9 | 7 units that A charged | 9 + 7 = 16 |
//!
//! To show what it misses, each estimate comes with the *progress* of every writer: the running totals of that writer's
//! charges and refunds that the level includes. A [`VersionVector`] holds one progress per writer.
//!
//! A reset of the key *deletes* the writers so far. An estimate that was made before the reset still lists their
//! progress. That progress is ignored, or the merge would add their charges again.

use std::{cmp::Reverse, iter};

use smallvec::SmallVec;

use super::{
    encoding::{BucketState, decode_other_writers},
    progress::{VersionVector, WriterProgress},
};
use crate::{
    algorithm::bucket::{layout, params::Parts},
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

    pub(super) fn others_without_deleted(
        &self,
        deleted: &[u64],
    ) -> impl Iterator<Item = WriterProgress> {
        let others = self.others.iter().copied();
        others.filter(|other| !deleted.contains(&other.writer))
    }
}

/// The newest progress of each writer other than `local`, given the `estimates` of such writers. It may come from a
/// writer's own estimate (first-hand), or from another writer's (second-hand).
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
pub(super) struct Missing {
    charged: Parts,
    /// How much of `charged` can still be in the bucket. The rest has drained or was refunded.
    pub(super) remaining: Parts,
    refunded: Parts,
}

/// All estimates of one bucket.
pub(super) struct Estimates<'a> {
    highest_first: SmallVec<[Estimate; 2]>,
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
        let bounds = estimates.map(|it| self.upper_bound(it));
        // Every level may still hold a deleted writer's charges. So add one more bound: that of an empty bucket, which
        // misses all charges of the other writers.
        let has_deleted = !self.deleted.is_empty();
        let from_empty = has_deleted.then(|| self.missing_from(VersionVector::default()).remaining);
        bounds.chain(from_empty).min().unwrap_or(Parts::ZERO)
    }

    /// The estimate's level, minus the refunds that it misses, plus what remains of the charges that it misses.
    fn upper_bound(&self, estimate: &Estimate) -> Parts {
        let missing = self.missing_from(estimate.included());
        // Say A's level is 11. A misses that B charged 4 and refunded 5, and at most 1 of the 4 remains. The other 3
        // are gone, perhaps by that refund. So only 5 - 3 = 2 were surely refunded from A's 11, and the bound is 9 + 1.
        let gone = missing.charged.saturating_sub(missing.remaining);
        let refunded_from_level = missing.refunded.saturating_sub(gone);
        let level = estimate.level.saturating_sub(refunded_from_level);
        level.saturating_add(missing.remaining)
    }

    /// Adds up the charges and refunds that the estimates report beyond the progress that is already `counted`.
    pub(super) fn missing_from(&self, mut counted: VersionVector) -> Missing {
        let mut missing = Missing::default();
        let mut refund_count = 0_u128;
        // Each charge is counted once, with the first estimate that reports it.
        for estimate in &self.highest_first {
            let new = counted.merge_and_measure(self.reported_by(estimate));
            let charged = Parts::from_units(new.charged, self.window);
            // If B reports 4 new units but has a level of 1, at most 1 of them remains. Taking the highest level first
            // makes this cut as small as possible, which is the safe side for an upper bound.
            let remaining = charged.min(estimate.level);
            missing.charged = missing.charged.saturating_add(charged);
            missing.remaining = missing.remaining.saturating_add(remaining);
            refund_count = refund_count.saturating_add(new.refunded.into());
        }
        missing.refunded = layout::refund_count_to_parts(refund_count, self.window);
        missing
    }

    /// The charges of [`Self::missing_from`] in whole units, whether or not they remain in the bucket.
    pub(super) fn units_missing_from(&self, mut counted: VersionVector) -> u64 {
        let estimates = self.highest_first.iter();
        let reports = estimates.flat_map(|estimate| self.reported_by(estimate));
        counted.merge_and_measure(reports).charged
    }

    /// The progress in `estimate` that counts. Its own always does, because deleted buckets are not passed in.
    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterProgress> {
        iter::once(estimate.own).chain(estimate.others_without_deleted(self.deleted))
    }
}
