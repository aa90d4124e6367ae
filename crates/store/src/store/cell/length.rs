//! Chooses the length of a cell.
//!
//! Cells of each length need their own allocator, and a hash table can address fewer than 64 allocators. So there must
//! be few different lengths. A body of up to 34 words keeps its length, and a longer one is padded to 38, 42, 46, ...
//! words. Only two kinds of body are that long:
//!
//! - A sliding window has at most 77 words, so it needs only the 11 padded lengths up to 78.
//! - A *ring* is the circular buffer of a sliding log or a concurrency limit. It grows by doubling, through 3, 6, 12,
//!   ... entries up to 10,000, so it has only 13 sizes. It takes 3 words for each entry, plus 2. The long rings thus
//!   have 38, 74, 146, ... words, and need no padding.
//!
//! Some cells store an *extra field* for replication. The field normally fits into the header. If it does not, the cell
//! is *wide*, and the field counts as one more word of the body.

use tollgate_limit::{Algorithm, MAX_LOG_LIMIT, Rule};

use super::{CounterId, HEADER_WORDS, packed};
use crate::algorithm::log;

/// The longest body that is never padded. A longer body is this plus a multiple of [`LENGTH_STEP`].
const MAX_EXACT_BODY: usize = 34;
const LENGTH_STEP: usize = 4;
/// A long ring needs no padding by itself. The extra field starts another step, and padding fills the rest of it.
const WIDE_RING_PADDING: usize = LENGTH_STEP - 1;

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
    let excess = body_len.saturating_sub(MAX_EXACT_BODY);
    let padded_excess = excess.next_multiple_of(LENGTH_STEP);
    padded_excess.saturating_add(HEADER_WORDS + MAX_EXACT_BODY)
}

/// The length of a cell that has an extra field.
///
/// The header has one word for the rule's window and one for its capacity. If both values can be packed into the first
/// word, the extra field takes the second. Otherwise the cell is wide.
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

/// Where the body of a wide cell ends. The cell must not hold a sliding window, so a long body is a ring.
///
/// A ring of 12 entries and the extra field take 39 words, which are padded to 42. The ring would use the 3 spare words
/// as a 13th entry. It would then double to 26, 52, ... entries, and each of those sizes would need another allocator.
#[inline]
pub(super) const fn without_wide_ring_padding(cell_len: usize) -> usize {
    if cell_len > for_body(MAX_EXACT_BODY) {
        cell_len.saturating_sub(WIDE_RING_PADDING)
    } else {
        cell_len
    }
}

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
