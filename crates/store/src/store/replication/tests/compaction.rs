//! Compaction, and the bounds on the series of one counter and on the memory of all.

use super::*;
use crate::store::{
    ClusterState,
    replication::fold::{MAX_OWNER_SERIES, MAX_SERIES},
};

/// A tick of writer ids.
const TICK: u64 = 2;

/// Gives `store` the final series of a fallback that admitted one unit at `now`.
fn receive_fallback(
    store: &Store,
    writer: u64,
    now: Nanos,
    request: &CounterRequest,
) -> Vec<Series> {
    let fallback = store_of(writer);
    fallback.decide(now, request, Mode::Consume);
    let series = drained(&fallback, now, &slot_of(request));
    merge_all(store, now, &series);
    series
}

fn quotas() -> impl Iterator<Item = CounterRequest> {
    let algorithms = every_algorithm(10_000, 3_650 * DAY * 1_000).into_iter();
    algorithms.map(|algorithm| request(key(1), algorithm.into(), 1))
}

/// The series of an owner that has admitted 6,000 units.
fn opening_usage(one: &CounterRequest) -> Vec<Series> {
    let owner = store_of(100);
    owner.decide(NOW, &request(one.key, one.rule, 6_000), Mode::Consume);
    exported(&owner, NOW, &slot_of(one))
}

/// The longer sum wins, and the units that only the other has are lost.
#[test]
fn two_owners_that_fold_different_series_count_the_opening_usage_once() {
    for request in quotas() {
        let (both, slots) = ([store_of(1), store_of(2)], slot_of(&request));
        for (store, writers) in both.iter().zip([10..15, 15..21]) {
            merge_all(store, NOW, &opening_usage(&request));
            for writer in writers {
                receive_fallback(store, writer, later(TICK * writer), &request);
            }
            store.compact(later(60), SHARD_COUNT, ClusterState::Alone);
            assert_eq!(store.stats().compactions, 1);
        }
        let sent = both.each_ref().map(|it| exported(it, later(60), &slots));
        for store in &both {
            merge_all(store, later(60), &sent.concat());
            assert_eq!(used_at(store, later(60), &request), 6_006, "{request:?}");
        }
    }
}

/// A bucket's series lists the sums that its level includes, and may arrive before them.
#[test]
fn a_series_that_includes_a_sum_counts_once_beside_the_parts_of_that_sum() {
    for request in quotas() {
        let (slots, opening) = (slot_of(&request), opening_usage(&request));
        let [folder, writer, receiver] = [1, 2, 3].map(store_of);
        merge_all(&folder, NOW, &opening);
        receive_fallback(&folder, 10, later(TICK), &request);
        let now = later(60);
        folder.compact(now, SHARD_COUNT, ClusterState::Alone);
        let sum = exported(&folder, now, &slots);
        merge_all(&writer, now, &sum[..1]);
        charge(&writer, now, &request);

        merge_all(&receiver, now, &opening);
        charge(&receiver, now, &request);
        merge_all(&receiver, now, &exported_local(&writer, now, &slots));
        assert!(used_at(&receiver, now, &request) <= 6_003, "{request:?}");
        merge_all(&receiver, now, &sum);
        assert_eq!(used_at(&receiver, now, &request), 6_003, "{request:?}");
    }
}

/// As from two disks. The second pass comes after every tombstone is gone.
#[test]
fn series_that_arrive_again_after_any_number_of_folds_count_once() {
    for (request, is_settled) in quotas().flat_map(|request| [(request, true), (request, false)]) {
        let (store, mut saved) = (store_of(1), opening_usage(&request));
        merge_all(&store, NOW, &saved);
        for writer in 10..70 {
            let now = later(TICK * writer);
            saved.extend(receive_fallback(&store, writer, now, &request));
            if is_settled {
                store.compact(now, SHARD_COUNT, ClusterState::Alone);
            }
        }
        let now = later(200);
        due(&store, now);
        store.sweep(now, SHARD_COUNT);
        assert!(store.stats().compactions > 32 && store.stats().tombstones == 0);
        merge_all(&store, now, &saved);
        assert_eq!(used_at(&store, now, &request), 6_060, "{request:?}");
    }
}

#[test]
fn a_writer_drops_its_own_series_for_a_sum_that_holds_it() {
    for request in quotas() {
        let (slots, owner, first) = (slot_of(&request), store_of(1), store_of(10));
        charge(&first, NOW, &request);
        merge_all(&owner, NOW, &exported(&first, NOW, &slots));
        charge(&owner, later(TICK), &request);
        owner.compact(later(60), SHARD_COUNT, ClusterState::Alone);
        assert_eq!(owner.stats().compactions, 1, "{request:?}");
        merge_all(&first, later(60), &exported(&owner, later(60), &slots)[..1]);
        assert_eq!(charge(&first, later(60), &request), 3, "{request:?}");
    }
}

/// What a writer adds to a folded series is lost. Final series, such as those of fallbacks, go first.
#[test]
fn a_full_counter_folds_the_series_that_may_still_grow_last() {
    for request in quotas() {
        let (slots, owner, standby) = (slot_of(&request), store_of(1), store_of(10));
        for store in [&owner, &standby] {
            charge(store, NOW, &request);
        }
        merge_all(&owner, NOW, &exported(&standby, NOW, &slots));
        for writer in 11..50 {
            receive_fallback(&owner, writer, later(TICK * writer), &request);
        }
        assert!(owner.stats().compactions > 0);
        let now = later(100);
        charge(&standby, now, &request);
        merge_all(&owner, now, &exported_local(&standby, now, &slots));
        assert_eq!(used_at(&owner, now, &request), 42, "{request:?}");
    }
}

/// A quota outlives its nodes. Each owner receives a fallback's counts and then hands off to its
/// standby.
#[test]
fn counts_outlive_any_number_of_owners() {
    for request in quotas() {
        let slots = slot_of(&request);
        let nodes = [1, 2, 3].map(store_of);
        nodes.iter().for_each(|node| node.close(&slots));
        let mut sum = 0;
        for round in 0..100_usize {
            let now = later(round as u64);
            let [owner, standby] = [0, 1].map(|ahead| &nodes[(round + ahead) % 3]);
            owner.open(&slots);
            owner.decide(now, &request, Mode::Consume);
            let fallback = store_of(10 + round as u64);
            fallback.decide(now, &request, Mode::Consume);
            let ended = drained(&fallback, now, &slots);
            merge_all(owner, now, &ended);
            sum += 2;
            assert_eq!(used_at(owner, now, &request), sum, "{round} {request:?}");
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

#[test]
fn an_owner_and_a_replica_bound_the_series_of_a_counter_and_agree_on_its_count() {
    for request in quotas() {
        let (slots, owner, replica) = (slot_of(&request), store_of(1), store_of(2));
        replica.close(&slots);
        for writer in 10..50 {
            let now = later(TICK * writer);
            merge_all(
                &replica,
                now,
                &receive_fallback(&owner, writer, now, &request),
            );
        }
        let (both, now) = ([&owner, &replica], later(100));
        let series = both.map(|it| it.stats().remote as usize);
        assert_eq!(series, [MAX_OWNER_SERIES, MAX_SERIES]);
        let sent = both.map(|it| exported(it, now, &slots));
        for store in both {
            merge_all(store, now, &sent.concat());
            assert_eq!(used_at(store, now, &request), 40, "{request:?}");
        }
    }
}

/// A sum cannot be made of only some series of a tick.
#[test]
fn a_counter_refuses_further_series_that_began_in_one_tick() {
    for request in quotas() {
        let owner = store_of(1);
        for writer in 10..50 {
            receive_fallback(&owner, writer, NOW, &request);
        }
        assert_eq!((used(&owner, &request), owner.stats().refused), (32, 8));
    }
}

#[test]
fn nothing_is_folded_until_that_is_allowed() {
    for request in quotas() {
        let owner = store_of(1);
        owner.allow_folds(false);
        for writer in 10..40 {
            receive_fallback(&owner, writer, later(TICK * writer), &request);
        }
        owner.compact(later(600), SHARD_COUNT, ClusterState::Settled);
        assert_eq!(owner.stats().compactions, 0);
        owner.allow_folds(true);
        owner.compact(later(600), SHARD_COUNT, ClusterState::Settled);
        assert_eq!((owner.stats().keys, owner.stats().remote), (1, 0));
        assert_eq!(used_at(&owner, later(600), &request), 30, "{request:?}");
    }
}

#[test]
fn expired_remote_series_make_room() {
    let replica = store_of(2);
    let request = request(key(1), per_minute(100), 1);
    for writer in 10..30 {
        let now = later(20 * writer);
        let other = store_of(writer);
        other.decide(now, &request, Mode::Consume);
        let series = exported(&other, now, &slot_of(&request));
        assert_eq!(merge_all(&replica, now, &series), [MergeOutcome::Taken]);
    }
    assert!(replica.stats().remote <= MAX_OWNER_SERIES as u64);
    let swept = replica.sweep(later(20 * 100), SHARD_COUNT);
    assert!(swept > 0);
    assert_eq!(replica.stats().remote, 0);
}

/// Remote series, totals, tombstones and queues together stay within the budget.
#[test]
fn the_budget_holds_under_a_replicated_flood() {
    let (store, source) = (small_store(1), store_of(2));
    let algorithms = every_algorithm(3, 60_000);
    let mut sent = Vec::new();
    for number in 0..200_000_u64 {
        let now = NOW.saturating_add(Nanos::new(number * 10_000));
        let algorithm = algorithms[number as usize % algorithms.len()];
        let request = request(key_in_shard(number % 7, number / 3), algorithm.into(), 1);
        if number % 3 != 0 {
            source.decide(now, &request, Mode::Consume);
        }
        if number % 5 != 0 {
            store.decide(now, &request, Mode::Consume);
        }
        if number % 97 == 0 {
            store.adjust(now, &request, Change::Reset);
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
    assert!(stats.evicted > 1000 && stats.remote > 0, "{stats:?}");
}

/// An evicted total takes its remote series along. Any that remained would count again when they
/// are resent.
#[test]
fn a_total_is_evicted_with_its_remote_series() {
    let (store, source) = (small_store(1), store_of(2));
    let shared = request(key_in_shard(0, 0), per_minute(20), 1);
    source.decide(NOW, &shared, Mode::Consume);
    let copied = exported(&source, NOW, &slot_of(&shared));
    merge_all(&store, NOW, &copied);
    store.decide(NOW, &shared, Mode::Consume);
    assert_eq!((used(&store, &shared), store.stats().remote), (2, 1));
    let mut number = 1;
    while store.stats().evicted == 0 {
        for number in number..number + 1000 {
            let fuller = request(key_in_shard(0, number), per_minute(20), 15);
            store.decide(later(1), &fuller, Mode::Consume);
        }
        number += 1000;
    }
    assert_eq!((used(&store, &shared), store.stats().remote), (0, 0));
    merge_all(&store, NOW, &copied);
    assert_eq!(used(&store, &shared), 1);
}
