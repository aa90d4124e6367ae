//! Caps the number of series in a counter, by replacing two old series with their sum.
//!
//! During a long partition, each new holder of a key starts another series. Without a cap, they would pile up.
//!
//! Say the holder has old series of 3 units from A and 4 from B. It compacts them: it stores a new series of 7 units,
//! and replaces the two with tombstones, which reject late copies. Only a holder does this, and never its replicas.
//!
//! A holder across the partition may compact A and B too, and the two sums must not add up to 14. So a sum never
//! changes, and its writer id is derived from the ids of the pair. Both holders produce the same series, which every
//! store keeps once.
//!
//! Compaction can still count too much, in two cases:
//!
//! - The other holder picks an overlapping pair, such as A and C. Both sums then include A.
//! - A is still writing. Its next version overrides the tombstone, and counts in addition to the sum.
//!
//! Both are unlikely if the pair has long been idle. So the holder accepts the risk of compacting recent series only
//! when the counter is full.

use super::tombstones;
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

/// The number of series, including its own, at which a holder starts to compact idle ones.
pub(super) const COMPACT_THRESHOLD: usize = 8;
/// The number of series at which a holder's counter is full.
pub(super) const MAX_HOLDER_SERIES: usize = 24;
/// The same for a token or leaky bucket. Its series also record how much they have seen of each other writer's charges,
/// and have room for only a few writers.
const MAX_BUCKET_SERIES: usize = 8;
const _: () = assert!(MAX_BUCKET_SERIES <= bucket::merge::encoding::MAX_OTHER_WRITERS);
/// The most series that a replica keeps: the holder's, plus some that the holder has just compacted
/// and whose tombstones have not arrived.
pub(super) const MAX_REPLICA_SERIES: usize = 32;

/// After this time without a charge, a series is assumed to be final and equal on all stores.
const IDLE_AFTER: Nanos = Nanos::from_millis(3_600_000);

/// Makes room for one more series in a counter. Returns false if that is impossible.
pub(super) fn make_room_for_series(shard: &mut Shard, at: ClockReading, id: CounterId) -> bool {
    let is_holder = shard.slots.is_open(id.key);
    let count = shard.table.series_count(id);
    if count < COMPACT_THRESHOLD || (!is_holder && count < MAX_REPLICA_SERIES) {
        return true;
    }
    let mut candidates = candidates(&shard.table, at, id);
    let mut has_dropped = false;
    let is_expired = |it: &&Candidate| it.activity == Activity::Expired;
    for expired in candidates.iter().filter(is_expired) {
        shard.table.remove_writer(id, expired.writer);
        has_dropped = true;
    }
    // A replica can make room only by dropping expired series.
    if has_dropped || !is_holder {
        return has_dropped;
    }

    let is_full = if id.identity.is_bucket() {
        count >= MAX_BUCKET_SERIES
    } else {
        count >= MAX_HOLDER_SERIES
    };
    candidates.sort_unstable_by_key(|it| (it.activity, it.updated_at, it.writer));
    let [first, second, ..] = *candidates.as_slice() else {
        return !is_full;
    };
    let are_idle = first.activity == Activity::Idle && second.activity == Activity::Idle;
    if are_idle || is_full {
        return compact(shard, at, id, [first.writer, second.writer]);
    }
    true
}

/// Another writer's series, which may be dropped or compacted.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    activity: Activity,
    updated_at: Nanos,
    writer: u64,
}

/// How active a series is, from the safest to remove to the riskiest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Expired,
    /// Not charged for [`IDLE_AFTER`].
    Idle,
    /// Charged recently, but at [`FINAL_VERSION`], so no newer version can follow.
    Ended,
    /// Charged recently, and may be charged again.
    Active,
}

fn candidates(table: &Table, at: ClockReading, id: CounterId) -> Vec<Candidate> {
    let mut found = Vec::new();
    table.visit_counter(id, |_, cell| {
        let Some(series) = foreign::read(cell) else {
            return;
        };
        let updated_at = series.local_updated_at(at.now);
        let activity = if EvictionClass::of_foreign(cell, at) == EvictionClass::Empty {
            Activity::Expired
        } else if series.writer == BASELINE_WRITER {
            // This reserved id holds usage that another node reported, and still counts in its own series. A sum is
            // sent to other nodes, so including that usage would count it twice.
            return;
        } else if updated_at.saturating_add(IDLE_AFTER) <= at.now {
            Activity::Idle
        } else if cell::version(cell) >= FINAL_VERSION {
            Activity::Ended
        } else {
            Activity::Active
        };
        found.push(Candidate {
            activity,
            updated_at,
            writer: series.writer,
        });
    });
    found
}

/// Replaces two writers' series with their sum. Returns false if either is missing.
fn compact(shard: &mut Shard, at: ClockReading, id: CounterId, pair: [u64; 2]) -> bool {
    let [Some(first_cell), Some(second_cell)] =
        pair.map(|writer| shard.table.writer_cell(id, writer))
    else {
        return false;
    };
    // Each series records the rule and capacity under which it was last charged. The sum can record only one of each.
    let rule = cell::rule_of(second_cell);
    let recorded_capacity = cell::recorded_capacity(second_cell);
    let [Some(first), Some(second)] = [first_cell, second_cell].map(OwnedSeries::of) else {
        return false;
    };
    let inputs = [first.borrowed(), second.borrowed()];
    let sum = sum_pair(&shard.table, at, id, rule.as_ref(), inputs);
    for input in [&first, &second] {
        // The tombstone lasts until every copy of the input has expired.
        let tombstone = Tombstone {
            writer: input.writer,
            version: input.version,
            reset_at: None,
            expiry: tombstones::lasting_expiry(at, rule.as_ref(), Some(input.borrowed())),
            kind: TombstoneKind::Lasting,
        };
        tombstones::store_tombstone(shard, at.now, id, &tombstone);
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
        // Only a bucket uses the writer ids, for its record of each writer's charges.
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
