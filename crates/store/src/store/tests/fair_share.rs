//! The headroom rule, and the bounds of its tables.

use std::{collections::BTreeMap, num::NonZeroU32};

use tollgate_limit::{
    Cost, CounterRequest, Mode, Nanos, Outcome, Reason, SHARD_COUNT, Tenant, Verdict,
};

use super::{MEBIBYTE, NOW, SECOND, key, split_mix, store, token_bucket};
use crate::{Slots, Store};

fn request(bucket: u64, burst: u64, cost: u64) -> CounterRequest {
    CounterRequest {
        key: key(bucket),
        rule: token_bucket(600, 60, burst),
        cost: Cost::new(cost).unwrap(),
    }
}

fn tenant(number: u64) -> Tenant {
    Tenant {
        id: key(number).low(),
        weight: NonZeroU32::MIN,
    }
}

fn check(store: &Store, now: Nanos, request: &CounterRequest, number: u64) -> Verdict {
    store
        .decide_one(
            now,
            request,
            Some(tenant(number)),
            Mode::Consume,
            Slots::Open,
        )
        .unwrap()
}

/// The units that tenant 1 gets at once from a bucket of 400, in checks of `cost`.
fn take_all(store: &Store, now: Nanos, cost: u64) -> u64 {
    let admitted =
        (0..400).take_while(|_| check(store, now, &request(1, 400, cost), 1).is_allowed());
    admitted.map(|_| cost).sum()
}

#[test]
fn the_heaviest_tenant_leaves_a_quarter_free() {
    let store = store(16 * MEBIBYTE);
    assert_eq!(take_all(&store, NOW, 1), 300);
    let refused = check(&store, NOW, &request(1, 400, 1), 1);
    assert_eq!(
        (refused.outcome, refused.remaining),
        (Outcome::Refuse(Reason::SetAside), 0)
    );
    assert!(check(&store, NOW, &request(1, 400, 100), 2).is_allowed());
    assert_eq!(
        check(&store, NOW, &request(1, 400, 1), 1).outcome,
        Outcome::Refuse(Reason::LimitExceeded)
    );
}

#[test]
fn a_large_check_raises_the_headroom_for_a_while() {
    let store = store(16 * MEBIBYTE);
    // The bucket refills between two rounds.
    let at = |round: u64| NOW.saturating_add(Nanos::new(round * 40 * SECOND));
    take_all(&store, at(0), 1);
    // Neither a peek nor a cost that can never fit has an effect.
    store.decide_one(
        at(0),
        &request(1, 400, 200),
        Some(tenant(2)),
        Mode::Peek,
        Slots::Open,
    );
    check(&store, at(0), &request(1, 400, 401), 2);
    assert_eq!(take_all(&store, at(1), 1), 300);

    assert!(!check(&store, at(1), &request(1, 400, 200), 2).is_allowed());
    let taken: Vec<_> = (2..40)
        .map(|round| take_all(&store, at(round), 1))
        .collect();
    assert_eq!(taken[0], 134);
    assert!(taken.is_sorted());
    assert_eq!(taken.last(), Some(&300));
}

/// For four hours, greedy tenants send four checks a second in all, and a quiet one sends about one in two minutes.
#[test]
fn large_costs_do_not_starve_a_quiet_tenant() {
    const SECONDS: u64 = 4 * 3_600;
    const RATE: u64 = 2_000;
    for case in [
        (3, 10_000, 10_000),
        (3, 15_000, 15_000),
        (1, 1_000, 15_000),
        (1, 15_000, 2_000),
        (8, 3_750, 3_750),
        (20, 2_000, 2_000),
    ] {
        let (greedy_tenants, greedy_cost, quiet_cost) = case;
        let store = store(16 * MEBIBYTE);
        let mut state = 1;
        let mut admitted = BTreeMap::<u64, u64>::new();
        let mut quiet_demand = 0;
        for step in 0..4 * SECONDS {
            let (number, cost) = if split_mix(&mut state).is_multiple_of(480) {
                quiet_demand += quiet_cost;
                (0, quiet_cost)
            } else {
                (1 + split_mix(&mut state) % greedy_tenants, greedy_cost)
            };
            let request = CounterRequest {
                rule: token_bucket(60 * RATE, 60, 60_000),
                ..request(1, 1, cost)
            };
            let now = NOW.saturating_add(Nanos::new(step * SECOND / 4));
            *admitted.entry(number).or_default() +=
                cost * u64::from(check(&store, now, &request, number).is_allowed());
        }
        let quiet = 100 * admitted.remove(&0).unwrap() / quiet_demand;
        assert!(quiet >= 97, "{case:?}: {quiet}%");
        let share = (RATE * SECONDS - quiet_demand) / greedy_tenants;
        for greedy in admitted.values().map(|units| 100 * units / share) {
            assert!((97..=103).contains(&greedy), "{case:?}: {greedy}%");
        }
    }
}

/// INV-SHARE-ONLY-REFUSES and P5, over hours. The paths for one limit and for several must agree.
#[test]
fn the_rule_only_adds_refusals_whose_retries_succeed() {
    let [single, grouped, plain] = [(); 3].map(|()| store(16 * MEBIBYTE));
    let mut state = 1;
    let mut now = NOW;
    let mut refusals = 0;
    for _ in 0..10_000 {
        let mut request = request(1, 400, 1 + split_mix(&mut state) % 120);
        request.rule.set_aside = split_mix(&mut state) % 2 * 80;
        let number = split_mix(&mut state) % 5;
        let both = |now| {
            let mut verdicts = Vec::new();
            grouped.decide_group(
                now,
                &[request],
                &[Some(tenant(number))],
                Mode::Consume,
                Slots::Any,
                &mut verdicts,
            );
            assert_eq!(verdicts, [check(&single, now, &request, number)]);
            verdicts[0]
        };
        let verdict = both(now);
        if !verdict.is_allowed() {
            refusals += u32::from(plain.decide(now, &request, Mode::Peek).is_allowed());
            now = now.saturating_add(verdict.retry_after.unwrap());
            assert!(!both(now.saturating_sub(Nanos::new(1))).is_allowed());
            assert!(both(now).is_allowed());
        }
        assert!(plain.decide(now, &request, Mode::Consume).is_allowed());
    }
    assert!(refusals > 500, "{refusals}");
}

#[test]
fn a_million_tenants_take_one_table_which_keeps_the_heaviest() {
    let store = store(16 * MEBIBYTE);
    check(&store, NOW, &request(1, 8_000_000, 5_000_000), 0);
    for number in 1..=1_000_000 {
        assert!(check(&store, NOW, &request(1, 8_000_000, 1), number).is_allowed());
    }
    assert!(store.share_bytes() <= 51 << 10, "{}", store.share_bytes());
    assert!(!check(&store, NOW, &request(1, 8_000_000, 1), 0).is_allowed());
    assert_eq!(store.shares_exhausted_at(), None);
}

#[test]
fn a_flood_of_keys_stays_within_the_cap_and_expires() {
    let store = store(64 * MEBIBYTE);
    for number in 1..40_000 {
        check(&store, NOW, &request(number, 400, 1), number);
    }
    // Barely used buckets leave room for a contended one.
    check(&store, NOW, &request(0, 400, 300), 0);
    assert_eq!(store.shares_exhausted_at(), None);
    for number in 1..40_000 {
        check(&store, NOW, &request(number, 400, 300), 0);
    }
    assert!(!check(&store, NOW, &request(0, 400, 1), 0).is_allowed());
    assert!(store.share_bytes() <= 8 << 20);
    assert_eq!(store.shares_exhausted_at(), Some(NOW));
    store.sweep(NOW.saturating_add(Nanos::new(61 * SECOND)), SHARD_COUNT);
    assert_eq!(store.share_bytes(), 0);
}
