//! The eviction order and the memory budget (P7), in one shard and under floods of keys.

mod mixed_cells;

use std::collections::HashMap;

use proptest::prelude::*;
use tollgate_limit::{KeyHash, Mode, Nanos, Rule};

use super::class::EvictionClass;
use crate::store::{
    Store,
    memory_budget::Priority,
    shard::{Shard, room},
    tests::{
        BUDGET, MEBIBYTE, NOW, SECOND, key, key_in_shard, one, per_minute, request, rule, store,
    },
};

/// One of three cell lengths. The limit varies, so that some keys reach it with one charge.
fn shape(number: u64) -> Rule {
    let slices = match number % 7 {
        0 => 60,
        1 | 2 => 1,
        _ => 10,
    };
    rule(1 + number % 5, 10 + number % 11, slices)
}

#[derive(Clone, Copy, Debug)]
struct Charge {
    number: u64,
    step_ms: u64,
}

fn charge() -> impl Strategy<Value = Charge> {
    let step = prop_oneof![8 => 0_u64..3, 1 => 0_u64..4000];
    (0_u64..4000, step).prop_map(|(number, step_ms)| Charge { number, step_ms })
}

fn usages(shard: &Shard, now: Nanos) -> HashMap<KeyHash, EvictionClass> {
    let key_of = |cell: &[u64]| KeyHash::from_halves(cell[0], cell[1]);
    let cells = shard.table.cells();
    cells
        .filter_map(|(_, cell)| {
            Some((
                key_of(cell),
                EvictionClass::of(&shard.table, cell, shard.clock(now))?,
            ))
        })
        .collect()
}

/// Checks the eviction order, given the usage of all keys before and after an insert.
fn check_order(
    before: &HashMap<KeyHash, EvictionClass>,
    after: &HashMap<KeyHash, EvictionClass>,
) -> Result<(), TestCaseError> {
    let evicted = |kind: fn(&EvictionClass) -> bool| {
        let lost = before
            .iter()
            .filter(|(key, usage)| kind(usage) && !after.contains_key(*key));
        lost.map(|(_, usage)| *usage).collect::<Vec<_>>()
    };
    let kept = |kind: fn(&EvictionClass) -> bool| {
        let stayed = before
            .iter()
            .filter(|(key, usage)| kind(usage) && after.contains_key(*key));
        stayed.map(|(_, usage)| *usage).collect::<Vec<_>>()
    };
    let empty = |usage: &EvictionClass| matches!(usage, EvictionClass::Empty);
    let below = |usage: &EvictionClass| matches!(usage, EvictionClass::BelowLimit { .. });
    let full = |usage: &EvictionClass| matches!(usage, EvictionClass::AtLimit { .. });
    if !evicted(below).is_empty() {
        prop_assert!(kept(empty).is_empty(), "empty cells are evicted first");
    }
    for lost in evicted(below) {
        for stayed in kept(below) {
            prop_assert!(
                rank(lost) <= rank(stayed),
                "evicted {lost:?} but kept {stayed:?}"
            );
        }
    }
    if !evicted(full).is_empty() {
        prop_assert!(kept(below).is_empty() && kept(empty).is_empty());
        prop_assert!(evicted(full).len() <= 8, "as few as needed");
    }
    for lost in evicted(full) {
        for stayed in kept(full) {
            prop_assert!(recovery(lost) <= recovery(stayed));
        }
    }
    Ok(())
}

/// The units used, and the last charge.
fn rank(usage: EvictionClass) -> (u64, Nanos) {
    match usage {
        EvictionClass::BelowLimit { used, updated_at } => (used, updated_at),
        EvictionClass::Empty | EvictionClass::Tombstone | EvictionClass::AtLimit { .. } => {
            panic!("not below its limit")
        }
    }
}

fn recovery(usage: EvictionClass) -> Nanos {
    match usage {
        EvictionClass::AtLimit { recovers_after } => recovers_after,
        EvictionClass::Empty | EvictionClass::Tombstone | EvictionClass::BelowLimit { .. } => {
            panic!("not at its limit")
        }
    }
}

/// Charges keys in turn, checking the eviction order and the invariants after each.
fn run(charges: Vec<Charge>, shape: fn(u64) -> Rule) -> Result<(), TestCaseError> {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let mut now = NOW;
    for Charge { number, step_ms } in charges {
        now = now.saturating_add(Nanos::from_millis(step_ms));
        let key = key_in_shard(0, number);
        let request = one(key, shape(number));
        let before = usages(&shard, now);
        shard.decide(now, &request, Mode::Consume, 0);
        shard.table.assert_invariants();
        prop_assert!(shard.bytes() <= BUDGET);
        let after = usages(&shard, now);
        prop_assert!(
            after.contains_key(&key),
            "an insert does not evict its own key"
        );
        let added = after
            .keys()
            .filter(|known| !before.contains_key(*known))
            .count();
        prop_assert!(added <= 1);
        check_order(&before, &after)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn the_least_used_is_evicted_first_and_the_budget_holds(
        charges in prop::collection::vec(charge(), 1..600),
    ) {
        run(charges, shape)?;
    }

    /// The same with nearly all keys at their limit, which exercises the victim cache.
    #[test]
    fn the_first_to_recover_is_evicted_first(
        charges in prop::collection::vec(charge(), 1..600),
    ) {
        run(charges, |number| {
            let limit = if number % 16 == 0 { 3 } else { 1 };
            rule(limit, 10 + number * 7 % 31, 10)
        })?;
    }
}

#[test]
fn no_live_counter_is_evicted_while_enough_are_empty() {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let mut full = 0;
    for number in 0..1000 {
        let seconds = if number % 2 == 0 { 10 } else { 3600 };
        let rule = rule(20, seconds, 10);
        let key = key_in_shard(0, number);
        let later = NOW.saturating_add(Nanos::new(60 * SECOND));
        if !room::fits(&shard, 22, Priority::Required) {
            shard.decide(later, &one(key, rule), Mode::Consume, 0);
            break;
        }
        shard.decide(NOW, &one(key, rule), Mode::Consume, 0);
        full += 1;
    }
    assert_eq!(shard.dropped.evicted, 0);
    assert_eq!(shard.dropped.expired, u64::div_ceil(full, 2));
}

#[test]
fn a_raised_limit_moves_its_key_ahead_of_the_cached_victims() {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let mut charge = |number: u64, limit: u64| {
        let now = NOW.saturating_add(Nanos::new(number));
        let rule = rule(limit, 3600, 10);
        let request = one(key_in_shard(0, number), rule);
        shard.decide(now, &request, Mode::Consume, 0);
        (shard.dropped.evicted, shard.dropped.evicted_at_limit)
    };
    let last = (0..).find(|number| charge(*number, 1).1 > 0);
    let raised = last.expect("memory is bounded");
    let (_, lost) = charge(raised, 5);
    // It has used two of five, so it is evicted before the keys at their limit.
    assert_eq!(charge(raised + 1, 1), (1, lost));
    assert_eq!(charge(raised + 2, 1), (1, lost + 1));
}

#[test]
fn cells_of_one_length_make_room_for_another() {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    for (first, slices) in [(0, 1), (10_000, 60), (20_000, 10), (30_000, 1)] {
        for number in first..first + 500 {
            let rule = rule(20, 60, slices);
            let now = NOW.saturating_add(Nanos::new(number * SECOND / 1_000_000));
            let key = key_in_shard(0, number);
            shard.decide(now, &one(key, rule), Mode::Consume, 0);
            shard.table.assert_invariants();
            assert!(shard.bytes() <= BUDGET);
        }
        let (cells, words) = (shard.table.len(), usize::from(slices) + 8);
        assert!(
            cells * words * 8 > BUDGET / 3,
            "{cells} cells of {words} words"
        );
    }
}

/// A flood has this many keys for each mebibyte of the store, which holds about a tenth of them.
const KEYS_PER_MEBIBYTE: u64 = 62_500;

/// Charges `keys` keys once each, a microsecond apart, and checks one exhausted key in between.
/// Returns how often that key was admitted.
fn flood(store: &Store, keys: u64) -> u64 {
    let exhausted = request(key(u64::MAX), per_minute(20), 1);
    let mut admitted = 0;
    for _ in 0..20 {
        admitted += u64::from(store.decide(NOW, &exhausted, Mode::Consume).is_allowed());
    }
    for number in 0..keys {
        let now = NOW.saturating_add(Nanos::new(number * 1000));
        store.decide(now, &request(key(number), per_minute(20), 1), Mode::Consume);
        if number % 1000 == 0 {
            admitted += u64::from(store.decide(now, &exhausted, Mode::Consume).is_allowed());
            let stats = store.stats();
            assert!(stats.bytes <= stats.max_bytes, "{stats:?}");
        }
    }
    admitted
}

fn assert_flood_resets_no_limit(mebibytes: u64) {
    let store = store(mebibytes * MEBIBYTE);
    let keys = mebibytes * KEYS_PER_MEBIBYTE;
    assert_eq!(
        flood(&store, keys),
        20,
        "the exhausted key is refused to the end"
    );
    let stats = store.stats();
    assert_eq!(stats.evicted_at_limit, 0);
    assert_eq!(stats.keys + stats.evicted, keys + 1);
    assert!(stats.keys > keys * 8 / 100, "memory is used: {stats:?}");
}

fn assert_flood_at_the_limit_is_counted(mebibytes: u64) {
    let store = store(mebibytes * MEBIBYTE);
    let keys = mebibytes * KEYS_PER_MEBIBYTE;
    for number in 0..keys {
        let now = NOW.saturating_add(Nanos::new(number * 1000));
        store.decide(now, &request(key(number), per_minute(1), 1), Mode::Consume);
    }
    let stats = store.stats();
    assert_eq!(stats.evicted, 0, "none was below its limit");
    assert_eq!(stats.keys + stats.evicted_at_limit, keys);
    assert!(
        stats.keys > keys * 8 / 100 && stats.bytes <= stats.max_bytes,
        "{stats:?}"
    );
}

#[test]
fn a_flood_of_keys_cannot_reset_a_limit() {
    assert_flood_resets_no_limit(4);
}

#[test]
fn a_flood_of_keys_at_their_limit_is_counted_in_the_statistics() {
    assert_flood_at_the_limit_is_counted(4);
}

#[test]
#[ignore = "long tier"]
fn floods_of_a_million_keys_reset_no_limit_and_are_counted() {
    assert_flood_resets_no_limit(16);
    assert_flood_at_the_limit_is_counted(16);
}

#[test]
fn the_smallest_store_holds_some_keys_of_any_kind() {
    let store = store(0);
    for number in 0..60_000 {
        let slices = u8::try_from(number % 60 + 1).expect("at most 60");
        let rule = rule(20, 60, slices);
        let request = request(key(number), rule, 2);
        let verdict = store.decide(NOW, &request, Mode::Consume);
        assert_eq!(verdict.used, 2);
        let counted = store
            .read(NOW, request.key, &rule)
            .expect("an insert does not evict its own key");
        assert_eq!(counted.used, 2);
    }
    let stats = store.stats();
    assert!(stats.bytes <= stats.max_bytes, "{stats:?}");
    assert!(stats.keys > 4 * 1024, "{stats:?}");
}

/// The bytes per key, averaged over one doubling of the number of keys.
fn mean_bytes_per_key(slices: u8) -> f64 {
    let store = store(1024 * MEBIBYTE);
    let rule = rule(20, 60, slices);
    let (first, step) = (200_000_u64, 10_000);
    let (mut sum, mut samples) = (0.0, 0.0);
    for number in 0..2 * first {
        store.decide(NOW, &request(key(number), rule, 1), Mode::Consume);
        if number >= first && number % step == 0 {
            let stats = store.stats();
            sum += stats.bytes as f64 / stats.keys as f64;
            samples += 1.0;
        }
    }
    sum / samples
}

#[test]
fn a_key_takes_little_memory() {
    let one = mean_bytes_per_key(1);
    assert!(one <= 96.0, "{one} bytes with one slice");
    let ten = mean_bytes_per_key(10);
    assert!(ten <= 192.0, "{ten} bytes with ten slices");
}
