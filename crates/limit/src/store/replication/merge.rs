//! Validates and merges what another store has sent: a *series* (the versioned counts of one store, its *writer*) or a
//! *tombstone* (the deletion of a series up to a version).
//!
//! The highest version from each writer wins. A newer series replaces the stored (*foreign*) one. A counter that this
//! store has charged also has a *total*, the sum on which checks are decided, which changes by the difference between
//! the two. This store's own (*local*) series exists only as part of that total. If this store is the key's *owner*,
//! which decides its checks, it also passes the series on to the replicas.
//!
//! A peer can also send something newer for the local series. During a partition, B may assume that this store has
//! stopped. B then either *continues* the local series (writes on under the same writer id), or adds it to another
//! series and sends a *brief* (short-lived) tombstone. Both are *conflicts*, which lose the charges of one side.
//!
//! Invariants: merging is idempotent and commutative, so duplicated or reordered updates give the same state. A peer's
//! data is validated and cannot cause a panic. `compact` and `tombstone` bound what one counter stores.

use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;

use super::{
    compact,
    continuation::{self, Winner},
    outbox::Urgency,
    tenure, tombstone,
};
use crate::{
    counter::{ClockReading, merge},
    rule::{Algorithm, MAX_SLICES, Rule},
    series::{
        BASELINE_WRITER, Body, BucketWriters, CounterKind, FINAL_VERSION, MergeOutcome, Series,
        SeriesRef, clock_offset,
    },
    store::{
        ban,
        cell::{self, CounterId, Identity, Part, Role, SeriesHeader, Snapshot, Tombstone},
        shard::{Shard, slot_bit},
        table::Table,
    },
    units::Nanos,
};

/// For a merge of rings, which ignores this argument. Only a bucket's merge needs to know the writers.
const NO_WRITERS: BucketWriters<'static> = BucketWriters::new(BASELINE_WRITER, &[]);

/// Stores a received series if it is newer than the stored one of the same writer. Adds any conflict to `conflicts`.
pub(in crate::store) fn merge(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    conflicts: &AtomicU64,
) -> MergeOutcome {
    let Some(incoming) = Incoming::validate(now, series) else {
        return refuse(shard);
    };
    let (at, id, writer) = (shard.moment(now), incoming.id, incoming.header.writer);
    let slot = slot_bit(id.key);
    // If this store has given up the key, its old series must become a foreign one, which the new owner's can replace.
    shard.retire_if_pending(now, slot);
    if let Some(merged) = merge_if_local(shard, at, &incoming, conflicts) {
        return merged;
    }
    let stored = shard.table.writer_cell(id, writer).map(Snapshot::of);
    let stored = stored.as_ref();
    if stored.is_some_and(|stored| !incoming.is_newer_than(stored)) {
        return MergeOutcome::Known;
    }
    let old = stored.and_then(Snapshot::series);
    let adds_series = !incoming.is_tombstone() && old.is_none();
    if adds_series && !compact::make_room_for_series(shard, at, id) {
        return refuse(shard);
    }
    if incoming.is_from_holder() {
        let open_slots = shard.open_slots;
        shard.tenure.handle_other_holder(now, slot, open_slots);
    }
    shard.tenure.may_compact |= adds_series && shard.is_open(id.key);
    update_total(shard, at, &incoming, old);
    if let Some(words) = incoming.words {
        store_series(shard, now, &incoming, words);
    } else {
        let tombstone = incoming.tombstone(at, incoming.header.version, old);
        tombstone::insert(shard, now, id, &tombstone);
    }
    shard.note_write(now, id.key);
    MergeOutcome::Taken
}

/// Does what [`merge`] does with another writer's valid series of an unknown key in a closed slot, in fewer lookups.
/// Returns false in any other case, and then changes nothing. `reserves` lets the arena allocate a whole chunk.
pub(in crate::store) fn insert_if_new(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    reserves: bool,
) -> bool {
    let (key, writer) = (series.key, series.writer.number());
    let local = shard.local_writer(key);
    let tenure_slots = shard.open_slots | shard.tenure.closing | shard.tenure.exclusive;
    if tenure_slots & slot_bit(key) == 0
        && writer != local
        && writer != tenure::failover_writer(local)
        && shard.table.any_handle_of_key(key).is_none()
        && let Some(incoming) = &Incoming::validate(now, series)
        && let Some(words) = incoming.words
    {
        let (id, header) = (incoming.id, &incoming.header);
        let length = cell::series_length(id, header, incoming.rule.as_ref(), words.len());
        if reserves {
            shard.table.reserve_chunk(length);
        }
        shard.insert_cell(now, key, length, |cell| {
            cell::init_foreign(cell, id, header, words);
        });
        shard.note_write(now, key);
        return true;
    }
    false
}

const fn refuse(shard: &mut Shard) -> MergeOutcome {
    shard.refused_series = shard.refused_series.saturating_add(1);
    MergeOutcome::Refused
}

/// Handles an update under one of this store's own writer ids. Returns `None` if the caller must merge it as a foreign
/// series: either it has another writer, or it has won a conflict. [`MergeOutcome::Own`] means that it was ignored.
#[inline]
fn merge_if_local(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    conflicts: &AtomicU64,
) -> Option<MergeOutcome> {
    let (
        id,
        SeriesHeader {
            writer, version, ..
        },
    ) = (incoming.id, incoming.header);
    let total = shard.table.total(id);
    let Some(total) = total.filter(|total| shard.writer_of(id.key, total) == writer) else {
        // Ignore a copy of a total that this store has dropped. The store has one id as owner, and one as standby.
        let as_owner = shard.local_writer(id.key);
        let is_own = writer == as_owner || writer == tenure::failover_writer(as_owner);
        return is_own.then_some(MergeOutcome::Own);
    };
    let Some(received) = incoming.series() else {
        let merged = merge_tombstone_of_local(shard, at, incoming);
        let was_added_to_other = merged == MergeOutcome::Taken && incoming.brief_lifetime.is_some();
        // That is the normal end of a standby's series, and a conflict only for a holder's.
        if was_added_to_other && tenure::is_holder_series(writer, version) {
            conflicts.fetch_add(1, Ordering::Relaxed);
        }
        return Some(merged);
    };
    let was_continued = incoming.is_from_holder() && version > cell::version(total);
    if !was_continued {
        return Some(MergeOutcome::Own);
    }
    conflicts.fetch_add(1, Ordering::Relaxed);
    match continuation::resolve_conflict(shard, at.now, id, received, version) {
        Winner::Local => Some(MergeOutcome::Own),
        Winner::Received => None,
    }
}

/// Deletes the total if a peer has deleted the local series, unless the total has a higher version than the tombstone.
fn merge_tombstone_of_local(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
) -> MergeOutcome {
    let version = shard.table.total(incoming.id).map(cell::version);
    let Some(version) = version.filter(|version| *version <= incoming.header.version) else {
        return MergeOutcome::Own;
    };
    shard.table.remove_total(incoming.id);
    if incoming.brief_lifetime.is_some() {
        shard
            .tenure
            .record_moved_charges(at.now, slot_bit(incoming.id.key));
    }
    // Store the tombstone at the total's version: the peer's may be higher, and would delete future local writes too.
    let tombstone = incoming.tombstone(at, version, None);
    tombstone::insert(shard, at.now, incoming.id, &tombstone);
    shard.note_write(at.now, incoming.id.key);
    MergeOutcome::Taken
}

/// Replaces the writer's contribution to the total, `old`, with the incoming one, if the counter has a total.
fn update_total(
    shard: &mut Shard,
    at: ClockReading,
    incoming: &Incoming<'_>,
    old: Option<SeriesRef<'_>>,
) {
    let (id, writer) = (incoming.id, incoming.header.writer);
    // The series of a ban stay separate; `ban::of_key` combines them when the ban is read.
    if id.identity.part() == Part::Ban {
        return;
    }
    let Some(total) = shard.table.total(id) else {
        return;
    };
    let Some(rule) = cell::rule_of(total) else {
        return;
    };
    let (local, phase) = (shard.writer_of(id.key, total), cell::phase(total));
    // A total that continues another store's sliding window keeps that store's slices, by a clock that is `phase`
    // ahead.
    let on_total_clock = |series| SeriesRef::ahead_by(series, phase);
    let (old, new) = (
        old.map(on_total_clock),
        incoming.series().map(on_total_clock),
    );
    let others = series_except(&shard.table, id, writer);
    let others = others.iter().filter_map(Snapshot::series);
    let others: SmallVec<[SeriesRef<'_>; 2]> = others.map(on_total_clock).collect();
    if cell::uses_ring(&rule) {
        let words = ring_words_needed(total, &rule, at, &others, (old, new));
        shard.grow_ring(at.now, id, words);
    }

    // A bucket's series has an entry for each other writer, so its merge needs the deleted writers before and after
    // this update. The local writer is live despite any tombstone, because its total is newer.
    let mut deleted_before = shard.table.deleted_writers(id);
    deleted_before.retain(|deleted| *deleted != local);
    let mut deleted_after = deleted_before.clone();
    deleted_after.retain(|deleted| *deleted != writer);
    if incoming.is_tombstone() {
        deleted_after.push(writer);
    }
    let writers = BucketWriters {
        local,
        deleted: &deleted_after,
        deleted_before: &deleted_before,
    };

    shard.widen_for(id, incoming.header.recorded_capacity);
    let Some(total) = shard.table.total_mut(id) else {
        return;
    };
    // A bucket adopts the rate and capacity of a series that was charged more recently.
    let adopted_parameters = cell::write_unversioned(total, |state| {
        merge::update_total(
            &rule,
            state,
            at.ahead_by(phase),
            &others,
            (old, new),
            writers,
        )
    });
    if adopted_parameters {
        cell::set_recorded_capacity(total, incoming.header.recorded_capacity);
    }
    cell::set_includes_foreign(total);
}

fn series_except(table: &Table, id: CounterId, writer: u64) -> SmallVec<[Snapshot; 1]> {
    let mut others = SmallVec::new();
    table.visit_counter(id, |_, cell| {
        if cell::role(cell) == Role::Foreign && cell::writer(cell) != writer {
            others.push(Snapshot::of(cell));
        }
    });
    others
}

/// The words that a total's *ring* (the entries of a sliding log or a concurrency limit) needs once `new` has replaced
/// `old`: room for the local entries, `others` and `new`. Returns an upper bound if that already fits.
fn ring_words_needed(
    total: &[u64],
    rule: &Rule,
    at: ClockReading,
    others: &[SeriesRef<'_>],
    (old, new): (Option<SeriesRef<'_>>, Option<SeriesRef<'_>>),
) -> usize {
    let Some(state) = cell::read(total) else {
        return 0;
    };
    let mut series: SmallVec<[SeriesRef<'_>; 4]> = others.iter().copied().chain(old).collect();
    let all: SmallVec<[SeriesRef<'_>; 4]> = series.iter().copied().chain(new).collect();
    let upper_bound = merge::words_needed(rule, Some(state.words), &all);
    if upper_bound <= state.words.len() {
        return upper_bound;
    }
    // The bound counts foreign entries twice, as the total includes them. Count exactly, from the local series: one
    // entry for each charge of this store, and one for each foreign charge that it has refunded.
    let local = merge::local_series(rule, state, at, &series, NO_WRITERS);
    series.truncate(others.len());
    series.extend(new);
    cell::round_up_ring(merge::words_needed(rule, Some(&local), &series))
}

/// Stores a series in place of its writer's previous series or tombstone.
fn store_series(shard: &mut Shard, now: Nanos, incoming: &Incoming<'_>, words: &[u64]) {
    let (id, header) = (incoming.id, &incoming.header);
    let length = cell::series_length(id, header, incoming.rule.as_ref(), words.len());
    let is_owner = shard.is_open(id.key);
    let init = |cell: &mut [u64]| {
        cell::init_foreign(cell, id, header, words);
        if is_owner {
            cell::mark_unsent(cell);
        }
    };
    let was_queued = shard.table.has_unsent_foreign(id);
    let stored = shard.table.writer_handle(id, header.writer);
    match stored.and_then(|handle| shard.table.cell_mut(handle)) {
        Some(cell) if cell::role(cell) == Role::Foreign && cell.len() == length => init(cell),
        _ => {
            shard.table.remove_writer(id, header.writer);
            shard.insert_cell(now, id.key, length, init);
        }
    }
    if is_owner && !was_queued {
        shard.schedule_if_replicated(now, id, Urgency::Due);
    }
}

/// A received series or tombstone that has passed validation.
struct Incoming<'a> {
    id: CounterId,
    /// `None` for a ban.
    rule: Option<Rule>,
    header: SeriesHeader,
    /// `None` for a tombstone.
    words: Option<&'a [u64]>,
    /// The remaining lifetime of a brief tombstone; `None` for anything else.
    brief_lifetime: Option<Nanos>,
}

impl<'a> Incoming<'a> {
    /// Returns `None` if the slice count, words, writer or version are invalid.
    fn validate(now: Nanos, series: &'a Series) -> Option<Self> {
        let (part, algorithm) = match series.counter {
            CounterKind::Charges(algorithm) => (Part::Charges, Some(algorithm)),
            CounterKind::Failures(algorithm) => (Part::Failures, Some(algorithm)),
            CounterKind::Ban => (Part::Ban, None),
        };
        if let Some(Algorithm::SlidingWindow(window)) = algorithm
            && !(1..=MAX_SLICES).contains(&window.slices)
        {
            return None;
        }
        let (recorded_capacity, latest, words) = match &series.body {
            Body::Counts {
                seen: capacity,
                latest,
                words,
            } => (*capacity, *latest, Some(words.as_slice())),
            // A tombstone.
            Body::Void => (0, Nanos::ZERO, None),
        };
        let rule = algorithm.map(|algorithm| Rule {
            ceiling: recorded_capacity,
            ..Rule::new(algorithm)
        });
        let are_valid = |words: &[u64]| {
            words.len() <= cell::MAX_RING_WORDS
                && match &rule {
                    Some(rule) => merge::is_valid(rule, words),
                    None => ban::is_valid(words),
                }
        };
        let writer = series.writer.number();
        // The id `BASELINE_WRITER` is reserved for the usage that a counter starts with, which no store sends.
        if writer == BASELINE_WRITER
            || series.version > FINAL_VERSION
            || !words.is_none_or(are_valid)
        {
            return None;
        }
        Some(Self {
            id: CounterId {
                key: series.key,
                identity: algorithm.map_or(Identity::BAN, |it| Identity::of(&it, part)),
            },
            rule,
            header: SeriesHeader {
                writer,
                version: series.version,
                recorded_capacity,
                has_full_oldest_slice: algorithm.as_ref().is_some_and(cell::has_full_oldest_slice),
                latest,
                offset: clock_offset(now, series.clock, latest),
            },
            words,
            brief_lifetime: tombstone::decode_brief_lifetime(series.clock),
        })
    }

    const fn is_tombstone(&self) -> bool {
        self.words.is_none()
    }

    /// Whether these are the counts of a *holder*: a store that decided the key as its owner, and not as a standby.
    const fn is_from_holder(&self) -> bool {
        !self.is_tombstone() && tenure::is_holder_series(self.header.writer, self.header.version)
    }

    /// At equal versions a tombstone wins, because it deletes the series as of that version.
    fn is_newer_than(&self, stored: &Snapshot) -> bool {
        (self.header.version, self.is_tombstone())
            > (stored.version, stored.role == Role::Tombstone)
    }

    fn series(&self) -> Option<SeriesRef<'a>> {
        Some(SeriesRef {
            writer: self.header.writer,
            updated_at: self.header.latest,
            clock_offset: self.header.offset,
            words: self.words?,
        })
    }

    /// The tombstone to store. `deleted` is the series that it replaces, if known.
    fn tombstone(
        &self,
        at: ClockReading,
        version: u64,
        deleted: Option<SeriesRef<'_>>,
    ) -> Tombstone {
        Tombstone {
            writer: self.header.writer,
            version,
            recorded_capacity: self.header.recorded_capacity,
            expiry: match self.brief_lifetime {
                Some(lifetime) => at.now.saturating_add(lifetime),
                None => tombstone::expiry(at, self.rule.as_ref(), deleted),
            },
            is_brief: self.brief_lifetime.is_some(),
        }
    }
}
