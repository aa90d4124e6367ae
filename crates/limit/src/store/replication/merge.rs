//! Merges a series that another store has sent.
//!
//! Each store that charges a counter is a *writer* of that counter. It sends its counts as a *series*, with a writer id
//! and a version. This store keeps the highest version from each other writer, as a read-only *foreign series*.
//!
//! If this store has charged the counter itself, it also has a *total*: its own counts plus all foreign series. Checks
//! are decided on the total. Say the total is 9, of which 5 are B's, and B now sends 7. The merge takes three steps:
//!
//! 1. The total becomes 9 - 5 + 7 = 11.
//! 2. B's foreign series becomes 7.
//! 3. If this store is the key's *holder*, the store that decides its checks, it queues the series for its replicas.
//!
//! A reset of a key leaves a *tombstone* for each writer, which deletes that writer's counts. A tombstone is merged in
//! the same three steps, with no new counts. Each total, series or tombstone is stored in a *cell*, a slice of words.
//!
//! Invariant: merging is idempotent and commutative, so duplicated or reordered updates give the same state.

use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

use super::{
    compact, conflict, deletion,
    incoming::{Incoming, Payload},
    outbox::Urgency,
    retirement,
};
use crate::{
    counter::{ClockReading, merge},
    rule::Rule,
    series::{BASELINE_WRITER, BucketWriters, MergeOutcome, Series, SeriesRef},
    store::{
        cell::{
            self, CounterId, Part, Role,
            foreign::{self, OwnedSeries},
            length, total,
        },
        shard::{Shard, insert},
        slot_mask::SlotMask,
        table::Table,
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
    let at = shard.clock(now);
    // When a key moves from this store to B, B goes on writing this store's series, under the same writer id. So first
    // *retire* any series that has moved: turn it into a foreign series, which B's updates can replace.
    retirement::run_if_pending(shard, now, SlotMask::of(series.key));
    // `resolve` handles only a series that has this store's own writer id.
    conflict::resolve(shard, at, &incoming, conflicts)
        .unwrap_or_else(|| merge_foreign(shard, at, &incoming))
}

const fn refuse(shard: &mut Shard) -> MergeOutcome {
    shard.refused_series = shard.refused_series.saturating_add(1);
    MergeOutcome::Refused
}

fn merge_foreign(shard: &mut Shard, at: ClockReading, incoming: &Incoming<'_>) -> MergeOutcome {
    let (now, id) = (at.now, incoming.id);
    let stored = shard.table.writer_cell(id, incoming.header.writer);
    if stored.is_some_and(|stored| !incoming.is_newer_than(stored)) {
        return MergeOutcome::Known;
    }
    let old_copy = stored.and_then(OwnedSeries::of);
    let old = old_copy.as_ref().map(OwnedSeries::borrowed);

    let adds_series = !incoming.is_tombstone() && old.is_none();
    if adds_series && !compact::make_room_for_series(shard, at, id) {
        return refuse(shard);
    }
    // A holder combines a counter's series to save memory, but not while a partition has a second holder writing.
    if incoming.is_from_holder() {
        shard.slots.record_other_holder(now, id.key);
    }
    // Tell the shard that it may have series to combine. Only keys that this store holds (*open* ones) are combined.
    shard.slots.may_have_multiple_series |= adds_series && shard.slots.is_open(id.key);

    replace_share(shard, at, incoming, old);
    match incoming.payload {
        Payload::Counts(words) => store_and_queue(shard, now, incoming, words),
        // Steps 2 and 3 for a tombstone. A brief one is merely kept for a shorter time.
        Payload::Tombstone | Payload::BriefTombstone { .. } => {
            deletion::store_tombstone(shard, now, id, &incoming.to_tombstone(at, old));
        }
    }
    shard.mark_dirty(now, id.key);
    MergeOutcome::Taken
}

/// Steps 2 and 3: stores counts in place of their writer's previous series or tombstone.
fn store_and_queue(shard: &mut Shard, now: Nanos, incoming: &Incoming<'_>, words: &[u64]) {
    let (id, header) = (incoming.id, &incoming.header);
    let cell_len = foreign::cell_len(id, header, incoming.rule.as_ref(), words.len());
    let is_holder = shard.slots.is_open(id.key);
    let init = |cell: &mut [u64]| {
        foreign::init(cell, id, header, words);
        if is_holder {
            cell::mark_unsent(cell);
        }
    };
    let was_queued = shard.table.has_unsent_copy(id);
    let stored = shard.table.writer_handle(id, header.writer);
    match stored.and_then(|handle| shard.table.cell_mut(handle)) {
        Some(cell) if cell::role(cell) == Role::Foreign && cell.len() == cell_len => init(cell),
        _ => {
            shard.table.remove_writer(id, header.writer);
            insert::cell_with(shard, now, id.key, cell_len, init);
        }
    }
    if is_holder && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

/// A change of one writer's counts. `old` is `None` if it had no counts, and `new` is `None` for a tombstone.
struct Replacement<'a> {
    old: Option<SeriesRef<'a>>,
    new: Option<SeriesRef<'a>>,
    /// The foreign series of all other writers.
    others: SmallVec<[SeriesRef<'a>; 2]>,
}

/// Step 1: replaces the writer's `old` share in the total with the incoming one, if the counter has a total.
fn replace_share(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    old: Option<SeriesRef<'_>>,
) {
    let id = incoming.id;
    // Bans do not add up. Their series stay separate, and are combined only when the ban is read.
    if id.identity.part() == Part::Ban {
        return;
    }
    let Some(cell) = shard.table.total(id) else {
        return;
    };
    let Some(rule) = cell::rule_of(cell) else {
        return;
    };
    let local_writer = shard.writer_ids.of_total(id.key, cell);

    // A sliding window that was taken over from another store keeps its slice boundaries, by running its clock `lead`
    // ahead of this store's. Convert every series to that clock.
    let lead = total::clock_lead(cell);
    let others = series_except(&shard.table, id, incoming.header.writer);
    let replacement = Replacement {
        old: old.map(|series| series.ahead_by(lead)),
        new: incoming.counts().map(|series| series.ahead_by(lead)),
        others: others
            .iter()
            .map(|it| it.borrowed().ahead_by(lead))
            .collect(),
    };

    // Growing depends on the time only for algorithms that have no lead, so `at` needs no conversion.
    grow_total(shard, at, incoming, &rule, &replacement);
    let deleted = DeletedWriters::new(&shard.table, incoming, local_writer);
    let Some(cell) = shard.table.total_mut(id) else {
        return;
    };
    let Replacement { old, new, others } = replacement;
    let writers = BucketWriters {
        local: local_writer,
        deleted: &deleted.after,
        deleted_before: &deleted.before,
    };
    let total_clock = at.ahead_by(lead);
    // The write is unversioned because the version covers only this store's own counts, which do not change.
    // A bucket's series carries a rate and a capacity. The total adopts them if that series was charged more recently.
    let has_adopted_capacity = total::write_unversioned(cell, |state| {
        merge::update_total(&rule, state, total_clock, &others, (old, new), writers)
    });
    if has_adopted_capacity {
        total::set_recorded_capacity(cell, incoming.header.recorded_capacity);
    }
    // Protects the total from eviction at zero, since a zero may now be a foreign charge and a local refund.
    total::set_includes_foreign(cell);
}

/// Moves the total to a longer cell if the replacement would not fit.
fn grow_total(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    rule: &Rule,
    replacement: &Replacement<'_>,
) {
    // A sliding log or a concurrency limit has one entry per charge, in a *ring* buffer.
    if length::uses_ring(rule)
        && let Some(total) = shard.table.total(incoming.id)
    {
        let body_len = ring_words_needed(total, rule, at, replacement);
        insert::grow_ring(shard, at.now, incoming.id, body_len);
    }
    // A total records its rule's capacity, and a very large one needs an extra word.
    insert::widen_for(shard, incoming.id, incoming.header.recorded_capacity);
}

/// The writers that have a tombstone, before and after a merge. The difference is what the merge deletes.
///
/// Only a token or leaky bucket needs them. A bucket drains as a whole, so its shares do not simply add up as in the
/// example above: B sends a level that includes the charges it has received from C. If C's counts are deleted, those
/// charges must not come back through B's series.
struct DeletedWriters {
    before: SmallVec<[u64; 2]>,
    after: SmallVec<[u64; 2]>,
}

impl DeletedWriters {
    fn new(table: &Table, incoming: &Incoming<'_>, local_writer: u64) -> Self {
        let mut before = table.deleted_writers(incoming.id);
        // Ignore a tombstone that a reset left for this store. The reset removed the total, so this total is newer.
        before.retain(|writer| *writer != local_writer);
        let mut after = before.clone();
        after.retain(|writer| *writer != incoming.header.writer);
        if incoming.is_tombstone() {
            after.push(incoming.header.writer);
        }
        Self { before, after }
    }
}

/// Copies the foreign series of all writers but `writer`.
fn series_except(table: &Table, id: CounterId, writer: u64) -> SmallVec<[OwnedSeries; 1]> {
    let mut others = SmallVec::new();
    table.visit_counter(id, |_, cell| {
        if cell::writer(cell) != writer {
            others.extend(OwnedSeries::of(cell));
        }
    });
    others
}

/// Enough words for a total's ring after a replacement.
fn ring_words_needed(
    cell: &[u64],
    rule: &Rule,
    at: ClockReading,
    Replacement { old, new, others }: &Replacement<'_>,
) -> usize {
    let Some(state) = total::read(cell) else {
        return 0;
    };
    let old_foreign: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(*old).collect();

    // First try a cheap overestimate, which counts the old foreign entries twice: in the total, and on their own.
    let all_foreign: SmallVec<[SeriesRef<'_>; 4]> =
        old_foreign.iter().copied().chain(*new).collect();
    let overestimate = merge::words_needed(rule, Some(state.words), &all_foreign);
    if overestimate <= state.words.len() {
        return overestimate;
    }

    // Otherwise count exactly: this store's own entries, plus the new foreign ones. A ring ignores the writer ids.
    let dummy_writers = BucketWriters::new(BASELINE_WRITER, &[]);
    let local = merge::local_series(rule, state, at, &old_foreign, dummy_writers);
    let new_foreign: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(*new).collect();
    length::round_up_ring(merge::words_needed(rule, Some(&local), &new_foreign))
}
