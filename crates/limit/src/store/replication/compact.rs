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
//! later count twice. So the sum is a new series that never changes, and its writer id is derived from the ids of the
//! pair. Both owners produce the same id and version, so every store keeps only one of the two sums.
//!
//! Invariants: compaction adds no count that was not in its inputs. Replicas never compact.

use super::deletion;
use crate::{
    algorithm::bucket,
    counter::{ClockReading, merge},
    rule::Rule,
    series::{BASELINE_WRITER, BucketWriters, FINAL_VERSION, SeriesRef, SeriesWords},
    store::{
        ban,
        cell::{
            self, CounterId,
            foreign::{self, OwnedSeries, SeriesHeader},
            tombstone::{Tombstone, TombstoneKind},
        },
        eviction::class::EvictionClass,
        shard::{Shard, insert},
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
    let is_replica = !shard.slots.is_open(id.key);
    let count = shard.table.series_count(id);
    let threshold = if is_replica {
        MAX_REPLICA_SERIES
    } else {
        COMPACT_THRESHOLD
    };
    if count < threshold {
        return true;
    }
    let ForeignSeries {
        mut candidates,
        expired_writers,
    } = ForeignSeries::of(&shard.table, at, id);
    if !expired_writers.is_empty() {
        for writer in expired_writers {
            shard.table.remove_writer(id, writer);
        }
        return true;
    }
    if is_replica {
        return false;
    }

    let max = if id.identity.is_bucket() {
        COMPACT_THRESHOLD
    } else {
        MAX_OWNER_SERIES
    };
    let has_room = count < max;
    candidates.sort_unstable();
    match *candidates.as_slice() {
        // There is room without compacting, so leave recent series alone. Concurrent owners may know different recent
        // series, and would pick different pairs.
        [first, second, ..] if has_room && (first.is_recent || second.is_recent) => true,
        [first, second, ..] => compact(shard, at, id, [first.writer, second.writer]),
        [] | [_] => has_room,
    }
}

/// A foreign series that can be compacted. The lowest candidates are compacted first, and `false` sorts before `true`.
/// So idle series come first, then recent ones that cannot grow, and within each group the oldest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Candidate {
    is_recent: bool,
    /// The writer may still be charging. A newer version would override the tombstone and count in
    /// addition to the compacted series.
    may_grow: bool,
    updated_at: Nanos,
    writer: u64,
}

/// A counter's foreign series, by what can be done with them.
#[derive(Default)]
struct ForeignSeries {
    candidates: Vec<Candidate>,
    expired_writers: Vec<u64>,
}

impl ForeignSeries {
    fn of(table: &Table, at: ClockReading, id: CounterId) -> Self {
        let mut found = Self::default();
        table.visit_counter(id, |_, cell| {
            let Some(series) = foreign::read(cell) else {
                return;
            };
            // A baseline (usage that the counter started with) must never be sent, not even as part of a sum.
            let is_baseline = series.writer == BASELINE_WRITER;
            if EvictionClass::of_foreign(cell, at) == EvictionClass::Empty {
                found.expired_writers.push(series.writer);
            } else if !is_baseline {
                let updated_at = series.local_updated_at(at.now);
                let is_recent = updated_at.saturating_add(IDLE_AFTER) > at.now;
                found.candidates.push(Candidate {
                    is_recent,
                    may_grow: is_recent && cell::version(cell) < FINAL_VERSION,
                    updated_at,
                    writer: series.writer,
                });
            }
        });
        found
    }
}

/// Replaces two writers' series with their sum, under the second's rule. Returns false if either is missing.
fn compact(shard: &mut Shard, at: ClockReading, id: CounterId, pair: [u64; 2]) -> bool {
    let [Some(first_cell), Some(second_cell)] =
        pair.map(|writer| shard.table.writer_cell(id, writer))
    else {
        return false;
    };
    let (rule, recorded_capacity) = (
        cell::rule_of(second_cell),
        cell::recorded_capacity(second_cell),
    );
    let [Some(first), Some(second)] = [first_cell, second_cell].map(OwnedSeries::of) else {
        return false;
    };
    let inputs = [first.borrowed(), second.borrowed()];
    let sum = sum_pair(&shard.table, at, id, rule.as_ref(), inputs);
    for input in [&first, &second] {
        let tombstone = Tombstone {
            writer: input.writer,
            version: input.version,
            recorded_capacity,
            expiry: deletion::lasting_expiry(at, rule.as_ref(), Some(input.borrowed())),
            kind: TombstoneKind::Lasting,
        };
        deletion::delete_series(shard, at.now, id, &tombstone);
    }
    let header = SeriesHeader {
        writer: sum.writer,
        version: sum.version,
        recorded_capacity,
        has_full_oldest_slice: rule.is_some_and(|it| cell::has_full_oldest_slice(&it.algorithm)),
        updated_at: sum.updated_at,
        clock_offset: sum.clock_offset,
    };
    insert::immutable_series(shard, at.now, id, &header, &sum.words);
    shard.compactions = shard.compactions.saturating_add(1);
    true
}

/// The series that replaces two others, on the local clock. `rule` is `None` if the counter records a key's ban.
fn sum_pair(
    table: &Table,
    at: ClockReading,
    id: CounterId,
    rule: Option<&Rule>,
    inputs: [SeriesRef<'_>; 2],
) -> OwnedSeries {
    let writer = compacted_writer(inputs.map(|series| series.writer));
    let (updated_at, words) = if let Some(rule) = rule {
        let deleted = table.deleted_writers(id);
        merge::compact(rule, at, inputs, BucketWriters::new(writer, &deleted))
    } else {
        let mut words = SeriesWords::from_elem(0, ban::WORDS);
        let mut updated_at = Nanos::ZERO;
        for series in inputs {
            ban::merge(&mut words, at.now, series.words, series.clock_offset);
            updated_at = updated_at.max(series.local_updated_at(at.now));
        }
        (updated_at, words)
    };
    OwnedSeries {
        writer,
        // The highest version, which marks a series that never changes.
        version: FINAL_VERSION,
        updated_at,
        clock_offset: 0,
        words,
    }
}

/// The writer id of a compacted series: a hash of its inputs' ids, independent of their order and never
/// [`BASELINE_WRITER`].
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
