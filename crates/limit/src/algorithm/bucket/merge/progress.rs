//! A version vector that tracks which charges and refunds a bucket's level includes.
//!
//! Each writer counts its own charges and refunds. These counts are its *progress*. They grow, wrap on overflow, and
//! restart if the writer recreates its bucket. A level comes with the progress of every writer that contributed to it.
//! If a level includes writer B up to 7 charged units, and B now reports 10, then 3 units are new. Once those are
//! merged, a second report of 10 adds nothing.

use std::cmp::Ordering;

use smallvec::SmallVec;

use crate::{algorithm::bucket::layout::Progress, series::span::supersedes};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriterProgress {
    pub(super) writer: u64,
    pub(super) progress: Progress,
}

impl WriterProgress {
    pub(super) const fn new(writer: u64, progress: Progress) -> Self {
        Self { writer, progress }
    }
}

/// Restates the progress that a level has `listed` in terms of the `current` series of the bucket.
///
/// The progress of a sum's parts becomes progress of the sum. Progress from another start of a current writer is left
/// out: two starts can be on different clocks, so only the writer's own series shows which is the later.
pub(super) fn restate(
    listed: impl Iterator<Item = WriterProgress>,
    current: &[WriterProgress],
) -> SmallVec<[WriterProgress; 2]> {
    let mut restated = SmallVec::<[WriterProgress; 2]>::new();
    for part in listed {
        let Some(sum) = current.iter().find(|it| supersedes(it.writer, part.writer)) else {
            let same_writer = current.iter().find(|it| it.writer == part.writer);
            if same_writer.is_none_or(|it| it.progress.started_at == part.progress.started_at) {
                restated.push(part);
            }
            continue;
        };
        let earlier_parts = restated.iter().position(|it| it.writer == sum.writer);
        let earlier =
            earlier_parts.map_or_else(Progress::default, |at| restated.remove(at).progress);
        // The sum may lack a part, or its last charges.
        let add = |earlier: u64, more: u64, most: u64| {
            most.wrapping_sub(wrapping_increase(earlier.wrapping_add(more), most))
        };
        let progress = Progress {
            started_at: sum.progress.started_at,
            charged: add(earlier.charged, part.progress.charged, sum.progress.charged),
            refunded: add(
                earlier.refunded,
                part.progress.refunded,
                sum.progress.refunded,
            ),
        };
        restated.push(WriterProgress::new(sum.writer, progress));
    }
    restated
}

/// What a merge has added to a [`VersionVector`]. As in [`Progress`], charges are in units and refunds in 1/1024 units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Growth {
    pub(super) charged: u64,
    pub(super) refunded: u64,
}

impl Growth {
    const fn from_nothing(new: Progress) -> Self {
        Self {
            charged: new.charged,
            refunded: new.refunded,
        }
    }

    fn between(old: Progress, new: Progress) -> Self {
        Self {
            charged: wrapping_increase(old.charged, new.charged),
            refunded: wrapping_increase(old.refunded, new.refunded),
        }
    }
}

/// The newest known progress of each writer, in order of first appearance.
#[derive(Clone, Debug, Default)]
pub(super) struct VersionVector(SmallVec<[WriterProgress; 4]>);

impl VersionVector {
    pub(super) fn iter(&self) -> impl Iterator<Item = WriterProgress> {
        self.0.iter().copied()
    }

    /// Keeps each of the `reports` that is newer than what is known of its writer.
    pub(super) fn merge(&mut self, reports: impl Iterator<Item = WriterProgress>) {
        self.merge_and_measure(reports);
    }

    /// Like [`Self::merge`], and returns how much was new.
    pub(super) fn merge_and_measure(
        &mut self,
        reports: impl Iterator<Item = WriterProgress>,
    ) -> Growth {
        let mut sum = Growth::default();
        for report in reports {
            let growth = self.merge_one(report);
            sum.charged = sum.charged.saturating_add(growth.charged);
            sum.refunded = sum.refunded.saturating_add(growth.refunded);
        }
        sum
    }

    fn merge_one(&mut self, report: WriterProgress) -> Growth {
        let Some(known) = self.0.iter_mut().find(|it| it.writer == report.writer) else {
            self.0.push(report);
            return Growth::from_nothing(report.progress);
        };
        // A writer's progress starts again if it drops its counter and later recreates it.
        match report.progress.started_at.cmp(&known.progress.started_at) {
            Ordering::Less => Growth::default(),
            Ordering::Equal => {
                let growth = Growth::between(known.progress, report.progress);
                if growth != Growth::default() {
                    *known = report;
                }
                growth
            }
            Ordering::Greater => {
                *known = report;
                Growth::from_nothing(report.progress)
            }
        }
    }
}

/// How much a wrapping count has grown; zero if `new` is in fact the older value.
fn wrapping_increase(old: u64, new: u64) -> u64 {
    new.wrapping_sub(old).cast_signed().max(0).unsigned_abs()
}
