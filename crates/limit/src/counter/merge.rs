//! Merges the replicas of a counter, by dispatching to its algorithm. See `docs/decisions/0008-series.md`.
//!
//! A *series* is the counts of one writer (a node), and is *foreign* if that is another node. Checks are decided on the
//! *total* of all series. The store holds the total and the foreign series, but not the local one.
//! - [`combine`] builds a total from series.
//! - [`local_series`] recovers the local writer's series: the total minus the foreign series.
//! - [`replace`] recovers the local series and combines it again, with one foreign series updated.
//!
//! Any order of deliveries therefore gives the same total, and no delivery loses a local count.
//!
//! Foreign times are converted to the local clock and never placed in the future. Counts expire late by the
//! delivery delay, plus at most one slice in a sliding window, but never early.
//!
//! A negative count is one writer's refund of another writer's charge. If it arrives first, it is kept and
//! counts as zero until the charge follows.
//!
//! A series is encoded as `u64` *words*. A peer's are untrusted: malformed ones count for little and never panic.

use super::{CounterMut, CounterRef, Moment, word_count};
use crate::{
    algorithm::{
        bucket, fixed_window,
        log::{self, merge::EntryKind},
        sliding_window,
    },
    rule::{Algorithm, Rule},
    series::{Body, Counter, LAST_VERSION, Series, SeriesRef, SeriesWords, Writers},
    units::Nanos,
};

/// Builds a total from all `series` of a counter. `total` must be zeroed. Counts of `tombstoned` writers, whose series
/// were reset or compacted, are excluded.
pub(crate) fn combine(
    rule: &Rule,
    total: CounterMut<'_>,
    at: Moment,
    series: &[SeriesRef<'_>],
    tombstoned: &[u64],
) {
    let CounterMut { latest, words, .. } = total;
    let (now, all) = (at.now, series.iter().copied());
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::merge::combine(rule, (words, latest), now, all);
        }
        Algorithm::SlidingLog(rule) => {
            log::merge::combine(EntryKind::Log(rule.window), (words, latest), now, all);
        }
        Algorithm::Concurrency(rule) => {
            log::merge::combine(EntryKind::Permits(rule.ttl), (words, latest), now, all);
        }
        Algorithm::FixedWindow(_) => fixed_window::merge::combine((words, latest), now, all),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::combine(rule.window(), (words, latest), now, all, tombstoned);
        }
    }
}

/// The local writer's series: the total minus the `foreign` series. A bucket's usage cannot be split by writer, so its
/// series is the whole usage, with each writer's running totals of charges and refunds.
pub(crate) fn local_series(
    rule: &Rule,
    total: CounterRef<'_>,
    at: Moment,
    foreign: &[SeriesRef<'_>],
    writers: Writers<'_>,
) -> SeriesWords {
    let CounterRef { latest, words, .. } = total;
    let all = foreign.iter().copied();
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::merge::local_series(rule, (words, latest), all)
        }
        Algorithm::SlidingLog(rule) => {
            log::merge::local_series(EntryKind::Log(rule.window), (words, latest), at.now, all)
        }
        Algorithm::Concurrency(rule) => {
            log::merge::local_series(EntryKind::Permits(rule.ttl), (words, latest), at.now, all)
        }
        Algorithm::FixedWindow(_) => fixed_window::merge::local_series(words, all),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::local_series((words, latest), at.now, all, writers)
        }
    }
}

/// Updates a total when one writer's series changes from `old` to `new`. `others` are the remaining foreign
/// series. Returns whether a bucket adopted the parameters of `new`.
pub(crate) fn replace(
    rule: &Rule,
    total: CounterMut<'_>,
    at: Moment,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
    writers: Writers<'_>,
) -> bool {
    let CounterMut { latest, words, .. } = total;
    let now = at.now;
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::merge::replace(rule, (words, latest), now, others, (old, new));
        }
        Algorithm::SlidingLog(rule) => {
            log::merge::replace(
                EntryKind::Log(rule.window),
                (words, latest),
                now,
                others,
                (old, new),
            );
        }
        Algorithm::Concurrency(rule) => {
            log::merge::replace(
                EntryKind::Permits(rule.ttl),
                (words, latest),
                now,
                others,
                (old, new),
            );
        }
        Algorithm::FixedWindow(_) => {
            fixed_window::merge::replace((words, latest), now, others, (old, new));
        }
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            let (window, others) = (rule.window(), others.iter().copied());
            let change = (old, new);
            return bucket::merge::replace(window, (words, latest), now, others, change, writers);
        }
    }
    false
}

/// Compacts two series into one with a new writer id. Returns its last charge's time on the local clock, and its words.
pub(crate) fn compact(
    rule: &Rule,
    at: Moment,
    both: [SeriesRef<'_>; 2],
    writers: Writers<'_>,
) -> (Nanos, SeriesWords) {
    let (mut latest, mut words) = (Nanos::ZERO, vec![0; words_needed(rule, None, &both)]);
    let seen = rule.recorded_capacity();
    let total = CounterMut {
        seen,
        latest: &mut latest,
        words: &mut words,
    };
    match &rule.algorithm {
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            return bucket::merge::compact(rule.window(), at.now, both, writers);
        }
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => combine(rule, total, at, &both, writers.tombstoned),
    }
    let total = CounterRef {
        seen,
        latest,
        words: &words,
    };
    (latest, local_series(rule, total, at, &[], writers))
}

/// Makes a series its writer's final version. A bucket then reports only its remaining usage as charged.
pub(crate) fn finalize(series: &mut Series) {
    let Body::Counts { latest, words, .. } = &mut series.body else {
        return;
    };
    series.version = LAST_VERSION;
    if let Counter::Charges(algorithm @ (Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_))) =
        &series.counter
    {
        let elapsed = Nanos::new(series.clock).saturating_sub(*latest);
        bucket::merge::finalize(algorithm.window(), words, elapsed);
    }
}

/// Removes the local writer's claim to a total's usage, before the store keeps that usage as a foreign series. Only a
/// bucket records its own charges; for the other algorithms, `total - foreign` is then zero anyway.
pub(crate) fn clear_local_charges(rule: &Rule, words: &mut [u64]) {
    match &rule.algorithm {
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::clear_local_charges(words);
        }
        Algorithm::SlidingWindow(_)
        | Algorithm::SlidingLog(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::Concurrency(_) => {}
    }
}

/// The words that a total needs to merge `series`. Only a log's size varies: it holds every entry, up to a bound.
pub(crate) fn words_needed(rule: &Rule, total: Option<&[u64]>, series: &[SeriesRef<'_>]) -> usize {
    match &rule.algorithm {
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {
            let series = series.iter().map(|source| source.words);
            log::merge::words_needed(total.into_iter().chain(series))
        }
        Algorithm::SlidingWindow(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => word_count(&rule.algorithm),
    }
}

/// The length of the series in `cell`, its allocation in the store, which may be padded.
pub(crate) fn words_in_use(rule: &Rule, cell: &[u64]) -> usize {
    let most = match &rule.algorithm {
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => log::merge::words_in_use(cell),
        Algorithm::SlidingWindow(_) | Algorithm::FixedWindow(_) => word_count(&rule.algorithm),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::words_in_use(cell.len())
        }
    };
    most.min(cell.len())
}

/// When a series stops counting, on the local clock.
pub(crate) fn expires_at(rule: &Rule, at: Moment, source: SeriesRef<'_>) -> Nanos {
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => sliding_window::merge::expires_at(rule, source),
        Algorithm::SlidingLog(rule) => log::merge::expires_at(rule.window, source),
        Algorithm::Concurrency(rule) => log::merge::expires_at(rule.ttl, source),
        Algorithm::FixedWindow(_) => fixed_window::merge::expires_at(at.unix_origin, source.words),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::expires_at(rule.window(), source)
        }
    }
}

/// Whether `words` are a well-formed series for `rule`. A peer's series is stored only if they are.
pub(crate) fn is_valid(rule: &Rule, words: &[u64]) -> bool {
    match &rule.algorithm {
        Algorithm::SlidingWindow(_) => words.len() == word_count(&rule.algorithm),
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => log::merge::is_valid(words),
        Algorithm::FixedWindow(rule) => fixed_window::merge::is_valid(rule, words),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => bucket::merge::is_valid(words),
    }
}

#[cfg(test)]
mod tests;
