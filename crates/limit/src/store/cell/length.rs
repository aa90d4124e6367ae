//! Chooses the length of a *cell*: a stored slice of words, with a header and a body that holds the algorithm's counts.
//!
//! Cells of each length need their own *arena* (allocator), and a hash table can address fewer than 64 arenas. Two
//! rules keep the number of different lengths that small:
//!
//! - A body of more than 34 words is rounded up to 38, 42, 46, ... words. Only sliding windows with many slices, and
//!   rings, are that long.
//! - A *ring*, the circular buffer of a sliding log or a concurrency limit, grows only by doubling. It has 3, 6, 12,
//!   ... entries, up to 10,000. So although a ring can be very long, it has one of only 13 sizes.
//!
//! Some cells store an *extra field*: a writer id or a clock offset, for replication. The field normally fits into the
//! header. If it does not, the cell is *wide*. The field then takes one word before the body, and is rounded with it.

use super::{CounterId, HEADER_WORDS, packed};
use crate::{
    algorithm::log,
    rule::{Algorithm, MAX_LOG_LIMIT, Rule},
};

/// The longest body that is not rounded.
const MAX_EXACT_BODY: usize = 34;
const LENGTH_STEP: usize = 4;
/// A rounded body is this much shorter than a multiple of [`LENGTH_STEP`], so that rings need no padding. A ring takes
/// 3 words for each entry, plus 2. Rings of 12, 24 and 48 entries therefore take 38, 74 and 146 words.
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

/// The length of a cell that has an extra field. The header has room for the field if the rule's window and capacity
/// can be packed into one word. Otherwise the cell is wide.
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

/// The length of a wide cell without the padding behind its ring. The result includes the header and the extra field.
///
/// A ring of 38 words and the extra field take 39 words, which are rounded up to 42. Every longer ring gets the same 3
/// words of padding. A ring that used them would double to a size that needs a further arena.
///
/// A short cell has no padding, so its length is returned unchanged. Do not pass the cell of a sliding window, which
/// can be long without being a ring.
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
