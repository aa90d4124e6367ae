//! What series take: cells of one counter, and bytes of all.

use super::*;
use crate::rule::Algorithm;
use crate::store::replication::total::{FEW_SERIES, MAX_COPIED, MAX_SERIES};

fn small(writer: u64) -> Store {
    Store::new(&StoreConfig {
        writer: writer << 32,
        max_bytes: StoreConfig::MIN_BYTES,
        ..StoreConfig::default()
    })
}

/// A counter that more have counted than it has room for.
#[test]
fn the_series_of_one_counter_are_bounded() {
    for algorithm in every_algorithm(100, 60_000) {
        let (deciding, copying) = (store_of(1), store_of(2));
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        copying.close(&slots);
        deciding.decide(NOW, &ask, Mode::Consume);
        for writer in 10..50 {
            let other = store_of(writer);
            other.decide(NOW, &ask, Mode::Consume);
            let series = exported(&other, NOW, &slots);
            let expected = 1 + writer - 9;
            assert_eq!(merge_all(&deciding, NOW, &series), [Merged::Taken]);
            assert_eq!(used(&deciding, &ask), expected, "{algorithm:?}");
            let copied = merge_all(&copying, NOW, &series);
            let has_room = writer < 10 + MAX_COPIED as u64;
            let expected = if has_room {
                Merged::Taken
            } else {
                Merged::Refused
            };
            assert_eq!(copied, [expected]);
        }
        let is_bucket = matches!(
            algorithm,
            Algorithm::TokenBucket(_) | Algorithm::LeakyBucket(_)
        );
        let most = if is_bucket { FEW_SERIES } else { MAX_SERIES } as u64;
        let stats = deciding.stats();
        assert_eq!((stats.keys, stats.foreign, stats.voids), (1, most - 1, 32));
        assert_eq!(stats.folded, 40 - (most - 1));
        assert_eq!(copying.stats().refused, 40 - MAX_COPIED as u64);
        // What was folded counts once.
        let third = store_of(3);
        let told = exported(&deciding, NOW, &slots);
        for _ in 0..2 {
            merge_all(&third, NOW, &told);
        }
        assert_eq!(used(&third, &ask), 41, "{algorithm:?}");
    }
}

/// A store that keeps copies and stands in for who decides takes nothing of others in: both would tell of it.
#[test]
fn who_only_stands_in_takes_in_nothing() {
    for algorithm in every_algorithm(100, 60_000) {
        let (deciding, copying) = (store_of(1), store_of(2));
        let ask = ask(key(1), algorithm.into(), 1);
        let slots = slot_of(&ask);
        copying.close(&slots);
        for store in [&deciding, &copying] {
            store.decide(NOW, &ask, Mode::Consume);
        }
        for writer in 10..20 {
            let other = store_of(writer);
            other.decide(NOW, &ask, Mode::Consume);
            merge_all(&deciding, NOW, &exported(&other, NOW, &slots));
            merge_all(&copying, NOW, &exported(&deciding, NOW, &slots));
        }
        assert_eq!(copying.stats().folded, 0, "{algorithm:?}");
        let mut own = Vec::new();
        copying.export_own(NOW, &slots, &mut own);
        merge_all(&deciding, NOW, &own);
        merge_all(&copying, NOW, &exported(&deciding, NOW, &slots));
        for store in [&deciding, &copying] {
            assert_eq!(used(store, &ask), 12, "{algorithm:?}");
        }
    }
}

#[test]
fn series_of_others_that_are_over_make_room() {
    let copy = store_of(2);
    let ask = ask(key(1), soft(100), 1);
    for writer in 10..30 {
        let now = later(20 * writer);
        let other = store_of(writer);
        other.decide(now, &ask, Mode::Consume);
        let series = exported(&other, now, &slot_of(&ask));
        assert_eq!(merge_all(&copy, now, &series), [Merged::Taken]);
    }
    assert!(copy.stats().foreign <= MAX_SERIES as u64);
    let swept = copy.sweep(later(20 * 100), crate::SHARD_COUNT);
    assert!(swept > 0);
    assert_eq!(copy.stats().foreign, 0);
}

/// Copies, totals, voids and lists of a flood, all together, never take more than the budget.
#[test]
fn the_budget_holds_whatever_is_copied() {
    let (store, source) = (small(1), store_of(2));
    let algorithms = every_algorithm(3, 60_000);
    let mut told = Vec::new();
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
            store.amend(now, &ask, Change::Reset);
        }
        if number % 500 == 0 {
            told.clear();
            source.take_due(now, 10_000, &mut told);
            merge_all(&store, now, &told);
            let stats = store.stats();
            assert!(stats.bytes <= stats.max_bytes);
            let in_seven = (stats.max_bytes / crate::SHARD_COUNT as u64) * 7;
            let others = stats.bytes - small(9).stats().bytes;
            assert!(others <= in_seven, "{others} of {in_seven}");
        }
        if number % 50_000 == 0 {
            store.sweep(now, crate::SHARD_COUNT);
        }
    }
    let stats = store.stats();
    assert!(stats.evicted > 1000 && stats.foreign > 0, "{stats:?}");
}

/// A total that goes for want of memory takes the series in it along: what is left of them would be counted
/// again when they come back.
#[test]
fn a_total_goes_with_the_series_in_it() {
    let (store, source) = (small(1), store_of(2));
    let shared = ask(key_in_shard(0, 0), soft(20), 1);
    source.decide(NOW, &shared, Mode::Consume);
    let copied = exported(&source, NOW, &slot_of(&shared));
    merge_all(&store, NOW, &copied);
    store.decide(NOW, &shared, Mode::Consume);
    assert_eq!((used(&store, &shared), store.stats().foreign), (2, 1));
    let mut number = 1;
    while store.stats().evicted == 0 {
        let fuller = ask(key_in_shard(0, number), soft(20), 15);
        store.decide(later(1), &fuller, Mode::Consume);
        number += 1;
    }
    assert_eq!((used(&store, &shared), store.stats().foreign), (0, 0));
    merge_all(&store, NOW, &copied);
    assert_eq!(used(&store, &shared), 1);
}
