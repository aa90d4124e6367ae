//! Eviction in a shard with every kind and length of cell, and several cells for one key.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tollgate_limit::{
    Algorithm, Alignment, Ban, Change, Concurrency, CounterRequest, FixedWindow, KeyHash,
    LeakyBucket, Mode, Nanos, Outcome, Reason, Rule, SlidingLog, TokenBucket,
};

use super::{EvictionClass, recovery};
use crate::store::{
    adjust,
    cell::{self, AccountKind, Role},
    shard::Shard,
    tests::{BUDGET, NOW, key_in_shard, one, refund_at, rule, window},
};

/// A key, the cell's account, and the `meta` and window words that distinguish the key's cells.
type CellId = (KeyHash, AccountKind, u64, u64);

fn usages(shard: &Shard, now: Nanos) -> BTreeMap<CellId, EvictionClass> {
    let at = shard.clock(now);
    let usages = shard.table.cells().filter_map(|(_, cell)| {
        let key = KeyHash::from_halves(cell[0], cell[1]);
        // Ignore the full-slice flag, the mark and the version.
        let id = (key, cell::account_of(cell).kind, cell[2] & 0x7eff, cell[3]);
        Some((id, EvictionClass::of(&shard.table, cell, at)?))
    });
    usages.collect()
}

fn ban(milliseconds: u64) -> Ban {
    Ban {
        length: Nanos::from_millis(milliseconds),
        escalation: 2000,
        longest: Nanos::from_millis(8 * milliseconds),
    }
}

fn rule_of(number: u64) -> Rule {
    let limit = 1 + number % 3;
    let window = window(5000 + number % 11 * 1000);
    let algorithm = match number % 8 {
        0 => Algorithm::SlidingLog(SlidingLog { limit: 12, window }),
        1 => Algorithm::FixedWindow(FixedWindow::new(limit, Alignment::Epoch(window))),
        2 => Algorithm::TokenBucket(TokenBucket::new(limit, window, limit)),
        3 => Algorithm::LeakyBucket(LeakyBucket::new(limit, window, limit)),
        4 => Algorithm::Concurrency(Concurrency { limit, ttl: window }),
        5 => rule(limit, 7, 60).algorithm,
        _ => rule(limit, 9, 10).algorithm,
    };
    let bans = number % 8 != 4 && number.is_multiple_of(3);
    Rule {
        ban: bans.then(|| ban(1000 + number % 7 * 1000)),
        ..Rule::new(algorithm)
    }
}

#[derive(Clone, Copy, Debug)]
struct Step {
    number: u64,
    step_ms: u64,
    operation: u8,
}

fn steps(most: u64) -> impl Strategy<Value = Vec<Step>> {
    let step_ms = prop_oneof![8 => 0_u64..3, 1 => 0_u64..4000];
    let step = (0..most, step_ms, 0_u8..12);
    let step = step.prop_map(|(number, step_ms, operation)| Step {
        number,
        step_ms,
        operation,
    });
    prop::collection::vec(step, 1..600)
}

fn act(shard: &mut Shard, now: Nanos, request: &CounterRequest, operation: u8) {
    let change = match operation {
        0 => Change::Charge,
        1 => Change::Refund,
        2 => refund_at(1),
        3..6 => Change::Failure,
        _ => {
            shard.decide(now, request, Mode::Consume, 1);
            return;
        }
    };
    adjust::apply(shard, now, request, change, 1);
}

/// Checks the eviction order, which ranks live cells only within their account. The written key is skipped, because the
/// operation itself adds and removes its cells.
fn check_order(
    before: &BTreeMap<CellId, EvictionClass>,
    after: &BTreeMap<CellId, EvictionClass>,
    written: KeyHash,
) -> Result<(), TestCaseError> {
    let others = before.iter().filter(|((key, ..), _)| *key != written);
    let (kept, evicted): (Vec<_>, Vec<_>) = others.partition(|(id, _)| after.contains_key(*id));
    let is_full = |usage: &EvictionClass| matches!(usage, EvictionClass::AtLimit { .. });
    let is_empty = |usage: &EvictionClass| *usage == EvictionClass::Empty;
    for ((_, payer, ..), lost) in &evicted {
        for ((_, account, ..), stayed) in &kept {
            prop_assert!(
                is_empty(lost) || !is_empty(stayed),
                "empty cells are evicted first"
            );
            if is_full(lost) && account == payer {
                prop_assert!(is_full(stayed), "evicted {lost:?} but kept {stayed:?}");
                prop_assert!(recovery(**lost) <= recovery(**stayed));
            }
        }
    }
    Ok(())
}

fn run(steps: Vec<Step>) -> Result<(), TestCaseError> {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let mut now = NOW;
    for Step {
        number,
        step_ms,
        operation,
    } in steps
    {
        now = now.saturating_add(Nanos::from_millis(step_ms));
        let request = one(key_in_shard(0, number), rule_of(number));
        let before = usages(&shard, now);
        act(&mut shard, now, &request, operation);
        shard.table.assert_invariants();
        prop_assert!(shard.bytes() <= BUDGET, "{} bytes", shard.bytes());
        check_order(&before, &usages(&shard, now), request.key)?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(60) })]

    /// P7 and `INV-BUDGET` with every kind of cell.
    #[test]
    fn mixed_cell_kinds_respect_the_budget_and_the_eviction_order(steps in steps(2000)) {
        run(steps)?;
    }

    /// The same with few keys, which have several cells each.
    #[test]
    fn several_cells_of_a_key_keep_the_order(steps in steps(120)) {
        run(steps)?;
    }
}

/// Whatever the rules, there are fewer than the 64 cell lengths that a handle can address.
#[test]
fn every_kind_and_length_has_an_arena() {
    let mut shard = Shard::standalone(64 * 1024 * 1024, Nanos::ZERO);
    let mut number = 0;
    let mut charge = |shard: &mut Shard, rule: Rule, times: u64| {
        number += 1;
        let request = one(key_in_shard(0, number), rule);
        for time in 1..=times {
            let now = NOW.saturating_add(Nanos::new(time));
            let verdict = shard.decide(now, &request, Mode::Consume, time);
            assert_eq!(verdict.used, time);
        }
        if rule.ban.is_some() {
            for _ in 0..rule.capacity() {
                adjust::apply(shard, NOW, &request, Change::Failure, 0);
            }
            let banned = shard.decide(NOW, &request, Mode::Peek, 0);
            assert_eq!(banned.outcome, Outcome::Refuse(Reason::Banned));
        }
    };
    for slices in 1..=60 {
        charge(&mut shard, rule(5, 60, slices), 3);
    }
    for number in 0..8 {
        charge(&mut shard, rule_of(number), 1);
    }
    let (limit, window) = (10_000, window(60_000));
    let log = Algorithm::SlidingLog(SlidingLog { limit, window });
    charge(&mut shard, log.into(), 10_000);
    let permits = Algorithm::Concurrency(Concurrency { limit, ttl: window });
    charge(&mut shard, permits.into(), 10_000);
    shard.table.assert_invariants();
    let arenas = shard.table.arena_count();
    assert!((40..64).contains(&arenas), "{arenas} arenas");
}

/// Eviction finds a victim even if every cell of every key is at its limit.
#[test]
fn keys_with_all_their_cells_at_their_limit_make_room() {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let failures = Rule {
        ban: Some(ban(3_600_000)),
        ..rule(2, 3600, 10)
    };
    for number in 0..400 {
        let now = NOW.saturating_add(Nanos::new(number));
        let request = one(key_in_shard(0, number), failures);
        // The ban clears the counts, so the charges come after it.
        for _ in 0..2 {
            adjust::apply(&mut shard, now, &request, Change::Failure, 0);
        }
        for _ in 0..2 {
            adjust::apply(&mut shard, now, &request, Change::Charge, 0);
        }
        shard.table.assert_invariants();
        assert!(shard.bytes() <= BUDGET);
    }
    assert!(shard.dropped.evicted_at_limit > 300);
    assert_eq!(shard.dropped.evicted, 0, "{:?}", shard.dropped);
}

/// When a key has two cells at their limit, evicting the first keeps the second in the ranking.
#[test]
fn the_ban_of_a_key_outlasts_its_other_cell() {
    let mut shard = Shard::standalone(BUDGET, Nanos::ZERO);
    let full = rule(1, 3600, 10);
    let mut number = 0;
    let mut add_key = |shard: &mut Shard| {
        number += 1;
        let now = NOW.saturating_add(Nanos::new(number));
        let request = one(key_in_shard(0, number), full);
        shard.decide(now, &request, Mode::Consume, 0);
        now
    };
    for banned in 1000..1008 {
        let failures = Rule {
            ban: Some(ban(7_200_000)),
            ..full
        };
        let request = one(key_in_shard(0, banned), failures);
        adjust::apply(&mut shard, NOW, &request, Change::Failure, 0);
    }
    while shard.dropped.evicted_at_limit == 0 {
        add_key(&mut shard);
    }
    // Banned for twenty seconds, and a debt for eleven.
    let failures = Rule {
        ban: Some(ban(20_000)),
        ..rule(1, 10, 10)
    };
    let request = one(key_in_shard(0, u64::MAX), failures);
    let now = add_key(&mut shard);
    for number in 10..16 {
        assert!(
            shard.table.remove_key(key_in_shard(0, number)),
            "room for both"
        );
    }
    for banned in 1000..1002 {
        assert!(
            shard.table.remove_key(key_in_shard(0, banned)),
            "room in both arenas"
        );
    }
    adjust::apply(&mut shard, now, &request, Change::Failure, 0);
    adjust::apply(&mut shard, now, &request, Change::Charge, 0);
    let cells = |shard: &Shard| {
        let mut cells = 0;
        shard.table.visit_key(request.key, |_, cell| {
            cells += usize::from(cell::role(cell) != Role::Tombstone);
        });
        cells
    };
    assert_eq!(cells(&shard), 2);
    let before = shard.dropped.evicted_at_limit;
    while shard.dropped.evicted_at_limit == before {
        add_key(&mut shard);
    }
    assert_eq!(cells(&shard), 1, "the debt recovers first");
    add_key(&mut shard);
    assert_eq!(cells(&shard), 1, "the ban stays, although it ends first");
}
