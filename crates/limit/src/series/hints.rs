//! The length of a sliding window's words, and the removal of its hints for nodes that cannot read them.

use crate::{
    rule::Algorithm,
    series::{Body, CounterKind, Series, SeriesWords},
};

/// The hints that one word holds.
pub const LANES_PER_WORD: usize = 4;

/// The words of a sliding window: its counts, and then its hints.
#[must_use]
pub fn word_count(slices: u8) -> usize {
    count_words(slices).saturating_add(hint_words(slices))
}

/// The words that hold the counts. A series of 0.10.0 has no others.
#[must_use]
pub fn count_words(slices: u8) -> usize {
    usize::from(slices).saturating_add(1)
}

/// The words that hold the hints of a window. The classic estimate, with one slice, has none.
#[must_use]
pub fn hint_words(slices: u8) -> usize {
    match slices {
        0 | 1 => 0,
        _ => usize::from(slices)
            .saturating_add(2)
            .div_ceil(LANES_PER_WORD),
    }
}

impl Series {
    /// Removes the words that say when a sliding window's units were charged, to save them apart. Without them,
    /// each slice counts in full.
    pub fn take_hints(&mut self) -> impl Iterator<Item = u64> {
        self.window_words().into_iter().flat_map(|(slices, words)| {
            words.resize(word_count(slices), 0);
            words.drain(count_words(slices)..)
        })
    }

    /// Undoes [`take_hints`](Self::take_hints), with as many of `hints` as it removed.
    pub fn restore_hints(&mut self, hints: &mut impl Iterator<Item = u64>) {
        if let Some((slices, words)) = self.window_words() {
            let missing = word_count(slices).saturating_sub(words.len());
            words.extend(hints.take(missing));
        }
    }

    /// The number of slices, if this series belongs to a sliding window with hints.
    #[must_use]
    pub fn hinted_slices(&self) -> Option<u8> {
        match self.counter {
            CounterKind::Charges(Algorithm::SlidingWindow(window))
            | CounterKind::Failures(Algorithm::SlidingWindow(window)) => {
                (!window.is_classic()).then_some(window.slices)
            }
            CounterKind::Charges(_) | CounterKind::Failures(_) | CounterKind::Ban => None,
        }
    }

    /// The number of slices and the words, if these are the counts of a sliding window with hints.
    fn window_words(&mut self) -> Option<(u8, &mut SeriesWords)> {
        match (self.hinted_slices(), &mut self.body) {
            (Some(slices), Body::Counts { words, .. }) => Some((slices, words)),
            _ => None,
        }
    }
}
