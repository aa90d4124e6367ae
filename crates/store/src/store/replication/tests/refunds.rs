//! Refunds of charges that another store made, and buckets whose rule or history changed before a
//! change of owner.

use super::*;

/// Milliseconds after the start.
fn after(millis: u64) -> Nanos {
    NOW.saturating_add(Nanos::from_millis(millis))
}

/// The transit time varies, so the same log entry arrives with a different timestamp each time.
#[test]
fn a_refund_by_another_store_survives_repeated_merges() {
    for algorithm in every_algorithm(100, 600_000) {
        // Permits are released by their numbers.
        if matches!(algorithm, Algorithm::Concurrency(_)) {
            continue;
        }
        let (charger, owner) = (store_of(1), store_of(2));
        let request = |cost| request(key(1), algorithm.into(), cost);
        let slots = slot_of(&request(1));
        for number in 0..3 {
            charger.decide(after(1_000 * number), &request(1), Mode::Consume);
        }
        let mut now = 4_000;
        let mut replicate = |from: &Store, to: &Store, transit: u64| {
            let series = exported(from, after(now), &slots);
            merge_all(to, after(now + transit), &series);
            now += 100;
            after(now)
        };
        let at = replicate(&charger, &owner, 2);
        owner.adjust(at, &request(2), Change::Refund);
        let mut expected = 1;
        for round in 0..6 {
            let at = replicate(&owner, &charger, 3 + round);
            charger.decide(at, &request(1), Mode::Consume);
            expected += 1;
            let at = replicate(&charger, &owner, 1 + 2 * round);
            assert_eq!(used_at(&owner, at, &request(1)), expected, "{algorithm:?}");
            assert_eq!(
                used_at(&charger, at, &request(1)),
                expected,
                "{algorithm:?}"
            );
        }
    }
}

#[test]
fn a_refund_lasts_as_long_as_the_charge_that_it_cancels_in_a_slow_bucket() {
    let second = tollgate_limit::Window::new(Nanos::from_millis(1_000)).unwrap();
    let bucket = Algorithm::TokenBucket(tollgate_limit::TokenBucket::new(1, second, 100));
    let request = request(key(1), bucket.into(), 60);
    let (charger, owner) = (store_of(1), store_of(2));
    charger.decide(NOW, &request, Mode::Consume);
    merge_all(&owner, NOW, &exported(&charger, NOW, &slot_of(&request)));
    owner.adjust(NOW, &request, Change::Refund);
    for second in 0..70 {
        owner.sweep(after(1_000 * second), SHARD_COUNT);
        assert_eq!(
            used_at(&owner, after(1_000 * second), &request),
            0,
            "{second}"
        );
    }
    assert_eq!((owner.stats().keys, owner.stats().remote), (0, 0));
}

fn buckets() -> Vec<Algorithm> {
    let all = every_algorithm(100, 600_000);
    all.into_iter().filter(is_bucket).collect()
}

/// The owner fails and its successor refunds. A later owner receives the series of both.
#[test]
fn a_bucket_refund_by_the_next_owner_survives_any_delivery_order() {
    for algorithm in buckets() {
        let request = |cost| request(key(1), algorithm.into(), cost);
        let slots = slot_of(&request(1));
        let (first, second) = (store_of(1), store_of(2));
        first.decide(NOW, &request(4), Mode::Consume);
        let early = exported(&first, NOW, &slots);
        first.decide(NOW, &request(6), Mode::Consume);
        merge_all(&second, NOW, &exported(&first, NOW, &slots));
        second.adjust(NOW, &request(5), Change::Refund);
        assert_eq!(used(&second, &request(1)), 5);
        let late = exported(&second, NOW, &slots);
        assert_eq!(late.len(), 2);
        let sent = [&early[0], &late[0], &late[1]];
        // All sequences of four deliveries of the three series, including duplicates.
        for sequence in 0..81_usize {
            let order = [
                sequence % 3,
                sequence / 3 % 3,
                sequence / 9 % 3,
                sequence / 27,
            ];
            for decides_before in [false, true] {
                let third = store_of(3);
                if decides_before {
                    third.decide(NOW, &request(1), Mode::Consume);
                }
                for at in order.into_iter().chain([1, 2]) {
                    third.merge(NOW, sent[at]);
                }
                let expected = if decides_before { 6 } else { 5 };
                assert_eq!(
                    used(&third, &request(1)),
                    expected,
                    "{algorithm:?} {order:?}"
                );
                third.decide(NOW, &request(1), Mode::Consume);
                let fourth = store_of(4);
                merge_all(&fourth, NOW, &exported(&third, NOW, &slots));
                assert_eq!(used(&fourth, &request(1)), expected + 1, "{algorithm:?}");
            }
        }
    }
}

/// The standby receives the first owner's charges twice: in that owner's series, and in the level
/// of the second.
#[test]
fn a_standby_can_refund_its_own_charge_after_merging_all_series() {
    for algorithm in buckets() {
        let (first, second, standby) = (store_of(1), store_of(2), store_of(3));
        let request = |cost| request(key(1), algorithm.into(), cost);
        let slots = slot_of(&request(1));
        first.decide(NOW, &request(10), Mode::Consume);
        merge_all(&second, NOW, &exported(&first, NOW, &slots));
        second.decide(NOW, &request(2), Mode::Consume);
        let charged = standby.decide(NOW, &request(4), Mode::Consume);
        merge_all(&standby, NOW, &exported(&second, NOW, &slots));
        assert_eq!(used(&standby, &request(1)), 16);
        let slice = charged.charged_slice;
        standby.adjust(NOW, &request(4), refund_at(slice));
        assert_eq!(used(&standby, &request(1)), 12, "{algorithm:?}");
        merge_all(&second, NOW, &exported(&standby, NOW, &slots));
        assert_eq!(used(&second, &request(1)), 12, "{algorithm:?}");
    }
}

/// Ten units drain per second, so of 5 units one is left after 400 ms and none after 500 ms.
#[test]
fn another_store_does_not_refund_what_has_drained() {
    for algorithm in every_algorithm(10, 1_000).into_iter().filter(is_bucket) {
        let request = |cost| request(key(1), algorithm.into(), cost);
        for millis in [0, 100, 400, 500, 900] {
            let (store, now) = (store_of(1), after(millis));
            store.decide(NOW, &request(5), Mode::Consume);
            store.decide(now, &request(5), Mode::Consume);
            let age = Nanos::from_millis(millis);
            store.adjust(now, &request(5), Change::RefundOf { age });
            assert_eq!(used_at(&store, now, &request(1)), 5, "after {millis} ms");
        }
    }
}

/// A fallback counter starts from the owner's last reported usage, and exports only its own
/// charges.
#[test]
fn the_baseline_of_a_bucket_is_not_counted_again() {
    for algorithm in buckets() {
        let (fallback, owner) = (store_of(1), store_of(2));
        let request = |cost| request(key(1), algorithm.into(), cost);
        owner.decide(NOW, &request(12), Mode::Consume);
        fallback.set_baseline(NOW, request(1).key, &request(1).rule, 12);
        fallback.decide(NOW, &request(3), Mode::Consume);
        assert_eq!(used(&fallback, &request(1)), 15);
        let own = drained(&fallback, NOW, &slot_of(&request(1)));
        merge_all(&owner, NOW, &own);
        assert_eq!(used(&owner, &request(1)), 15, "{algorithm:?}");
    }
}

/// The owner never sees a charge that the fallback refunded, and the baseline drains first.
#[test]
fn a_fallback_bucket_exports_only_its_remaining_charges() {
    for algorithm in every_algorithm(10, 1_000).into_iter().filter(is_bucket) {
        let (fallback, owner) = (store_of(1), store_of(2));
        let request = |cost| request(key(1), algorithm.into(), cost);
        owner.decide(NOW, &request(6), Mode::Consume);
        fallback.set_baseline(NOW, request(1).key, &request(1).rule, 6);
        fallback.decide(NOW, &request(2), Mode::Consume);
        let charged = fallback.decide(NOW, &request(2), Mode::Consume);
        let slice = charged.charged_slice;
        fallback.adjust(NOW, &request(2), refund_at(slice));
        let own = drained(&fallback, after(500), &slot_of(&request(1)));
        merge_all(&owner, after(500), &own);
        // Five of the eight units have drained.
        assert_eq!(used_at(&owner, after(500), &request(1)), 3, "{algorithm:?}");
    }
}

/// A refund without a position can take the units of a charge whose own refund comes later.
#[test]
fn a_fallback_and_the_owner_apply_each_refund_once() {
    // Each has a cost, and perhaps the index of the fallback's charge whose position it names.
    const REFUNDS: [(u64, Option<usize>); 4] =
        [(26, None), (40, None), (17, Some(0)), (29, Some(1))];
    let mut algorithms = every_algorithm(1_000, DAY * 1_000);
    algorithms.retain(|algorithm| !matches!(algorithm, Algorithm::Concurrency(_)));
    let orders = (0..64).map(|number| [number % 4, number / 4 % 4, number / 16]);
    let orders = orders
        .filter(|[first, second, third]| first != second && first != third && second != third);
    for (order, algorithm) in orders.flat_map(|order| algorithms.iter().map(move |it| (order, *it)))
    {
        for baseline in [0, 100] {
            let (fallback, owner) = (store_of(1), store_of(2));
            let request = |cost| request(key(1), algorithm.into(), cost);
            // A window's counts are then in different slices, and a bucket drains less than one unit.
            let start = if is_bucket(&algorithm) { 1 } else { DAY / 4 };
            let now = later(start + 1);
            owner.decide(NOW, &request(100), Mode::Consume);
            fallback.set_baseline(later(start), request(1).key, &request(1).rule, baseline);
            let charges = [(later(start), 20), (now, 29)]
                .map(|(at, cost)| fallback.decide(at, &request(cost), Mode::Consume));

            let (mut expected, mut passed_on) = (149, 0);
            for (cost, charge) in order.map(|index| REFUNDS[index]) {
                let age = Nanos::from_millis(1_000);
                let change = charge.map_or(Change::RefundOf { age }, |index| Change::Rollback {
                    slice: charges[index].charged_slice,
                    age,
                });
                passed_on += fallback.refund_local(now, &request(cost), change).units();
                expected -= cost;
            }
            if !is_bucket(&algorithm) {
                let own = expected + passed_on - 100;
                assert_eq!(used_at(&fallback, now, &request(1)), baseline + own);
            }
            merge_all(&owner, now, &drained(&fallback, now, &slot_of(&request(1))));
            owner.adjust(now, &request(passed_on), Change::Refund);

            let rounding = u64::from(is_bucket(&algorithm));
            let used = used_at(&owner, now, &request(1));
            assert!(
                (expected..=expected + rounding).contains(&used),
                "{used}, not {expected}: {algorithm:?}, {order:?}, baseline {baseline}"
            );
        }
    }
}

#[test]
fn a_fallback_passes_on_the_refund_of_a_charge_that_it_has_reported() {
    for algorithm in every_algorithm(1_000, DAY * 1_000) {
        let fallback = store_of(1);
        let request = |cost| request(key(1), algorithm.into(), cost);
        let slice = fallback
            .decide(NOW, &request(40), Mode::Consume)
            .charged_slice;
        drained(&fallback, later(1), &slot_of(&request(1)));
        fallback.adjust(later(2), &request(9), Change::Charge);

        let age = Nanos::from_millis(3_000);
        let rest = fallback.refund_local(later(3), &request(40), Change::Rollback { slice, age });
        let kept = used_at(&fallback, later(3), &request(1));
        assert_eq!(rest.units(), 40 - (9 - kept), "{algorithm:?}");
    }
}

#[test]
fn a_fallback_bucket_does_not_pass_on_what_has_drained() {
    for algorithm in every_algorithm(10, 1_000).into_iter().filter(is_bucket) {
        let fallback = store_of(1);
        let request = |cost| request(key(1), algorithm.into(), cost);
        let slice = fallback
            .decide(NOW, &request(8), Mode::Consume)
            .charged_slice;

        let age = Nanos::from_millis(300);
        let rest = fallback.refund_local(after(300), &request(8), Change::Rollback { slice, age });
        assert_eq!(rest.units(), 0, "{algorithm:?}");
        assert_eq!(
            used_at(&fallback, after(300), &request(1)),
            0,
            "{algorithm:?}"
        );
    }
}

// Changed limits and resets.

/// A token bucket with a rate of `limit` a minute.
fn token(limit: u64, burst: u64) -> Rule {
    token_bucket(limit, 60, burst)
}

/// Checks one unit `times` times, and returns how many were admitted.
fn admitted(store: &Store, now: Nanos, rule: Rule, times: u64) -> u64 {
    let request = request(key(1), rule, 1);
    let verdicts = (0..times).map(|_| store.decide(now, &request, Mode::Consume));
    verdicts
        .filter(|verdict| verdict.is_allowed())
        .map(|_| 1)
        .sum()
}

fn peek(store: &Store, now: Nanos, rule: Rule) -> u64 {
    store
        .decide(now, &request(key(1), rule, 1), Mode::Peek)
        .used
}

fn replicate(from: &Store, to: &Store, now: Nanos) {
    let slots = slot_of(&request(key(1), token(1, 1), 1));
    merge_all(to, now, &exported(from, now, &slots));
}

#[test]
fn a_lower_limit_holds_at_the_former_owner_and_at_a_third() {
    let (old, new) = (token(6000, 100), token(60, 100));
    let [first, second, third, fourth] = [1, 2, 3, 4].map(store_of);
    admitted(&first, NOW, old, 1);
    replicate(&first, &second, NOW);
    assert_eq!(admitted(&second, later(1), new, 200), 100);
    replicate(&second, &first, later(1));
    // The first store passes on the new limit although it has never decided under it.
    replicate(&first, &fourth, later(1));
    assert_eq!(peek(&fourth, later(3), new), 98);
    assert_eq!(admitted(&second, later(3), new, 1), 1);
    replicate(&second, &first, later(3));
    replicate(&second, &third, later(3));
    for store in [&second, &first, &third] {
        assert_eq!(peek(store, later(3), new), 99);
    }
}

#[test]
fn a_lower_burst_holds_at_the_next_owner() {
    let (old, new) = (token(1000, 1000), token(10, 10));
    let (first, second) = (store_of(1), store_of(2));
    assert_eq!(admitted(&first, NOW, old, 1000), 1000);
    replicate(&first, &second, NOW);
    for store in [&first, &second] {
        let refused = store.decide(NOW, &request(key(1), new, 1), Mode::Consume);
        assert_eq!(refused.used, 10);
        assert_eq!(refused.retry_after.map(Nanos::ceil_seconds), Some(6));
    }
}

#[test]
fn charges_after_a_reset_count_for_every_writer() {
    let rule = token(60, 40);
    let [first, second, third] = [1, 2, 3].map(store_of);
    admitted(&second, NOW, rule, 1);
    second.adjust(NOW, &request(key(1), rule, 1), Change::Reset);
    replicate(&second, &first, NOW);
    admitted(&first, NOW, rule, 1);
    replicate(&first, &second, NOW);
    admitted(&second, NOW, rule, 38);
    replicate(&second, &third, NOW);
    admitted(&third, NOW, rule, 1);
    replicate(&third, &first, NOW);
    for store in [&third, &first] {
        assert_eq!(peek(store, NOW, rule), 40);
    }
}

#[test]
fn a_refund_from_before_a_reset_does_not_remove_later_charges() {
    let rule = token(60, 40);
    let (store, other) = (store_of(1), store_of(2));
    let at = |micros: u64| NOW.saturating_add(Nanos::new(1000 * micros));
    let old = store.decide(NOW, &request(key(1), rule, 10), Mode::Consume);
    store.adjust(at(1), &request(key(1), rule, 1), Change::Reset);
    // Remote charges arrive before this store charges again.
    admitted(&other, at(2), rule, 1);
    replicate(&other, &store, at(2));
    store.decide(at(3), &request(key(1), rule, 100), Mode::Consume);
    admitted(&other, at(4), rule, 1);
    replicate(&other, &store, at(4));
    store.decide(at(5), &request(key(1), rule, 20), Mode::Consume);
    let refund = Change::Rollback {
        slice: old.charged_slice,
        age: Nanos::new(6000),
    };
    store.adjust(at(6), &request(key(1), rule, 10), refund);
    assert_eq!(peek(&store, at(6), rule), 22);
}

/// One failure every two seconds, under a limit of one a second.
#[test]
fn failures_count_against_the_current_limit() {
    let minute = Nanos::from_millis(60_000);
    let ban = Ban {
        length: minute,
        escalation: 1000,
        longest: minute,
    };
    let with_ban = |limit| Rule {
        ban: Some(ban),
        ..token(limit, 10)
    };
    let store = store_of(1);
    store.adjust(NOW, &request(key(1), with_ban(1), 1), Change::Failure);
    let request = request(key(1), with_ban(60), 1);
    for failure in 1..100 {
        store.adjust(later(2 * failure), &request, Change::Failure);
        let verdict = store.decide(later(2 * failure), &request, Mode::Peek);
        assert!(verdict.is_allowed(), "banned at failure {failure}");
    }
}

#[test]
fn a_fallback_exports_its_charges_whatever_limit_its_baseline_had() {
    let (slow, fast) = (token(60, 100), token(6000, 100));
    for (old, new) in [(slow, fast), (fast, slow), (slow, slow)] {
        let (fallback, owner) = (store_of(1), store_of(2));
        fallback.set_baseline(NOW, key(1), &old, 40);
        assert_eq!(admitted(&fallback, later(1), new, 30), 30);
        let own = drained(&fallback, later(1), &slot_of(&request(key(1), new, 1)));
        merge_all(&owner, later(1), &own);
        assert_eq!(peek(&owner, later(1), new), 30);
    }
}
