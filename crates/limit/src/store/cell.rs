//! The layout of a cell: a slice of `u64` words that holds one piece of a counter's state.
//!
//! Each store that charges a counter is a *writer*, and its versioned counts are a *series*. A counter has at most one
//! *total*, the sum on which checks are decided, and for each writer at most one *foreign series* (a read-only copy) or
//! *tombstone* (a record of its deletion).
//!
//! When a key moves from store A to B, B *continues* A's series: B's total writes on under A's writer id. A *retires*
//! its total, which becomes a foreign series, and takes a new writer id for any later counts.
//!
//! Every cell starts with a seven-word header:
//!
//! | Word | Total | Foreign series | Tombstone |
//! | --- | --- | --- | --- |
//! | 0, 1 | the key's high and low half | the same | the same |
//! | 2 | `meta`: slice count, algorithm kind, flags, version | the same | the same |
//! | 3 | the window in nanoseconds, or a calendar unit and zone | the same | the same |
//! | 4 | the capacity of the last rule (for a bucket, [`Rule::ceiling`]) | the same | the same |
//! | 5 | `latest`: the time of the last charge | the same, on the writer's clock | the expiry |
//! | 6 | its clock's [`Phase`], and the units written since it was last sent | the writer | the writer |
//! | body | the algorithm's words | the writer's words | nothing |
//!
//! Two bits of `meta` have a different meaning in each role:
//!
//! | Bit | Total | Foreign series | Tombstone |
//! | --- | --- | --- | --- |
//! | `0x80` | names its writer | is retired | is [brief](Tombstone::is_brief) |
//! | `0x8000` | includes foreign series | is unsent | is unsent |
//!
//! Two kinds of cell need an *extra field*. A foreign series stores the offset of its writer's clock. A total *names
//! its writer* there if that is not the store's current id: it continues a series, or it holds a standby's counts.
//!
//! Such a cell is normally *packed*: word 3 holds both the window and the capacity, and word 4 the extra field. It is
//! then as long as a new total, so what fitted in memory before a restart or a handoff fits after. If the two do not
//! fit into one word, the cell is *wide*: the extra field takes one more word, between the header and the body.
//!
//! Invariants: a cell's [`CounterId`] and [`Role`] never change, while its capacity follows the last rule. A foreign
//! series has exactly the version and words that its writer sent.

mod identity;
mod packed;
mod phase;

use std::ops::Range;

pub(super) use self::{
    identity::{CounterId, Identity, Part, rule_of},
    phase::Phase,
};
use super::replication::outbox::{self, Urgency};
use crate::{
    algorithm::log,
    counter::{ClockReading, CounterMut, CounterRef},
    key::KeyHash,
    rule::{Algorithm, MAX_LOG_LIMIT, OldestSlice, Rule},
    series::{FINAL_VERSION, SeriesRef, SeriesWords},
    units::Nanos,
};

const HEADER_WORDS: usize = 7;

// Positions in the header.
const KEY_LOW: usize = 1;
const META: usize = 2;
const WINDOW: usize = 3;
const RECORDED_CAPACITY: usize = 4;
const LATEST: usize = 5;
const EXPIRY: usize = 5;
const UNSENT: usize = 6;
const WRITER: usize = 6;

// Fields of a total's `UNSENT` word.
const UNSENT_MASK: u64 = outbox::MAX_UNSENT;
const PHASE_SHIFT: u32 = UNSENT_MASK.count_ones();

// Fields of the `meta` word.
const SLICES_MASK: u64 = 0x7f;
const NAMED_WRITER_FLAG: u64 = 0x80;
const RETIRED_FLAG: u64 = 0x80;
const BRIEF_FLAG: u64 = 0x80;
/// A sliding window's oldest slice counts in full instead of being weighted.
const FULL_SLICE_FLAG: u64 = 0x100;
const KIND_SHIFT: u32 = 9;
const KIND_MASK: u64 = 0b111;
const SLIDING_WINDOW_KIND: u64 = 0;
/// The counter counts reported failures instead of charges.
const FAILURES_FLAG: u64 = 0x1000;
const FOREIGN_FLAG: u64 = 0x2000;
const TOMBSTONE_FLAG: u64 = 0x4000;
const INCLUDES_FOREIGN_FLAG: u64 = 0x8000;
const UNSENT_FLAG: u64 = 0x8000;
/// The version takes the upper 48 bits, so an overflow cannot reach the other fields.
const VERSION_SHIFT: u32 = 16;
const VERSION_INCREMENT: u64 = 1 << VERSION_SHIFT;
const IDENTITY_MASK: u64 = SLICES_MASK | KIND_MASK << KIND_SHIFT | FAILURES_FLAG;
const ROLE_MASK: u64 = FOREIGN_FLAG | TOMBSTONE_FLAG;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The combined counts of this store and all foreign series.
    Total,
    /// A series that this store has received or retired.
    Foreign,
    /// A record that a writer's series is deleted up to a version.
    Tombstone,
}

// Any cell.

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
    matches_under_mask(cell, id, IDENTITY_MASK | ROLE_MASK)
}

/// Whether the cell is part of the counter, in any role.
#[inline]
pub(super) fn belongs_to(cell: &[u64], id: CounterId) -> bool {
    matches_under_mask(cell, id, IDENTITY_MASK)
}

#[inline]
fn matches_under_mask(cell: &[u64], id: CounterId, mask: u64) -> bool {
    let [high, low, meta, window, ..] = cell else {
        return false;
    };
    *low == id.key.low()
        && *high == id.key.high()
        && (*window == id.identity.window || packed::window(*window) == id.identity.window)
        && meta & mask == id.identity.meta
}

pub(super) fn version(cell: &[u64]) -> u64 {
    word(cell, META) >> VERSION_SHIFT
}

/// The [`Rule::recorded_capacity`] value of the rule that last charged the counter.
#[inline]
pub(super) fn recorded_capacity(cell: &[u64]) -> u64 {
    packed::capacity(word(cell, WINDOW)).unwrap_or_else(|| word(cell, RECORDED_CAPACITY))
}

/// The algorithm's words. Empty for a tombstone.
#[inline]
pub(super) fn counter_words(cell: &mut [u64]) -> &mut [u64] {
    cell.get_mut(body(cell)).unwrap_or_default()
}

/// The positions of the algorithm's words. A sliding window needs exactly `slices + 1`, because its position wraps at
/// that length. The others tolerate padding.
#[inline]
fn body(cell: &[u64]) -> Range<usize> {
    let meta = word(cell, META);
    let (mut start, mut end) = (HEADER_WORDS, cell.len());
    if meta & (FOREIGN_FLAG | NAMED_WRITER_FLAG) != 0 && !is_packed(cell) {
        start = HEADER_WORDS + 1;
        // Apart from a sliding window, only a ring is this long.
        if role(cell) == Role::Total && end > length(MAX_EXACT_BODY) && !is_sliding_window(meta) {
            end = end.saturating_sub(WIDE_RING_PADDING);
        }
    }
    if is_sliding_window(meta) {
        let slices = usize::try_from(meta & SLICES_MASK).unwrap_or(0);
        end = end.min(start.saturating_add(slices).saturating_add(1));
    }
    start..end
}

const fn is_sliding_window(meta: u64) -> bool {
    (meta >> KIND_SHIFT) & KIND_MASK == SLIDING_WINDOW_KIND
}

#[inline]
fn is_packed(cell: &[u64]) -> bool {
    packed::is_packed(word(cell, WINDOW))
}

/// Gives a new cell its extra field, and packs it if possible.
fn init_extra(cell: &mut [u64], value: u64) {
    if let Some(packed) = packed::pack(word(cell, WINDOW), word(cell, RECORDED_CAPACITY)) {
        set_word(cell, WINDOW, packed);
    }
    set_word(cell, extra_position(cell), value);
}

fn extra_position(cell: &[u64]) -> usize {
    if is_packed(cell) {
        RECORDED_CAPACITY
    } else {
        HEADER_WORDS
    }
}

/// Whether the cell has changed since it was last sent to the followers, the nodes that hold its replicas.
pub(super) fn is_unsent(cell: &[u64]) -> bool {
    match role(cell) {
        Role::Total => unsent_units(cell) > 0,
        Role::Foreign | Role::Tombstone => word(cell, META) & UNSENT_FLAG != 0,
    }
}

pub(super) fn mark_sent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => set_unsent_units(cell, 0),
        Role::Foreign | Role::Tombstone => set_word(cell, META, word(cell, META) & !UNSENT_FLAG),
    }
}

/// Flags a cell to be sent to the followers.
pub(super) fn mark_unsent(cell: &mut [u64]) {
    match role(cell) {
        Role::Total => set_unsent_units(cell, unsent_units(cell).max(1)),
        Role::Foreign | Role::Tombstone => set_word(cell, META, word(cell, META) | UNSENT_FLAG),
    }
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

// Totals.

/// Writes an empty total of [`total_length`] words. `writer` is `None` for the store's current writer id.
pub(super) fn init_total(
    cell: &mut [u64],
    id: CounterId,
    (recorded_capacity, latest): (u64, Nanos),
    version: u64,
    writer: Option<u64>,
) {
    if let Some((header, body)) = cell.split_first_chunk_mut() {
        let flags = writer.map_or(0, |_| NAMED_WRITER_FLAG);
        *header = new_header(
            id,
            version,
            flags,
            [recorded_capacity, latest.as_nanos(), 0],
        );
        body.fill(0);
    }
    if let Some(writer) = writer {
        init_extra(cell, writer);
    }
}

fn new_header(id: CounterId, version: u64, flags: u64, rest: [u64; 3]) -> [u64; HEADER_WORDS] {
    let CounterId { key, identity } = id;
    let meta = version.min(FINAL_VERSION).unbounded_shl(VERSION_SHIFT) | identity.meta | flags;
    let [recorded_capacity, time, unsent_or_writer] = rest;
    [
        key.high(),
        key.low(),
        meta,
        identity.window,
        recorded_capacity,
        time,
        unsent_or_writer,
    ]
}

/// The writer of a total's own counts, unless that is the store's current writer id.
pub(super) fn named_writer(total: &[u64]) -> Option<u64> {
    (word(total, META) & NAMED_WRITER_FLAG != 0).then(|| word(total, extra_position(total)))
}

/// Whether a packed total must be [`widened`] before it can record this capacity.
#[inline]
pub(super) const fn needs_wide_cell(recorded_capacity: u64) -> bool {
    recorded_capacity > packed::MAX_CAPACITY
}

/// A wide copy of a total, or `None` if it is not packed.
pub(super) fn widened(total: &[u64]) -> Option<Vec<u64>> {
    let writer = named_writer(total).filter(|_| is_packed(total))?;
    let words = total.get(body(total))?;
    let mut wide = [total.get(..HEADER_WORDS)?, &[writer], words].concat();
    wide.resize(length(words.len().saturating_add(1)), 0);
    set_word(&mut wide, WINDOW, window(total));
    set_word(&mut wide, RECORDED_CAPACITY, recorded_capacity(total));
    Some(wide)
}

/// The caller has checked [`needs_wide_cell`].
#[cold]
pub(super) fn set_recorded_capacity(total: &mut [u64], recorded_capacity: u64) {
    if is_packed(total) {
        let packed = packed::with_capacity(word(total, WINDOW), recorded_capacity);
        set_word(total, WINDOW, packed);
    } else {
        set_word(total, RECORDED_CAPACITY, recorded_capacity);
    }
}

#[inline]
fn window(total: &[u64]) -> u64 {
    packed::window(word(total, WINDOW))
}

#[inline]
fn unsent_units(total: &[u64]) -> u64 {
    word(total, UNSENT) & UNSENT_MASK
}

#[inline]
fn set_unsent_units(total: &mut [u64], units: u64) {
    let phase = word(total, UNSENT) & !UNSENT_MASK;
    set_word(total, UNSENT, phase | units.min(UNSENT_MASK));
}

/// How far a total's clock runs ahead of the store's, in nanoseconds. It is zero unless the total continues a sliding
/// window, whose slices must keep the boundaries that they had on the previous writer's clock.
#[inline]
pub(super) fn phase(total: &[u64]) -> u64 {
    let bits = word(total, UNSENT) >> PHASE_SHIFT;
    Phase { bits }.as_nanos()
}

pub(super) fn set_phase(total: &mut [u64], phase: Phase) {
    let units = unsent_units(total);
    set_word(total, UNSENT, phase.bits << PHASE_SHIFT | units);
}

/// Converts `at` from the store's clock to a total's.
#[inline]
pub(super) fn on_clock_of(total: &[u64], at: ClockReading) -> ClockReading {
    at.ahead_by(phase(total))
}

pub(super) fn set_version(total: &mut [u64], version: u64) {
    let flags = word(total, META) % VERSION_INCREMENT;
    set_word(total, META, version.unbounded_shl(VERSION_SHIFT) | flags);
}

/// Records how `rule` weighs a sliding window's oldest slice, as a charge does.
pub(super) fn record_oldest_slice(total: &mut [u64], rule: &Rule) {
    if has_full_oldest_slice(&rule.algorithm) {
        set_word(total, META, word(total, META) | FULL_SLICE_FLAG);
    }
}

/// The counter in a total, in the form that the algorithms read.
#[inline]
pub(super) fn read(total: &[u64]) -> Option<CounterRef<'_>> {
    Some(CounterRef {
        recorded_capacity: recorded_capacity(total),
        updated_at: Nanos::new(word(total, LATEST)),
        words: total.get(body(total))?,
    })
}

/// What a closure passed to [`write()`] did to the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    /// It charged this many units under the current rule, whose limit the cell then records.
    Charge(u64),
    /// It adjusted this many units. An adjustment may carry an outdated rule, so the cell keeps the limit that it had.
    Adjustment(u64),
    Nothing,
}

/// Applies a local check or adjustment to a total. If `change` wrote, this raises the version and adds the units (at
/// least one) to the unsent count. Returns the result of `change` and how soon the counter must be sent.
#[inline]
pub(super) fn write<T>(
    total: &mut [u64],
    rule: &Rule,
    change: impl FnOnce(CounterMut<'_>) -> (T, Written),
) -> Option<(T, Urgency)> {
    // This spares the accessors below their bounds checks.
    total.first_chunk::<HEADER_WORDS>()?;
    let mut capacity = recorded_capacity(total);
    let mut latest = Nanos::new(word(total, LATEST));
    let (result, written) = change(CounterMut {
        recorded_capacity: capacity,
        updated_at: &mut latest,
        words: total.get_mut(body(total))?,
    });
    let meta = word(total, META);
    // Only a charge records the rule's limit and its `FULL_SLICE_FLAG`.
    let (full_slice, units) = match written {
        Written::Nothing => return Some((result, Urgency::None)),
        Written::Adjustment(units) => (meta & FULL_SLICE_FLAG, units),
        Written::Charge(units) => {
            if capacity != rule.recorded_capacity() {
                capacity = rule.recorded_capacity();
                set_recorded_capacity(total, capacity);
            }
            let is_full = has_full_oldest_slice(&rule.algorithm);
            (if is_full { FULL_SLICE_FLAG } else { 0 }, units)
        }
    };
    set_word(total, LATEST, latest.as_nanos());
    let meta = meta & !FULL_SLICE_FLAG | full_slice;
    set_word(total, META, meta.wrapping_add(VERSION_INCREMENT));
    let before = unsent_units(total);
    let after = before.saturating_add(units.max(1));
    set_unsent_units(total, after);
    let urgency = Urgency::after_write(window(total), capacity, before, after);
    Some((result, urgency))
}

/// Applies a change that comes from a foreign series. This store's own counts stay the same, and so does the version.
pub(super) fn write_unversioned<T>(
    total: &mut [u64],
    change: impl FnOnce(CounterMut<'_>) -> T,
) -> T {
    let mut latest = Nanos::new(word(total, LATEST));
    let result = change(CounterMut {
        recorded_capacity: recorded_capacity(total),
        updated_at: &mut latest,
        words: counter_words(total),
    });
    set_word(total, LATEST, latest.as_nanos());
    result
}

pub(super) const fn has_full_oldest_slice(algorithm: &Algorithm) -> bool {
    matches!(algorithm, Algorithm::SlidingWindow(window) if matches!(window.oldest, OldestSlice::Full))
}

/// Whether a total has so many unsent units that it must be sent at once.
pub(super) fn is_urgent(total: &[u64]) -> bool {
    outbox::is_replicated(window(total))
        && unsent_units(total) >= outbox::urgent_threshold(recorded_capacity(total))
}

/// Whether a total has had a foreign series added to it, or has replaced a tombstone. Such a total must be kept even
/// when its count is zero.
pub(super) fn includes_foreign(total: &[u64]) -> bool {
    word(total, META) & INCLUDES_FOREIGN_FLAG != 0
}

pub(super) fn set_includes_foreign(total: &mut [u64]) {
    set_word(total, META, word(total, META) | INCLUDES_FOREIGN_FLAG);
}

/// The flags, version, phase and unsent count of a total, which must survive a move to a longer cell.
#[derive(Clone, Copy)]
pub(super) struct ReplicationState {
    meta: u64,
    unsent: u64,
}

impl ReplicationState {
    pub(super) fn of(total: &[u64]) -> Self {
        Self {
            meta: word(total, META),
            unsent: word(total, UNSENT),
        }
    }

    pub(super) fn restore(self, total: &mut [u64]) {
        set_word(total, META, self.meta);
        set_word(total, UNSENT, self.unsent);
    }
}

// Foreign series and tombstones.

#[derive(Clone, Copy, Debug)]
pub(super) struct SeriesHeader {
    pub(super) writer: u64,
    pub(super) version: u64,
    pub(super) recorded_capacity: u64,
    pub(super) has_full_oldest_slice: bool,
    /// The last charge, on the writer's clock.
    pub(super) latest: Nanos,
    /// Converts the writer's clock to the local one by wrapping addition.
    pub(super) offset: u64,
}

pub(super) fn init_foreign(cell: &mut [u64], id: CounterId, series: &SeriesHeader, words: &[u64]) {
    let Some(header) = cell.first_chunk_mut() else {
        return;
    };
    let mut flags = FOREIGN_FLAG;
    if series.has_full_oldest_slice {
        flags |= FULL_SLICE_FLAG;
    }
    let rest = [
        series.recorded_capacity,
        series.latest.as_nanos(),
        series.writer,
    ];
    *header = new_header(id, series.version, flags, rest);
    init_extra(cell, series.offset);
    let body = counter_words(cell);
    body.fill(0);
    if let Some(body) = body.get_mut(..words.len()) {
        body.copy_from_slice(words);
    }
}

/// Moves a foreign series to a store whose clock is behind by `nanos`.
pub(super) fn set_local_clock_back(cell: &mut [u64], nanos: Nanos) {
    let position = extra_position(cell);
    let offset = word(cell, position).wrapping_sub(nanos.as_nanos());
    set_word(cell, position, offset);
}

/// Deletes the series of `writer` up to and including `version`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tombstone {
    pub(super) writer: u64,
    pub(super) version: u64,
    pub(super) recorded_capacity: u64,
    /// When the tombstone may be dropped, on the local clock.
    pub(super) expiry: Nanos,
    /// The series was not reset, but added to another series, so its counts live on. The tombstone only has to reach
    /// the copies. It expires after seconds rather than windows, but stays while a node that may have a copy is absent.
    pub(super) is_brief: bool,
}

pub(super) fn init_tombstone(cell: &mut [u64], id: CounterId, tombstone: &Tombstone) {
    if let Some(header) = cell.first_chunk_mut() {
        let expiry = tombstone.expiry.as_nanos();
        let rest = [tombstone.recorded_capacity, expiry, tombstone.writer];
        let brief = if tombstone.is_brief { BRIEF_FLAG } else { 0 };
        *header = new_header(id, tombstone.version, TOMBSTONE_FLAG | brief, rest);
    }
}

pub(super) fn expiry(tombstone: &[u64]) -> Nanos {
    Nanos::new(word(tombstone, EXPIRY))
}

/// The writer of a foreign series or a tombstone.
pub(super) fn writer(cell: &[u64]) -> u64 {
    word(cell, WRITER)
}

/// Whether a cell is a foreign series that this store wrote, and that no other store has continued yet.
pub(super) fn is_retired(cell: &[u64]) -> bool {
    word(cell, META) & (ROLE_MASK | RETIRED_FLAG) == FOREIGN_FLAG | RETIRED_FLAG
}

pub(super) fn mark_retired(foreign: &mut [u64]) {
    set_word(foreign, META, word(foreign, META) | RETIRED_FLAG);
}

/// Whether a cell is a brief tombstone.
pub(super) fn is_brief(cell: &[u64]) -> bool {
    word(cell, META) & (ROLE_MASK | BRIEF_FLAG) == TOMBSTONE_FLAG | BRIEF_FLAG
}

/// The foreign series in a cell, or `None` if the cell has another role.
pub(super) fn foreign_series(cell: &[u64]) -> Option<SeriesRef<'_>> {
    if role(cell) != Role::Foreign {
        return None;
    }
    Some(SeriesRef {
        writer: writer(cell),
        updated_at: Nanos::new(word(cell, LATEST)),
        clock_offset: word(cell, extra_position(cell)),
        words: cell.get(body(cell))?,
    })
}

/// An owned copy of a foreign series or a tombstone, which stays valid while the table changes.
pub(super) struct Snapshot {
    pub(super) role: Role,
    pub(super) writer: u64,
    pub(super) version: u64,
    pub(super) latest: Nanos,
    pub(super) offset: u64,
    pub(super) words: SeriesWords,
}

impl Snapshot {
    pub(super) fn of(cell: &[u64]) -> Self {
        let series = foreign_series(cell);
        Self {
            role: role(cell),
            writer: writer(cell),
            version: version(cell),
            latest: series.map_or(Nanos::ZERO, |series| series.updated_at),
            offset: series.map_or(0, |series| series.clock_offset),
            words: SeriesWords::from_slice(series.map_or(&[], |series| series.words)),
        }
    }

    /// The header under which to store this series, which was computed from `total`.
    pub(super) fn header(&self, total: &[u64]) -> SeriesHeader {
        SeriesHeader {
            writer: self.writer,
            version: self.version,
            recorded_capacity: recorded_capacity(total),
            has_full_oldest_slice: word(total, META) & FULL_SLICE_FLAG != 0,
            latest: self.latest,
            offset: self.offset,
        }
    }

    /// The series, or `None` for a tombstone.
    pub(super) fn series(&self) -> Option<SeriesRef<'_>> {
        (self.role == Role::Foreign).then_some(SeriesRef {
            writer: self.writer,
            updated_at: self.latest,
            clock_offset: self.offset,
            words: &self.words,
        })
    }
}

// Cell lengths. Each length needs its own arena (allocator), and a shard has fewer than 64 arenas. Long bodies are
// therefore rounded up. The longest are *rings*: the growable circular buffers of sliding logs and concurrency limits.

/// The longest body that is not rounded.
const MAX_EXACT_BODY: usize = 34;
const LENGTH_STEP: usize = 4;
/// Rings of 12, 24, 48, ... entries take 38, 74, 146, ... words. This offset makes those lengths need no rounding.
const STEP_OFFSET: usize = 2;
/// The extra field of a wide total makes a ring of 38 words take 39, which rounds up to 42. The ring must not use the
/// three spare words, or doubling it would lead to cell lengths that need further arenas.
const WIDE_RING_PADDING: usize = LENGTH_STEP - 1;

const MIN_RING_ENTRIES: usize = 3;
const MAX_RING_ENTRIES: usize = 10_000;
pub(super) const MAX_RING_WORDS: usize = log::words_for(MAX_RING_ENTRIES);
const _: () = assert!(
    log::words_for(MIN_RING_ENTRIES) == log::MIN_WORDS,
    "the smallest ring has three entries"
);
const _: () = assert!(
    MAX_LOG_LIMIT == 10_000,
    "the longest ring fits the largest limit"
);

/// The header plus `body_words`. A body of more than 34 words is rounded up to 38, 42, 46, ...
pub(super) const fn length(body_words: usize) -> usize {
    if body_words <= MAX_EXACT_BODY {
        return body_words.saturating_add(HEADER_WORDS);
    }
    let stepped = body_words.saturating_add(STEP_OFFSET);
    let stepped = stepped.next_multiple_of(LENGTH_STEP);
    stepped
        .saturating_sub(STEP_OFFSET)
        .saturating_add(HEADER_WORDS)
}

/// The length of a cell with an extra field and a body of `words`.
const fn length_with_extra(id: CounterId, recorded_capacity: u64, words: usize) -> usize {
    match packed::pack(id.identity.window, recorded_capacity) {
        Some(_) => length(words),
        None => length(words.saturating_add(1)),
    }
}

/// The length of a cell for a foreign series of `words` that never grows.
pub(super) const fn fixed_series_length(
    id: CounterId,
    series: &SeriesHeader,
    words: usize,
) -> usize {
    length_with_extra(id, series.recorded_capacity, words)
}

/// The length of a cell for a foreign series that later versions may overwrite, so a ring gets room to grow. `rule` is
/// `None` for a ban.
pub(super) fn series_length(
    id: CounterId,
    series: &SeriesHeader,
    rule: Option<&Rule>,
    words: usize,
) -> usize {
    let words = match rule {
        Some(rule) if uses_ring(rule) => round_up_ring(words),
        Some(_) | None => words,
    };
    fixed_series_length(id, series, words)
}

/// The length of a cell for a total of `words`. `writer` is as in [`init_total`].
pub(super) const fn total_length(
    id: CounterId,
    recorded_capacity: u64,
    words: usize,
    writer: Option<u64>,
) -> usize {
    match writer {
        Some(_) => length_with_extra(id, recorded_capacity, words),
        None => length(words),
    }
}

/// Whether the rule's counter is a ring.
#[inline]
pub(super) fn uses_ring(rule: &Rule) -> bool {
    matches!(
        rule.algorithm,
        Algorithm::SlidingLog(_) | Algorithm::Concurrency(_)
    )
}

/// Rounds `words` up to the size of a ring of 3, 6, 12, ... entries, at most [`MAX_RING_WORDS`].
pub(super) fn round_up_ring(words: usize) -> usize {
    let mut rounded = log::MIN_WORDS;
    let mut capacity = MIN_RING_ENTRIES;
    while rounded < words && rounded < MAX_RING_WORDS {
        capacity = capacity.saturating_mul(2);
        rounded = log::words_for(capacity).min(MAX_RING_WORDS);
    }
    rounded
}
