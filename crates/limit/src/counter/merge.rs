//! Merges the replicas of a counter, by dispatching to its algorithm. See `docs/decisions/0008-series.md`.
//!
//! A *series* is the counts of one *writer* (a node), and is *foreign* if that is another node. Checks are decided on
//! the *total* of all series. The store holds the total and the foreign series, but not the local one. For example:
//!
//! 1. Foreign series of 4 and 5 arrive, and [`build_total`] builds a total of 9. A local charge of 1 raises it to 10.
//! 2. [`local_series`] finds what this node must send: 10 - 4 - 5 = 1.
//! 3. The series of 5 grows to 7, and [`update_total`] updates the total: 10 - 5 + 7 = 12.
//!
//! Any order of deliveries therefore gives the same total, and no delivery loses a local count.
//!
//! A bucket drains as a whole, so its series overlap and cannot be added. Say A and B both have a level of 8, and then
//! A charges 6 and B charges 4. B's series holds 12, and lists how much each writer has charged. From that list, A sees
//! that it lacks only B's 4, and arrives at 18, not 14 + 12. [`BucketWriters`] tells a bucket's merge which writer in such a
//! list is this node, and which writers' series have been deleted.
//!
//! - Foreign times are converted to the local clock and never placed in the future. Counts expire late by the
//!   delivery delay, plus at most one slice in a sliding window, but never early.
//! - A negative count is one writer's refund of another's charge. It counts as zero until that charge arrives.
//! - A series is encoded as `u64` *words*. A peer's are untrusted: malformed ones count for little and never panic.

use super::{ClockReading, CounterMut, CounterRef, word_count};
use crate::{
    algorithm::{
        bucket, fixed_window,
        log::{self, merge::EntryKind},
        sliding_window,
    },
    rule::{Algorithm, FixedWindow, Rule, SlidingWindow},
    series::{Body, BucketWriters, CounterKind, FINAL_VERSION, Series, SeriesRef, SeriesWords},
    units::{Nanos, Window},
};

/// The module that implements an algorithm, with the parameters that its merge needs.
enum Family<'a> {
    Sliding(&'a SlidingWindow),
    Fixed(&'a FixedWindow),
    Log(EntryKind),
    Bucket(Window),
}

const fn family(algorithm: &Algorithm) -> Family<'_> {
    match algorithm {
        Algorithm::SlidingWindow(rule) => Family::Sliding(rule),
        Algorithm::FixedWindow(rule) => Family::Fixed(rule),
        Algorithm::SlidingLog(rule) => Family::Log(EntryKind::Charges(rule.window)),
        Algorithm::Concurrency(rule) => Family::Log(EntryKind::Permits(rule.ttl)),
        Algorithm::TokenBucket(rule) => Family::Bucket(rule.window),
        Algorithm::LeakyBucket(rule) => Family::Bucket(rule.window),
    }
}

/// Builds a total from all `series` of a counter. `total` must be zeroed.
///
/// `deleted` lists the writers whose series were deleted, as by a reset. Only a bucket needs the list, because its
/// other series may still include those writers' charges.
pub(crate) fn build_total(
    rule: &Rule,
    total: CounterMut<'_>,
    at: ClockReading,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    let (total, now, all) = (
        (total.words, total.updated_at),
        at.now,
        series.iter().copied(),
    );
    match family(&rule.algorithm) {
        Family::Sliding(rule) => sliding_window::merge::combine(rule, total, now, all),
        Family::Fixed(_) => fixed_window::merge::combine(total, now, all),
        Family::Log(kind) => log::merge::combine(kind, total, now, series),
        Family::Bucket(window) => bucket::merge::combine(window, total, now, series, deleted),
    }
}

/// The series that this node sends to others, recovered from its total and the `foreign` series in that total.
pub(crate) fn local_series(
    rule: &Rule,
    total: CounterRef<'_>,
    at: ClockReading,
    foreign: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    let (words, latest, all) = (total.words, total.updated_at, foreign.iter().copied());
    match family(&rule.algorithm) {
        Family::Sliding(rule) => sliding_window::merge::local_series(rule, (words, latest), all),
        Family::Fixed(_) => fixed_window::merge::local_series(words, all),
        Family::Log(kind) => log::merge::local_series(kind, (words, latest), at.now, foreign),
        Family::Bucket(_) => bucket::merge::local_series((words, latest), at.now, foreign, writers),
    }
}

/// Updates a total after a `change` of one writer's series, given as `(old, new)`. `others` are the remaining foreign
/// series.
///
/// A bucket drains by the limit and capacity of its newest charge, which each series carries. Returns true if the total
/// has adopted those of `new`, so that the caller must record the new capacity.
pub(crate) fn update_total(
    rule: &Rule,
    total: CounterMut<'_>,
    at: ClockReading,
    others: &[SeriesRef<'_>],
    change: (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
    writers: BucketWriters<'_>,
) -> bool {
    let (total, now) = ((total.words, total.updated_at), at.now);
    match family(&rule.algorithm) {
        Family::Sliding(rule) => sliding_window::merge::replace(rule, total, now, others, change),
        Family::Fixed(_) => fixed_window::merge::replace(total, now, others, change),
        Family::Log(kind) => log::merge::replace(kind, total, now, others, change),
        Family::Bucket(window) => {
            return bucket::merge::replace(window, total, now, others, change, writers);
        }
    }
    false
}

/// Sums two series into one, to bound their number. Returns the local time of its last charge, and its words.
pub(crate) fn compact(
    rule: &Rule,
    at: ClockReading,
    both: [SeriesRef<'_>; 2],
    writers: BucketWriters<'_>,
) -> (Nanos, SeriesWords) {
    if let Family::Bucket(window) = family(&rule.algorithm) {
        return bucket::merge::compact(window, at.now, both, writers);
    }
    let (mut latest, mut words) = (Nanos::ZERO, vec![0; words_needed(rule, None, &both)]);
    let sum = CounterMut {
        recorded_capacity: rule.recorded_capacity(),
        updated_at: &mut latest,
        words: &mut words,
    };
    build_total(rule, sum, at, &both, writers.deleted);
    let sum = CounterRef {
        words: &words,
        ..CounterRef::empty(rule, latest)
    };
    // With no foreign series to subtract, this only encodes the sum as a series.
    (latest, local_series(rule, sum, at, &[], writers))
}

/// What to add to the local clock so that a sliding window's time slices begin where those of
/// `series` do. Zero for other algorithms.
pub(crate) fn grid_offset(rule: &Rule, series: SeriesRef<'_>) -> u64 {
    match family(&rule.algorithm) {
        Family::Sliding(rule) => sliding_window::merge::phase(rule, series),
        Family::Fixed(_) | Family::Log(_) | Family::Bucket(_) => 0,
    }
}

/// The units that a series has charged, including any that have expired since.
pub(crate) fn charged_units(rule: &Rule, series: SeriesRef<'_>) -> u64 {
    let counts = match family(&rule.algorithm) {
        Family::Sliding(_) => series.words,
        // The words are the window's start, its end and the count.
        Family::Fixed(_) => series.words.get(2..).unwrap_or_default(),
        // The words are the ring's position, the sum of the entries, and the entries.
        Family::Log(_) => series.words.get(1..2).unwrap_or_default(),
        Family::Bucket(_) => return bucket::merge::charged_units(series),
    };
    let charges = counts.iter().filter(|count| count.cast_signed() > 0);
    charges.fold(0, |sum, count| sum.saturating_add(*count))
}

/// Makes a bucket's new total list the charges of the `inherited` series as this node's own.
///
/// When a key moves to this node, this node may go on writing one of the previous owner's series, `continued`, instead
/// of adding another. That series then stands for all of `inherited`. Other algorithms do not list who charged them.
pub(crate) fn inherit_charges<'a>(
    rule: &Rule,
    words: &mut [u64],
    now: Nanos,
    continued: Option<SeriesRef<'a>>,
    inherited: impl Iterator<Item = SeriesRef<'a>>,
) {
    if let Family::Bucket(_) = family(&rule.algorithm) {
        bucket::merge::inherit_charges(words, now, continued, inherited);
    }
}

/// Gives a series the highest version, so that no later delivery replaces it. A node does so when it hands its counts
/// over and forgets them.
///
/// A bucket's series then lists as charged only the units that have not drained, so that the receiver adds only those.
pub(crate) fn finalize(series: &mut Series) {
    let Body::Counts { latest, words, .. } = &mut series.body else {
        return;
    };
    series.version = FINAL_VERSION;
    if let CounterKind::Charges(algorithm) = &series.counter
        && let Family::Bucket(window) = family(algorithm)
    {
        let since_last_charge = Nanos::new(series.clock).saturating_sub(*latest);
        bucket::merge::encoding::finalize(window, words, since_last_charge);
    }
}

/// Erases a bucket's record of what this node has charged, without changing its usage.
///
/// A node does so when it starts a counter from the usage that another node reported, which it must not send back as
/// its own charges.
pub(crate) fn clear_local_charges(rule: &Rule, words: &mut [u64]) {
    if let Family::Bucket(_) = family(&rule.algorithm) {
        bucket::merge::encoding::clear_local_charges(words);
    }
}

/// The words that a total needs to merge `series`. Only a log's size varies: it holds every entry, up to a bound.
pub(crate) fn words_needed(rule: &Rule, total: Option<&[u64]>, series: &[SeriesRef<'_>]) -> usize {
    let rings = total.into_iter().chain(series.iter().map(|it| it.words));
    match family(&rule.algorithm) {
        Family::Log(_) => log::merge::words_needed(rings),
        Family::Sliding(_) | Family::Fixed(_) | Family::Bucket(_) => word_count(&rule.algorithm),
    }
}

/// The length of a stored series without the padding that the store has added to it.
pub(crate) fn words_in_use(rule: &Rule, padded: &[u64]) -> usize {
    let in_use = match family(&rule.algorithm) {
        Family::Sliding(_) | Family::Fixed(_) => word_count(&rule.algorithm),
        Family::Log(_) => log::merge::words_in_use(padded),
        Family::Bucket(_) => bucket::merge::encoding::words_in_use(padded.len()),
    };
    in_use.min(padded.len())
}

/// When a series stops counting, on the local clock.
pub(crate) fn expires_at(rule: &Rule, at: ClockReading, source: SeriesRef<'_>) -> Nanos {
    match family(&rule.algorithm) {
        Family::Sliding(rule) => sliding_window::merge::expires_at(rule, source),
        Family::Fixed(_) => fixed_window::merge::expires_at(at.unix_origin, source.words),
        Family::Log(kind) => log::merge::expires_at(kind, source),
        Family::Bucket(window) => bucket::merge::encoding::expires_at(window, source),
    }
}

/// Whether `words` are a well-formed series for `rule`. A peer's series is stored only if they are.
pub(crate) fn is_valid(rule: &Rule, words: &[u64]) -> bool {
    match family(&rule.algorithm) {
        Family::Sliding(_) => words.len() == word_count(&rule.algorithm),
        Family::Fixed(rule) => fixed_window::merge::is_valid(rule, words),
        Family::Log(_) => log::merge::is_valid(words),
        Family::Bucket(_) => bucket::merge::encoding::is_valid(words),
    }
}

#[cfg(test)]
mod tests;
