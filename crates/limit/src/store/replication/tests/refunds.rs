//! What is given back at one store of what another has charged, and told back and forth.

use super::*;
use crate::rule::Algorithm;

/// Milliseconds after the start.
fn after(millis: u64) -> Nanos {
    NOW.saturating_add(Nanos::from_millis(millis))
}

/// The way between two stores takes another time each time, so the instants of entries are never told alike.
#[test]
fn what_was_given_back_elsewhere_stays_given_back() {
    for algorithm in every_algorithm(100, 600_000) {
        // Permits are released by their numbers.
        if matches!(algorithm, Algorithm::Concurrency(_)) {
            continue;
        }
        let (charging, owning) = (store_of(1), store_of(2));
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        let slots = slot_of(&ask(1));
        for number in 0..3 {
            charging.decide(after(1_000 * number), &ask(1), Mode::Consume);
        }
        let mut now = 4_000;
        let mut tell = |from: &Store, to: &Store, way: u64| {
            let series = exported(from, after(now), &slots);
            merge_all(to, after(now + way), &series);
            now += 100;
            after(now)
        };
        let at = tell(&charging, &owning, 2);
        owning.amend(at, &ask(2), Change::Refund);
        let mut expected = 1;
        for round in 0..6 {
            let at = tell(&owning, &charging, 3 + round);
            charging.decide(at, &ask(1), Mode::Consume);
            expected += 1;
            let at = tell(&charging, &owning, 1 + 2 * round);
            assert_eq!(used_at(&owning, at, &ask(1)), expected, "{algorithm:?}");
            assert_eq!(used_at(&charging, at, &ask(1)), expected, "{algorithm:?}");
        }
    }
}

fn buckets() -> Vec<Algorithm> {
    let all = every_algorithm(100, 600_000);
    all.into_iter().filter(malformed::is_bucket).collect()
}

/// An owner is lost, the next gives back, and the first comes back: as another writer, with the series of both.
#[test]
fn what_the_next_owner_gave_back_of_a_bucket_stays_given_back() {
    for algorithm in buckets() {
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        let slots = slot_of(&ask(1));
        let (first, second) = (store_of(1), store_of(2));
        first.decide(NOW, &ask(4), Mode::Consume);
        let early = exported(&first, NOW, &slots);
        first.decide(NOW, &ask(6), Mode::Consume);
        merge_all(&second, NOW, &exported(&first, NOW, &slots));
        second.amend(NOW, &ask(5), Change::Refund);
        assert_eq!(used(&second, &ask(1)), 5);
        let late = exported(&second, NOW, &slots);
        assert_eq!(late.len(), 2);
        let told = [&early[0], &late[0], &late[1]];
        // Each way to take three of them four times: each order, and repetitions.
        for way in 0..81_usize {
            let order = [way % 3, way / 3 % 3, way / 9 % 3, way / 27];
            for decides_before in [false, true] {
                let third = store_of(3);
                if decides_before {
                    third.decide(NOW, &ask(1), Mode::Consume);
                }
                for at in order.into_iter().chain([1, 2]) {
                    third.merge(NOW, told[at]);
                }
                let expected = if decides_before { 6 } else { 5 };
                assert_eq!(used(&third, &ask(1)), expected, "{algorithm:?} {order:?}");
                third.decide(NOW, &ask(1), Mode::Consume);
                let fourth = store_of(4);
                merge_all(&fourth, NOW, &exported(&third, NOW, &slots));
                assert_eq!(used(&fourth, &ask(1)), expected + 1, "{algorithm:?}");
            }
        }
    }
}

/// It hears of the first owner's charges twice: in the series of the second, and in that one's own.
#[test]
fn who_stood_in_can_give_back_what_it_charged_when_it_has_heard_of_all() {
    for algorithm in buckets() {
        let (first, second, standing_in) = (store_of(1), store_of(2), store_of(3));
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        let slots = slot_of(&ask(1));
        first.decide(NOW, &ask(10), Mode::Consume);
        merge_all(&second, NOW, &exported(&first, NOW, &slots));
        second.decide(NOW, &ask(2), Mode::Consume);
        let charged = standing_in.decide(NOW, &ask(4), Mode::Consume);
        merge_all(&standing_in, NOW, &exported(&second, NOW, &slots));
        assert_eq!(used(&standing_in, &ask(1)), 16);
        let slice = charged.charged_slice;
        standing_in.amend(
            NOW,
            &ask(4),
            Change::GiveBack {
                slice,
                age: Nanos::MAX,
            },
        );
        assert_eq!(used(&standing_in, &ask(1)), 12, "{algorithm:?}");
        merge_all(&second, NOW, &exported(&standing_in, NOW, &slots));
        assert_eq!(used(&second, &ask(1)), 12, "{algorithm:?}");
    }
}

/// Ten units a second flow out: of 5 charged one is left after 400 ms, and nothing after 500 ms.
#[test]
fn what_has_flowed_out_of_a_bucket_does_not_go_back_elsewhere() {
    for algorithm in every_algorithm(10, 1_000)
        .into_iter()
        .filter(malformed::is_bucket)
    {
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        for millis in [0, 100, 400, 500, 900] {
            let (store, now) = (store_of(1), after(millis));
            store.decide(NOW, &ask(5), Mode::Consume);
            store.decide(now, &ask(5), Mode::Consume);
            let age = Nanos::from_millis(millis);
            store.amend(now, &ask(5), Change::RefundOf { age });
            assert_eq!(used_at(&store, now, &ask(1)), 5, "after {millis} ms");
        }
    }
}

/// A store that answers in an owner's stead starts from what that said last, and tells what it counted itself.
#[test]
fn what_a_bucket_started_from_is_not_counted_again() {
    for algorithm in buckets() {
        let (share, owner) = (store_of(1), store_of(2));
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        owner.decide(NOW, &ask(12), Mode::Consume);
        share.seed(NOW, ask(1).key, &ask(1).rule, 12);
        share.decide(NOW, &ask(3), Mode::Consume);
        assert_eq!(used(&share, &ask(1)), 15);
        let mut own = Vec::new();
        share.withdraw(NOW, &slot_of(&ask(1)), &mut own);
        merge_all(&owner, NOW, &own);
        assert_eq!(used(&owner, &ask(1)), 15, "{algorithm:?}");
    }
}

/// What it gave back of that was never there for the owner, and what it started from drains first.
#[test]
fn of_what_was_charged_in_an_owners_stead_that_is_told_which_is_left() {
    for algorithm in every_algorithm(10, 1_000)
        .into_iter()
        .filter(malformed::is_bucket)
    {
        let (share, owner) = (store_of(1), store_of(2));
        let ask = |cost| ask(key(1), algorithm.into(), cost);
        owner.decide(NOW, &ask(6), Mode::Consume);
        share.seed(NOW, ask(1).key, &ask(1).rule, 6);
        share.decide(NOW, &ask(2), Mode::Consume);
        let charged = share.decide(NOW, &ask(2), Mode::Consume);
        let slice = charged.charged_slice;
        share.amend(
            NOW,
            &ask(2),
            Change::GiveBack {
                slice,
                age: Nanos::MAX,
            },
        );
        let mut own = Vec::new();
        share.withdraw(after(500), &slot_of(&ask(1)), &mut own);
        merge_all(&owner, after(500), &own);
        // Of 8 that stood five have flowed out.
        assert_eq!(used_at(&owner, after(500), &ask(1)), 3, "{algorithm:?}");
    }
}
