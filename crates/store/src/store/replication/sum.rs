//! Builds the total of a counter that this store has only received counts for, and never charged.
//!
//! A replica keeps only the remote series, say 4 units from A and 5 from B. If it must then decide a check:
//!
//! - a read-only check sums them into a temporary total of 9 ([`with_total`]);
//! - a charge of 1 first stores that total ([`materialize`]), then raises it to 10. From then on, a merge updates the
//!   stored total whenever a remote series changes.
//!
//! Invariant: a total marked `includes_remote` contains exactly the stored remote series, so the store can find its
//! own counts by subtraction: 10 - 4 - 5 = 1.

use smallvec::SmallVec;
use tollgate_limit::{
    Algorithm, KeyHash, Nanos, Rule,
    series::{BASELINE_WRITER, SeriesRef},
};

use super::{continuation, export, fold};
use crate::{
    algorithm::{admission::Usage as _, bucket, log},
    counter::{self, ClockReading, CounterMut, CounterRef, merge},
    store::{
        cell::{
            self, ClockLead, CounterId, Part, length,
            remote::OwnedSeries,
            total::{self, NewTotal},
        },
        memory_budget::Priority,
        shard::{Shard, insert, room},
        table::{Lookup, Table},
    },
};

/// Calls `read` with the key's total, or `None` if it has no counts. Stores nothing.
///
/// `read` also gets the time on that total's clock. That is the store's clock, except in a sliding window that
/// another store began. Such a total keeps the other store's slice boundaries by running ahead.
#[inline]
pub(in crate::store) fn with_total<T>(
    table: &Table,
    at: ClockReading,
    key: KeyHash,
    rule: &Rule,
    read: impl FnOnce(Option<CounterRef<'_>>, ClockReading) -> T,
) -> T {
    let id = CounterId::new(key, rule, Part::Charges);
    match table.look_up(id) {
        Lookup::Total(handle) => {
            // The handle was just looked up, so the default is never used.
            let total = table.cell(handle).unwrap_or_default();
            read(total::read(total), total::clock(total, at))
        }
        Lookup::Missing => read(None, at),
        Lookup::RemoteOnly => {
            let sum = Sum::of(table, at, id, rule, &table.remote_series(id));
            read(Some(sum.as_counter()), sum.clock(at))
        }
    }
}

/// The part of a counter's usage that this store would export as its own.
pub(in crate::store) fn local_usage(
    shard: &Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) -> u64 {
    export::local_series(shard, at.now, id).map_or(0, |local| {
        Sum::of(&shard.table, at, id, rule, &[local.borrowed()]).used(rule, at)
    })
}

/// Stores a total for a counter that has only remote series; does nothing for any other.
///
/// If the writers of those series are known to have stopped, this store continues one series: it takes the series over
/// and counts its own charges there, which saves memory. Otherwise it starts a new series.
pub(in crate::store) fn materialize(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
) {
    if shard.table.look_up(id) != Lookup::RemoteOnly {
        return;
    }
    if continuation::continue_if_allowed(shard, at, id, rule) {
        return;
    }
    // This store's own counts are one more series. The check must be charged even if there is no room for that.
    let writer = shard.new_writer(at.now, id);
    fold::make_room_for_series(shard, at, id, writer.unwrap_or(BASELINE_WRITER));
    let Some(sum) = sum_with_room(shard, at, id, rule, writer) else {
        return;
    };
    sum.insert_as_total(shard, at.now, id, rule, writer);
    shard.slots.may_have_multiple_series = true;
}

/// Gives a sliding window's total the time slices of a new series that has more units than it.
///
/// Say a node admits one check after a restart, and then gets the key's 990 saved units. In the total's own slices, those
/// would leave up to a slice late, and a client that keeps to its limit would be refused.
pub(super) fn align_with_larger(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    new: SeriesRef<'_>,
) {
    let Some(total) = shard.table.total(id) else {
        return;
    };
    let is_window = |rule: &Rule| matches!(rule.algorithm, Algorithm::SlidingWindow(_));
    let Some((rule, state)) = cell::rule_of(total)
        .filter(is_window)
        .zip(total::read(total))
    else {
        return;
    };
    let used = counter::CounterUsage::at(&rule, state, total::clock(total, at)).used();
    if Sum::of(&shard.table, at, id, &rule, &[new]).used(&rule, at) <= used {
        return;
    }
    let mut owned = shard.table.series_except(id, new.writer);
    owned.extend(export::local_series(shard, at.now, id));
    let mut all: SmallVec<_, 2> = owned.iter().map(OwnedSeries::borrowed).collect();
    let lead = ClockLead::align_with(&rule, new, false, &mut all);
    if let Some(total) = shard.table.total_mut(id) {
        let at = at.ahead_by(lead.as_nanos());
        total::write_unversioned(total, |state| {
            merge::build_total(&rule, state, at, &all, &[]);
        });
        total::set_clock_lead(total, lead);
    }
    shard.slots.moved_charges.record(at.now, id.key);
}

/// Sums a counter's remote series, and evicts until their total fits. Returns `None` if that evicts all of them.
fn sum_with_room(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
    writer: Option<u64>,
) -> Option<Sum> {
    // Sum again after each eviction: the total must contain exactly the stored remote series.
    loop {
        let sum = Sum::of(&shard.table, at, id, rule, &shard.table.remote_series(id));
        let cell_len = sum.new_total(id, writer).cell_len();
        if room::fits(shard, cell_len, Priority::Required) {
            return Some(sum);
        }
        let cells_before = shard.table.len();
        room::make(shard, at.now, cell_len);
        if shard.table.len() == cells_before {
            return Some(sum);
        }
        if shard.table.look_up(id) != Lookup::RemoteOnly {
            return None;
        }
    }
}

/// The sum of a counter's series, held outside the store.
pub(super) struct Sum {
    /// The capacity under which the counts were charged. A check compares it with its own, to detect a lowered limit.
    recorded_capacity: u64,
    /// The time of the last charge.
    updated_at: Nanos,
    /// The counts, in the layout of the rule's algorithm.
    words: Vec<u64>,
    /// How far the clock of these counts runs ahead of the store's.
    clock_lead: ClockLead,
}

impl Sum {
    /// The sum keeps the time slices of the oldest series that still counts.
    fn of(
        table: &Table,
        at: ClockReading,
        id: CounterId,
        rule: &Rule,
        series: &[SeriesRef<'_>],
    ) -> Self {
        let mut all = SmallVec::<_, 2>::from(series);
        let oldest = series
            .iter()
            .min_by_key(|it| continuation::seniority(rule, at, **it));
        let lead = oldest.map(|oldest| ClockLead::align_with(rule, *oldest, false, &mut all));
        Self::with_lead(table, at, id, rule, &all, lead.unwrap_or_default())
    }

    /// `series` are on the leading clock already.
    fn with_lead(
        table: &Table,
        at: ClockReading,
        id: CounterId,
        rule: &Rule,
        series: &[SeriesRef<'_>],
        clock_lead: ClockLead,
    ) -> Self {
        let at = at.ahead_by(clock_lead.as_nanos());
        let body_len = if length::uses_ring(rule) {
            length::round_up_ring(merge::words_needed(rule, None, series))
        } else {
            counter::word_count(&rule.algorithm)
        };
        let (mut updated_at, mut words) = (Nanos::ZERO, vec![0; body_len]);
        let mut recorded_capacity = rule.recorded_capacity();
        let total = CounterMut {
            recorded_capacity,
            updated_at: &mut updated_at,
            words: &mut words,
        };
        merge::build_total(rule, total, at, series, &table.deleted_writers(id));
        // Only a bucket reacts to a lowered limit, by clamping its usage. It needs the capacity at the newest charge.
        if id.identity.is_bucket()
            && let Some(newest) = bucket::merge::newest(series, at.now)
            && let Some(newest) = table.writer_cell(id, newest.writer)
        {
            recorded_capacity = cell::recorded_capacity(newest);
        }
        Self {
            recorded_capacity,
            updated_at,
            words,
            clock_lead,
        }
    }

    /// The sum of `all` series, for a total that continues `base`. The total keeps the base's time slices.
    pub(super) fn continuing(
        table: &Table,
        at: ClockReading,
        id: CounterId,
        rule: &Rule,
        base: &OwnedSeries,
        all: &[OwnedSeries],
    ) -> Self {
        let base = base.borrowed();
        let mut all: SmallVec<_, 2> = all.iter().map(OwnedSeries::borrowed).collect();
        let lead = ClockLead::align_with(rule, base, true, &mut all);
        let mut sum = Self::with_lead(table, at, id, rule, &all, lead);
        merge::inherit_charges(rule, &mut sum.words, at.now, Some(base), [base].into_iter());
        sum
    }

    /// Describes the total that would hold the sum. `writer` is `None` for the slot's writer id.
    pub(super) const fn new_total(&self, id: CounterId, writer: Option<u64>) -> NewTotal {
        NewTotal {
            id,
            recorded_capacity: self.recorded_capacity,
            updated_at: self.updated_at,
            body_len: self.words.len(),
            explicit_writer: writer,
        }
    }

    /// Stores the sum as the counter's total, and returns the total's cell.
    pub(super) fn insert_as_total<'a>(
        &self,
        shard: &'a mut Shard,
        now: Nanos,
        id: CounterId,
        rule: &Rule,
        writer: Option<u64>,
    ) -> &'a mut [u64] {
        let total = insert::empty_total(shard, now, self.new_total(id, writer));
        // The store may allocate more words than requested. A log is a ring buffer, whose layout depends on its length.
        let allocated = cell::body_mut(total);
        if length::uses_ring(rule) {
            log::copy_to(&self.words, allocated);
        } else if let Some(words) = allocated.get_mut(..self.words.len()) {
            words.copy_from_slice(&self.words);
        }
        total::set_includes_remote(total);
        total::set_clock_lead(total, self.clock_lead);
        total
    }

    fn used(&self, rule: &Rule, store_clock: ClockReading) -> u64 {
        counter::CounterUsage::at(rule, self.as_counter(), self.clock(store_clock)).used()
    }

    fn clock(&self, store_clock: ClockReading) -> ClockReading {
        store_clock.ahead_by(self.clock_lead.as_nanos())
    }

    fn as_counter(&self) -> CounterRef<'_> {
        CounterRef {
            recorded_capacity: self.recorded_capacity,
            updated_at: self.updated_at,
            words: &self.words,
        }
    }
}
