//! A *cell* is the store's unit of storage: a slice of `u64` words, with a header and a body. This file reads and
//! writes what all cells have in common.
//!
//! Say this store has charged a counter 4 units, store B has sent it 5 more, and the counts of store C were reset. The
//! counter then has three cells, one in each [`Role`], and each role has its own module:
//!
//! | Word | [`total`]: 9 units | [`foreign`] series: B's 5 units | [`tombstone`] for C |
//! | --- | --- | --- | --- |
//! | 0, 1 | the key's high and low half | the same | the same |
//! | 2 | `meta`: the bit fields listed below | the same | the same |
//! | 3 | the window | the same | the same |
//! | 4 | the capacity of the rule that last charged | the same | the same |
//! | 5 | the time of the last charge | the same, on B's clock | the expiry |
//! | 6 | replication state | B's writer id | C's writer id |
//! | body | the algorithm's words | the algorithm's words | none |
//!
//! Every foreign series, and some totals, need one *extra field*. Such a cell is normally *packed*: word 3 holds both
//! the window and the capacity, which frees word 4 for the field. It is then as long as a new total, so what fitted in
//! memory before a restart or a handoff fits after. If the two do not fit into one word, the cell is *wide*: the extra
//! field takes one more word, between the header and the body.
//!
//! Invariant: a cell's [`CounterId`] and [`Role`] never change.

mod clock_lead;
pub(super) mod foreign;
mod identity;
pub(super) mod length;
mod packed;
pub(super) mod tombstone;
pub(super) mod total;

use std::ops::Range;

pub(super) use self::{
    clock_lead::ClockLead,
    identity::{CounterId, Identity, Part, rule_of},
};
use crate::{
    key::KeyHash,
    rule::{Algorithm, OldestSlice},
    series::FINAL_VERSION,
    units::Nanos,
};

const HEADER_WORDS: usize = 7;

// Positions in the header.
const KEY_LOW: usize = 1;
const META: usize = 2;
const WINDOW: usize = 3;
const RECORDED_CAPACITY: usize = 4;
const TIME: usize = 5;
const ROLE_WORD: usize = 6;

// Fields of the `meta` word, from the lowest bit. Each role gives `ROLE_FLAG_1` and `ROLE_FLAG_2` its own meaning.
/// The number of slices of a sliding window.
const SLICES_MASK: u64 = 0x7f;
const ROLE_FLAG_1: u64 = 0x80;
/// A sliding window's oldest slice counts in full instead of being weighted.
const FULL_SLICE_FLAG: u64 = 0x100;
/// The kind of algorithm.
const KIND_SHIFT: u32 = 9;
const KIND_MASK: u64 = 0b111;
const SLIDING_WINDOW_KIND: u64 = 0;
/// The counter counts reported failures instead of charges.
const FAILURES_FLAG: u64 = 0x1000;
const FOREIGN_FLAG: u64 = 0x2000;
const TOMBSTONE_FLAG: u64 = 0x4000;
const ROLE_FLAG_2: u64 = 0x8000;
/// The version takes the upper 48 bits, so an overflow cannot reach the other fields.
const VERSION_SHIFT: u32 = 16;

const IDENTITY_MASK: u64 = SLICES_MASK | KIND_MASK << KIND_SHIFT | FAILURES_FLAG;
const ROLE_MASK: u64 = FOREIGN_FLAG | TOMBSTONE_FLAG;
/// Marks a foreign series or a tombstone as unsent. A total counts its unsent units instead.
const UNSENT_FLAG: u64 = ROLE_FLAG_2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// This store's counts plus all foreign series. Checks are decided on it. A counter has at most one.
    Total,
    /// A read-only copy of one writer's counts.
    Foreign,
    /// A record that one writer's counts are deleted up to a version. It takes the place of the foreign series.
    Tombstone,
}

pub(super) fn role(cell: &[u64]) -> Role {
    match word(cell, META) & ROLE_MASK {
        0 => Role::Total,
        FOREIGN_FLAG => Role::Foreign,
        _ => Role::Tombstone,
    }
}

pub(super) fn key_of(cell: &[u64]) -> Option<KeyHash> {
    let [high, low, ..] = cell else { return None };
    Some(KeyHash::from_halves(*high, *low))
}

/// The cell's hash in the index: the low half of its key.
pub(super) fn hash_of(cell: &[u64]) -> u64 {
    word(cell, KEY_LOW)
}

pub(super) fn has_key(cell: &[u64], key: KeyHash) -> bool {
    matches!(cell, [high, low, ..] if *high == key.high() && *low == key.low())
}

#[inline]
pub(super) fn is_total_of(cell: &[u64], id: CounterId) -> bool {
    // The role bits of a total are zero, as they are in an identity.
    matches_under_mask(cell, id, IDENTITY_MASK | ROLE_MASK)
}

/// Whether the cell is part of the counter, in any role.
#[inline]
pub(super) fn belongs_to(cell: &[u64], id: CounterId) -> bool {
    matches_under_mask(cell, id, IDENTITY_MASK)
}

#[inline]
fn matches_under_mask(cell: &[u64], id: CounterId, meta_mask: u64) -> bool {
    let [high, low, meta, window, ..] = cell else {
        return false;
    };
    *low == id.key.low()
        && *high == id.key.high()
        && (*window == id.identity.window || packed::window(*window) == id.identity.window)
        && meta & meta_mask == id.identity.meta
}

pub(super) fn version(cell: &[u64]) -> u64 {
    word(cell, META) >> VERSION_SHIFT
}

/// The writer id of a foreign series or a tombstone.
pub(super) fn writer(cell: &[u64]) -> u64 {
    word(cell, ROLE_WORD)
}

/// The [`recorded_capacity`](crate::Rule::recorded_capacity) of the rule that last charged the counter.
#[inline]
pub(super) fn recorded_capacity(cell: &[u64]) -> u64 {
    packed::capacity(word(cell, WINDOW)).unwrap_or_else(|| word(cell, RECORDED_CAPACITY))
}

/// Whether the cell has changed since it was last sent to the replicas.
pub(super) fn is_unsent(cell: &[u64]) -> bool {
    match role(cell) {
        Role::Total => total::unsent_units(cell) > 0,
        Role::Foreign | Role::Tombstone => has_flag(cell, UNSENT_FLAG),
    }
}

pub(super) fn mark_sent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => total::set_unsent_units(cell, 0),
        Role::Foreign | Role::Tombstone => set_word(cell, META, word(cell, META) & !UNSENT_FLAG),
    }
}

pub(super) fn mark_unsent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => total::set_unsent_units(cell, total::unsent_units(cell).max(1)),
        Role::Foreign | Role::Tombstone => set_flag(cell, UNSENT_FLAG),
    }
}

/// Whether a cell of this algorithm gets the [`FULL_SLICE_FLAG`].
pub(super) const fn has_full_oldest_slice(algorithm: &Algorithm) -> bool {
    matches!(algorithm, Algorithm::SlidingWindow(window) if matches!(window.oldest, OldestSlice::Full))
}

/// The algorithm's words. Empty for a tombstone.
#[inline]
pub(super) fn body_mut(cell: &mut [u64]) -> &mut [u64] {
    cell.get_mut(body_range(cell)).unwrap_or_default()
}

/// The positions of the algorithm's words. A long cell may end in padding, because [`length`] rounds it up.
#[inline]
fn body_range(cell: &[u64]) -> Range<usize> {
    let meta = word(cell, META);
    let is_sliding_window = (meta >> KIND_SHIFT) & KIND_MASK == SLIDING_WINDOW_KIND;
    let may_have_extra_field = meta & (FOREIGN_FLAG | total::EXPLICIT_WRITER_FLAG) != 0;
    let is_wide = may_have_extra_field && !is_packed(cell);

    let (mut start, mut end) = (HEADER_WORDS, cell.len());
    if is_wide {
        start = HEADER_WORDS + 1;
        if role(cell) == Role::Total && !is_sliding_window {
            end = length::without_wide_ring_padding(end);
        }
    }
    // A sliding window needs exactly `slices + 1` words, because its position wraps there. The others ignore padding.
    if is_sliding_window {
        let slices = usize::try_from(meta & SLICES_MASK).unwrap_or(0);
        end = end.min(start.saturating_add(slices).saturating_add(1));
    }
    start..end
}

/// The header of a new cell.
struct Header {
    id: CounterId,
    version: u64,
    flags: u64,
    recorded_capacity: u64,
    time: Nanos,
    role_word: u64,
}

impl Header {
    fn to_words(&self) -> [u64; HEADER_WORDS] {
        let CounterId { key, identity } = self.id;
        let version = self.version.min(FINAL_VERSION).unbounded_shl(VERSION_SHIFT);
        [
            key.high(),
            key.low(),
            version | identity.meta | self.flags,
            identity.window,
            self.recorded_capacity,
            self.time.as_nanos(),
            self.role_word,
        ]
    }
}

/// Gives a new cell its extra field, and packs the cell if possible.
fn init_extra_field(cell: &mut [u64], value: u64) {
    if let Some(packed) = packed::pack(word(cell, WINDOW), word(cell, RECORDED_CAPACITY)) {
        set_word(cell, WINDOW, packed);
    }
    set_word(cell, extra_field_position(cell), value);
}

fn extra_field(cell: &[u64]) -> u64 {
    word(cell, extra_field_position(cell))
}

fn extra_field_position(cell: &[u64]) -> usize {
    if is_packed(cell) {
        RECORDED_CAPACITY
    } else {
        HEADER_WORDS
    }
}

#[inline]
fn is_packed(cell: &[u64]) -> bool {
    packed::is_packed(word(cell, WINDOW))
}

#[inline]
fn has_flag(cell: &[u64], flag: u64) -> bool {
    word(cell, META) & flag != 0
}

#[inline]
fn set_flag(cell: &mut [u64], flag: u64) {
    set_word(cell, META, word(cell, META) | flag);
}

#[inline]
fn word(cell: &[u64], position: usize) -> u64 {
    cell.get(position).copied().unwrap_or(0)
}

#[inline]
fn set_word(cell: &mut [u64], position: usize, value: u64) {
    if let Some(word) = cell.get_mut(position) {
        *word = value;
    }
}
