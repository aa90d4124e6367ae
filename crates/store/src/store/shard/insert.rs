//! Adds cells to a shard, or moves them to longer cells, within the memory budget.
//!
//! This store sends the counts of a total to its replicas under a writer id and a version. For each id, a replica keeps
//! only the highest version that it has seen. Say a total is evicted at version 50, and its key is charged again. If
//! the new total started at version 1, the replicas would ignore it. So the table remembers the highest version of any
//! removed total, and a new total starts above it.

use smallvec::SmallVec;
use tollgate_limit::{
    KeyHash, LimitId, Nanos, Rule,
    series::{BASELINE_WRITER, BucketWriters, SeriesUpdate},
};

use super::{Shard, room};
use crate::{
    algorithm::log,
    counter::{ClockReading, CounterRef, merge},
    store::{
        arena::Handle,
        cell::{
            self, CounterId, Role, length,
            remote::{self, SeriesHeader},
            total::{self, NewTotal, ReplicationState},
        },
        memory_budget::Priority,
    },
};

const NANOS_PER_MICROSECOND: u64 = 1000;

/// Adds a total with all counts at zero, evicting other cells if necessary.
pub(in crate::store) fn empty_total(
    shard: &mut Shard,
    now: Nanos,
    mut new: NewTotal,
) -> &mut [u64] {
    let key = new.id.key;
    // A total that names no writer id is sent under its slot's id, so that id need not be stored.
    let usual_writer = || shard.writer_ids.of_slot(key);
    new.explicit_writer
        .take_if(|writer| *writer == usual_writer());
    let cell_len = new.cell_len();
    // Evicting a total may raise `highest_removed_version`, so eviction comes before the version is chosen.
    room::make(shard, now, cell_len);
    let started_at = *shard.first_counted_at.get_or_insert(now);
    let version = first_version(shard, now.saturating_sub(started_at));
    let handle = add_to_table(shard, key, cell_len, |cell| new.write_to(cell, version));
    shard.table.cell_mut(handle).unwrap_or_default()
}

/// The version at which a new total starts. It is always above that of any removed total, as replicas require.
///
/// It is also at least the number of microseconds for which the shard has been counting, so first versions follow the
/// time of creation. The monotonic clock itself is not used, because a distant origin could exceed a version's 48 bits.
fn first_version(shard: &Shard, counting_for: Nanos) -> u64 {
    let lowest_unused = shard.table.highest_removed_version().saturating_add(1);
    lowest_unused.max(counting_for.as_nanos() / NANOS_PER_MICROSECOND)
}

/// Adds a cell that is not a new total, evicting other cells if necessary. `init` fills it.
pub(in crate::store) fn cell_with(
    shard: &mut Shard,
    now: Nanos,
    key: KeyHash,
    cell_len: usize,
    init: impl FnOnce(&mut [u64]),
) {
    room::make(shard, now, cell_len);
    add_to_table(shard, key, cell_len, init);
}

/// Stores a series in place of its writer's previous cell, which it overwrites if it can. `init` fills the cell.
pub(in crate::store) fn replace_series(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    writer: u64,
    cell_len: usize,
    init: impl FnOnce(&mut [u64]),
) {
    let previous = shard.table.writer_handle(id, writer);
    match previous.and_then(|handle| shard.table.cell_mut(handle)) {
        Some(cell) if cell::role(cell) == Role::Remote && cell.len() == cell_len => init(cell),
        _ => {
            shard.table.remove_writer(id, writer);
            cell_with(shard, now, id.key, cell_len, init);
        }
    }
}

/// Adds a series that no later version will overwrite. Unlike other series, it gets no spare room for more entries.
pub(in crate::store) fn immutable_series(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    header: &SeriesHeader,
    words: &[u64],
) {
    // Every series has one extra field, for the offset between its writer's clock and the local clock.
    let cell_len = length::with_extra_field(id, header.recorded_capacity, words.len());
    cell_with(shard, now, id.key, cell_len, |cell| {
        remote::init(cell, id, header, words);
    });
}

/// Moves a total to a longer cell if it could not take in an update of another store's counts. `capacity` is that of
/// the rule that last charged those counts.
pub(in crate::store) fn grow_for_update(
    shard: &mut Shard,
    at: ClockReading,
    id: CounterId,
    rule: &Rule,
    update: SeriesUpdate<'_>,
    capacity: u64,
) {
    if length::uses_ring(rule)
        && let Some(ring) = shard.table.total(id).and_then(total::read)
    {
        // Only a sliding window has a clock of its own, so the times in a ring need no conversion.
        let body_len = ring_words_after(rule, ring, at, update);
        grow_ring(shard, at.now, id, body_len);
    }
    widen_for(shard, id, capacity);
}

/// Enough words for a total's ring after an update. The ring has one entry for each charge of any store.
fn ring_words_after(
    rule: &Rule,
    ring: CounterRef<'_>,
    at: ClockReading,
    update: SeriesUpdate<'_>,
) -> usize {
    // First try a cheap overestimate, which counts the received entries twice: in the ring, and on their own.
    let old_and_new: SmallVec<_, 4> = update.before().chain(update.new).collect();
    let overestimate = merge::words_needed(rule, Some(ring.words), &old_and_new);
    if overestimate <= ring.words.len() {
        return overestimate;
    }

    // Otherwise count exactly: this store's own entries, plus all other stores' entries after the update.
    let before: SmallVec<_, 4> = update.before().collect();
    let after: SmallVec<_, 4> = update.after().collect();
    let unused_by_rings = BucketWriters::new(BASELINE_WRITER, &[]);
    let own = merge::local_series(rule, ring, at, &before, unused_by_rings);
    length::round_up_ring(merge::words_needed(rule, Some(&own), &after))
}

/// Moves a total's *ring* (the entries of a sliding log or a concurrency limit) to a cell with a longer body.
///
/// Growth is optional, so it is not worth evicting a counter at its rate limit. If there is no other way to make room,
/// the ring keeps its size. The next charge then merges the two oldest entries.
pub(in crate::store) fn grow_ring(shard: &mut Shard, now: Nanos, id: CounterId, body_len: usize) {
    let Some(old_total) = shard.table.total(id) else {
        return;
    };
    let Some(ring) = total::read(old_total) else {
        return;
    };
    let same_size = NewTotal {
        id,
        recorded_capacity: ring.recorded_capacity,
        updated_at: ring.updated_at,
        body_len: ring.words.len(),
        explicit_writer: total::explicit_writer(old_total),
    };
    let grown = NewTotal {
        body_len: body_len.min(length::MAX_RING_WORDS),
        ..same_size
    };
    if grown.body_len <= same_size.body_len || !room::fits_alone(shard, grown.cell_len()) {
        return;
    }
    let mut entries = vec![0; grown.body_len];
    log::copy_to(ring.words, &mut entries);
    let replication_state = ReplicationState::of(old_total);

    // Removing the old total first keeps it from being chosen for eviction. It also leaves room for a cell of the same
    // size, in case the longer cell does not fit.
    shard.table.remove_total(id);
    let can_grow = room::make_for_optional(shard, now, grown.cell_len());
    let new_total = empty_total(shard, now, if can_grow { grown } else { same_size });
    replication_state.restore(new_total);
    log::copy_to(&entries, cell::body_mut(new_total));
}

/// Makes sure that a counter's total can record a rule's `capacity`. Returns whether the total moved to a longer cell.
///
/// A total that stores a writer id saves space by keeping the capacity in 37 bits. For a larger capacity it must be
/// *widened*: copied to a cell in which the capacity has a whole word.
#[inline]
pub(in crate::store) fn widen_for(shard: &mut Shard, id: CounterId, capacity: u64) -> bool {
    total::needs_wide_cell(capacity) && widen(shard, id)
}

/// Widens a total, unless its capacity has a whole word already. This evicts nothing, because the caller is about to
/// write the counter. If the budget is exceeded as a result, the next write evicts to make up for it.
#[cold]
fn widen(shard: &mut Shard, id: CounterId) -> bool {
    let Some(wide) = shard.table.total(id).and_then(total::widened) else {
        return false;
    };
    shard.table.remove_total(id);
    room::reuse_removed(shard, wide.len());
    add_to_table(shard, id.key, wide.len(), |cell| {
        cell.copy_from_slice(&wide);
    });
    true
}

fn add_to_table(
    shard: &mut Shard,
    key: KeyHash,
    cell_len: usize,
    init: impl FnOnce(&mut [u64]),
) -> Handle {
    let max_shard_bytes = shard.max_bytes(Priority::Required);
    let max_table_bytes = match key.limit() {
        // Spare capacity would come out of the counters' budget.
        LimitId::USED_RECEIPTS => 0,
        _ => max_shard_bytes.saturating_sub(shard.bytes_outside_table()),
    };
    let handle = shard.table.insert(key, cell_len, max_table_bytes, init);
    shard.record_size();
    handle
}
