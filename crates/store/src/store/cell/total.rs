//! Reads and writes a *total*: the stored counter on which checks are decided.
//!
//! If this store has charged 4 units and has received 5 from store B, the total holds 9. B's 5 are also stored apart,
//! so the store can subtract them. It sends the remaining 4 to its replicas, under a writer id and a version.
//!
//! The central function is [`write()`], which lets an algorithm change the counts and then updates the header. The rest
//! are accessors.
//!
//! | Header word | Holds |
//! | --- | --- |
//! | `META` | Flags, and the version. Each local write raises the version, and replicas keep the highest. |
//! | `WINDOW`, `RECORDED_CAPACITY` | Those of the rule that last charged, for code that has no rule at hand |
//! | `TIME` | When the counter was last charged |
//! | `ROLE_WORD`, lower half | The *unsent units*, written since the counter was last sent. Many make sending urgent. |
//! | `ROLE_WORD`, upper half | How far the total's clock runs ahead of the store's. See [`clock_lead()`]. |
//!
//! A total that can never be folded may use its slot's writer id. Any other has an *explicit writer*, which it stores as
//! an *extra field*. It is then packed if the window and the capacity fit into one word, and otherwise wide:
//!
//! | Layout | `WINDOW` | `RECORDED_CAPACITY` | After the header |
//! | --- | --- | --- | --- |
//! | *Plain* | window | capacity | counts |
//! | *Packed* | window, capacity | writer id | counts |
//! | *Wide* | window | capacity | writer id, counts |

use smallvec::SmallVec;
use tollgate_limit::{
    Nanos, Rule,
    series::{BucketWriters, SeriesUpdate},
};

use super::{
    ClockLead, CounterId, EXPLICIT_WRITER_FLAG, HEADER_WORDS, Header, INCLUDES_REMOTE_FLAG, META,
    RECORDED_CAPACITY, ROLE_WORD, TIME, VERSION_SHIFT, WINDOW, body_mut, body_range, extra_field,
    has_flag, init_extra_field, is_packed, length, packed, recorded_capacity, set_flag, set_word,
    word,
};
use crate::{
    counter::{ClockReading, CounterMut, CounterRef, merge},
    store::replication::urgency::{self, Urgency},
};

const VERSION_INCREMENT: u64 = 1 << VERSION_SHIFT;

const UNSENT_MASK: u64 = urgency::MAX_UNSENT;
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
    /// `None` for the slot's writer id.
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
    /// The same, and nothing remains.
    LastCharge(u64),
    /// It adjusted this many units. An adjustment may carry an outdated rule, so the total keeps its capacity.
    Adjustment(u64),
    Nothing,
}

/// Runs a local check or adjustment. If `change` wrote, this raises the version and adds to the unsent units (at least
/// one). Returns the result of `change` and how soon the counter must be sent, or `None` if the cell is malformed.
///
/// If the rule's capacity [`needs_wide_cell`], the caller must first replace a packed total with its [`widened`] copy.
#[inline]
pub(in crate::store) fn write<T>(
    total: &mut [u64],
    rule: &Rule,
    change: impl FnOnce(CounterMut<'_>) -> (T, Written),
) -> Option<(T, Urgency)> {
    // After this test, the compiler can omit the bounds checks for the header's words.
    if total.len() < HEADER_WORDS {
        return None;
    }
    let mut capacity = recorded_capacity(total);
    let mut updated_at = Nanos::new(word(total, TIME));
    let (result, written) = change(CounterMut {
        recorded_capacity: capacity,
        updated_at: &mut updated_at,
        words: total.get_mut(body_range(total))?,
    });

    let meta = word(total, META);
    let units = match written {
        Written::Nothing => return Some((result, Urgency::None)),
        Written::Adjustment(units) => units,
        Written::Charge(units) | Written::LastCharge(units) => {
            // The capacity can change during a counter's life.
            if capacity != rule.recorded_capacity() {
                capacity = rule.recorded_capacity();
                set_recorded_capacity(total, capacity);
            }
            units
        }
    };
    set_word(total, TIME, updated_at.as_nanos());
    set_word(total, META, meta.wrapping_add(VERSION_INCREMENT));

    let unsent_before = unsent_units(total);
    let mut unsent_after = unsent_before.saturating_add(units.max(1));
    if !matches!(written, Written::Charge(_)) {
        unsent_after = unsent_after.max(urgency::MIN_URGENT_UNITS);
    }
    set_unsent_units(total, unsent_after);
    let urgency = Urgency::after_write(window(total), capacity, unsent_before, unsent_after);
    Some((result, urgency))
}

/// Like [`write()`], for a `change` that has no result of its own.
pub(in crate::store) fn update(
    total: &mut [u64],
    rule: &Rule,
    change: impl FnOnce(CounterMut<'_>) -> Written,
) -> Option<Urgency> {
    let ((), urgency) = write(total, rule, |state| ((), change(state)))?;
    Some(urgency)
}

/// Replaces one other store's counts in the total. `capacity` is that of the rule that last charged the new counts.
pub(in crate::store) fn apply_update(
    total: &mut [u64],
    rule: &Rule,
    store_clock: ClockReading,
    update: SeriesUpdate<'_>,
    writers: BucketWriters<'_>,
    capacity: u64,
) {
    // Convert all times to the total's clock.
    let (at, lead) = (clock(total, store_clock), clock_lead(total));
    let others: SmallVec<_, 4> = update.others.iter().map(|it| it.ahead_by(lead)).collect();
    let update = SeriesUpdate {
        writer: update.writer,
        others: &others,
        old: update.old.map(|it| it.ahead_by(lead)),
        new: update.new.map(|it| it.ahead_by(lead)),
    };

    let has_adopted_rule = write_unversioned(total, |state| {
        merge::update_total(rule, state, at, update, writers)
    });
    // A token or leaky bucket follows the rule of its latest charge in any store. The header must then follow too.
    if has_adopted_rule {
        set_recorded_capacity(total, capacity);
    }
    set_includes_remote(total);
}

/// Runs a change that leaves this store's own counts as they are, and so keeps the version.
pub(in crate::store) fn write_unversioned<T>(
    total: &mut [u64],
    change: impl FnOnce(CounterMut<'_>) -> T,
) -> T {
    let mut updated_at = Nanos::new(word(total, TIME));
    let result = change(CounterMut {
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

/// Overwrites the recorded capacity. If `capacity` [`needs_wide_cell`], the total must not be packed.
#[cold]
fn set_recorded_capacity(total: &mut [u64], capacity: u64) {
    if is_packed(total) {
        let packed = packed::with_capacity(word(total, WINDOW), capacity);
        set_word(total, WINDOW, packed);
    } else {
        set_word(total, RECORDED_CAPACITY, capacity);
    }
}

/// Whether a capacity is too large for a packed total, which must then be [`widened`] before it records the capacity.
#[inline]
pub(in crate::store) const fn needs_wide_cell(capacity: u64) -> bool {
    capacity > packed::MAX_CAPACITY
}

/// A wide copy of a packed total, in which the capacity has a whole word again. `None` if the total is not packed.
pub(in crate::store) fn widened(total: &[u64]) -> Option<Vec<u64>> {
    if !is_packed(total) {
        return None;
    }
    // A total is only ever packed to make room for an explicit writer.
    let writer = explicit_writer(total)?;
    let body = total.get(body_range(total))?;
    let mut wide = [total.get(..HEADER_WORDS)?, &[writer], body].concat();
    // Pad the copy to a standard cell length. The 1 is the writer's word.
    wide.resize(length::for_body(body.len().saturating_add(1)), 0);
    // Writing the plain window also clears the bit that marks the cell as packed.
    set_word(&mut wide, WINDOW, window(total));
    set_word(&mut wide, RECORDED_CAPACITY, recorded_capacity(total));
    Some(wide)
}

// Replication state.

/// The writer id of the total, unless that is its slot's id.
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

pub(super) fn mark_unsent(total: &mut [u64]) {
    set_unsent_units(total, unsent_units(total).max(urgency::MIN_URGENT_UNITS));
}

/// Whether the total has so many unsent units that it must be sent at once.
pub(in crate::store) fn is_urgent(total: &[u64]) -> bool {
    urgency::is_replicated(window(total))
        && unsent_units(total) >= urgency::urgent_threshold(recorded_capacity(total))
}

/// How far the total's clock runs ahead of the store's, in nanoseconds. It is zero unless the total was built from
/// another store's sliding window, whose time slices then keep their boundaries. See [`ClockLead`].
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

/// Whether counts from other stores were added to this total.
///
/// The evictor keeps such a total even at zero, until its charges have expired. The zero may be B's charge of 5 and
/// this store's refund of 5. Without the total, the refund would be lost and B's charge would count again.
pub(in crate::store) fn includes_remote(total: &[u64]) -> bool {
    has_flag(total, INCLUDES_REMOTE_FLAG)
}

pub(in crate::store) fn set_includes_remote(total: &mut [u64]) {
    set_flag(total, INCLUDES_REMOTE_FLAG);
}

/// Gives any total the same protection at zero, with the same flag.
pub(in crate::store) fn keep_at_zero(total: &mut [u64]) {
    set_flag(total, INCLUDES_REMOTE_FLAG);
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
