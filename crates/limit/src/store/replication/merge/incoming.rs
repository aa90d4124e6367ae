//! A series that has come, read: whether it can be one of its counter, and what it says in a cell's terms.
//!
//! Knows nothing of what is held. Invariant: nothing that a peer has sent is trusted, whatever its words.

use crate::store::{
    ban,
    cell::{self, Foreign, Identity, Part},
    decide::is_of_entries,
    replication::total::{MOST_ENTRY_WORDS, ring_words},
};
use crate::{
    counter::merge,
    key::KeyHash,
    rule::{Algorithm, MAX_SLICES, OldestSlice, Rule},
    series::{Body, Counter, SEED, Series, SeriesRef, clock_offset},
    units::Nanos,
};

/// What a series says, in a cell's terms.
pub(in crate::store) struct Incoming<'a> {
    pub(in crate::store) name: (KeyHash, Identity),
    /// `None` of a ban.
    pub(in crate::store) rule: Option<Rule>,
    pub(in crate::store) foreign: Foreign,
    pub(in crate::store) latest: Nanos,
    pub(in crate::store) offset: u64,
    /// `None` of a void.
    pub(in crate::store) words: Option<&'a [u64]>,
}

impl<'a> Incoming<'a> {
    /// `None` if it cannot be one of its counter.
    pub(in crate::store) fn of(now: Nanos, series: &'a Series) -> Option<Self> {
        let (part, algorithm) = match series.counter {
            Counter::Charges(algorithm) => (Part::Charges, Some(algorithm)),
            Counter::Failures(algorithm) => (Part::Failures, Some(algorithm)),
            Counter::Ban => (Part::Ban, None),
        };
        let identity = algorithm.map_or(Identity::BAN, |algorithm| Identity::of(&algorithm, part));
        let window = algorithm.and_then(|algorithm| match algorithm {
            Algorithm::SlidingWindow(window) => Some(window),
            Algorithm::SlidingLog(_)
            | Algorithm::FixedWindow(_)
            | Algorithm::TokenBucket(_)
            | Algorithm::LeakyBucket(_)
            | Algorithm::Concurrency(_) => None,
        });
        if window.is_some_and(|window| !(1..=MAX_SLICES).contains(&window.slices)) {
            return None;
        }
        let (seen, latest, words) = match &series.body {
            Body::Counts {
                seen,
                latest,
                words,
            } => (*seen, *latest, Some(words.as_slice())),
            Body::Void => (0, Nanos::ZERO, None),
        };
        let rule = algorithm.map(|algorithm| Rule {
            ceiling: seen,
            ..Rule::new(algorithm)
        });
        let is_sound = |words: &[u64]| {
            words.len() <= MOST_ENTRY_WORDS
                && match &rule {
                    Some(rule) => merge::is_valid(rule, words),
                    None => ban::is_sound(words),
                }
        };
        let writer = series.writer.number();
        if writer == SEED || series.version > cell::MOST_VERSION || !words.is_none_or(is_sound) {
            return None;
        }
        Some(Self {
            name: (series.key, identity),
            rule,
            foreign: Foreign {
                writer,
                version: series.version,
                seen,
                is_full: window.is_some_and(|window| window.oldest == OldestSlice::Full),
            },
            latest,
            offset: clock_offset(now, series.clock, latest),
            words,
        })
    }

    pub(in crate::store) fn kept(&self) -> Option<SeriesRef<'a>> {
        Some(SeriesRef {
            writer: self.foreign.writer,
            latest: self.latest,
            offset: self.offset,
            words: self.words?,
        })
    }

    /// Words of the cell that holds them: of rings only few lengths.
    pub(in crate::store) fn own_words(&self, words: &[u64]) -> usize {
        match &self.rule {
            Some(rule) if is_of_entries(rule) => ring_words(words.len()),
            _ => words.len(),
        }
    }
}
