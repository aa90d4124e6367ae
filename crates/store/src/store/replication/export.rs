//! Turns stored counters into series, the form in which they are sent to other stores or to disk.
//!
//! A counter is stored as three kinds of cell:
//!
//! | Cell | Content | Example |
//! | --- | --- | --- |
//! | *Total* | This store's own counts plus all remote series | 9 units |
//! | *Remote series* | A read-only copy of a series, usually received from another store | B's 5 units |
//! | *Tombstone* | A marker that a series is deleted | C's series |
//!
//! The example is exported as three series: this store's 4 units, B's 5, and the tombstone. This store's own series,
//! the *local series*, has no cell. It is computed as the total minus the remote series.
//!
//! The counters to export are either those in given slots, or those in the *outbox*, the queue of changed counters.
//! Only an export from the outbox marks them as sent.
//!
//! Stores share no clock, so each series has its own. If its last charge was at 50 s and its clock now reads 53 s, both
//! numbers are sent. The receiver concludes that the charge is 3 s old.

use std::cmp::Reverse;

use smallvec::SmallVec;
use tollgate_limit::{
    KeyHash, Nanos,
    series::{
        BASELINE_WRITER, Body, BucketWriters, CounterKind, Series, SeriesRef, SeriesWords,
        WriterId, span::supersedes,
    },
};

use super::outbox::Work;
use crate::{
    counter::merge,
    store::{
        arena::Handle,
        cell::{
            self, CounterId, Identity, Part, Role,
            remote::{self, OwnedSeries},
            total,
        },
        shard::Shard,
        slot_mask::SlotMask,
        table::{INLINE_CELLS, Table},
    },
};

/// A scan visits every cell of a shard. To keep scans rare, a caller's smaller batch size is raised to this.
const MIN_SCAN_BATCH: usize = 256;

/// Which counters to export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum CounterFilter {
    All,
    Unsent,
    /// Those with unsent changes and a window that is long enough to be replicated.
    UnsentReplicated,
    /// Those that must be sent at once.
    Urgent,
}

/// Which series of a counter to export.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Scope {
    AllWriters,
    /// The local series, and the *retired* ones: former local series, which this store now keeps as remote series.
    LocalWriter,
}

/// Exports the counters in some of the shard's slots, without marking them as sent.
pub(in crate::store) fn export_slots(
    shard: &Shard,
    now: Nanos,
    slots: SlotMask,
    filter: CounterFilter,
    scope: Scope,
    out: &mut Vec<Series>,
) {
    for id in scan(&shard.table, slots, filter, usize::MAX) {
        let handles = shard.table.handles_of(id);
        StoredCounter::new(shard, id, &handles).export(now, scope, out);
    }
}

/// Exports about `most` counters that the outbox has ready to send, and marks them as sent. Returns their number.
pub(super) fn export_queued(
    shard: &mut Shard,
    now: Nanos,
    most: usize,
    out: &mut Vec<Series>,
) -> usize {
    let mut sent = 0_usize;
    while sent < most
        && let Some(work) = shard.outbox.pop(now)
    {
        let batch = most.saturating_sub(sent).max(MIN_SCAN_BATCH);
        let scan_shard = |filter| scan(&shard.table, SlotMask::ALL, filter, batch).into();
        // The outbox names single keys. If it has overflowed, it asks for a scan of the shard instead.
        let ids = match work {
            Work::Key { hash } => unsent_with_hash(&shard.table, hash),
            Work::ScanUrgent => scan_shard(CounterFilter::Urgent),
            Work::ScanDue => scan_shard(CounterFilter::UnsentReplicated),
        };
        sent = sent.saturating_add(ids.len());
        for id in &ids {
            let handles = shard.table.handles_of(*id);
            StoredCounter::new(shard, *id, &handles).export(now, Scope::AllWriters, out);
            mark_sent(&mut shard.table, &handles);
        }
        // A full batch means that the scan may have stopped early.
        if ids.len() >= batch {
            shard.outbox.requeue(work);
        }
    }
    shard.outbox.signal_remaining();
    sent
}

/// Marks a key's changes as sent, without exporting them.
pub(in crate::store) fn discard_unsent(table: &mut Table, key: KeyHash) {
    for id in unsent_with_hash(table, key.low()) {
        let handles = table.handles_of(id);
        mark_sent(table, &handles);
    }
}

fn mark_sent(table: &mut Table, handles: &[Handle]) {
    for &handle in handles {
        if let Some(cell) = table.cell_mut(handle) {
            cell::mark_sent(cell);
        }
    }
}

/// The counters that must be replicated, among the keys with this table hash. The outbox stores only that 64-bit hash,
/// and not the whole 128-bit key.
fn unsent_with_hash(table: &Table, hash: u64) -> SmallVec<CounterId, 1> {
    let mut ids = SmallVec::new();
    table.visit_hash(hash, |cell| {
        if is_selected(cell, CounterFilter::UnsentReplicated)
            && let Some(id) = CounterId::of_cell(cell)
            && !ids.contains(&id)
        {
            ids.push(id);
        }
    });
    ids
}

/// The distinct counters of the first `most` selected cells in `slots`.
fn scan(table: &Table, slots: SlotMask, filter: CounterFilter, most: usize) -> Vec<CounterId> {
    let in_slots = |cell: &[u64]| cell::key_of(cell).is_some_and(|key| slots.contains(key));
    let selected = table
        .cells()
        .filter(|(_, cell)| in_slots(cell) && is_selected(cell, filter));
    let ids = selected.filter_map(|(_, cell)| CounterId::of_cell(cell));
    let mut ids: Vec<_> = ids.take(most).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

fn is_selected(cell: &[u64], filter: CounterFilter) -> bool {
    let must_replicate =
        || cell::is_unsent(cell) && Identity::of_cell(cell).is_some_and(Identity::is_replicated);
    match filter {
        CounterFilter::All => true,
        CounterFilter::Unsent => cell::is_unsent(cell),
        CounterFilter::UnsentReplicated => must_replicate(),
        CounterFilter::Urgent => match cell::role(cell) {
            Role::Total => total::is_urgent(cell),
            // A reset must reach the replicas at once. A remote series is only passed on, which can wait.
            Role::Tombstone => must_replicate(),
            Role::Remote => false,
        },
    }
}

/// The series that this store writes in a counter, or `None` if the counter has no total.
pub(super) fn local_series(shard: &Shard, now: Nanos, id: CounterId) -> Option<OwnedSeries> {
    let handles = shard.table.handles_of(id);
    let counter = StoredCounter::new(shard, id, &handles);
    counter.local_series(now, counter.total()?)
}

/// The cells of one counter.
struct StoredCounter<'a> {
    shard: &'a Shard,
    key: KeyHash,
    handles: &'a [Handle],
}

impl<'a> StoredCounter<'a> {
    const fn new(shard: &'a Shard, id: CounterId, handles: &'a [Handle]) -> Self {
        let key = id.key;
        Self {
            shard,
            key,
            handles,
        }
    }

    fn cells(&self, role: Role) -> impl Iterator<Item = &'a [u64]> {
        let cells = self
            .handles
            .iter()
            .filter_map(|handle| self.shard.table.cell(*handle));
        cells.filter(move |cell| cell::role(cell) == role)
    }

    fn total(&self) -> Option<&'a [u64]> {
        self.cells(Role::Total).next()
    }

    fn export(&self, now: Nanos, scope: Scope, out: &mut Vec<Series>) {
        let total = self.total();
        let local = total.and_then(|total| self.total_to_series(now, total));
        let table = &self.shard.table;
        if table.remote_count() == 0 && table.tombstone_count() == 0 {
            return out.extend(local);
        }
        let local_writer = total.map(|total| self.shard.writer_ids.of_total(self.key, total));
        let to_series = |cell| {
            must_export(cell, scope, local_writer)
                .then(|| self.read_only_cell_to_series(now, cell))?
        };
        // 0.11.0 leaves tombstones for the parts of a sum. Without the sum, they would delete its units.
        let is_part = |tombstone: &&[u64]| {
            let mut live = self
                .cells(Role::Remote)
                .map(cell::writer)
                .chain(local_writer);
            live.any(|sum| supersedes(sum, cell::writer(tombstone)))
        };
        let (parts, deleted): (Vec<_>, Vec<_>) = self.cells(Role::Tombstone).partition(is_part);
        // A receiver that fills up folds what it has. So it must first learn what is deleted, or the sum would outlive
        // the tombstones. It must then get the largest series, or the sum could pass over that.
        out.extend(deleted.into_iter().filter_map(to_series));
        out.extend(local);
        let mut remote: SmallVec<_, INLINE_CELLS> = self.cells(Role::Remote).collect();
        remote.sort_by_cached_key(|cell| Reverse(charged_units(cell)));
        out.extend(remote.into_iter().chain(parts).filter_map(to_series));
    }

    /// Computes the local series: the counter's total minus its remote series.
    fn local_series(&self, now: Nanos, total: &[u64]) -> Option<OwnedSeries> {
        let state = total::read(total)?;
        let writer = self.shard.writer_ids.of_total(self.key, total);
        let words = match cell::rule_of(total) {
            Some(rule) => {
                // Subtract on the total's clock. A sliding window that came from another store keeps its own clock.
                let at = total::clock(total, self.shard.clock(now));
                let lead = total::clock_lead(total);
                let remote = self.cells(Role::Remote).filter_map(remote::read);
                let remote: SmallVec<SeriesRef<'_>, INLINE_CELLS> =
                    remote.map(|series| series.ahead_by(lead)).collect();
                // Only a token or leaky bucket uses the writer ids, for its record of each live writer's charges.
                let deleted: SmallVec<u64, 2> =
                    self.cells(Role::Tombstone).map(cell::writer).collect();
                let writers = BucketWriters::new(writer, &deleted);
                merge::local_series(&rule, state, at, &remote, writers)
            }
            // Only a ban has no rule. Bans do not add up, so this total includes no remote series.
            None => SeriesWords::from(state.words),
        };
        Some(OwnedSeries {
            writer,
            version: cell::version(total),
            updated_at: state.updated_at,
            // A clock that leads the store's by 3 s has an offset of -3 s.
            clock_offset: total::clock_lead(total).wrapping_neg(),
            words,
        })
    }

    fn total_to_series(&self, now: Nanos, total: &[u64]) -> Option<Series> {
        let local = self.local_series(now, total)?;
        Some(Series {
            key: self.key,
            counter: counter_kind(total)?,
            writer: WriterId::new(local.writer),
            version: local.version,
            clock: writer_clock(now, local.clock_offset),
            body: Body::Counts {
                // The capacity of the rule that last charged the counter, and the time of that charge.
                seen: cell::recorded_capacity(total),
                latest: local.updated_at,
                words: local.words,
            },
        })
    }

    /// Converts a remote series or a tombstone.
    fn read_only_cell_to_series(&self, now: Nanos, cell: &[u64]) -> Option<Series> {
        let (clock, body) = match remote::read(cell) {
            Some(series) => {
                let counts = Body::Counts {
                    seen: cell::recorded_capacity(cell),
                    latest: series.updated_at,
                    words: without_padding(cell, series.words),
                };
                (writer_clock(now, series.clock_offset), counts)
            }
            None => (now.as_nanos(), Body::Tombstone),
        };
        Some(Series {
            key: self.key,
            counter: counter_kind(cell)?,
            writer: WriterId::new(cell::writer(cell)),
            version: cell::version(cell),
            clock,
            body,
        })
    }
}

fn charged_units(cell: &[u64]) -> Option<u64> {
    Some(merge::charged_units(
        &cell::rule_of(cell)?,
        remote::read(cell)?,
    ))
}

/// Whether to export a remote series or a tombstone. `local_writer` is the id of the local series, if there is one.
fn must_export(cell: &[u64], scope: Scope, local_writer: Option<u64>) -> bool {
    let writer = cell::writer(cell);
    // This reserved id holds usage that another node reported. That node still counts it, so it must not be sent back.
    if writer == BASELINE_WRITER {
        return false;
    }
    // A tombstone from an earlier reset. The local series is newer, and is exported instead.
    if Some(writer) == local_writer {
        return false;
    }
    scope == Scope::AllWriters || remote::is_retired(cell)
}

/// The current reading of a series' clock. With `now` at 50 s and an offset of -3 s (in two's complement), it is 53 s.
const fn writer_clock(now: Nanos, clock_offset: u64) -> u64 {
    now.as_nanos().wrapping_sub(clock_offset)
}

/// The counts of a remote series, without the spare words that its cell has for growth.
fn without_padding(cell: &[u64], words: &[u64]) -> SeriesWords {
    let in_use = cell::rule_of(cell).map_or(words.len(), |rule| merge::words_in_use(&rule, words));
    SeriesWords::from(words.get(..in_use).unwrap_or(words))
}

/// Whether a cell counts its key's charges, counts its reported failures, or records its ban.
fn counter_kind(cell: &[u64]) -> Option<CounterKind> {
    // A series carries a bucket's ceiling with its counts, so the algorithm omits it.
    let algorithm = || {
        let rule = cell::rule_of(cell)?;
        Some(rule.algorithm.with_ceiling(rule.capacity()))
    };
    Some(match Identity::of_cell(cell)?.part() {
        Part::Charges => CounterKind::Charges(algorithm()?),
        Part::Failures => CounterKind::Failures(algorithm()?),
        Part::Ban => CounterKind::Ban,
    })
}
