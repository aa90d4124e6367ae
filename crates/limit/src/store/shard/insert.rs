//! Adds *cells* (stored slices of words) to a shard, or moves them to longer ones, within the memory budget.
//!
//! The cell on which a counter's checks are decided is its *total*. A new total also needs a first version, because a
//! replica keeps only the highest version that it has seen. Say a counter is evicted at version 50, and is then charged
//! again. If it restarted at version 1, the replicas would ignore it. So a new total starts above every version of a
//! removed total.

use super::{Shard, room};
use crate::{
    algorithm::log,
    key::KeyHash,
    store::{
        arena::Handle,
        budget::Priority,
        cell::{
            self, CounterId,
            foreign::{self, SeriesHeader},
            length,
            total::{self, NewTotal, ReplicationState},
        },
    },
    units::Nanos,
};

const NANOS_PER_MICROSECOND: u64 = 1000;

/// Adds a total with all counts at zero, evicting other cells if necessary.
pub(in crate::store) fn empty_total(
    shard: &mut Shard,
    now: Nanos,
    mut new: NewTotal,
) -> &mut [u64] {
    let key = new.id.key;
    // The store's current writer id need not be stored.
    new.explicit_writer
        .take_if(|writer| *writer == shard.writer_ids.as_holder(key));
    let cell_len = new.cell_len();
    // Evicting a total may raise the version floor, so eviction comes before the version is chosen.
    room::make(shard, now, cell_len);
    let started_at = *shard.first_counted_at.get_or_insert(now);
    let version = first_version(shard, now.saturating_sub(started_at));
    let handle = add_to_table(shard, key, cell_len, |cell| new.write_to(cell, version));
    shard.table.cell_mut(handle).unwrap_or_default()
}

/// The microseconds since the shard first counted, or the lowest version that no removed total has used if that is
/// greater. Counting from the clock's origin, which may be distant, could use up the 48 bits of a version.
fn first_version(shard: &Shard, counting_for: Nanos) -> u64 {
    let lowest_unused = shard.table.version_floor().saturating_add(1);
    lowest_unused.max(counting_for.as_nanos() / NANOS_PER_MICROSECOND)
}

/// Adds a cell that is not a total, evicting other cells if necessary. `init` fills it.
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

/// Adds read-only counts that no later version will replace, so their cell needs no room to grow.
pub(in crate::store) fn immutable_series(
    shard: &mut Shard,
    now: Nanos,
    id: CounterId,
    header: &SeriesHeader,
    words: &[u64],
) {
    let cell_len = length::with_extra_field(id, header.recorded_capacity, words.len());
    cell_with(shard, now, id.key, cell_len, |cell| {
        foreign::init(cell, id, header, words);
    });
}

/// Moves a total's *ring* (the entries of a sliding log or a concurrency limit) to a cell with a longer body.
///
/// Never evicts a counter at its limit. A ring that cannot grow merges its two oldest entries at the next charge.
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

    shard.table.remove_total(id);
    let can_grow = room::make_for_optional(shard, now, grown.cell_len());
    let new_total = empty_total(shard, now, if can_grow { grown } else { same_size });
    replication_state.restore(new_total);
    log::copy_to(&entries, cell::body_mut(new_total));
}

/// Moves a total to a longer cell if `capacity` is too large for its header. Returns whether the total moved.
#[inline]
pub(in crate::store) fn widen_for(shard: &mut Shard, id: CounterId, capacity: u64) -> bool {
    total::needs_wide_cell(capacity) && widen(shard, id)
}

/// Evicts nothing, because the caller is about to write this counter. The next write reclaims the memory.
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
    let max_table_bytes = max_shard_bytes.saturating_sub(shard.bytes_outside_table());
    let handle = shard.table.insert(key, cell_len, max_table_bytes, init);
    shard.record_size();
    handle
}
