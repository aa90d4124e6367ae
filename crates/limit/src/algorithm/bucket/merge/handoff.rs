//! Rewrites who has charged a bucket, when its charges pass from one *writer* (a node that charges it) to another.
//!
//! A writer replicates its bucket as a *series*. That holds the level (used capacity), and the writer's [`Progress`]:
//! how much it has charged and refunded. A receiver takes any growth of that progress for new charges. So whoever takes
//! over a level must also take over the progress, or the charges would count twice or not at all.

use super::{
    encoding::{BucketState, encode_other_writers, lists_other_writers},
    estimate::{Estimate, foreign_progress},
    write_merged,
};
use crate::{
    algorithm::bucket::layout::{self, Progress, WORDS},
    series::{BucketWriters, SeriesRef, SeriesWords},
    units::{Nanos, Window},
};

/// Prepares the series that a writer sends when it hands a bucket over, `elapsed` after its last charge.
///
/// A receiver that has never seen this writer takes all its charges for new, and ignores its refunds. So only what is
/// left counts as charged: 3 units, if 90 of 100 have drained and 7 were refunded.
pub(crate) fn finalize(window: Window, words: &mut [u64], elapsed: Nanos) {
    // If the level includes other writers' charges, this writer's share of it is unknown.
    if words.len() < WORDS || lists_other_writers(words) {
        return;
    }
    let bucket = BucketState::decode(words);
    let undrained = bucket.level_after(elapsed, bucket.tier.limit);
    let progress = Progress {
        started_at: bucket.progress.started_at,
        charged: undrained.ceil_units(window),
        refunded: 0,
    };
    layout::set_progress(words, progress);
}

/// Prepares the bucket of a key's new owner, which writes on under the id of `continued`, a previous owner's series.
///
/// The bucket replaces all `inherited` series, so its progress becomes the sum of theirs. That keeps the start time of
/// `continued`, so that other writers see it grow and not restart.
pub(crate) fn inherit_charges<'a>(
    words: &mut [u64],
    now: Nanos,
    continued: Option<SeriesRef<'a>>,
    inherited: impl Iterator<Item = SeriesRef<'a>>,
) {
    let started_at = continued.map_or(now, |it| progress_of(it).started_at);
    layout::set_progress(words, sum_progress(inherited, started_at));
    // A refund ignores charges from before the charge sum reached `started_at`, which may be on another node's clock.
    layout::start_charge_sum(words, now.max(started_at));
}

/// Replaces two old series of a bucket that has too many with one, whose new writer id is `writers.local`.
///
/// Returns the words of that series as of `updated_at`: the merged level, the sum of the two writers' progress, and the
/// progress of the other writers that either series included.
pub(crate) fn compact(
    window: Window,
    updated_at: Nanos,
    both: [SeriesRef<'_>; 2],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    let [first, second] = both;
    let mut words = SeriesWords::from_elem(0, WORDS);
    // The charges of deleted writers stay in. The store that merges this series leaves them out.
    write_merged(window, &mut words, updated_at, &both, &[]);
    let started_at = Nanos::max(
        progress_of(first).started_at,
        progress_of(second).started_at,
    );
    layout::set_progress(&mut words, sum_progress(both.into_iter(), started_at));

    let estimates = both.map(|series| Estimate::new(series, updated_at));
    let included = foreign_progress(&estimates, writers.local, writers.deleted);
    let replaced = [first.writer, second.writer];
    let others = included.iter().filter(|it| !replaced.contains(&it.writer));
    words.extend(encode_other_writers(others));
    words
}

/// Zeroes the writer's progress, so that no part of the level is attributed to it.
pub(crate) fn clear_local_charges(words: &mut [u64]) {
    layout::set_progress(words, Progress::default());
}

fn sum_progress<'a>(series: impl Iterator<Item = SeriesRef<'a>>, started_at: Nanos) -> Progress {
    let mut sum = Progress {
        started_at,
        ..Progress::default()
    };
    for progress in series.map(progress_of) {
        sum.charged = sum.charged.wrapping_add(progress.charged);
        sum.refunded = sum.refunded.wrapping_add(progress.refunded);
    }
    sum
}

fn progress_of(series: SeriesRef<'_>) -> Progress {
    BucketState::decode(series.words).progress
}
