//! P7: among short limits, a full store evicts from the one that holds the most memory.

use std::collections::BTreeMap;

use tollgate_limit::LimitId;

use super::*;
use crate::store::{ClusterState, cell};

const QUOTA: LimitId = LimitId(10);
const FLOOD: LimitId = LimitId(11);
/// More keys of [`large`] than fit into 16 MiB.
const FLOOD_KEYS: u64 = 40_000;

fn large(limit: u64) -> Rule {
    rule(limit, 3600, 60)
}

fn quotas(rule: Rule) -> impl Iterator<Item = CounterRequest> {
    (0..200).map(move |number| one(key(number).with_limit(QUOTA), rule))
}

fn charge(store: &Store, requests: impl Iterator<Item = CounterRequest>) {
    for request in requests {
        assert!(store.decide(NOW, &request, Mode::Consume).is_allowed());
    }
}

fn flood(limit: LimitId, rule: Rule, cost: u64) -> impl Iterator<Item = CounterRequest> {
    let first = u64::from(limit.0) << 32;
    (first..first + FLOOD_KEYS)
        .map(move |number| request(key(number).with_limit(limit), rule, cost))
}

fn assert_accounts(store: &Store) {
    let mut counted = BTreeMap::new();
    for number in 0..SHARD_COUNT {
        for (_, cell) in store.lock(number).table.cells() {
            *counted.entry(cell::limit_of(cell)).or_default() += size_of_val(cell);
        }
    }
    let mut recorded = store.memory_by_limit();
    recorded.retain(|_, memory| memory.bytes > 0);
    let recorded = recorded
        .into_iter()
        .map(|(limit, memory)| (limit, memory.bytes));
    assert_eq!(BTreeMap::from_iter(recorded), counted);
}

fn assert_only_the_flood_paid(store: &Store, rule: Rule) {
    assert!(quotas(rule).all(|request| used(store, &request) == 1));
    let stats = store.stats();
    let evicted = store.memory_by_limit()[&FLOOD].evicted;
    assert!(evicted > 0 && stats.bytes <= stats.max_bytes);
    assert_eq!(evicted, stats.evicted + stats.evicted_at_limit);
    assert_accounts(store);
}

#[test]
fn a_small_limit_outlasts_fuller_counters_with_the_same_rule() {
    for cost in [50, 100] {
        let store = store(0);
        charge(
            &store,
            quotas(large(100)).chain(flood(FLOOD, large(100), cost)),
        );
        assert_only_the_flood_paid(&store, large(100));
    }
}

#[test]
fn a_replica_and_a_restore_keep_the_small_limit() {
    let owner = store_of(1);
    charge(&owner, quotas(large(100)).chain(flood(FLOOD, large(3), 1)));
    let series = exported(&owner, NOW, &SlotSet::all());
    let [replica, mut saved] = [2, 3].map(|writer| sized_store_of(writer, 0));
    merge_all(&replica, NOW, &series);
    assert_only_the_flood_paid(&replica, large(100));

    saved.close(&SlotSet::all());
    saved.load(NOW, &series);
    assert_only_the_flood_paid(&saved, large(100));
    let live = store_of(4);
    charge(&live, quotas(large(100)).take(5));
    assert!(live.restore_from(&saved, Nanos::ZERO, &SlotSet::all()) > 0);
    [&live, &saved].into_iter().for_each(assert_accounts);
}

#[test]
fn two_floods_end_with_equal_shares() {
    for costs in [[1, 1], [3, 1], [3, 3]] {
        let store = store(0);
        charge(&store, flood(FLOOD, large(3), costs[0]));
        charge(&store, flood(QUOTA, large(3), costs[1]));
        let [first, second] = [FLOOD, QUOTA].map(|limit| store.memory_by_limit()[&limit].bytes);
        assert!(first.abs_diff(second) < first / 100, "{first} and {second}");
        assert!(store.stats().bytes <= 16 * MEBIBYTE);
    }
}

#[test]
fn a_counter_keeps_its_limit_id_once_a_check_has_named_it() {
    for algorithm in every_algorithm(100, 60_000) {
        let unknown = one(key(1), algorithm.into());
        let known = one(key(1).with_limit(QUOTA), algorithm.into());
        let [older, owner, next] = [1, 2, 3].map(store_of);
        let limits = |store: &Store| Vec::from_iter(store.memory_by_limit().into_keys());
        charge(&older, [unknown].into_iter());
        merge_all(&owner, NOW, &exported(&older, NOW, &SlotSet::all()));
        assert_eq!(limits(&owner), [LimitId::UNKNOWN]);
        charge(&owner, [known].into_iter().chain([unknown; 10]));
        merge_all(&next, NOW, &exported(&owner, NOW, &SlotSet::all()));
        charge(&older, [unknown].into_iter());
        merge_all(&next, NOW, &exported(&older, NOW, &SlotSet::all()));
        next.adjust(NOW, &unknown, Change::Charge);
        next.pause_if_open(NOW, unknown.key, NOW);
        for store in [&owner, &next] {
            assert_eq!(limits(store), [QUOTA], "{algorithm:?}");
            assert_accounts(store);
        }
    }
}

#[test]
fn a_flood_does_not_cost_a_small_limit_the_last_charges_of_a_stalled_owner() {
    let stalled = store_of(1);
    let next = sized_store_of(2, 0);
    next.set_cluster_state(NOW, ClusterState::Unsettled);
    charge(&stalled, quotas(large(100)));
    merge_all(&next, NOW, &exported(&stalled, NOW, &SlotSet::all()));
    charge(&stalled, quotas(large(100)));
    charge(&next, flood(FLOOD, large(3), 1).chain(quotas(large(100))));
    next.compact(NOW, SHARD_COUNT, ClusterState::Unsettled);
    merge_all(&next, NOW, &exported(&stalled, NOW, &SlotSet::all()));
    assert!(quotas(large(100)).all(|request| used(&next, &request) == 3));
}
