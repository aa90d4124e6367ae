//! Takes the hints out of a replicated series, and puts them back.

use super::{count_words, word_count};
use crate::{
    rule::Algorithm,
    series::{Body, CounterKind, Series, SeriesWords},
};

impl Series {
    /// Removes the words that say when a sliding window's units were charged, which 0.10.0 cannot read. Without them,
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

    /// The number of slices and the words, if these are the counts of a sliding window with hints.
    fn window_words(&mut self) -> Option<(u8, &mut SeriesWords)> {
        let (CounterKind::Charges(algorithm) | CounterKind::Failures(algorithm)) = self.counter
        else {
            return None;
        };
        match (algorithm, &mut self.body) {
            (Algorithm::SlidingWindow(window), Body::Counts { words, .. })
                if !window.is_classic() =>
            {
                Some((window.slices, words))
            }
            _ => None,
        }
    }
}
