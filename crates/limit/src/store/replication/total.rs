//! Builds the *total* of a counter that this store has only received counts for, and never charged.
//!
//! A check is decided on the total: this store's own counts plus the *foreign series*, the counts received from other
//! stores. A replica keeps only the foreign series, say 4 units from A and 5 from B. If it must then decide a check:
//!
//! - a read-only check sums them into a temporary total of 9 ([`with_total`]);
//! - a charge of 1 first stores that total ([`materialize`]), then raises it to 10. From then on, `merge` updates the
//!   stored total whenever a foreign series changes.
//!
//! Invariant: a total marked `includes_foreign` contains exactly the stored foreign series, so the store can find its
//! own counts by subtraction: 10 - 4 - 5 = 1.

use super::compact::{self, COMPACT_THRESHOLD};
use crate::{
    algorithm::{bucket, log},
    counter::{self, CounterMut, CounterRef, Moment, merge},
    key::KeyHash,
    rule::Rule,
    store::{
        cell::{self, CounterId, Part},
        shard::Shard,
        table::{Lookup, Table},
    },
    units::Nanos,
};

/// Calls `read` with the total of a key's charges, or with `None` if the store has no counts for it. Stores nothing.
#[inline]
pub(in crate::store) fn with_total<T>(
    table: &Table,
    at: Moment,
    key: KeyHash,
    rule: &Rule,
    read: impl FnOnce(Option<CounterRef<'_>>) -> T,
) -> T {
    let id = CounterId::new(key, rule, Part::Charges);
    match table.look_up(id) {
        Lookup::Total(handle) => read(table.cell(handle).and_then(cell::read)),
        Lookup::Missing => read(None),
        Lookup::ForeignOnly => read(Some(ForeignSum::of(table, at, id, rule).as_counter())),
    }
}

/// Stores a total for a counter that has only foreign series. Does nothing for any other counter.
pub(in crate::store) fn materialize(shard: &mut Shard, at: Moment, id: CounterId, rule: &Rule) {
    if shard.table.look_up(id) != Lookup::ForeignOnly {
        return;
    }
    let sum = ForeignSum::of(&shard.table, at, id, rule);
    let header = (sum.recorded_capacity, sum.latest);
    let total = shard.insert_total(at.now, id, header, sum.words.len());
    // The store may allocate more words than requested. A log is a ring buffer, whose layout depends on its length.
    let allocated = cell::counter_words(total);
    if cell::uses_ring(rule) {
        log::copy_to(&sum.words, allocated);
    } else if let Some(words) = allocated.get_mut(..sum.words.len()) {
        words.copy_from_slice(&sum.words);
    }
    cell::set_includes_foreign(total);
    // The number of series in a counter is bounded, and this store's own counts are now one more.
    if shard.table.foreign_series(id).len() >= COMPACT_THRESHOLD {
        compact::make_room_for_series(shard, at, id);
    }
}

/// The sum of a counter's foreign series, held outside the store.
struct ForeignSum {
    /// The capacity under which the counts were charged. A check compares it with its own, to detect a lowered limit.
    recorded_capacity: u64,
    /// The time of the last charge.
    latest: Nanos,
    /// The counts, in the layout of the rule's algorithm.
    words: Vec<u64>,
}

impl ForeignSum {
    fn of(table: &Table, at: Moment, id: CounterId, rule: &Rule) -> Self {
        let series = table.foreign_series(id);
        let length = if cell::uses_ring(rule) {
            cell::round_up_ring(merge::words_needed(rule, None, &series))
        } else {
            counter::word_count(&rule.algorithm)
        };
        let (mut latest, mut words) = (Nanos::ZERO, vec![0; length]);
        let mut recorded_capacity = rule.recorded_capacity();
        let total = CounterMut {
            recorded_capacity,
            latest: &mut latest,
            words: &mut words,
        };
        merge::combine(rule, total, at, &series, &table.deleted_writers(id));
        // Only a bucket reacts to a lowered limit, by clamping its usage. It needs the capacity at the newest charge.
        if id.identity.is_bucket()
            && let Some(newest) = bucket::merge::newest(&series, at.now)
            && let Some(newest) = table.writer_cell(id, newest.writer)
        {
            recorded_capacity = cell::recorded_capacity(newest);
        }
        Self {
            recorded_capacity,
            latest,
            words,
        }
    }

    fn as_counter(&self) -> CounterRef<'_> {
        CounterRef {
            recorded_capacity: self.recorded_capacity,
            latest: self.latest,
            words: &self.words,
        }
    }
}
