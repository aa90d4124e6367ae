//! Chooses the length of a *cell*: a stored slice of words, with a header and a body that holds the algorithm's counts.
//!
//! Each length needs its own arena (allocator), and a shard has fewer than 64 arenas. So only short bodies get their
//! exact length, and a body of more than 34 words is rounded up to 38, 42, 46, ...
//!
//! The longest bodies are *rings*: the circular buffers of sliding logs and concurrency limits. A ring doubles when it
//! is full, so it has 3, 6, 12, ... entries.

use super::{CounterId, HEADER_WORDS, packed};
use crate::{
    algorithm::log,
    rule::{Algorithm, MAX_LOG_LIMIT, Rule},
};

/// The longest body that is not rounded.
const MAX_EXACT_BODY: usize = 34;
const LENGTH_STEP: usize = 4;
/// Rings of 12, 24, 48, ... entries take 38, 74, 146, ... words. This offset makes those lengths need no rounding.
const STEP_OFFSET: usize = 2;

const MIN_RING_ENTRIES: usize = 3;
const MAX_RING_ENTRIES: usize = 10_000;
pub(in crate::store) const MAX_RING_WORDS: usize = log::words_for(MAX_RING_ENTRIES);
const _: () = assert!(
    log::words_for(MIN_RING_ENTRIES) == log::MIN_WORDS,
    "the smallest ring has three entries"
);
const _: () = assert!(
    MAX_LOG_LIMIT == 10_000,
    "the longest ring fits the largest limit"
);

/// The length of a cell with a body of `body_len` words.
pub(super) const fn for_body(body_len: usize) -> usize {
    if body_len <= MAX_EXACT_BODY {
        return body_len.saturating_add(HEADER_WORDS);
    }
    let rounded = body_len
        .saturating_add(STEP_OFFSET)
        .next_multiple_of(LENGTH_STEP)
        .saturating_sub(STEP_OFFSET);
    rounded.saturating_add(HEADER_WORDS)
}

/// The length of a cell that has an extra field. The field fits into the header if the window and the capacity can be
/// packed into one word. Otherwise the cell is *wide*: the field takes one more word.
pub(in crate::store) const fn with_extra_field(
    id: CounterId,
    recorded_capacity: u64,
    body_len: usize,
) -> usize {
    match packed::pack(id.identity.window, recorded_capacity) {
        Some(_) => for_body(body_len),
        None => for_body(body_len.saturating_add(1)),
    }
}

/// Where the body ends in a wide cell that is not a sliding window's. Such a cell is rounded only if it has a ring.
///
/// The extra field makes a ring of 38 words take 39, which rounds up to 42. The ring must not use the three spare
/// words, or doubling it would lead to cell lengths that need further arenas.
#[inline]
pub(super) const fn without_wide_ring_padding(cell_len: usize) -> usize {
    if cell_len > for_body(MAX_EXACT_BODY) {
        cell_len.saturating_sub(LENGTH_STEP - 1)
    } else {
        cell_len
    }
}

/// Whether the rule's counter is a ring.
#[inline]
pub(in crate::store) fn uses_ring(rule: &Rule) -> bool {
    matches!(
        rule.algorithm,
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_)
    )
}

/// Rounds `words` up to the size of a ring of 3, 6, 12, ... entries, at most [`MAX_RING_WORDS`].
pub(in crate::store) fn round_up_ring(words: usize) -> usize {
    let mut rounded = log::MIN_WORDS;
    let mut entries = MIN_RING_ENTRIES;
    while rounded < words && rounded < MAX_RING_WORDS {
        entries = entries.saturating_mul(2);
        rounded = log::words_for(entries).min(MAX_RING_WORDS);
    }
    rounded
}
