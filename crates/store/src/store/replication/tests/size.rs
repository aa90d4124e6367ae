//! A counter takes no more memory after a restart or a handoff, and keeps its limit and its slice boundaries.

use std::assert_matches;

use tollgate_limit::{
    MAX_UNITS,
    series::{Body, WriterId},
};

use super::*;
use crate::store::{
    ClusterState,
    cell::{CounterId, Part},
};

const MONTH_MS: u64 = 30 * DAY * 1_000;

fn smallest_store(writer: u64) -> Store {
    let store = sized_store_of(writer, StoreConfig::MIN_BYTES);
    store.set_cluster_state(NOW, ClusterState::Alone);
    store
}

/// Each time is on its own store's clock.
fn restart(old: &Store, stopped: Nanos, writer: u64, started: Nanos) -> Store {
    let new = smallest_store(writer);
    merge_all(&new, started, &exported(old, stopped, &SlotSet::all()));
    new.set_cluster_state(started, ClusterState::Alone);
    new
}

/// The new owner starts as a replica.
fn hand_off(old: &Store, closed: Nanos, writer: u64, opened: Nanos) -> Store {
    let (new, all) = (smallest_store(writer), SlotSet::all());
    new.close(&all);
    new.set_cluster_state(opened, ClusterState::Unsettled);
    old.close(&all);
    merge_all(&new, opened, &exported(old, closed, &all));
    new.accept_exclusive(&all, &old.release_exclusive(&all));
    new.open(&all);
    new
}

/// The bytes in use, without queued updates and spare capacity.
fn trimmed_bytes(store: &Store, now: Nanos) -> u64 {
    due(store, now);
    (0..SHARD_COUNT).for_each(|number| store.lock(number).trim());
    store.stats().bytes
}

fn writer_of(store: &Store) -> WriterId {
    exported(store, NOW, &SlotSet::all())[0].writer
}

fn total_length(store: &Store, request: &CounterRequest) -> usize {
    let id = CounterId::new(request.key, &request.rule, Part::Charges);
    store.lock(0).table.total(id).unwrap().len()
}

#[test]
fn a_nearly_full_store_evicts_nothing_after_a_restart_and_a_handoff() {
    let algorithms = every_algorithm(100, MONTH_MS);
    let requests = (0..).zip(algorithms.iter().cycle());
    let requests =
        requests.map(|(it, algorithm)| request(key_in_shard(it % 7, it), (*algorithm).into(), 1));
    let mut store = smallest_store(1);
    let requests: Vec<_> = requests
        .take_while(|request| {
            store.used_bytes() < StoreConfig::MIN_BYTES * 95 / 100
                && charge(&store, NOW, request) == 1
        })
        .collect();
    let before = trimmed_bytes(&store, later(1));
    assert!(before > StoreConfig::MIN_BYTES * 94 / 100, "{before}");

    for (round, replace) in (2..).zip([restart, hand_off]) {
        let now = later(round);
        store = replace(&store, later(round - 1), round, now);
        let wrong = requests
            .iter()
            .filter(|request| charge(&store, now, request) != round);
        let (wrong, stats) = (wrong.count(), store.stats());
        assert_eq!((wrong, stats.evicted, stats.evicted_at_limit), (0, 0, 0));
        assert_eq!((stats.keys, stats.remote), (requests.len() as u64, 0));
        assert!(trimmed_bytes(&store, later(round + 1)) <= before);
    }
}

#[test]
fn a_continued_total_is_as_long_as_a_fresh_one() {
    for algorithm in every_algorithm(100, MONTH_MS) {
        let request = request(key_in_shard(0, 1), algorithm.into(), 1);
        let (fresh, mut store) = (smallest_store(100), smallest_store(1));
        for round in 1..=30 {
            let now = later(2 * round);
            assert_eq!(
                [&fresh, &store].map(|it| charge(it, now, &request)),
                [round; 2]
            );
            assert_eq!(
                total_length(&store, &request),
                total_length(&fresh, &request)
            );
            store = restart(&store, now, round + 1, later(2 * round + 1));
        }
    }
}

/// Such a window does not share a word with the limit.
#[test]
fn a_window_with_a_fraction_of_a_second_is_continued() {
    for algorithm in every_algorithm(100, MONTH_MS + 1) {
        let request = request(key_in_shard(0, 1), algorithm.into(), 1);
        let (fresh, first) = (smallest_store(100), smallest_store(1));
        for store in [&fresh, &first] {
            charge(store, NOW, &request);
        }
        let store = restart(&first, NOW, 2, later(1));
        for used in 2..=100 {
            let counts = [&fresh, &store].map(|it| charge(it, later(used), &request));
            assert_eq!(counts, [used; 2], "{algorithm:?}");
            assert!(total_length(&store, &request) <= total_length(&fresh, &request) + 4);
        }
        let series = exported(&store, later(100), &slot_of(&request));
        let writers: Vec<_> = series.iter().map(|it| it.writer).collect();
        assert_eq!(writers, [writer_of(&first)]);
    }
}

#[test]
fn a_continued_total_records_a_limit_of_any_size() {
    let [small, large] = [100, MAX_UNITS].map(|limit| every_algorithm(limit, MONTH_MS));
    for (small, large) in small.into_iter().zip(large) {
        let [small, large] = [small, large].map(|it| request(key_in_shard(0, 1), it.into(), 1));
        let first = smallest_store(1);
        charge(&first, NOW, &small);
        let store = restart(&first, NOW, 2, later(1));
        for (used, request) in (2..).zip([small, large, large, small, large]) {
            assert_eq!(charge(&store, later(1), &request), used, "{request:?}");
            let [series] = &exported(&store, later(1), &slot_of(&request))[..] else {
                panic!("one series");
            };
            assert_eq!(series.writer, writer_of(&first));
            let limit = request.rule.recorded_capacity();
            assert_matches!(series.body, Body::Counts { seen, .. } if seen == limit);
        }
        store.lock(0).table.assert_invariants();
    }
}

#[test]
fn a_continued_bucket_adopts_a_limit_of_any_size() {
    let [small, large] = [100, MAX_UNITS].map(|limit| every_algorithm(limit, MONTH_MS));
    for (small, large) in small.into_iter().zip(large).filter(|it| is_bucket(&it.0)) {
        let [small, large] = [small, large].map(|it| request(key_in_shard(0, 1), it.into(), 1));
        let (first, other) = (smallest_store(1), smallest_store(3));
        charge(&first, NOW, &small);
        let store = restart(&first, NOW, 2, NOW);
        charge(&store, NOW, &small);
        charge(&other, later(1), &large);
        let slots = slot_of(&small);
        merge_all(&store, later(1), &exported(&other, later(1), &slots));
        let local = exported(&store, later(1), &slots).remove(0);
        assert_eq!(local.writer, writer_of(&first));
        assert_matches!(local.body, Body::Counts { seen, .. } if seen == MAX_UNITS);
    }
}

/// The slice boundaries are stored with the unsent units, and rounded.
#[test]
fn a_continued_sliding_window_expires_barely_late_and_never_early() {
    for (seconds, most_late) in [(60, 1), (30 * DAY, 10), (3_660 * DAY, 1_000)] {
        let request = request(key(1), rule(1 << 36, seconds, 1), 1 << 33);
        for behind in [1, 999_999, SECOND + 1, 59 * SECOND + 123_456_789] {
            // The charge is at the very start of a minute.
            let (first, now) = (smallest_store(1), later(201));
            charge(&first, later(200), &request);
            let expected = first.decide(now, &request, Mode::Peek).reset_after;
            let now_there = Nanos::new(now.as_nanos() + behind);
            let store = restart(&first, now, 2, now_there);
            // A refund of nothing continues the series without a charge.
            store.adjust(now_there, &request, refund_at(u64::MAX));
            for mode in [Mode::Peek, Mode::Consume, Mode::Consume] {
                let actual = store.decide(now_there, &request, mode).reset_after;
                let latest = expected.saturating_add(Nanos::from_millis(most_late));
                assert!((expected..latest).contains(&actual), "{seconds} {behind}");
                assert_eq!(store.stats().keys, 1);
                let sent = due(&store, now_there).len();
                assert_eq!(
                    sent,
                    usize::from(mode == Mode::Consume),
                    "charges are urgent"
                );
            }
        }
    }
}
