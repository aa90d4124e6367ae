//! Buckets whose limit, burst or past was changed before their key went to another owner.

use super::*;
use crate::{
    rule::{Algorithm, Ban, TokenBucket},
    store::tests::window,
};

/// So many units a minute, and so many at once.
fn token(limit: u64, burst: u64) -> Rule {
    let window = window(60_000);
    Algorithm::TokenBucket(TokenBucket {
        limit,
        window,
        burst,
    })
    .into()
}

/// Asks for one unit so often; returns how many were admitted.
fn admitted(store: &Store, now: Nanos, rule: Rule, times: u64) -> u64 {
    let ask = ask(key(1), rule, 1);
    let verdicts = (0..times).map(|_| store.decide(now, &ask, Mode::Consume));
    verdicts
        .filter(|verdict| verdict.is_allowed())
        .map(|_| 1)
        .sum()
}

fn peek(store: &Store, now: Nanos, rule: Rule) -> u64 {
    store.decide(now, &ask(key(1), rule, 1), Mode::Peek).used
}

fn tell(from: &Store, to: &Store, now: Nanos) {
    let slots = slot_of(&ask(key(1), token(1, 1), 1));
    merge_all(to, now, &exported(from, now, &slots));
}

#[test]
fn a_lower_limit_holds_at_the_former_owner_and_at_a_third() {
    let (old, new) = (token(6000, 100), token(60, 100));
    let [first, second, third, fourth] = [1, 2, 3, 4].map(store_of);
    admitted(&first, NOW, old, 1);
    tell(&first, &second, NOW);
    assert_eq!(admitted(&second, later(1), new, 200), 100);
    tell(&second, &first, later(1));
    // It hands on what it has heard, and was never asked by the new limit itself.
    tell(&first, &fourth, later(1));
    assert_eq!(peek(&fourth, later(3), new), 98);
    assert_eq!(admitted(&second, later(3), new, 1), 1);
    tell(&second, &first, later(3));
    tell(&second, &third, later(3));
    for store in [&second, &first, &third] {
        assert_eq!(peek(store, later(3), new), 99);
    }
}

#[test]
fn a_lower_burst_holds_at_the_next_owner() {
    let (old, new) = (token(1000, 1000), token(10, 10));
    let (first, second) = (store_of(1), store_of(2));
    assert_eq!(admitted(&first, NOW, old, 1000), 1000);
    tell(&first, &second, NOW);
    for store in [&first, &second] {
        let refused = store.decide(NOW, &ask(key(1), new, 1), Mode::Consume);
        assert_eq!(refused.used, 10);
        assert_eq!(refused.retry_after.map(Nanos::ceil_seconds), Some(6));
    }
}

#[test]
fn what_is_charged_after_a_reset_counts_whoever_charges_it() {
    let rule = token(60, 40);
    let [first, second, third] = [1, 2, 3].map(store_of);
    admitted(&second, NOW, rule, 1);
    second.amend(NOW, &ask(key(1), rule, 1), Change::Reset);
    tell(&second, &first, NOW);
    admitted(&first, NOW, rule, 1);
    tell(&first, &second, NOW);
    admitted(&second, NOW, rule, 38);
    tell(&second, &third, NOW);
    admitted(&third, NOW, rule, 1);
    tell(&third, &first, NOW);
    for store in [&third, &first] {
        assert_eq!(peek(store, NOW, rule), 40);
    }
}

#[test]
fn what_was_charged_before_a_reset_takes_nothing_of_what_came_later() {
    let rule = token(60, 40);
    let (store, other) = (store_of(1), store_of(2));
    let at = |micros: u64| NOW.saturating_add(Nanos::new(1000 * micros));
    let old = store.decide(NOW, &ask(key(1), rule, 10), Mode::Consume);
    store.amend(at(1), &ask(key(1), rule, 1), Change::Reset);
    // What others charge comes before this store charges anything again.
    admitted(&other, at(2), rule, 1);
    tell(&other, &store, at(2));
    store.decide(at(3), &ask(key(1), rule, 100), Mode::Consume);
    admitted(&other, at(4), rule, 1);
    tell(&other, &store, at(4));
    store.decide(at(5), &ask(key(1), rule, 20), Mode::Consume);
    let given = Change::GiveBack {
        slice: old.charged_slice,
        age: Nanos::new(6000),
    };
    store.amend(at(6), &ask(key(1), rule, 10), given);
    assert_eq!(peek(&store, at(6), rule), 22);
}

/// One failure every two seconds, where one a second may be.
#[test]
fn failures_count_by_the_limit_of_now() {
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
    store.amend(NOW, &ask(key(1), with_ban(1), 1), Change::Failure);
    let ask = ask(key(1), with_ban(60), 1);
    for failure in 1..100 {
        store.amend(later(2 * failure), &ask, Change::Failure);
        let verdict = store.decide(later(2 * failure), &ask, Mode::Peek);
        assert!(verdict.is_allowed(), "banned at failure {failure}");
    }
}

#[test]
fn a_share_tells_what_it_admitted_whatever_limit_it_started_from() {
    let (slow, fast) = (token(60, 100), token(6000, 100));
    for (old, new) in [(slow, fast), (fast, slow), (slow, slow)] {
        let (share, owner) = (store_of(1), store_of(2));
        share.seed(NOW, key(1), &old, 40);
        assert_eq!(admitted(&share, later(1), new, 30), 30);
        let mut own = Vec::new();
        share.withdraw(later(1), &slot_of(&ask(key(1), new, 1)), &mut own);
        merge_all(&owner, later(1), &own);
        assert_eq!(peek(&owner, later(1), new), 30);
    }
}
