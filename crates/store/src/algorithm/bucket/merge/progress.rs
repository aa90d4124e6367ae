//! A version vector that tracks which charges and refunds a bucket's level includes.
//!
//! Each writer counts its own charges and refunds. These counts are its *progress*. They grow, wrap on overflow, and
//! restart if the writer recreates its bucket. A level comes with the progress of every writer that contributed to it.
//! If a level includes writer B up to 7 charged units, and B now reports 10, then 3 units are new. Once those are
//! merged, a second report of 10 adds nothing.

use std::cmp::{Ordering, Reverse};

use smallvec::SmallVec;
use tollgate_limit::series::span::{Span, supersedes};

use crate::algorithm::bucket::layout::Progress;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WriterProgress {
    pub(super) writer: u64,
    pub(super) progress: Progress,
}

impl WriterProgress {
    pub(super) const fn new(writer: u64, progress: Progress) -> Self {
        Self { writer, progress }
    }

    fn has_start_of(self, other: Self) -> bool {
        (self.writer, self.progress.started_at) == (other.writer, other.progress.started_at)
    }
}

/// The writers of a bucket that share no unit, with their progress.
///
/// One level may include a sum, and another its parts. Both must be stated in the same terms, or each would seem to
/// miss the units of the other.
#[derive(Debug)]
pub(super) struct DisjointWriters(SmallVec<WriterProgress, 4>);

impl DisjointWriters {
    /// `first_hand` is the progress that each series has of its own writer. `listed` is what they have of others, and
    /// may name a sum whose series has not arrived.
    pub(super) fn new(
        first_hand: impl Iterator<Item = WriterProgress>,
        listed: impl Iterator<Item = WriterProgress>,
    ) -> Self {
        let mut writers: SmallVec<_, 4> = first_hand.collect();
        let is_absent_sum = |listed: &WriterProgress| {
            Span::of(listed.writer).is_sum() && writers.iter().all(|it| it.writer != listed.writer)
        };
        let mut absent_sums = VersionVector::default();
        absent_sums.merge(listed.filter(is_absent_sum));
        writers.extend(absent_sums.iter());
        // A sum that is superseded supersedes nothing, or the series that overlap within its span would all count.
        writers.sort_by_key(|it| Reverse(Span::of(it.writer).rank()));
        let mut disjoint = SmallVec::<WriterProgress, 4>::new();
        for writer in writers {
            if !disjoint
                .iter()
                .any(|it| supersedes(it.writer, writer.writer))
            {
                disjoint.push(writer);
            }
        }
        Self(disjoint)
    }

    /// Turns the progress of a sum's parts into progress of the sum.
    ///
    /// Leaves out progress from another start of a plain series: two starts can be on different clocks, so only the
    /// writer's own series shows which is the later. Another start of a sum is another owner's fold of the same parts.
    pub(super) fn restate(&self, listed: impl Iterator<Item = WriterProgress>) -> VersionVector {
        let mut restated = VersionVector::default();
        for part in listed {
            let holds_part = |it: &&WriterProgress| {
                it.writer == part.writer || supersedes(it.writer, part.writer)
            };
            match self.0.iter().find(holds_part) {
                Some(it) if !it.has_start_of(part) => {
                    if Span::of(it.writer).is_sum() {
                        restated.add_part(*it, part.progress);
                    }
                }
                Some(_) | None => _ = restated.merge_one(part),
            }
        }
        restated
    }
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
pub(super) struct VersionVector(SmallVec<WriterProgress, 4>);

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

    /// Adds `part` to what is known of `sum`, up to the sum's own progress: the sum may lack a part's last charges.
    fn add_part(&mut self, sum: WriterProgress, part: Progress) {
        let known = self.iter().find(|it| it.writer == sum.writer);
        let known = known.map_or_else(Progress::default, |it| it.progress);
        let add = |known: u64, more: u64, most: u64| {
            most.wrapping_sub(wrapping_increase(known.wrapping_add(more), most))
        };
        let progress = Progress {
            started_at: sum.progress.started_at,
            charged: add(known.charged, part.charged, sum.progress.charged),
            refunded: add(known.refunded, part.refunded, sum.progress.refunded),
        };
        self.merge_one(WriterProgress::new(sum.writer, progress));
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

#[cfg(test)]
mod tests {
    use tollgate_limit::{
        Nanos,
        series::span::{Author, PlainId, Tick},
    };

    use super::*;

    /// A sum of the series that began in these seconds.
    fn sum(first: u64, last: u64, charged: u64) -> WriterProgress {
        let [first, last] = [first, last].map(|seconds| {
            let tick = Tick::at(Nanos::from_millis((1_800_000_000 + seconds) * 1_000));
            let id = PlainId {
                author: Author::Owner,
                tick,
                is_of_minority: false,
                salt: 0,
            };
            Span::of(id.writer())
        });
        WriterProgress::new(
            first.join(last).sum_writer(),
            Progress {
                charged,
                ..Progress::default()
            },
        )
    }

    #[test]
    fn the_parts_of_a_superseded_sum_count_once() {
        let (winner, loser) = (sum(0, 10, 6_000), sum(10, 40, 187));
        let listed = [loser, sum(20, 40, 113), sum(20, 30, 46), sum(30, 40, 67)];
        let writers = DisjointWriters::new([winner].into_iter(), listed.into_iter());
        let restated = writers.restate([winner].into_iter().chain(listed));
        assert_eq!(
            Vec::from_iter(restated.iter().map(|it| it.progress.charged)),
            [6_000, 113]
        );
    }
}
