//! Compaction: bounds the number of series in a counter by replacing two old ones with their sum.
//!
//! A *series* is the versioned counts of one *writer* (a store that charges the counter). A key's new *owner* (the node
//! that decides its checks) normally goes on writing the previous owner's series. During a partition, or in a cluster
//! with older releases, it starts a new series instead. Once a counter has eight series, the owner makes room:
//!
//! 1. It drops the expired series. If there were any, it is done.
//! 2. It picks two *foreign* series (those of other writers), and prefers the ones that have been idle longest.
//! 3. It compacts them if both have been idle for an hour, or if the counter is full (8 series for a bucket, else 24).
//! 4. It leaves a *tombstone* for each compacted input, so that a delayed copy is rejected.
//!
//! During a partition, two owners may compact the same pair. If each added the pair to its own series, the pair would
//! later count twice. So the sum is a new, immutable series, whose writer id and contents depend only on the inputs.
//! Both owners produce the same series, and it counts once.
//!
//! Invariants: compaction adds no count that was not in its inputs. Replicas never compact.

use super::tombstone;
use crate::{
    algorithm::bucket,
    counter::{ClockReading, merge},
    series::{BASELINE_WRITER, BucketWriters, FINAL_VERSION, SeriesWords},
    store::{
        ban,
        cell::{self, CounterId, Role, SeriesHeader, Snapshot, Tombstone},
        eviction::usage::CellUsage,
        shard::Shard,
        table::Table,
    },
    units::Nanos,
};

/// The number of series, including the local one, at which an owner starts to compact idle ones. It is also a bucket's
/// maximum, because each series of a bucket needs an entry for every other writer.
pub(super) const COMPACT_THRESHOLD: usize = 8;
/// The most series that an owner keeps for any algorithm but a bucket.
pub(super) const MAX_OWNER_SERIES: usize = 24;
/// The most series that a replica keeps: the owner's, plus some that the owner has just compacted
/// and whose tombstones have not arrived.
pub(super) const MAX_REPLICA_SERIES: usize = 32;
const _: () = assert!(
    COMPACT_THRESHOLD <= bucket::merge::encoding::MAX_OTHER_WRITERS,
    "a bucket's series has room for an entry for every writer that its owner keeps"
);

/// After this time without a charge, a series is assumed to be final and equal on all stores.
const IDLE_AFTER: Nanos = Nanos::from_millis(3_600_000);

/// Makes room for one more series in a counter. Returns false if that is impossible.
pub(super) fn make_room_for_series(shard: &mut Shard, at: ClockReading, id: CounterId) -> bool {
    let is_owner = shard.is_open(id.key);
    let (threshold, max) = match (is_owner, id.identity.is_bucket()) {
        (true, true) => (COMPACT_THRESHOLD, COMPACT_THRESHOLD),
        (true, false) => (COMPACT_THRESHOLD, MAX_OWNER_SERIES),
        (false, _) => (MAX_REPLICA_SERIES, MAX_REPLICA_SERIES),
    };
    let count = series_count(&shard.table, id);
    if count < threshold {
        return true;
    }
    let (mut candidates, expired) = classify(&shard.table, at, id);
    if !expired.is_empty() {
        for writer in expired {
            shard.table.remove_writer(id, writer);
        }
        return true;
    }
    if !is_owner {
        return false;
    }
    candidates.sort_unstable();
    let has_room = count < max;
    let [first, second, ..] = *candidates.as_slice() else {
        return has_room;
    };
    // Wait while there is room: concurrent owners may know different recent series and pick different pairs.
    let is_either_recent = first.is_recent || second.is_recent;
    if is_either_recent && has_room {
        return true;
    }
    compact(shard, at, id, [first.writer, second.writer])
}

/// The number of a counter's series. The total (the sum of all) counts as one, since it holds the local series.
fn series_count(table: &Table, id: CounterId) -> usize {
    let mut count = 0_usize;
    table.visit_counter(id, |_, cell| {
        count = count.saturating_add(usize::from(cell::role(cell) != Role::Tombstone));
    });
    count
}

/// A foreign series that can be compacted. The field order is the preference: idle, then final, then oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_recent: bool,
    /// The writer may still be charging. A newer version would override the tombstone and count in
    /// addition to the compacted series.
    may_grow: bool,
    latest: Nanos,
    writer: u64,
}

/// Splits a counter's foreign series into candidates and the writers of those that have expired. A seed (usage that the
/// counter started with) is no candidate, because it must never be sent.
fn classify(table: &Table, at: ClockReading, id: CounterId) -> (Vec<Candidate>, Vec<u64>) {
    let (mut candidates, mut expired) = (Vec::new(), Vec::new());
    table.visit_counter(id, |_, cell| {
        let Some(series) = cell::foreign_series(cell) else {
            return;
        };
        if CellUsage::of_foreign(cell, at) == CellUsage::Empty {
            expired.push(series.writer);
        } else if series.writer != BASELINE_WRITER {
            let latest = series.local_updated_at(at.now);
            let is_recent = latest.saturating_add(IDLE_AFTER) > at.now;
            candidates.push(Candidate {
                is_recent,
                may_grow: is_recent && cell::version(cell) < FINAL_VERSION,
                latest,
                writer: series.writer,
            });
        }
    });
    (candidates, expired)
}

/// Replaces two writers' series with their sum, under the second's rule. Returns false if either is missing.
fn compact(shard: &mut Shard, at: ClockReading, id: CounterId, pair: [u64; 2]) -> bool {
    let [Some(first), Some(second)] = pair.map(|writer| shard.table.writer_cell(id, writer)) else {
        return false;
    };
    let (rule, recorded_capacity) = (cell::rule_of(second), cell::recorded_capacity(second));
    let inputs = [first, second].map(Snapshot::of);
    let [Some(first), Some(second)] = inputs.each_ref().map(Snapshot::series) else {
        return false;
    };
    let writer = compacted_writer(pair);
    let (latest, words) = if let Some(rule) = &rule {
        let deleted = shard.table.deleted_writers(id);
        let writers = BucketWriters::new(writer, &deleted);
        merge::compact(rule, at, [first, second], writers)
    } else {
        // Only a ban has no rule.
        let mut words = SeriesWords::from_elem(0, ban::WORDS);
        for series in [first, second] {
            ban::merge(&mut words, at.now, series.words, series.clock_offset);
        }
        let latest = first
            .local_updated_at(at.now)
            .max(second.local_updated_at(at.now));
        (latest, words)
    };
    for input in &inputs {
        let tombstone = Tombstone {
            writer: input.writer,
            version: input.version,
            recorded_capacity,
            expiry: tombstone::expiry(at, rule.as_ref(), input.series()),
            is_brief: false,
        };
        tombstone::insert(shard, at.now, id, &tombstone);
    }
    let header = SeriesHeader {
        writer,
        version: FINAL_VERSION,
        recorded_capacity,
        has_full_oldest_slice: rule.is_some_and(|it| cell::has_full_oldest_slice(&it.algorithm)),
        latest,
        offset: 0,
    };
    shard.insert_series(at.now, id, &header, &words);
    shard.compactions = shard.compactions.saturating_add(1);
    true
}

/// The writer id of a compacted series: a hash of its inputs' ids, independent of their order and never [`BASELINE_WRITER`].
fn compacted_writer([first, second]: [u64; 2]) -> u64 {
    let combined = split_mix(first.min(second)).wrapping_add(first.max(second));
    split_mix(combined).min(BASELINE_WRITER.saturating_sub(1))
}

/// `SplitMix64` (Steele, Lea, Flood: Fast Splittable Pseudorandom Number Generators, 2014).
const fn split_mix(number: u64) -> u64 {
    let number = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}
