//! Series of one counter made into what decisions are made on, and back: whatever the algorithm.
//!
//! A total is what its own store has counted and what it knows of others' series. Three rules make all of
//! it: [`combine`] adds series up, [`local_series`] says what of a total is in none of the others' series, and
//! [`replace`] is the one after the other, with the newer content of a series in the place of the older.
//! So any order of any deliveries leads to one state, and what a store counted itself is never lost by one.
//!
//! An instant of a series lies on its writer's clock; it is moved by the offset to the clock here, and never
//! behind now. Counts so leave late, by the way's time and in windows by a slice at most, never early.
//!
//! A count that is negative was taken back by one store from what another had charged. It lowers what was
//! charged in its place. While nothing is there it is kept and counts for nothing: what it lowers may come yet.
//!
//! Pure functions on borrowed words; knows nothing of keys, tables, versions or locks. Nothing here trusts
//! words that a peer has sent: what is not of its counter counts for little or nothing, and never panics.

use super::{CounterMut, CounterRef, Moment, word_count};
use crate::{
    algorithm::{bucket, fixed_window, log, sliding_window},
    rule::{Algorithm, Rule},
    series::{Body, Counter, LAST_VERSION, Series, SeriesRef, SeriesWords, Writers},
    units::Nanos,
};

/// Makes a total, whose words are all zero, of what is held of all series of a counter. Of the writers in `void`
/// nothing counts any more.
pub(crate) fn combine(
    rule: &Rule,
    total: CounterMut<'_>,
    at: Moment,
    series: &[SeriesRef<'_>],
    void: &[u64],
) {
    let CounterMut { latest, words, .. } = total;
    let (now, all) = (at.now, series.iter().copied());
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => {
            sliding_window::merge::combine(rule, (words, latest), now, all);
        }
        Algorithm::SlidingLog(rule) => {
            let form = log::merge::Form::Log(rule.window);
            log::merge::combine(form, (words, latest), now, all);
        }
        Algorithm::Concurrency(rule) => {
            let form = log::merge::Form::Permits(rule.ttl);
            log::merge::combine(form, (words, latest), now, all);
        }
        Algorithm::FixedWindow(_) => fixed_window::merge::combine((words, latest), now, all),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::combine(rule.window(), (words, latest), now, all, void);
        }
    }
}

/// What of a total is of none of these: its writer's own series. Of a bucket the level of all, and how much
/// of it each writer has charged.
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
            let form = log::merge::Form::Log(rule.window);
            log::merge::local_series(form, (words, latest), at.now, all)
        }
        Algorithm::Concurrency(rule) => {
            let form = log::merge::Form::Permits(rule.ttl);
            log::merge::local_series(form, (words, latest), at.now, all)
        }
        Algorithm::FixedWindow(_) => fixed_window::merge::local_series(words, all),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::local_series((words, latest), at.now, all, writers)
        }
    }
}

/// Changes a total from holding `old` of one series to holding `new`; `others` are the series of all other
/// writers that it holds.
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
            let form = log::merge::Form::Log(rule.window);
            log::merge::replace(form, (words, latest), now, others, (old, new));
        }
        Algorithm::Concurrency(rule) => {
            let form = log::merge::Form::Permits(rule.ttl);
            log::merge::replace(form, (words, latest), now, others, (old, new));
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

/// Two series made one, of a writer that nobody is: its last charge, and its words on the clock here.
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

/// Marks a series as its writer's last. A bucket then reports only its remaining level as charged, and no refunds.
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

/// Says of all in a new total that another has counted it. For all but buckets a series that says the same is
/// enough: what is in none of the others' series is one's own.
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

/// Words that a total needs to take these series in beside what it holds: for rings as many as there are
/// entries, up to a bound, for the other algorithms its usual words.
pub(crate) fn words_needed(rule: &Rule, total: Option<&[u64]>, series: &[SeriesRef<'_>]) -> usize {
    match &rule.algorithm {
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_) => {
            let series = series.iter().map(|kept| kept.words);
            log::merge::words_needed(total.into_iter().chain(series))
        }
        Algorithm::SlidingWindow(_)
        | Algorithm::FixedWindow(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => word_count(&rule.algorithm),
    }
}

/// How many of the words of a cell are those of its series: a cell may be longer.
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

/// When nothing of a series counts any more, on the clock here.
pub(crate) fn expires_at(rule: &Rule, at: Moment, kept: SeriesRef<'_>) -> Nanos {
    match &rule.algorithm {
        Algorithm::SlidingWindow(rule) => sliding_window::merge::expires_at(rule, kept),
        Algorithm::SlidingLog(rule) => log::merge::expires_at(rule.window, kept),
        Algorithm::Concurrency(rule) => log::merge::expires_at(rule.ttl, kept),
        Algorithm::FixedWindow(_) => fixed_window::merge::expires_at(at.unix_origin, kept.words),
        Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_) => {
            bucket::merge::expires_at(rule.window(), kept)
        }
    }
}

/// Whether words can be those of a series of such a counter: what a peer has sent is kept only then.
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
