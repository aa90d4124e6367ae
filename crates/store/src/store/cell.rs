//! Reads and writes what all cells have in common.
//!
//! A *cell* is the store's unit of storage: a slice of `u64` words, with a header and a body.
//!
//! The body's length depends on the algorithm, and a key's charges, reported failures and ban are separate counters.
//! All six algorithms thus share one store, without the largest kind of state setting the size of every entry.
//!
//! Say this store has charged 4 units, store B has sent a series of 5, and the series of store C was deleted by a
//! reset. The counter then has three cells here, one in each [`Role`]:
//!
//! | Role | Holds | Its time is | Its role word is |
//! | --- | --- | --- | --- |
//! | The [`total`] | The sum, 9 | That of the last charge | Bookkeeping, which [`total`] describes |
//! | A [`remote`] series | A read-only copy of B's 5 | That of B's last charge | B's writer id |
//! | A [`tombstone`] | No counts, and so no body | Its expiry | C's writer id |
//!
//! # Layouts
//!
//! Some cells need one more value than the header has words for. This is the *extra field*. Every remote series has
//! one, for the offset of its writer's clock. Most totals have one, for their writer id. That gives three layouts. The
//! window and the capacity are those of the counter's rule.
//!
//! | Layout | Words 0, 1 | 2 | 3 | 4 | 5 | 6 | 7 | From 8 |
//! | --- | --- | --- | --- | --- | --- | --- | --- | --- |
//! | *Plain* | key | meta | window | capacity | time | role word | limit id | body |
//! | *Packed* | key | meta | window, capacity | extra field | time | role word | limit id | body |
//! | *Wide* | key | meta | window | capacity | time | role word | limit id | extra field, body |
//!
//! A cell with an extra field is normally packed. It is then no longer than a plain cell, so counters that fitted in
//! one store's memory also fit in another's. It is wide only if the window and the capacity do not fit into one word.
//!
//! Invariant: a cell's [`CounterId`] and [`Role`] never change.

mod clock_lead;
mod counter_id;
pub(super) mod length;
mod packed;
pub(super) mod remote;
pub(super) mod tombstone;
pub(super) mod total;

use std::ops::Range;

use tollgate_limit::{KeyHash, LimitId, Nanos, series::FINAL_VERSION};

pub(super) use self::{
    clock_lead::ClockLead,
    counter_id::{Account, AccountKind, CounterId, Identity, Part, rule_of},
};
use crate::algorithm::sliding_window;

const HEADER_WORDS: usize = 8;

// Positions in the header.
const KEY_HIGH: usize = 0;
const KEY_LOW: usize = 1;
const META: usize = 2;
const WINDOW: usize = 3;
const RECORDED_CAPACITY: usize = 4;
const PACKED_EXTRA_FIELD: usize = 4;
const TIME: usize = 5;
const ROLE_WORD: usize = 6;
const LIMIT_ID: usize = 7;

// The fields of the `meta` word that mean the same in every role.
/// The number of slices of a sliding window.
const SLICES_MASK: u64 = 0x7f;
/// The kind of algorithm.
const KIND_SHIFT: u32 = 9;
const KIND_MASK: u64 = 0b111;
const SLIDING_WINDOW_KIND: u64 = 0;
/// The counter counts reported failures instead of charges.
const FAILURES_FLAG: u64 = 0x1000;
const REMOTE_FLAG: u64 = 0x2000;
const TOMBSTONE_FLAG: u64 = 0x4000;
/// The version takes the upper 48 bits, so an overflow cannot reach the other fields.
const VERSION_SHIFT: u32 = 16;

// Each role uses the bits 0x80 and 0x8000 for its own flags.
/// A total has an extra field.
const EXPLICIT_WRITER_FLAG: u64 = 0x80;
/// A total includes counts from other stores.
const INCLUDES_REMOTE_FLAG: u64 = 0x8000;
/// A remote series holds this store's own former counts, which became read-only when the key moved away.
const RETIRED_FLAG: u64 = 0x80;
/// A remote series or a tombstone must still be sent. A total counts its unsent units instead.
const UNSENT_FLAG: u64 = 0x8000;

/// The fields of `meta` that tell the counters of one key apart. With the window, they form a counter's [`Identity`].
const IDENTITY_MASK: u64 = SLICES_MASK | KIND_MASK << KIND_SHIFT | FAILURES_FLAG;
const ROLE_MASK: u64 = REMOTE_FLAG | TOMBSTONE_FLAG;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// This store's counts plus all remote series. Checks are decided on it. A counter has at most one.
    Total,
    /// A read-only copy of one writer's counts.
    Remote,
    /// A record that one writer's counts are deleted up to a version. It takes the place of the remote series.
    Tombstone,
}

pub(super) fn role(cell: &[u64]) -> Role {
    match word(cell, META) & ROLE_MASK {
        0 => Role::Total,
        REMOTE_FLAG => Role::Remote,
        _ => Role::Tombstone,
    }
}

pub(super) fn key_of(cell: &[u64]) -> Option<KeyHash> {
    let [high, low, ..] = cell else { return None };
    Some(KeyHash::from_halves(*high, *low).with_limit(limit_of(cell)))
}

#[inline]
pub(super) fn limit_of(cell: &[u64]) -> LimitId {
    LimitId(u32::try_from(word(cell, LIMIT_ID)).unwrap_or(0))
}

#[inline]
pub(super) fn account_of(cell: &[u64]) -> Account {
    CounterId::of_cell(cell)
        .map(CounterId::account)
        .unwrap_or_default()
}

/// Only the table may call this, because it accounts for each limit's memory.
pub(super) fn set_limit(cell: &mut [u64], limit: LimitId) {
    set_word(cell, LIMIT_ID, limit.0.into());
}

/// Only for a cell that is not yet in a table's index.
pub(super) fn set_key(cell: &mut [u64], key: KeyHash) {
    set_word(cell, KEY_HIGH, key.high());
    set_word(cell, KEY_LOW, key.low());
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
    // The role bits are zero in `id`, and a total is the only role whose bits are zero.
    matches_under_mask(cell, id, IDENTITY_MASK | ROLE_MASK)
}

/// Whether the cell is part of the counter, in any role.
#[inline]
pub(super) fn belongs_to(cell: &[u64], id: CounterId) -> bool {
    matches_under_mask(cell, id, IDENTITY_MASK)
}

/// Whether the cell has the key and the window of `id`, and agrees with `id` in the `meta_mask` bits of `meta`.
#[inline]
fn matches_under_mask(cell: &[u64], id: CounterId, meta_mask: u64) -> bool {
    let [high, low, meta, window, ..] = cell else {
        return false;
    };
    // Most cells are not packed, so the window word is first compared as it is, and only then unpacked.
    *low == id.key.low()
        && *high == id.key.high()
        && (*window == id.identity.window || packed::window(*window) == id.identity.window)
        && meta & meta_mask == id.identity.meta
}

pub(super) fn version(cell: &[u64]) -> u64 {
    word(cell, META) >> VERSION_SHIFT
}

/// The writer id of a remote series or a tombstone.
pub(super) fn writer(cell: &[u64]) -> u64 {
    word(cell, ROLE_WORD)
}

/// The capacity of the rule that last charged the counter; zero for a tombstone.
/// Eviction and replication rely on this record, because they have no rule at hand.
#[inline]
pub(super) fn recorded_capacity(cell: &[u64]) -> u64 {
    if has_flag(cell, TOMBSTONE_FLAG) {
        return 0;
    }
    packed::capacity(word(cell, WINDOW)).unwrap_or_else(|| word(cell, RECORDED_CAPACITY))
}

/// Whether the cell has changed since it was last sent to the replicas.
pub(super) fn is_unsent(cell: &[u64]) -> bool {
    match role(cell) {
        Role::Total => total::unsent_units(cell) > 0,
        Role::Remote | Role::Tombstone => has_flag(cell, UNSENT_FLAG),
    }
}

pub(super) fn mark_sent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => total::set_unsent_units(cell, 0),
        Role::Remote | Role::Tombstone => set_word(cell, META, word(cell, META) & !UNSENT_FLAG),
    }
}

pub(super) fn mark_unsent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => total::mark_unsent(cell),
        Role::Remote | Role::Tombstone => set_flag(cell, UNSENT_FLAG),
    }
}

/// The algorithm's words. Empty for a tombstone.
#[inline]
pub(super) fn body_mut(cell: &mut [u64]) -> &mut [u64] {
    cell.get_mut(body_range(cell)).unwrap_or_default()
}

/// The positions of the algorithm's words.
///
/// A long cell is padded to one of a few standard lengths. The body normally runs to the end, and includes the padding.
#[inline]
fn body_range(cell: &[u64]) -> Range<usize> {
    let meta = word(cell, META);
    let has_extra_field = meta & (REMOTE_FLAG | EXPLICIT_WRITER_FLAG) != 0;
    let is_wide = has_extra_field && !is_packed(cell);
    let start = if is_wide {
        HEADER_WORDS + 1
    } else {
        HEADER_WORDS
    };

    // Two algorithms take their size from the length of the body, so they must not see the padding.
    let is_sliding_window = (meta >> KIND_SHIFT) & KIND_MASK == SLIDING_WINDOW_KIND;
    let end = if is_sliding_window {
        let slices = u8::try_from(meta & SLICES_MASK).unwrap_or(0);
        cell.len()
            .min(start.saturating_add(sliding_window::word_count(slices)))
    } else if is_wide && role(cell) == Role::Total {
        // A ring buffer of entries, as in a sliding log, would fill the padding with one entry too many. Only a wide
        // cell pads a ring. The call leaves the other algorithms unchanged, because their cells are short.
        length::without_wide_ring_padding(cell.len())
    } else {
        cell.len()
    };
    start..end
}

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
        // `FINAL_VERSION` is the highest version, with all 48 bits set.
        let version = self.version.min(FINAL_VERSION).unbounded_shl(VERSION_SHIFT);
        [
            key.high(),
            key.low(),
            version | identity.meta | self.flags,
            identity.window,
            self.recorded_capacity,
            self.time.as_nanos(),
            self.role_word,
            key.limit().0.into(),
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
        PACKED_EXTRA_FIELD
    } else {
        HEADER_WORDS
    }
}

/// Whether the window and the capacity share one word. The top bit of that word says so.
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
