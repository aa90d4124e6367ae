//! Selects the counters to send to other stores, by slot or from the queue of changes, and turns them into *series*:
//! the versioned counts of one store (*writer*) each.
//!
//! A counter is stored as *cells*: its *total*, *foreign series*, and *tombstones* for deleted series. A foreign series
//! is a read-only copy. It was either received, or *retired*: written by this store before it gave up the key. The
//! series that this store is writing, the *local series*, is not stored. It is computed here, as the total minus the
//! foreign series, so the exported series always add up to the total.
//!
//! A series is sent with times on its own clock, and with that clock's current reading, from which the receiver derives
//! their age. Each series has an `offset`: `store's clock = series' clock + offset`.
//!
//! Invariant: a counter is exported in the order local series, foreign series, tombstones. A receiver thus gets a
//! compacted series (the sum of two old ones) before the tombstones of its inputs, and never under-counts in between.

use smallvec::SmallVec;

use super::{outbox::Work, tombstone};
use crate::{
    counter::merge,
    key::KeyHash,
    series::{
        BASELINE_WRITER, Body, BucketWriters, CounterKind, Series, SeriesRef, SeriesWords, WriterId,
    },
    store::{
        arena::Handle,
        cell::{self, CounterId, Identity, Part, Role, Snapshot},
        shard::{ALL_SLOTS, Shard, slot_bit},
        table::{INLINE_CELLS, Table},
    },
    units::Nanos,
};

/// A scan visits every cell of a shard. To keep scans rare, each exports up to this many counters, even if the caller
/// asked for fewer.
const MIN_SCAN_BATCH: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Counters {
    All,
    /// Those with unsent changes.
    Unsent,
    /// Those with unsent changes and a window that is long enough to be replicated.
    Due,
    /// Those that must be sent at once.
    Urgent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    AllWriters,
    /// The local series and the retired ones.
    LocalWriter,
}

/// Exports the counters of some of the shard's 64 slots (ranges of keys), one per bit of `mask`. They stay unsent.
pub(super) fn export_slots(
    shard: &Shard,
    now: Nanos,
    mask: u64,
    (counters, scope): (Counters, Scope),
    out: &mut Vec<Series>,
) {
    for id in scan(&shard.table, mask, counters, usize::MAX) {
        let handles = shard.table.handles_of(id);
        out.extend(local_to_send(shard, now, id.key, &handles));
        export_foreign(shard, now, (id.key, &handles), scope, out);
    }
}

/// Exports about `most` counters that the outbox has ready to send, and marks them as sent. Returns their number.
pub(super) fn take_due(shard: &mut Shard, now: Nanos, most: usize, out: &mut Vec<Series>) -> usize {
    let mut sent = 0_usize;
    while sent < most
        && let Some(work) = shard.outbox.pop(now)
    {
        let batch = most.saturating_sub(sent).max(MIN_SCAN_BATCH);
        let ids = match work {
            Work::Key { hash } => due_with_hash(&shard.table, hash),
            Work::ScanUrgent => scan(&shard.table, ALL_SLOTS, Counters::Urgent, batch).into(),
            Work::ScanDue => scan(&shard.table, ALL_SLOTS, Counters::Due, batch).into(),
        };
        sent = sent.saturating_add(ids.len());
        for id in &ids {
            let handles = shard.table.handles_of(*id);
            out.extend(local_to_send(shard, now, id.key, &handles));
            export_foreign(shard, now, (id.key, &handles), Scope::AllWriters, out);
            for &handle in &handles {
                if let Some(cell) = shard.table.cell_mut(handle) {
                    cell::mark_sent(cell);
                }
            }
        }
        // A full batch means that the scan may have stopped early.
        if ids.len() >= batch {
            shard.outbox.requeue(work);
        }
    }
    shard.outbox.signal_remaining();
    sent
}

/// The due counters of the keys whose low half is `hash`.
fn due_with_hash(table: &Table, hash: u64) -> SmallVec<[CounterId; 1]> {
    let mut ids = SmallVec::new();
    table.visit_hash(hash, |cell| {
        if is_selected(cell, Counters::Due)
            && let Some(id) = CounterId::of_cell(cell)
            && !ids.contains(&id)
        {
            ids.push(id);
        }
    });
    ids
}

/// The distinct counters of the first `most` selected cells in the slots of `mask`.
fn scan(table: &Table, mask: u64, counters: Counters, most: usize) -> Vec<CounterId> {
    let in_slots = |cell: &[u64]| cell::key_of(cell).is_some_and(|key| mask & slot_bit(key) != 0);
    let selected = table
        .cells()
        .filter(|(_, cell)| in_slots(cell) && is_selected(cell, counters));
    let ids = selected.filter_map(|(_, cell)| CounterId::of_cell(cell));
    let mut ids: Vec<_> = ids.take(most).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn is_selected(cell: &[u64], counters: Counters) -> bool {
    let is_due =
        || cell::is_unsent(cell) && Identity::of_cell(cell).is_some_and(Identity::is_replicated);
    match counters {
        Counters::All => true,
        Counters::Unsent => cell::is_unsent(cell),
        Counters::Due => is_due(),
        Counters::Urgent => match cell::role(cell) {
            Role::Total => cell::is_urgent(cell),
            // A reset must reach the replicas at once. A foreign series is only passed on, which can wait.
            Role::Tombstone => is_due(),
            Role::Foreign => false,
        },
    }
}

/// The local series of the counter whose cells are `handles`, or `None` if it has no total.
fn local_to_send(shard: &Shard, now: Nanos, key: KeyHash, handles: &[Handle]) -> Option<Series> {
    let (total, local) = total_and_local_series(shard, now, key, handles)?;
    Some(Series {
        key,
        counter: counter_of(total)?,
        writer: WriterId::new(local.writer),
        version: local.version,
        clock: now.as_nanos().wrapping_sub(local.offset),
        body: Body::Counts {
            seen: cell::recorded_capacity(total),
            latest: local.latest,
            words: local.words,
        },
    })
}

/// The local series of a counter, in the form of a foreign one, or `None` if the counter has no total.
pub(super) fn local_snapshot(shard: &Shard, now: Nanos, id: CounterId) -> Option<Snapshot> {
    let (_, local) = total_and_local_series(shard, now, id.key, &shard.table.handles_of(id))?;
    Some(local)
}

/// Finds the total among `handles`, and subtracts the foreign series from it.
fn total_and_local_series<'a>(
    shard: &'a Shard,
    now: Nanos,
    key: KeyHash,
    handles: &[Handle],
) -> Option<(&'a [u64], Snapshot)> {
    let cells = || handles.iter().filter_map(|it| shard.table.cell(*it));
    let total = cells().find(|cell| cell::role(cell) == Role::Total)?;
    let state = cell::read(total)?;
    // A total's clock runs `phase` ahead of the store's, to keep the slices of a sliding window that it has taken over.
    let (writer, phase) = (shard.writer_of(key, total), cell::phase(total));
    let words = match cell::rule_of(total) {
        Some(rule) => {
            let foreign = cells().filter_map(cell::foreign_series);
            let foreign: SmallVec<[SeriesRef<'_>; INLINE_CELLS]> =
                foreign.map(|series| series.ahead_by(phase)).collect();
            // A bucket's series lists the other writers' charges, and must leave out those of deleted writers.
            let tombstones = cells().filter(|cell| cell::role(cell) == Role::Tombstone);
            let deleted: SmallVec<[u64; 2]> = tombstones.map(cell::writer).collect();
            let at = shard.moment(now).ahead_by(phase);
            merge::local_series(
                &rule,
                state,
                at,
                &foreign,
                BucketWriters::new(writer, &deleted),
            )
        }
        // Foreign series are never added to the total of a ban, so there is nothing to subtract.
        None => SeriesWords::from_slice(state.words),
    };
    let local = Snapshot {
        role: Role::Foreign,
        writer,
        version: cell::version(total),
        latest: state.updated_at,
        offset: phase.wrapping_neg(),
        words,
    };
    Some((total, local))
}

fn export_foreign(
    shard: &Shard,
    now: Nanos,
    (key, handles): (KeyHash, &[Handle]),
    scope: Scope,
    out: &mut Vec<Series>,
) {
    if shard.table.foreign_count() == 0 && shard.table.tombstone_count() == 0 {
        return;
    }
    let cells = || handles.iter().filter_map(|it| shard.table.cell(*it));
    let total = cells().find(|cell| cell::role(cell) == Role::Total);
    let local = total.map(|total| shard.writer_of(key, total));
    let is_in_scope = |cell: &[u64]| scope == Scope::AllWriters || cell::is_retired(cell);
    for role in [Role::Foreign, Role::Tombstone] {
        for cell in cells().filter(|cell| cell::role(cell) == role && is_in_scope(cell)) {
            let writer = cell::writer(cell);
            // Skip a seed: the owner's last known usage, with which a node starts a counter when the owner is
            // unreachable. The owner already counts it. Skip a tombstone of the local writer too, since the total is
            // newer.
            if writer == BASELINE_WRITER || Some(writer) == local {
                continue;
            }
            let Some(counter) = counter_of(cell) else {
                continue;
            };
            let (clock, body) = match cell::foreign_series(cell) {
                Some(series) => (
                    now.as_nanos().wrapping_sub(series.clock_offset),
                    Body::Counts {
                        seen: cell::recorded_capacity(cell),
                        latest: series.updated_at,
                        words: without_padding(cell, series.words),
                    },
                ),
                None => (tombstone::encode_clock(cell, now), Body::Void),
            };
            out.push(Series {
                key,
                counter,
                writer: WriterId::new(writer),
                version: cell::version(cell),
                clock,
                body,
            });
        }
    }
}

fn without_padding(cell: &[u64], words: &[u64]) -> SeriesWords {
    let in_use = cell::rule_of(cell).map_or(words.len(), |rule| merge::words_in_use(&rule, words));
    SeriesWords::from_slice(words.get(..in_use).unwrap_or(words))
}

fn counter_of(cell: &[u64]) -> Option<CounterKind> {
    Some(match Identity::of_cell(cell)?.part() {
        Part::Charges => CounterKind::Charges(cell::rule_of(cell)?.algorithm),
        Part::Failures => CounterKind::Failures(cell::rule_of(cell)?.algorithm),
        Part::Ban => CounterKind::Ban,
    })
}
