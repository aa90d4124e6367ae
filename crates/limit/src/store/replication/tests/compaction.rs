//! Compaction, and the bounds on the series of one counter and on the memory of all.

use super::*;
use crate::store::replication::series_cap::{
    COMPACT_THRESHOLD, MAX_HOLDER_SERIES, MAX_REPLICA_SERIES,
};

/// During a partition both owners receive enough new series to compact. Then they exchange their
/// series.
#[test]
fn series_compacted_by_two_owners_count_once() {
    for algorithm in every_algorithm(20, 30 * 86_400_000) {
        let both = [store_of(1), store_of(2)];
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let take = |store: &Store, writer: u64, now: Nanos| {
            let other = store_of(writer);
            other.decide(now, &ask, Mode::Consume);
            let ended = drained(&other, now, &slots);
            merge_all(store, now, &ended);
        };
        for writer in 10..16 {
            both.iter()
                .for_each(|store| take(store, writer, later(writer)));
        }
        let now = later(2 * 3_600);
        for (store, new_writers) in both.iter().zip([20..23, 30..32]) {
            store.decide(now, &ask, Mode::Consume);
            new_writers.for_each(|writer| take(store, writer, now));
            assert!(store.stats().folded > 0);
        }
        for _ in 0..3 {
            let sent = both.each_ref().map(|store| exported(store, now, &slots));
            merge_all(&both[0], now, &sent[1]);
            merge_all(&both[1], now, &sent[0]);
        }
        for store in &both {
            assert_eq!(used_at(store, now, &ask), 6 + 3 + 2 + 2, "{algorithm:?}");
        }
    }
}

/// The tombstone makes the writer drop its own counts, which the compacted series now includes.
#[test]
fn a_writer_does_not_count_its_compacted_series_twice() {
    for algorithm in every_algorithm(100, 30 * 86_400_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let (owner, first) = (store_of(1), store_of(10));
        owner.decide(NOW, &ask, Mode::Consume);
        first.decide(NOW, &ask, Mode::Consume);
        merge_all(&owner, NOW, &exported(&first, NOW, &slots));
        let now = later(2 * 3_600);
        for writer in 11..19 {
            let at = if writer == 11 { NOW } else { now };
            let other = store_of(writer);
            other.decide(at, &ask, Mode::Consume);
            merge_all(&owner, at, &exported(&other, at, &slots));
        }
        assert!(owner.stats().folded > 0, "{algorithm:?}");
        merge_all(&first, now, &exported(&owner, now, &slots));
        assert_eq!(used_at(&first, now, &ask), 10, "{algorithm:?}");
    }
}

/// A writer that charges before it receives its tombstone would be counted twice. Final series,
/// such as those of fallback counters, are therefore compacted first.
#[test]
fn series_that_may_still_grow_are_compacted_last() {
    for algorithm in every_algorithm(100, 60_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let (owner, standby) = (store_of(1), store_of(10));
        for store in [&owner, &standby] {
            store.decide(NOW, &ask, Mode::Consume);
        }
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        for writer in 11..50 {
            let fallback = store_of(writer);
            fallback.decide(NOW, &ask, Mode::Consume);
            let ended = drained(&fallback, NOW, &slots);
            merge_all(&owner, NOW, &ended);
        }
        assert!(owner.stats().folded > 0);
        standby.decide(NOW, &ask, Mode::Consume);
        let own = exported_local(&standby, NOW, &slots);
        merge_all(&owner, NOW, &own);
        assert_eq!(used(&owner, &ask), 42, "{algorithm:?}");
    }
}

/// A quota outlives its nodes. Each owner receives a fallback's counts and then hands off to its
/// standby.
#[test]
fn counts_outlive_any_number_of_owners() {
    for algorithm in every_algorithm(1_000, 30 * 86_400_000) {
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        let nodes = [1, 2, 3].map(store_of);
        nodes.iter().for_each(|node| node.close(&slots));
        let mut sum = 0;
        for round in 0..100_usize {
            let now = later(round as u64);
            let [owner, standby] = [0, 1].map(|ahead| &nodes[(round + ahead) % 3]);
            owner.open(&slots);
            owner.decide(now, &ask, Mode::Consume);
            let fallback = store_of(10 + round as u64);
            fallback.decide(now, &ask, Mode::Consume);
            let ended = drained(&fallback, now, &slots);
            merge_all(owner, now, &ended);
            sum += 2;
            assert_eq!(used_at(owner, now, &ask), sum, "{round} {algorithm:?}");
            merge_all(
                standby,
                now,
                &due(owner, now.saturating_add(Nanos::new(SECOND))),
            );
            merge_all(standby, now, &exported(owner, now, &slots));
            owner.close(&slots);
            owner.forget(&slots);
        }
    }
}

fn small_store(writer: u64) -> Store {
    sized_store_of(writer, StoreConfig::MIN_BYTES)
}

/// A counter with more writers than it has room for.
#[test]
fn the_series_of_one_counter_are_bounded() {
    for algorithm in every_algorithm(100, 60_000) {
        let (owner, replica) = (store_of(1), store_of(2));
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        replica.close(&slots);
        owner.decide(NOW, &ask, Mode::Consume);
        for writer in 10..50 {
            let other = store_of(writer);
            other.decide(NOW, &ask, Mode::Consume);
            let series = exported(&other, NOW, &slots);
            let expected = 1 + writer - 9;
            assert_eq!(merge_all(&owner, NOW, &series), [MergeOutcome::Taken]);
            assert_eq!(used(&owner, &ask), expected, "{algorithm:?}");
            let copied = merge_all(&replica, NOW, &series);
            let has_room = writer < 10 + MAX_REPLICA_SERIES as u64;
            let expected = if has_room {
                MergeOutcome::Taken
            } else {
                MergeOutcome::Refused
            };
            assert_eq!(copied, [expected]);
        }
        let most = if is_bucket(&algorithm) {
            COMPACT_THRESHOLD
        } else {
            MAX_HOLDER_SERIES
        } as u64;
        let stats = owner.stats();
        assert_eq!((stats.keys, stats.foreign, stats.voids), (1, most - 1, 32));
        assert_eq!(stats.folded, 40 - (most - 1));
        assert_eq!(replica.stats().refused, 40 - MAX_REPLICA_SERIES as u64);
        // Compacted series count once.
        let third = store_of(3);
        let sent = exported(&owner, NOW, &slots);
        for _ in 0..2 {
            merge_all(&third, NOW, &sent);
        }
        assert_eq!(used(&third, &ask), 41, "{algorithm:?}");
    }
}

/// A standby does not compact even if it decides checks, because the owner would report the same
/// counts.
#[test]
fn a_replica_never_compacts() {
    for algorithm in every_algorithm(100, 60_000) {
        let (owner, replica) = (store_of(1), store_of(2));
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        replica.close(&slots);
        for store in [&owner, &replica] {
            store.decide(NOW, &ask, Mode::Consume);
        }
        for writer in 10..20 {
            let other = store_of(writer);
            other.decide(NOW, &ask, Mode::Consume);
            merge_all(&owner, NOW, &exported(&other, NOW, &slots));
            merge_all(&replica, NOW, &exported(&owner, NOW, &slots));
        }
        assert_eq!(replica.stats().folded, 0, "{algorithm:?}");
        let own = exported_local(&replica, NOW, &slots);
        merge_all(&owner, NOW, &own);
        merge_all(&replica, NOW, &exported(&owner, NOW, &slots));
        for store in [&owner, &replica] {
            assert_eq!(used(store, &ask), 12, "{algorithm:?}");
        }
    }
}

#[test]
fn expired_foreign_series_make_room() {
    let replica = store_of(2);
    let ask = ask(key(1), per_minute(100), 1);
    for writer in 10..30 {
        let now = later(20 * writer);
        let other = store_of(writer);
        other.decide(now, &ask, Mode::Consume);
        let series = exported(&other, now, &slot_of(&ask));
        assert_eq!(merge_all(&replica, now, &series), [MergeOutcome::Taken]);
    }
    assert!(replica.stats().foreign <= MAX_HOLDER_SERIES as u64);
    let swept = replica.sweep(later(20 * 100), SHARD_COUNT);
    assert!(swept > 0);
    assert_eq!(replica.stats().foreign, 0);
}

/// Foreign series, totals, tombstones and queues together stay within the budget.
#[test]
fn the_budget_holds_under_a_replicated_flood() {
    let (store, source) = (small_store(1), store_of(2));
    let algorithms = every_algorithm(3, 60_000);
    let mut sent = Vec::new();
    for number in 0..200_000_u64 {
        let now = NOW.saturating_add(Nanos::new(number * 10_000));
        let algorithm = algorithms[number as usize % algorithms.len()];
        let ask = ask(key_in_shard(number % 7, number / 3), algorithm.into(), 1);
        if number % 3 != 0 {
            source.decide(now, &ask, Mode::Consume);
        }
        if number % 5 != 0 {
            store.decide(now, &ask, Mode::Consume);
        }
        if number % 97 == 0 {
            store.adjust(now, &ask, Change::Reset);
        }
        if number % 500 == 0 {
            sent.clear();
            source.take_due(now, 10_000, &mut sent);
            merge_all(&store, now, &sent);
            let stats = store.stats();
            assert!(stats.bytes <= stats.max_bytes);
        }
        if number % 50_000 == 0 {
            store.sweep(now, SHARD_COUNT);
        }
    }
    let stats = store.stats();
    assert!(stats.evicted > 1000 && stats.foreign > 0, "{stats:?}");
}

/// An evicted total takes its foreign series along. Any that remained would count again when they
/// are resent.
#[test]
fn a_total_is_evicted_with_its_foreign_series() {
    let (store, source) = (small_store(1), store_of(2));
    let shared = ask(key_in_shard(0, 0), per_minute(20), 1);
    source.decide(NOW, &shared, Mode::Consume);
    let copied = exported(&source, NOW, &slot_of(&shared));
    merge_all(&store, NOW, &copied);
    store.decide(NOW, &shared, Mode::Consume);
    assert_eq!((used(&store, &shared), store.stats().foreign), (2, 1));
    let mut number = 1;
    while store.stats().evicted == 0 {
        for number in number..number + 1000 {
            let fuller = ask(key_in_shard(0, number), per_minute(20), 15);
            store.decide(later(1), &fuller, Mode::Consume);
        }
        number += 1000;
    }
    assert_eq!((used(&store, &shared), store.stats().foreign), (0, 0));
    merge_all(&store, NOW, &copied);
    assert_eq!(used(&store, &shared), 1);
}
