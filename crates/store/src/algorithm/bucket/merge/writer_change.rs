//! Rewrites a bucket's record of who has charged it, when charges pass from one writer to another.
//!
//! A bucket's series holds the level and the writer's [`Progress`]. The progress is the running totals of what that
//! writer has charged and refunded, and the time at which those totals started. The series also lists the progress of
//! other writers whose charges the level includes.
//!
//! A receiver finds new charges by comparing progress. If A reported 7 charged units before and reports 10 now, the
//! receiver adds 3. If the receiver has never heard of A, or if A reports a later start time, the receiver takes all 10
//! for new. So whenever a level changes hands, the progress must be rewritten to match. Otherwise charges would count
//! twice or not at all.
//!
//! | Occasion | Function |
//! | --- | --- |
//! | A writer sends its series for the last time | [`finalize`] |
//! | A node continues a series, or folds several | [`inherit_charges`] |
//! | A node starts from a level that another node already counts | [`clear_local_charges`] |

use tollgate_limit::{Nanos, Window, series::SeriesRef};

use super::encoding::{BucketState, lists_other_writers};
use crate::algorithm::bucket::{
    charge_sum,
    layout::{self, Progress, WORDS},
};

/// Prepares the last series that a writer sends, `elapsed` after its last charge.
///
/// A receiver that has never heard of this writer takes all its charges for new, even drained ones. So the
/// progress is cut down to what is still in the bucket. If the writer charged 100, of which 90 have drained and 7 were
/// refunded, it reports 3 as charged. A receiver that already saw 100 ignores the lower number.
pub(crate) fn finalize(window: Window, words: &mut [u64], elapsed: Nanos) {
    // If the level includes other writers' charges, this writer's share of it is unknown, and the progress stays.
    if words.len() < WORDS || lists_other_writers(words) {
        return;
    }
    let bucket = BucketState::decode(words);
    let drain_rate = bucket.tier.limit;
    let undrained = bucket.level_after(elapsed, drain_rate);
    let progress = Progress {
        started_at: bucket.progress.started_at,
        charged: undrained.ceil_units(window),
        refunded: 0,
    };
    layout::set_progress(words, progress);
}

/// Makes the charges of the `inherited` series this node's own. `words` is the bucket into which they were merged.
///
/// This node's progress becomes the sum of the inherited progress. The node may also take over the writer id of one
/// inherited series, which is then passed as `continued`. It keeps that series' start time, so that receivers see the
/// progress grow and not restart. Without `continued`, the progress starts now.
pub(crate) fn inherit_charges<'a>(
    words: &mut [u64],
    now: Nanos,
    continued: Option<SeriesRef<'a>>,
    inherited: impl Iterator<Item = SeriesRef<'a>>,
) {
    let started_at = continued.map_or(now, |it| progress_of(it).started_at);
    layout::set_progress(words, sum_progress(inherited, started_at));
    charge_sum::seed_inherited(words, now, started_at);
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
