//! Merges a series that another store has sent.
//!
//! Each store that charges a counter is a *writer* of that counter. It sends its counts as a *series*, with a writer id
//! and a version. In place of counts, a series may carry a *tombstone*, which deletes that writer's counts.
//!
//! This store keeps the highest version from each other writer, as a read-only *foreign series*. If it has charged the
//! counter itself, it also has a *total*: its own counts plus all foreign series. Checks are decided on the total. Each
//! total, foreign series or tombstone is stored as one *cell*, a slice of words.
//!
//! Say the total is 9, of which 5 are B's, and B now sends 7. The merge takes three steps:
//!
//! 1. The total becomes 9 - 5 + 7 = 11.
//! 2. B's foreign series becomes 7.
//! 3. If this store is the key's *holder*, the store that decides its checks, it queues the series for its replicas.
//!    The key's *slot* (range of keys) is then said to be *open* in this store.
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

/// Stores a received series if it is newer than the stored one of the same writer. If a peer turns out to have written
/// this store's own series, that is counted in `conflicts`.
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
    // If this store has just given the key up, its own counts must first become a foreign series. The next holder may
    // reuse their writer id, and this could be its update.
    retirement::run_if_pending(shard, now, SlotMask::of(series.key));
    // A series under this store's own writer id may be a conflict. All others are foreign.
    conflict::resolve(shard, at, &incoming, conflicts)
        .unwrap_or_else(|| merge_foreign(shard, at, &incoming))
}

const fn refuse(shard: &mut Shard) -> MergeOutcome {
    shard.refused_series = shard.refused_series.saturating_add(1);
    MergeOutcome::Refused
}

/// Merges the series of another writer.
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
    // Background work later combines a counter's series to save memory. Tell it whether another holder may still be
    // writing, which makes that unsafe, and whether there is anything to combine.
    if incoming.is_from_holder() {
        shard.slots.record_other_holder(now, id.key);
    }
    shard.slots.may_have_multiple_series |= adds_series && shard.slots.is_open(id.key);

    replace_share(shard, at, incoming, old);
    match incoming.payload {
        Payload::Counts(words) => store_counts(shard, now, incoming, words),
        Payload::Tombstone | Payload::BriefTombstone { .. } => {
            deletion::store_tombstone(shard, now, id, &incoming.to_tombstone(at, old));
        }
    }
    shard.mark_dirty(now, id.key);
    MergeOutcome::Taken
}

/// Steps 2 and 3: stores counts in place of their writer's previous series or tombstone.
fn store_counts(shard: &mut Shard, now: Nanos, incoming: &Incoming<'_>, words: &[u64]) {
    let (id, header) = (incoming.id, &incoming.header);
    let cell_len = foreign::cell_len(id, header, incoming.rule.as_ref(), words.len());
    let must_pass_on = shard.slots.is_open(id.key);
    let init = |cell: &mut [u64]| {
        foreign::init(cell, id, header, words);
        if must_pass_on {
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
    if must_pass_on && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

/// A change of one writer's share in a total.
struct Replacement<'a> {
    /// `None` if the writer had no counts.
    old: Option<SeriesRef<'a>>,
    /// `None` for a tombstone.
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

    // Convert every series to the total's clock, which in a sliding window may run ahead of the store's.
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

    grow_total(shard, at, incoming, &rule, &replacement);
    let deleted = DeletedWriters::new(&shard.table, incoming, local_writer);
    // Look the total up again, because growing moves it.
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
    // The total's version is that of this store's own counts. Those do not change, so the write is unversioned.
    let has_adopted_rule = total::write_unversioned(cell, |state| {
        merge::update_total(&rule, state, total_clock, &others, (old, new), writers)
    });
    // A token or leaky bucket adopts the rate and capacity of a series that was charged more recently than the total.
    if has_adopted_rule {
        total::set_recorded_capacity(cell, incoming.header.recorded_capacity);
    }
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
    // A sliding log or a concurrency limit has one entry per charge, in a *ring* buffer. Its clock is the store's.
    if length::uses_ring(rule)
        && let Some(total) = shard.table.total(incoming.id)
    {
        let body_len = ring_words_needed(total, rule, at, replacement);
        insert::grow_ring(shard, at.now, incoming.id, body_len);
    }
    // A total records its rule's capacity, and a very large one needs an extra word.
    insert::widen_for(shard, incoming.id, incoming.header.recorded_capacity);
}

/// The writers that have a tombstone, before and after a merge.
///
/// Only a token or leaky bucket needs them. The level that B sends for a bucket includes the charges that B has
/// received from C. If C's counts are then deleted, those charges must not come back through B's series.
struct DeletedWriters {
    before: SmallVec<[u64; 2]>,
    after: SmallVec<[u64; 2]>,
}

impl DeletedWriters {
    fn new(table: &Table, incoming: &Incoming<'_>, local_writer: u64) -> Self {
        let mut before = table.deleted_writers(incoming.id);
        // A tombstone under the local id is out of date. Its deletion removed the total, so this total came later.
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

    // First try a cheap overestimate: the entries of the total, plus those of every old and new foreign series. This
    // counts the old foreign entries twice, because the total includes them. If even that fits, the ring need not grow.
    let all_foreign: SmallVec<[SeriesRef<'_>; 4]> =
        old_foreign.iter().copied().chain(*new).collect();
    let overestimate = merge::words_needed(rule, Some(state.words), &all_foreign);
    if overestimate <= state.words.len() {
        return overestimate;
    }

    // Otherwise count exactly: this store's own entries, plus those of the foreign series after the replacement.
    // Only a bucket uses the writer ids, so any value will do here.
    let unused_writers = BucketWriters::new(BASELINE_WRITER, &[]);
    let local = merge::local_series(rule, state, at, &old_foreign, unused_writers);
    let new_foreign: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(*new).collect();
    length::round_up_ring(merge::words_needed(rule, Some(&local), &new_foreign))
}
