//! Computes one level for a bucket that several writers charge.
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
//! The charges of a *deleted* writer no longer count, as after a reset of the key. Its own estimate is never passed in.
//! But other estimates may still list its progress, which is ignored, and their levels may still hold its charges.
//!
//! The size of a level's [`Parts`] depends on the bucket's window.

use std::{cmp::Reverse, iter};

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, Window,
    series::{SeriesRef, span::supersedes},
};

use super::{
    encoding::{BucketState, decode_other_writers},
    progress::{DisjointWriters, VersionVector, WriterProgress},
};
use crate::algorithm::bucket::{layout, params::Parts};
use crate::sabotage::{self, Sabotage};

/// One writer's level, with the progress that the level includes.
#[derive(Clone, Debug)]
pub(super) struct Estimate {
    pub(super) level: Parts,
    pub(super) own: WriterProgress,
    /// The other writers' progress, as far as this writer has received it.
    pub(super) others: SmallVec<WriterProgress, 2>,
}

impl Estimate {
    /// Decodes a series and drains it until `now` at the limit stored in it.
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
        others.filter(|other| {
            let deletes =
                |writer: &u64| *writer == other.writer || supersedes(*writer, other.writer);
            !deleted.iter().any(deletes)
        })
    }
}

/// Decodes `series`, and states their progress in terms of writers that share no unit, among them and `local`.
pub(super) fn decode_all<'a>(
    series: impl Iterator<Item = SeriesRef<'a>>,
    now: Nanos,
    local: WriterProgress,
) -> SmallVec<Estimate, 2> {
    let mut estimates: SmallVec<_, 2> = series.map(|it| Estimate::new(it, now)).collect();
    restate_all(&mut estimates, Some(local));
    estimates
}

fn restate_all(estimates: &mut [Estimate], local: Option<WriterProgress>) -> DisjointWriters {
    let first_hand = estimates.iter().map(|it| it.own).chain(local);
    let listed = estimates.iter().flat_map(|it| it.others.iter().copied());
    let writers = DisjointWriters::new(first_hand, listed);
    if sabotage::is(Sabotage::BucketCountsSumTwice) {
        return writers;
    }
    for estimate in estimates {
        let all = iter::once(estimate.own).chain(estimate.others.iter().copied());
        let restated = writers.restate(all);
        let mut restated = restated.iter();
        estimate.own = restated.next().unwrap_or(estimate.own);
        estimate.others = restated.collect();
    }
    writers
}

/// The newest progress of each writer other than `local`, whose own estimate must not be among the `estimates`. A
/// writer's progress may come from its own estimate (first-hand), or from another writer's (second-hand).
pub(super) fn remote_progress(
    estimates: &[Estimate],
    local: u64,
    deleted: &[u64],
) -> VersionVector {
    let first_hand = estimates.iter().map(|it| it.own);
    let second_hand = estimates
        .iter()
        .flat_map(|it| it.others_without_deleted(deleted));
    let mut newest = VersionVector::default();
    newest.merge(
        first_hand
            .chain(second_hand)
            .filter(|it| it.writer != local),
    );
    newest
}

/// The charges and refunds that a level does not include.
#[derive(Default)]
pub(super) struct Missing {
    charged: Parts,
    /// The most of `charged` that can still be in the bucket. The rest has drained or was refunded.
    pub(super) remaining: Parts,
    /// What is left of `remaining` if the level's own refunds, unknown to the other writers, have cancelled it.
    uncancelled: Parts,
    pub(super) refunded: Parts,
}

impl Missing {
    /// An upper bound on the true level, given the `level` that misses these charges and refunds.
    fn upper_bound(&self, level: Parts) -> Parts {
        let with_charges = level.saturating_add(self.charged);
        let corrected = with_charges.saturating_sub(self.refunded);
        // The charges add no more than what remains of them. If 1 of 4 missed units remains, a level of 6 becomes 7.
        let at_most = level.saturating_add(self.remaining);
        // A refund may cancel an older charge that has already drained from `level`. It must not erase the missed
        // charges instead.
        let at_least = self.uncancelled;
        corrected.min(at_most).max(at_least)
    }
}

/// All estimates of one bucket.
pub(super) struct Estimates<'a> {
    /// Sorted by level, which [`Self::missing_from`] relies on.
    highest_first: SmallVec<Estimate, 2>,
    writers: DisjointWriters,
    deleted: &'a [u64],
    window: Window,
}

impl<'a> Estimates<'a> {
    pub(super) fn new(
        window: Window,
        estimates: impl Iterator<Item = Estimate>,
        deleted: &'a [u64],
    ) -> Self {
        let mut highest_first: SmallVec<Estimate, 2> = estimates.collect();
        let writers = restate_all(&mut highest_first, None);
        highest_first.sort_by_key(|it| (Reverse(it.level), it.own.writer));
        Self {
            highest_first,
            writers,
            deleted,
            window,
        }
    }

    /// `listed`, in terms of these estimates.
    pub(super) fn restate(&self, listed: &VersionVector) -> VersionVector {
        self.writers.restate(listed.iter())
    }

    /// The smallest of the upper bounds on the true level.
    pub(super) fn merged_level(&self) -> Parts {
        let estimates = self.highest_first.iter();
        let bounds = estimates.map(|it| self.missing_from(it.included()).upper_bound(it.level));
        // If every level holds a deleted writer's charges, all those bounds are too high. An empty bucket holds none,
        // so it gives one more bound: what remains of all charges that still count.
        let has_deleted = !self.deleted.is_empty();
        let from_empty = has_deleted.then(|| self.missing_from(VersionVector::default()).remaining);
        bounds.chain(from_empty).min().unwrap_or(Parts::ZERO)
    }

    /// Adds up the charges and refunds that the estimates report beyond the progress that is already `counted`.
    ///
    /// An estimate's level includes all charges that it reports, so no more than that level can remain of them. If B
    /// reports 4 missing units and has a level of 1, at most 1 remains. A charge that several estimates report is
    /// counted once, with the highest of their levels, so that the result errs on the high side.
    pub(super) fn missing_from(&self, mut counted: VersionVector) -> Missing {
        let mut missing = Missing::default();
        let included = counted.clone();
        // Progress has its own scale for refunds. Converting only their sum avoids rounding each.
        let mut scaled_refunds = 0_u128;
        for estimate in &self.highest_first {
            let uncounted = counted.merge_and_measure(self.reported_by(estimate));
            scaled_refunds = scaled_refunds.saturating_add(uncounted.refunded.into());
            if uncounted.charged == 0 {
                continue;
            }
            let charged = Parts::from_units(uncounted.charged, self.window);
            let remaining = charged.min(estimate.level);
            missing.charged = missing.charged.saturating_add(charged);
            missing.remaining = missing.remaining.saturating_add(remaining);
            let unseen = estimate.included().merge_and_measure(included.iter());
            let unseen_refunds =
                layout::scaled_refunds_to_parts(unseen.refunded.into(), self.window);
            let uncancelled = charged.min(estimate.level.saturating_sub(unseen_refunds));
            missing.uncancelled = missing.uncancelled.saturating_add(uncancelled);
        }
        missing.refunded = layout::scaled_refunds_to_parts(scaled_refunds, self.window);
        missing
    }

    /// The charges of [`Self::missing_from`] in whole units, whether or not they remain in the bucket.
    pub(super) fn units_missing_from(&self, mut counted: VersionVector) -> u64 {
        let estimates = self.highest_first.iter();
        let reports = estimates.flat_map(|estimate| self.reported_by(estimate));
        counted.merge_and_measure(reports).charged
    }

    /// The progress in `estimate`, except that of deleted writers.
    fn reported_by(&self, estimate: &Estimate) -> impl Iterator<Item = WriterProgress> {
        iter::once(estimate.own).chain(estimate.others_without_deleted(self.deleted))
    }
}
