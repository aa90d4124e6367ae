//! Merges the replicas of a counter, by dispatching to its algorithm. See
//! `docs/internals/decisions/0008-replicate-counters-as-series-that-each-owner-continues.md`.
//!
//! The store holds the total and the remote series, but not the local one. For example:
//!
//! 1. Remote series of 4 and 5 arrive, and [`build_total`] builds a total of 9. A local charge of 1 raises it to 10.
//! 2. [`local_series`] finds what this node must send: 10 - 4 - 5 = 1.
//! 3. The series of 5 grows to 7, and [`update_total`] updates the total: 10 - 5 + 7 = 12.
//!
//! Any order of deliveries therefore gives the same total, and no delivery loses a local count.
//!
//! Token and leaky buckets merge differently. A bucket has one *level* (used capacity), and once that drains, no node
//! can say whose charges are left. So a bucket's series holds the whole level that its writer knows of, and lists how
//! much each writer has charged. For example:
//!
//! 1. A and B both have a level of 8. A charges 6 and reaches 14. B charges 4 and reaches 12.
//! 2. B's series arrives at A. Adding 14 and 12 would count the first 8 twice.
//! 3. B's list shows that A lacks only B's 4. So A's total becomes 14 + 4 = 18.
//!
//! Only buckets use the [`BucketWriters`] parameter: this node's writer id, and the ids of deleted writers. When a key
//! moves to another node, [`inherit_charges`], [`finalize`] and [`clear_local_charges`] correct a bucket's list, so
//! that each charge still counts exactly once.
//!
//! For every algorithm:
//! - Remote times are converted to the local clock as if the series had arrived the moment it was sent. So counts
//!   expire late by the delivery delay, plus at most one slice in a sliding window. They never expire early.
//! - A negative count is one writer's refund of another's charge. It counts as zero until that charge arrives.
//! - A series is encoded as `u64` *words*. A peer's are untrusted: malformed ones count for little and never panic.

use tollgate_limit::{
    Algorithm, Cost, FixedWindow, Nanos, Rule, SlidingWindow, Window,
    series::{
        Body, BucketWriters, CounterKind, FINAL_VERSION, Series, SeriesRef, SeriesUpdate,
        SeriesWords,
    },
};

use super::{ClockReading, CounterMut, CounterRef, refund_without_position, word_count};
use crate::algorithm::{
    bucket, fixed_window,
    log::{self, merge::EntryKind},
    sliding_window,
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
        Algorithm::SlidingWindow(params) => Family::Sliding(params),
        Algorithm::FixedWindow(params) => Family::Fixed(params),
        Algorithm::SlidingLog(params) => Family::Log(EntryKind::Charges(params.window)),
        Algorithm::Concurrency(params) => Family::Log(EntryKind::Permits(params.ttl)),
        Algorithm::TokenBucket(params) => Family::Bucket(params.window),
        Algorithm::LeakyBucket(params) => Family::Bucket(params.window),
    }
}

/// Builds a total from all `series` of a counter. `total` must be zeroed.
///
/// `deleted` lists the writers whose series were deleted, as by a reset. Only a bucket needs the list, because its
/// other series may still include those writers' charges.
pub(crate) fn build_total(
    rule: &Rule,
    total: CounterMut<'_>,
    clock: ClockReading,
    series: &[SeriesRef<'_>],
    deleted: &[u64],
) {
    let now = clock.now;
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::build_total(params, total, now, series),
        Family::Fixed(_) => fixed_window::merge::build_total(total, now, series.iter().copied()),
        Family::Log(kind) => log::merge::build_total(kind, total, now, series),
        Family::Bucket(window) => bucket::merge::build_total(window, total, now, series, deleted),
    }
}

/// The series that this node sends to others, recovered from its total and the `remote` series in that total.
pub(crate) fn local_series(
    rule: &Rule,
    total: CounterRef<'_>,
    clock: ClockReading,
    remote: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> SeriesWords {
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::local_series(params, total, remote),
        Family::Fixed(_) => fixed_window::merge::local_series(total.words, remote.iter().copied()),
        Family::Log(kind) => log::merge::local_series(kind, total, clock.now, remote),
        Family::Bucket(window) => {
            bucket::merge::local_series(window, total, clock.now, remote, writers)
        }
    }
}

/// Updates a total when one writer's series changes.
///
/// A bucket's series also carries a drain rate and a capacity, and the total adopts those of the series charged last.
/// Returns whether that changed them, in which case the caller must record the new capacity.
pub(crate) fn update_total(
    rule: &Rule,
    total: CounterMut<'_>,
    clock: ClockReading,
    update: SeriesUpdate<'_>,
    writers: BucketWriters<'_>,
) -> bool {
    let now = clock.now;
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::update_total(params, total, now, update),
        Family::Fixed(_) => fixed_window::merge::update_total(total, now, update),
        Family::Log(kind) => log::merge::update_total(kind, total, now, update),
        Family::Bucket(window) => {
            return bucket::merge::update_total(window, total, now, update, writers);
        }
    }
    false
}

/// Adds up `parts` in one series of `writers.local`. Returns the local time of its last charge, and its words.
///
/// `others` are the counter's remaining series. Only a bucket needs them, because its series holds the whole level.
pub(crate) fn fold(
    rule: &Rule,
    clock: ClockReading,
    parts: &[SeriesRef<'_>],
    others: &[SeriesRef<'_>],
    writers: BucketWriters<'_>,
) -> (Nanos, SeriesWords) {
    let others = match family(&rule.algorithm) {
        Family::Bucket(_) => others,
        Family::Sliding(_) | Family::Fixed(_) | Family::Log(_) => &[],
    };
    let all = [parts, others].concat();
    let mut updated_at = Nanos::ZERO;
    let mut sum = CounterMut {
        recorded_capacity: rule.recorded_capacity(),
        updated_at: &mut updated_at,
        words: &mut vec![0; words_needed(rule, None, &all)],
    };
    build_total(rule, sum.reborrow(), clock, &all, writers.deleted);
    inherit_charges(rule, sum.words, clock.now, None, parts.iter().copied());
    let words = local_series(rule, sum.view(), clock, others, writers);
    (updated_at, words)
}

/// What to add to the local clock so that a sliding window's time slices begin where those of `base` do, and
/// those of any `others` that nearly agree with it. Zero for other algorithms.
pub(crate) fn grid_offset(rule: &Rule, base: SeriesRef<'_>, others: &[SeriesRef<'_>]) -> u64 {
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::grid_offset(params, base, others),
        Family::Fixed(_) | Family::Log(_) | Family::Bucket(_) => 0,
    }
}

/// The units that a series has charged, including any that have expired since.
pub(crate) fn charged_units(rule: &Rule, series: SeriesRef<'_>) -> u64 {
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::charged_units(params, series),
        Family::Fixed(_) => fixed_window::merge::charged_units(series),
        Family::Log(_) => log::merge::charged_units(series),
        Family::Bucket(_) => bucket::merge::encoding::charged_units(series),
    }
}

/// Makes a bucket's total, `words`, list the charges of the `inherited` series as this node's own. Does nothing for
/// other algorithms.
///
/// If this node reuses the writer id of an inherited series, that series is also passed as `continued`, so that
/// receivers see its charges grow and do not take them all for new.
pub(crate) fn inherit_charges<'a>(
    rule: &Rule,
    words: &mut [u64],
    now: Nanos,
    continued: Option<SeriesRef<'a>>,
    inherited: impl Iterator<Item = SeriesRef<'a>>,
) {
    if let Family::Bucket(_) = family(&rule.algorithm) {
        bucket::merge::writer_change::inherit_charges(words, now, continued, inherited);
    }
}

/// Takes the refunds that have met no charge from the oldest counts of a total whose earlier owners have stopped.
/// They remain if two nodes have each taken a refund from the same slice or entry. Returns their units.
pub(crate) fn apply_unmatched_refunds(
    rule: &Rule,
    mut total: CounterMut<'_>,
    clock: ClockReading,
) -> u64 {
    let units = match family(&rule.algorithm) {
        Family::Sliding(params) => {
            sliding_window::take_unmatched_refunds(params, total.reborrow(), clock.now)
        }
        Family::Log(EntryKind::Charges(_)) => log::take_unmatched_refunds(total.words),
        Family::Log(EntryKind::Permits(_)) | Family::Fixed(_) | Family::Bucket(_) => return 0,
    };
    let cost = Cost::new(units).unwrap_or(Cost::ZERO);
    refund_without_position(rule, total, clock, (cost, None));
    units
}

/// Gives a series the highest version, so that no later delivery replaces it. A node does so when it hands its counts
/// over and forgets them.
///
/// A bucket's series then lists as charged only the units that have not drained, so that the receiver adds only those.
pub(crate) fn finalize(series: &mut Series) {
    let Body::Counts {
        latest: last_charge_at,
        words,
        ..
    } = &mut series.body
    else {
        return;
    };
    series.version = FINAL_VERSION;
    if let CounterKind::Charges(algorithm) = &series.counter
        && let Family::Bucket(window) = family(algorithm)
    {
        // A series carries the reading of its writer's clock at the time of sending.
        let sent_at = Nanos::new(series.clock);
        let since_last_charge = sent_at.saturating_sub(*last_charge_at);
        bucket::merge::writer_change::finalize(window, words, since_last_charge);
    }
}

/// Erases a bucket's record of what this node has charged, without changing its usage.
///
/// A node does so when it starts a counter from the usage that another node reported, which it must not send back as
/// its own charges.
pub(crate) fn clear_local_charges(rule: &Rule, words: &mut [u64]) {
    if let Family::Bucket(_) = family(&rule.algorithm) {
        bucket::merge::writer_change::clear_local_charges(words);
    }
}

/// The words that a total needs to merge `series`. Only a log's size varies: it holds every entry, up to a bound.
pub(crate) fn words_needed(rule: &Rule, total: Option<&[u64]>, series: &[SeriesRef<'_>]) -> usize {
    let encoded = total.into_iter().chain(series.iter().map(|it| it.words));
    match family(&rule.algorithm) {
        Family::Log(_) => log::merge::words_needed(encoded),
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
pub(crate) fn expires_at(rule: &Rule, clock: ClockReading, series: SeriesRef<'_>) -> Nanos {
    match family(&rule.algorithm) {
        Family::Sliding(params) => sliding_window::merge::expires_at(params, series),
        Family::Fixed(_) => fixed_window::merge::expires_at(clock.unix_origin, series.words),
        Family::Log(kind) => log::merge::expires_at(kind, series),
        Family::Bucket(window) => bucket::merge::encoding::expires_at(window, series),
    }
}

/// Whether `words` are a well-formed series for `rule`. A peer's series is stored only if they are.
pub(crate) fn is_valid(rule: &Rule, words: &[u64]) -> bool {
    match family(&rule.algorithm) {
        Family::Sliding(params) => {
            let without_hints = sliding_window::count_words(params.slices);
            [without_hints, word_count(&rule.algorithm)].contains(&words.len())
        }
        Family::Fixed(params) => fixed_window::merge::is_valid(params, words),
        Family::Log(_) => log::merge::is_valid(words),
        Family::Bucket(_) => bucket::merge::encoding::is_valid(words),
    }
}

#[cfg(test)]
mod tests;
