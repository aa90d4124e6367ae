//! Merges what another store has sent: a *series* (the versioned counts under one writer id) or a *tombstone* (the
//! deletion of a series up to a version).
//!
//! The highest version from each writer wins, and is stored as a read-only *foreign series*. If this store has charged
//! the counter, it also has a *total*: the sum of all series, on which checks are decided. Say the total is 9, of which
//! 5 are B's, and B now sends 7. The foreign series becomes 7, and the total 9 - 5 + 7 = 11.
//!
//! If this store decides the key's checks, it also passes the series on to its replicas.
//!
//! Invariant: merging is idempotent and commutative, so duplicated or reordered updates give the same state.

use std::sync::atomic::AtomicU64;

use smallvec::SmallVec;

use super::{
    compact,
    conflict::{self, Resolution},
    deletion,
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

/// For a merge of rings, which ignores this argument. Only a bucket's merge needs to know the writers.
const NO_WRITERS: BucketWriters<'static> = BucketWriters::new(BASELINE_WRITER, &[]);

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
    // If this store has given up the key, its old series must become a foreign one, which the new owner's can replace.
    retirement::run_if_pending(shard, now, SlotMask::of(series.key));
    match conflict::resolve(shard, at, &incoming, conflicts) {
        Resolution::NotLocal => merge_foreign(shard, at, &incoming),
        Resolution::Ignored => MergeOutcome::Own,
        Resolution::DeletedLocal => MergeOutcome::Taken,
    }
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
    if incoming.is_from_holder() {
        shard.slots.record_other_holder(now, id.key);
    }
    shard.slots.may_have_multiple_series |= adds_series && shard.slots.is_open(id.key);

    update_total(shard, at, incoming, old);
    match incoming.payload {
        Payload::Counts(words) => store_counts(shard, now, incoming, words),
        Payload::Tombstone | Payload::BriefTombstone { .. } => {
            deletion::delete_series(shard, now, id, &incoming.to_tombstone(at, old));
        }
    }
    shard.mark_dirty(now, id.key);
    MergeOutcome::Taken
}

/// Stores counts in place of their writer's previous series or tombstone.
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

/// A change of one writer's share in a total. All series are on the total's clock.
struct Replacement<'a> {
    /// `None` if the writer had no counts.
    old: Option<SeriesRef<'a>>,
    /// `None` for a tombstone.
    new: Option<SeriesRef<'a>>,
    /// The foreign series of all other writers.
    others: SmallVec<[SeriesRef<'a>; 2]>,
}

/// Replaces the writer's `old` share in the total with the incoming one, if the counter has a total.
fn update_total(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    old: Option<SeriesRef<'_>>,
) {
    let id = incoming.id;
    // The series of a ban stay separate; `ban::of_key` combines them when the ban is read.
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

    // A total that has taken over another store's sliding window keeps its slices, by a clock that runs ahead.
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
    if length::uses_ring(&rule) {
        let body_len = ring_words_needed(cell, &rule, at, &replacement);
        insert::grow_ring(shard, at.now, id, body_len);
    }
    let deleted = DeletedWriters::new(&shard.table, incoming, local_writer);
    insert::widen_for(shard, id, incoming.header.recorded_capacity);

    // The total may have moved to a longer cell.
    let Some(cell) = shard.table.total_mut(id) else {
        return;
    };
    let Replacement { old, new, others } = replacement;
    let writers = BucketWriters {
        local: local_writer,
        deleted: &deleted.after,
        deleted_before: &deleted.before,
    };
    // A bucket adopts the rate and capacity of a series that was charged more recently.
    let has_adopted_rule = total::write_unversioned(cell, |state| {
        merge::update_total(
            &rule,
            state,
            at.ahead_by(lead),
            &others,
            (old, new),
            writers,
        )
    });
    if has_adopted_rule {
        total::set_recorded_capacity(cell, incoming.header.recorded_capacity);
    }
    total::set_includes_foreign(cell);
}

/// The writers with a tombstone, before and after a merge. A bucket needs them, because each of its series has an
/// entry for every other writer.
struct DeletedWriters {
    before: SmallVec<[u64; 2]>,
    after: SmallVec<[u64; 2]>,
}

impl DeletedWriters {
    fn new(table: &Table, incoming: &Incoming<'_>, local_writer: u64) -> Self {
        let mut before = table.deleted_writers(incoming.id);
        // The local writer is live despite any tombstone, because its total is newer.
        before.retain(|writer| *writer != local_writer);
        let mut after = before.clone();
        after.retain(|writer| *writer != incoming.header.writer);
        if incoming.is_tombstone() {
            after.push(incoming.header.writer);
        }
        Self { before, after }
    }
}

fn series_except(table: &Table, id: CounterId, writer: u64) -> SmallVec<[OwnedSeries; 1]> {
    let mut others = SmallVec::new();
    table.visit_counter(id, |_, cell| {
        if cell::writer(cell) != writer {
            others.extend(OwnedSeries::of(cell));
        }
    });
    others
}

/// The words that a total's *ring* (the entries of a sliding log or a concurrency limit) needs after a replacement.
/// Returns an upper bound if that already fits.
fn ring_words_needed(
    cell: &[u64],
    rule: &Rule,
    at: ClockReading,
    Replacement { old, new, others }: &Replacement<'_>,
) -> usize {
    let Some(state) = total::read(cell) else {
        return 0;
    };
    let before: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(*old).collect();
    let both: SmallVec<[SeriesRef<'_>; 4]> = before.iter().copied().chain(*new).collect();
    let upper_bound = merge::words_needed(rule, Some(state.words), &both);
    if upper_bound <= state.words.len() {
        return upper_bound;
    }
    // The bound counts foreign entries twice, as the total includes them. Count exactly, from the local series: one
    // entry for each charge of this store, and one for each foreign charge that it has refunded.
    let local = merge::local_series(rule, state, at, &before, NO_WRITERS);
    let after: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(*new).collect();
    length::round_up_ring(merge::words_needed(rule, Some(&local), &after))
}
