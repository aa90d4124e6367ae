//! Validates and merges what another store has sent: a *series* (the versioned counts of one store, its *writer*) or a
//! *tombstone* (the deletion of a series up to a version).
//!
//! The highest version from each writer wins. A newer series replaces the stored (*foreign*) one. A counter that this
//! store has charged also has a *total*, the sum on which checks are decided, which changes by the difference between
//! the two. This store's own (*local*) series exists only as part of that total. If this store is the key's *owner*,
//! which decides its checks, it also passes the series on to the replicas.
//!
//! Invariants: merging is idempotent and commutative, so duplicated or reordered updates give the same state. A peer's
//! data is validated and cannot cause a panic. `compact` and `tombstone` bound what one counter stores.

use std::sync::atomic::{AtomicU64, Ordering};

use smallvec::SmallVec;

use super::{compact, continuation, outbox::Urgency, tenure, tombstone};
use crate::{
    counter::{Moment, merge},
    rule::{Algorithm, MAX_SLICES, Rule},
    series::{Body, Counter, LAST_VERSION, Merged, SEED, Series, SeriesRef, Writers, clock_offset},
    store::{
        ban,
        cell::{self, CounterId, Identity, Part, Role, SeriesHeader, Snapshot, Tombstone},
        shard::{Shard, slot_bit},
        table::Table,
    },
    units::Nanos,
};

/// Stores a received series if it is newer than the stored one of the same writer. `conflicts` counts those that
/// replace a series that this store is writing.
pub(in crate::store) fn merge(
    shard: &mut Shard,
    now: Nanos,
    series: &Series,
    conflicts: &AtomicU64,
) -> Merged {
    let Some(incoming) = Incoming::validate(now, series) else {
        return refuse(shard);
    };
    let (at, id, writer) = (shard.moment(now), incoming.id, incoming.header.writer);
    let slot = slot_bit(id.key);
    shard.retire_if_closed(now, slot);
    let is_from_holder =
        !incoming.is_tombstone() && tenure::is_holder_series(writer, incoming.header.version);
    let local = shard.local_writer(id.key);
    match shard.table.total(id) {
        Some(total) if shard.writer_of(id.key, total) == writer => {
            let version = incoming.header.version;
            let is_later = is_from_holder && version > cell::version(total);
            let Some(other) = incoming.series().filter(|_| is_later) else {
                let merged = merge_local_writer(shard, at, &incoming);
                let was_compacted = merged == Merged::Taken && incoming.brief_lifetime.is_some();
                if was_compacted && tenure::is_holder_series(writer, version) {
                    conflicts.fetch_add(1, Ordering::Relaxed);
                }
                return merged;
            };
            conflicts.fetch_add(1, Ordering::Relaxed);
            if continuation::resolve_conflict(shard, now, id, other, version) {
                return Merged::Own;
            }
        }
        // A copy of a total that this store has dropped.
        _ if writer == local || writer == tenure::failover_writer(local) => return Merged::Own,
        Some(_) | None => {}
    }
    let stored = shard.table.writer_cell(id, writer).map(Snapshot::of);
    let stored = stored.as_ref();
    if stored.is_some_and(|stored| !incoming.is_newer_than(stored)) {
        return Merged::Known;
    }
    let old = stored.and_then(Snapshot::series);
    let adds_series = !incoming.is_tombstone() && old.is_none();
    if adds_series && !compact::make_room_for_series(shard, at, id) {
        return refuse(shard);
    }
    if is_from_holder {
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
    Merged::Taken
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

const fn refuse(shard: &mut Shard) -> Merged {
    shard.refused_series = shard.refused_series.saturating_add(1);
    Merged::Refused
}

/// Handles a peer's update to the local series. A copy is ignored, because the total is at least as new. A tombstone
/// (the peer has reset or compacted the series) deletes the total, unless the total has a higher version.
fn merge_local_writer(shard: &mut Shard, at: Moment, incoming: &Incoming<'_>) -> Merged {
    if !incoming.is_tombstone() {
        return Merged::Own;
    }
    let version = shard.table.total(incoming.id).map(cell::version);
    let Some(version) = version.filter(|version| *version <= incoming.header.version) else {
        return Merged::Own;
    };
    shard.table.remove_total(incoming.id);
    if incoming.brief_lifetime.is_some() {
        shard
            .tenure
            .handle_rebuilt(at.now, slot_bit(incoming.id.key));
    }
    // Store the tombstone at the total's version: the peer's may be higher, and would delete future local writes too.
    let tombstone = incoming.tombstone(at, version, None);
    tombstone::insert(shard, at.now, incoming.id, &tombstone);
    shard.note_write(at.now, incoming.id.key);
    Merged::Taken
}

/// Replaces the writer's contribution to the total, `old`, with the incoming one, if the counter has a total.
fn update_total(
    shard: &mut Shard,
    at: Moment,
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
    let writers = Writers {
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
        merge::replace(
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
    at: Moment,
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
    let unused_by_logs = Writers::new(SEED, &[]);
    let local = merge::local_series(rule, state, at, &series, unused_by_logs);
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
    /// What is left of it, if this is a brief tombstone.
    brief_lifetime: Option<Nanos>,
}

impl<'a> Incoming<'a> {
    /// Returns `None` if the slice count, words, writer or version are invalid.
    fn validate(now: Nanos, series: &'a Series) -> Option<Self> {
        let (part, algorithm) = match series.counter {
            Counter::Charges(algorithm) => (Part::Charges, Some(algorithm)),
            Counter::Failures(algorithm) => (Part::Failures, Some(algorithm)),
            Counter::Ban => (Part::Ban, None),
        };
        if let Some(Algorithm::SlidingWindow(window)) = algorithm
            && !(1..=MAX_SLICES).contains(&window.slices)
        {
            return None;
        }
        let (recorded_capacity, latest, words) = match &series.body {
            Body::Counts {
                seen,
                latest,
                words,
            } => (*seen, *latest, Some(words.as_slice())),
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
        if writer == SEED || series.version > LAST_VERSION || !words.is_none_or(are_valid) {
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
            brief_lifetime: tombstone::brief_lifetime(series.clock),
        })
    }

    const fn is_tombstone(&self) -> bool {
        self.words.is_none()
    }

    /// At equal versions a tombstone wins, because it deletes the series as of that version.
    fn is_newer_than(&self, stored: &Snapshot) -> bool {
        (self.header.version, self.is_tombstone())
            > (stored.version, stored.role == Role::Tombstone)
    }

    fn series(&self) -> Option<SeriesRef<'a>> {
        Some(SeriesRef {
            writer: self.header.writer,
            latest: self.header.latest,
            offset: self.header.offset,
            words: self.words?,
        })
    }

    /// The tombstone to store. `deleted` is the series that it replaces, if known.
    fn tombstone(&self, at: Moment, version: u64, deleted: Option<SeriesRef<'_>>) -> Tombstone {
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
