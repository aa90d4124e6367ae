//! Merges a series that another store has sent.
//!
//! Each store that charges a counter is a *writer* of that counter. It sends its counts as a *series*, with a writer id
//! and a version. This store keeps a read-only *copy* of the highest version from each other writer.
//!
//! If this store has charged the counter itself, it also has a *total*: its own counts plus all copies. Checks are
//! decided on the total. Say the total is 9, of which 5 are B's, and B now sends 7. The merge takes three steps:
//!
//! 1. The total becomes 9 - 5 + 7 = 11.
//! 2. The copy of B's series becomes 7.
//! 3. If this store is the key's *holder*, the store that decides its checks, it queues the copy for its replicas.
//!
//! In place of counts, a series may carry a *tombstone*, which deletes the writer's counts. A tombstone is merged in
//! the same three steps, with no new counts. Each total, copy or tombstone is stored in a *cell*, a slice of words.
//!
//! Invariant: merging is idempotent and commutative, so duplicated or reordered updates give the same state.

use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

use super::{conflict, incoming::Incoming, outbox::Urgency, series_cap, tombstones};
use crate::{
    counter::ClockReading,
    series::{MergeOutcome, OwnedBucketWriters, Series, SeriesRef, SeriesUpdate},
    store::{
        cell::{
            self,
            foreign::{self, OwnedSeries},
            total,
        },
        shard::{Shard, insert},
    },
    units::Nanos,
};

/// Stores a series if it is its writer's newest. Adds to `conflicts` if a peer has written this store's own series.
pub(in crate::store) fn merge_series(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    conflicts: &AtomicU64,
) -> MergeOutcome {
    let Some(incoming) = Incoming::validate(now, series) else {
        return refuse(shard);
    };
    let (id, at) = (incoming.id, shard.clock(now));
    // A series with this store's own writer id follows other rules.
    if let Some(outcome) = conflict::resolve(shard, at, &incoming, conflicts) {
        return outcome;
    }

    let stored = shard.table.writer_cell(id, incoming.header.writer);
    if stored.is_some_and(|stored| !incoming.is_newer_than(stored)) {
        return MergeOutcome::Known;
    }
    let old_copy = stored.and_then(OwnedSeries::of);
    let old = old_copy.as_ref().map(OwnedSeries::borrowed);

    // The number of series in a counter is capped.
    let adds_series = old.is_none() && !incoming.is_tombstone();
    if adds_series {
        if !series_cap::make_room_for_series(shard, at, id) {
            return refuse(shard);
        }
        shard.slots.record_new_series(id.key);
    }
    // Background work takes over the series of holders that have stopped. Warn it that this one may not have.
    if incoming.is_from_holder() {
        shard.slots.record_other_holder(now, id.key);
    }

    // Step 1, and then steps 2 and 3.
    update_total(shard, at, &incoming, old);
    match incoming.counts() {
        Some(counts) => store_copy(shard, now, &incoming, counts.words),
        None => tombstones::store_tombstone(shard, now, id, &incoming.to_tombstone(at, old)),
    }
    shard.notify_evictor(now, id.key);
    MergeOutcome::Taken
}

const fn refuse(shard: &mut Shard) -> MergeOutcome {
    shard.refused_series = shard.refused_series.saturating_add(1);
    MergeOutcome::Refused
}

/// Step 1: replaces the writer's `old` counts in the total with the incoming ones, if the counter has a total.
fn update_total(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    old: Option<SeriesRef<'_>>,
) {
    let (id, writer) = (incoming.id, incoming.header.writer);
    let Some(cell) = shard.table.total(id) else {
        return;
    };
    // Only a counter that records a key's ban has no rule. Bans do not add up, so its total stays as it is.
    let Some(rule) = cell::rule_of(cell) else {
        return;
    };
    let own_writer = shard.writer_ids.of_total(id.key, cell);

    let other_copies = shard.table.series_except(id, writer);
    let others: SmallVec<[_; 4]> = other_copies.iter().map(OwnedSeries::borrowed).collect();
    let update = SeriesUpdate {
        others: &others,
        old,
        new: incoming.counts(),
    };
    // The capacity of the rule under which the writer last charged, such as 100 for 100 a minute.
    let capacity = incoming.header.recorded_capacity;
    insert::grow_for_update(shard, at, id, &rule, update, capacity);

    // The bucket algorithms also need to know which writers have a tombstone.
    let deleted = shard.table.deleted_writers(id);
    let writers = OwnedBucketWriters::new(own_writer, deleted, writer, update);
    if let Some(cell) = shard.table.total_mut(id) {
        total::apply_update(cell, &rule, at, update, writers.borrowed(), capacity);
    }
}

/// Steps 2 and 3: stores counts in place of their writer's previous copy or tombstone, and queues them.
fn store_copy(shard: &mut Shard, now: Nanos, incoming: &Incoming<'_>, words: &[u64]) {
    let (id, header) = (incoming.id, &incoming.header);
    // A slot (range of keys) is open in its holder.
    let is_holder = shard.slots.is_open(id.key);
    // A counter with an unsent copy is in the queue already. Test that before the new copy is marked as unsent.
    let was_queued = shard.table.has_unsent_copy(id);

    let cell_len = foreign::cell_len(id, header, incoming.rule.as_ref(), words.len());
    insert::replace_series(shard, now, id, header.writer, cell_len, |cell| {
        foreign::init(cell, id, header, words);
        if is_holder {
            cell::mark_unsent(cell);
        }
    });
    if is_holder && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}
