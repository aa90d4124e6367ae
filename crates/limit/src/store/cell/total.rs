//! Reads and writes a *total*: the cell (stored slice of words) on which a counter's checks are decided.
//!
//! If this store has charged 4 units and has received 5 from store B, the total holds 9. Besides the counts, it
//! records what replication needs in order to send this store's 4:
//!
//! | Field | Meaning |
//! | --- | --- |
//! | version | Rises with each local write. A replica keeps the highest version that it has seen. |
//! | unsent units | The units written since the counter was last sent. Many of them make sending urgent. |
//! | explicit writer | The writer id under which the counts are sent, if that is not the store's current id |
//! | clock lead | How far the total's clock runs ahead of the store's. See [`clock_lead()`]. |

use super::{
    ClockLead, CounterId, FULL_SLICE_FLAG, HEADER_WORDS, Header, META, RECORDED_CAPACITY,
    ROLE_FLAG_1, ROLE_FLAG_2, ROLE_WORD, TIME, VERSION_SHIFT, WINDOW, body_mut, body_range,
    extra_field, has_flag, has_full_oldest_slice, init_extra_field, is_packed, length, packed,
    recorded_capacity, set_flag, set_word, word,
};
use crate::{
    counter::{ClockReading, CounterMut, CounterRef},
    rule::Rule,
    store::replication::outbox::{self, Urgency},
    units::Nanos,
};

/// The total has an extra field, which holds its writer id.
pub(super) const EXPLICIT_WRITER_FLAG: u64 = ROLE_FLAG_1;
const INCLUDES_FOREIGN_FLAG: u64 = ROLE_FLAG_2;
const VERSION_INCREMENT: u64 = 1 << VERSION_SHIFT;

// The lower half of `ROLE_WORD` holds the unsent units, and the upper half the clock lead.
const UNSENT_MASK: u64 = outbox::MAX_UNSENT;
const CLOCK_LEAD_SHIFT: u32 = UNSENT_MASK.count_ones();

/// Describes a total that is about to be inserted, with all counts at zero.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct NewTotal {
    pub(in crate::store) id: CounterId,
    pub(in crate::store) recorded_capacity: u64,
    /// The time of the last charge.
    pub(in crate::store) updated_at: Nanos,
    /// The number of words that the algorithm needs.
    pub(in crate::store) body_len: usize,
    /// `None` for the store's current writer id.
    pub(in crate::store) explicit_writer: Option<u64>,
}

impl NewTotal {
    pub(in crate::store) const fn cell_len(&self) -> usize {
        match self.explicit_writer {
            Some(_) => length::with_extra_field(self.id, self.recorded_capacity, self.body_len),
            None => length::for_body(self.body_len),
        }
    }

    /// Fills a cell of [`cell_len`](Self::cell_len) words.
    pub(in crate::store) fn write_to(&self, cell: &mut [u64], version: u64) {
        let header = Header {
            id: self.id,
            version,
            flags: self.explicit_writer.map_or(0, |_| EXPLICIT_WRITER_FLAG),
            recorded_capacity: self.recorded_capacity,
            time: self.updated_at,
            role_word: 0,
        };
        if let Some((header_words, body)) = cell.split_first_chunk_mut() {
            *header_words = header.to_words();
            body.fill(0);
        }
        if let Some(writer) = self.explicit_writer {
            init_extra_field(cell, writer);
        }
    }
}

// The counts.

/// The counter in the form that the algorithms read.
#[inline]
pub(in crate::store) fn read(total: &[u64]) -> Option<CounterRef<'_>> {
    Some(CounterRef {
        recorded_capacity: recorded_capacity(total),
        updated_at: Nanos::new(word(total, TIME)),
        words: total.get(body_range(total))?,
    })
}

/// What a closure passed to [`write()`] did to the counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Written {
    /// It charged this many units under the current rule, whose capacity the total then records.
    Charge(u64),
    /// It adjusted this many units. An adjustment may carry an outdated rule, so the total keeps its capacity.
    Adjustment(u64),
    Nothing,
}

impl Written {
    /// A write that must be sent at once, whatever the limit.
    pub(in crate::store) const URGENT: Self = Self::Charge(u64::MAX);
}

/// Runs a local check or adjustment. If `update` wrote, this raises the version and adds to the unsent units (at least
/// one). Returns the result of `update` and how soon the counter must be sent.
#[inline]
pub(in crate::store) fn write<T>(
    total: &mut [u64],
    rule: &Rule,
    update: impl FnOnce(CounterMut<'_>) -> (T, Written),
) -> Option<(T, Urgency)> {
    // This spares the accessors below their bounds checks.
    total.first_chunk::<HEADER_WORDS>()?;
    let mut capacity = recorded_capacity(total);
    let mut updated_at = Nanos::new(word(total, TIME));
    let (result, written) = update(CounterMut {
        recorded_capacity: capacity,
        updated_at: &mut updated_at,
        words: total.get_mut(body_range(total))?,
    });

    let mut meta = word(total, META);
    let units = match written {
        Written::Nothing => return Some((result, Urgency::None)),
        Written::Adjustment(units) => units,
        Written::Charge(units) => {
            if capacity != rule.recorded_capacity() {
                capacity = rule.recorded_capacity();
                set_recorded_capacity(total, capacity);
            }
            meta &= !FULL_SLICE_FLAG;
            if has_full_oldest_slice(&rule.algorithm) {
                meta |= FULL_SLICE_FLAG;
            }
            units
        }
    };
    set_word(total, TIME, updated_at.as_nanos());
    set_word(total, META, meta.wrapping_add(VERSION_INCREMENT));

    let unsent_before = unsent_units(total);
    let unsent_after = unsent_before.saturating_add(units.max(1));
    set_unsent_units(total, unsent_after);
    let urgency = Urgency::after_write(window(total), capacity, unsent_before, unsent_after);
    Some((result, urgency))
}

/// Applies another store's change. This store's own counts stay the same, and so does the version.
pub(in crate::store) fn write_unversioned<T>(
    total: &mut [u64],
    update: impl FnOnce(CounterMut<'_>) -> T,
) -> T {
    let mut updated_at = Nanos::new(word(total, TIME));
    let result = update(CounterMut {
        recorded_capacity: recorded_capacity(total),
        updated_at: &mut updated_at,
        words: body_mut(total),
    });
    set_word(total, TIME, updated_at.as_nanos());
    result
}

// The rule that last charged the counter.

#[inline]
fn window(total: &[u64]) -> u64 {
    packed::window(word(total, WINDOW))
}

/// Records how `rule` weighs a sliding window's oldest slice, as a charge does.
pub(in crate::store) fn record_oldest_slice(total: &mut [u64], rule: &Rule) {
    if has_full_oldest_slice(&rule.algorithm) {
        set_flag(total, FULL_SLICE_FLAG);
    }
}

/// The caller has checked [`needs_wide_cell`].
#[cold]
pub(in crate::store) fn set_recorded_capacity(total: &mut [u64], capacity: u64) {
    if is_packed(total) {
        let packed = packed::with_capacity(word(total, WINDOW), capacity);
        set_word(total, WINDOW, packed);
    } else {
        set_word(total, RECORDED_CAPACITY, capacity);
    }
}

/// Whether a capacity is too large to be *packed* into one word with the window. A total with an explicit writer is
/// normally packed, and must be [`widened`] before it can record such a capacity.
#[inline]
pub(in crate::store) const fn needs_wide_cell(capacity: u64) -> bool {
    capacity > packed::MAX_CAPACITY
}

/// A longer copy of a packed total, with a whole word for the capacity. `None` if the total is not packed.
pub(in crate::store) fn widened(total: &[u64]) -> Option<Vec<u64>> {
    let writer = explicit_writer(total).filter(|_| is_packed(total))?;
    let body = total.get(body_range(total))?;
    let mut wide = [total.get(..HEADER_WORDS)?, &[writer], body].concat();
    wide.resize(length::for_body(body.len().saturating_add(1)), 0);
    set_word(&mut wide, WINDOW, window(total));
    set_word(&mut wide, RECORDED_CAPACITY, recorded_capacity(total));
    Some(wide)
}

// Replication state.

/// A total has an explicit writer id if it goes on writing the counts of the key's previous owner, or if this store
/// counts as a standby.
pub(in crate::store) fn explicit_writer(total: &[u64]) -> Option<u64> {
    has_flag(total, EXPLICIT_WRITER_FLAG).then(|| extra_field(total))
}

pub(in crate::store) fn set_version(total: &mut [u64], version: u64) {
    let flags = word(total, META) % VERSION_INCREMENT;
    set_word(total, META, version.unbounded_shl(VERSION_SHIFT) | flags);
}

#[inline]
pub(super) fn unsent_units(total: &[u64]) -> u64 {
    word(total, ROLE_WORD) & UNSENT_MASK
}

#[inline]
pub(super) fn set_unsent_units(total: &mut [u64], units: u64) {
    let lead_bits = word(total, ROLE_WORD) & !UNSENT_MASK;
    set_word(total, ROLE_WORD, lead_bits | units.min(UNSENT_MASK));
}

/// Whether the total has so many unsent units that it must be sent at once.
pub(in crate::store) fn is_urgent(total: &[u64]) -> bool {
    outbox::is_replicated(window(total))
        && unsent_units(total) >= outbox::urgent_threshold(recorded_capacity(total))
}

/// How far the total's clock runs ahead of the store's, in nanoseconds. It is zero unless the total has taken over
/// another store's sliding window. If that window's 10 s slices begin at 7 s, 17 s and so on, a lead of 3 s keeps them.
#[inline]
pub(in crate::store) fn clock_lead(total: &[u64]) -> u64 {
    let bits = word(total, ROLE_WORD) >> CLOCK_LEAD_SHIFT;
    ClockLead { bits }.as_nanos()
}

pub(in crate::store) fn set_clock_lead(total: &mut [u64], lead: ClockLead) {
    let units = unsent_units(total);
    set_word(total, ROLE_WORD, lead.bits << CLOCK_LEAD_SHIFT | units);
}

/// Converts a reading of the store's clock to the total's.
#[inline]
pub(in crate::store) fn clock(total: &[u64], store_clock: ClockReading) -> ClockReading {
    store_clock.ahead_by(clock_lead(total))
}

/// Whether another store's counts were added to the total, or it has replaced a tombstone. Such a total must be kept
/// even at zero, or a copy of those counts could come back.
pub(in crate::store) fn includes_foreign(total: &[u64]) -> bool {
    has_flag(total, INCLUDES_FOREIGN_FLAG)
}

pub(in crate::store) fn set_includes_foreign(total: &mut [u64]) {
    set_flag(total, INCLUDES_FOREIGN_FLAG);
}

/// The flags, version, clock lead and unsent units of a total, which must survive a move to a longer cell.
#[derive(Clone, Copy)]
pub(in crate::store) struct ReplicationState {
    meta: u64,
    role_word: u64,
}

impl ReplicationState {
    pub(in crate::store) fn of(total: &[u64]) -> Self {
        Self {
            meta: word(total, META),
            role_word: word(total, ROLE_WORD),
        }
    }

    pub(in crate::store) fn restore(self, total: &mut [u64]) {
        set_word(total, META, self.meta);
        set_word(total, ROLE_WORD, self.role_word);
    }
}
