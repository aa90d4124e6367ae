//! Tests of the negative cache.

mod model;

use std::assert_matches;

use tollgate_limit::{
    Algorithm, Concurrency, CounterRequest, Enforcement, Mode, Nanos, Outcome, Reason, Rule,
    Verdict,
};
use tollgate_store::{Store, StoreConfig};

use super::{
    CacheLookup::{self, Denied, Nothing, Probe, Wait},
    MAX_CACHED_REFUSALS, MAX_REFUSAL_TTL, NegativeCache, PROVISIONAL_REFUSAL_TTL, ProbeTicket,
};
use crate::testing::{admission, at, request, rule, window};

/// A deadline that no test reaches unless it means to.
const LATER: Nanos = at(1_000_000);

fn refusal(wait: Option<u64>) -> Verdict {
    Verdict {
        outcome: Outcome::Refuse(Reason::LimitExceeded),
        used: 10,
        remaining: 0,
        retry_after: wait.map(at),
        more_after: at(100),
        reset_after: at(9_000),
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}

/// Reports a response that is not provisional, with the milliseconds at which it was requested and received.
fn respond(
    cache: &NegativeCache,
    request: &CounterRequest,
    verdict: Verdict,
    (sent, received): (u64, u64),
) {
    cache.handle_answers(at(sent), at(received), (&[*request], &[verdict]), false);
}

fn lookup(cache: &NegativeCache, now: u64, request: &CounterRequest) -> CacheLookup {
    cache.lookup_or_probe(at(now), LATER, request)
}

fn cache_with(request: &CounterRequest, verdict: Verdict, times: (u64, u64)) -> NegativeCache {
    let cache = NegativeCache::new();
    respond(&cache, request, verdict, times);
    cache
}

#[track_caller]
fn expect_hit(cache: &NegativeCache, now: u64, request: &CounterRequest) -> Verdict {
    let known = lookup(cache, now, request);
    let Denied(verdict) = known else {
        panic!("{known:?}")
    };
    verdict
}

#[track_caller]
fn expect_probe(
    cache: &NegativeCache,
    now: u64,
    until: u64,
    request: &CounterRequest,
) -> ProbeTicket {
    let known = cache.lookup_or_probe(at(now), at(until), request);
    let Probe(ticket) = known else {
        panic!("{known:?}")
    };
    ticket
}

#[test]
fn a_refusal_is_cached_for_its_retry_delay_from_when_it_was_sent() {
    let cache = cache_with(&request(1, 1), refusal(Some(400)), (100, 120));
    assert_eq!(expect_hit(&cache, 120, &request(1, 1)), refusal(Some(400)));
    let later = expect_hit(&cache, 220, &request(1, 1));
    assert_eq!(
        later.retry_after,
        Some(at(300)),
        "counted from the response"
    );
    assert_eq!(later.reset_after, at(8_900));
    assert_eq!(later.more_after, at(300), "no unit is known to come before");
    assert_eq!(expect_hit(&cache, 219, &request(1, 1)).more_after, at(1));
    expect_hit(&cache, 499, &request(1, 1));
    let ticket = expect_probe(&cache, 500, 550, &request(1, 1));
    cache.finish_probe(ticket);
    assert!(cache.is_empty());
}

#[test]
fn a_refusal_is_cached_for_at_most_a_second_and_keeps_its_retry_delay() {
    for wait in [Some(60_000), None] {
        let cache = cache_with(&request(1, 1), refusal(wait), (100, 120));
        let last = expect_hit(&cache, 1_099, &request(1, 1));
        assert_eq!(last.retry_after, wait.map(|wait| at(wait - 979)));
        let _ticket = expect_probe(&cache, 1_100, 1_150, &request(1, 1));
    }
}

/// P9: a provisional charge may be rolled back a round trip later.
#[test]
fn a_provisional_refusal_expires_early() {
    let (cache, request) = (NegativeCache::new(), request(1, 1));
    let answers = (&[request][..], &[refusal(Some(60_000))][..]);
    cache.handle_answers(at(100), at(110), answers, true);
    assert_eq!(
        expect_hit(&cache, 119, &request).retry_after,
        Some(at(59_991))
    );
    assert_eq!(PROVISIONAL_REFUSAL_TTL, at(20));
    let ticket = expect_probe(&cache, 120, 170, &request);
    // This refusal is not provisional.
    cache.handle_answers(at(120), at(130), answers, false);
    cache.finish_probe(ticket);
    expect_hit(&cache, 1_119, &request);
}

#[test]
fn an_entry_covers_the_same_key_and_rule_at_equal_or_higher_cost() {
    let cache = cache_with(&request(1, 3), refusal(Some(400)), (0, 0));
    let mut other_rule = request(1, 3);
    other_rule.rule = rule(11);
    for (other, should_hit) in [
        (request(1, 3), true),
        (request(1, 9), true),
        (request(1, 2), false),
        (request(2, 3), false),
        (other_rule, false),
    ] {
        let known = lookup(&cache, 1, &other);
        let is_hit = matches!(known, Denied(_));
        assert_eq!(is_hit, should_hit, "{other:?}: {known:?}");
        // An expired entry makes only the checks that it covers wait.
        let known = lookup(&cache, 400, &other);
        assert_eq!(known != Nothing, should_hit, "{other:?}: {known:?}");
    }
}

#[test]
fn refusals_that_may_not_repeat_are_not_cached() {
    let shadow = Rule {
        enforcement: Enforcement::Shadow,
        ..rule(10)
    };
    let permits = Rule::new(Algorithm::Concurrency(Concurrency {
        limit: 10,
        ttl: window(60_000),
    }));
    for rule in [shadow, permits] {
        let request = CounterRequest {
            rule,
            ..request(1, 1)
        };
        assert!(cache_with(&request, refusal(Some(400)), (0, 0)).is_empty());
    }
    for verdict in [refusal(Some(0)), admission(10)] {
        assert!(cache_with(&request(1, 1), verdict, (0, 0)).is_empty());
    }
    let late = cache_with(&request(1, 1), refusal(Some(20)), (100, 120));
    assert!(late.is_empty(), "it expired before the response arrived");
    let twice = NegativeCache::new();
    let requests = [request(1, 6), request(1, 6), request(2, 6)];
    twice.handle_answers(at(0), at(0), (&requests, &[refusal(Some(400)); 3]), false);
    assert_eq!(lookup(&twice, 1, &request(1, 6)), Nothing);
    expect_hit(&twice, 1, &request(2, 6));
}

#[test]
fn other_checks_wait_for_a_single_probe() {
    let cache = cache_with(&request(1, 1), refusal(Some(100)), (0, 0));
    let ticket = expect_probe(&cache, 100, 150, &request(1, 1));
    assert_eq!(lookup(&cache, 101, &request(1, 5)), Wait(at(150)));
    // Refused again.
    respond(&cache, &request(1, 1), refusal(Some(100)), (100, 110));
    cache.finish_probe(ticket);
    expect_hit(&cache, 110, &request(1, 1));
    // Admitted.
    let ticket = expect_probe(&cache, 200, 250, &request(1, 1));
    respond(&cache, &request(1, 1), admission(10), (200, 210));
    cache.finish_probe(ticket);
    assert!(cache.is_empty());
}

#[test]
fn a_failed_probe_releases_the_waiting_checks() {
    let cache = cache_with(&request(1, 1), refusal(Some(100)), (0, 0));
    let ticket = expect_probe(&cache, 100, 150, &request(1, 1));
    cache.finish_probe(ticket);
    assert_eq!(lookup(&cache, 120, &request(1, 1)), Nothing);
}

#[test]
fn the_next_check_replaces_a_cancelled_probe() {
    let cache = cache_with(&request(1, 1), refusal(Some(100)), (0, 0));
    let first = expect_probe(&cache, 100, 150, &request(1, 1));
    cache.cancel_probe(first);
    let second = expect_probe(&cache, 110, 160, &request(1, 1));
    // An abandoned probe ends at its deadline.
    let third = expect_probe(&cache, 160, 210, &request(1, 1));
    for stale in [first, second] {
        cache.cancel_probe(stale);
        cache.finish_probe(stale);
        assert_eq!(
            lookup(&cache, 170, &request(1, 1)),
            Wait(at(210)),
            "a stale ticket does not end the current probe"
        );
    }
    cache.finish_probe(third);
    assert!(cache.is_empty());
}

/// An earlier request renews the entry, which expires again before the probe ends.
#[test]
fn renewing_an_entry_does_not_start_a_second_probe() {
    let cache = cache_with(&request(1, 1), refusal(Some(100)), (0, 0));
    let ticket = expect_probe(&cache, 100, 150, &request(1, 1));
    respond(&cache, &request(1, 1), refusal(Some(20)), (95, 101));
    expect_hit(&cache, 114, &request(1, 1));
    assert_eq!(lookup(&cache, 115, &request(1, 1)), Wait(at(150)));
    // The probe fails, and the refusal that another check received meanwhile stays.
    respond(&cache, &request(1, 1), refusal(Some(90)), (95, 116));
    cache.finish_probe(ticket);
    expect_hit(&cache, 184, &request(1, 1));
    let _next = expect_probe(&cache, 185, 235, &request(1, 1));
}

#[test]
fn a_local_refund_removes_the_entry() {
    let cache = cache_with(&request(1, 1), refusal(Some(400)), (0, 0));
    cache.forget(request(2, 1).key);
    expect_hit(&cache, 1, &request(1, 1));
    cache.forget(request(1, 1).key);
    assert_eq!(lookup(&cache, 1, &request(1, 1)), Nothing);
}

#[test]
fn a_later_admission_removes_the_entry() {
    let answered = |cost, sent| {
        let cache = cache_with(&request(1, 2), refusal(Some(400)), (100, 120));
        respond(&cache, &request(1, cost), admission(10), (sent, 130));
        cache.is_empty()
    };
    assert!(answered(2, 100));
    assert!(!answered(2, 99), "it may have been decided before");
    assert!(!answered(1, 125), "less may fit");
}

#[test]
fn a_live_entry_is_replaced_only_by_a_stronger_one() {
    let both = |cost, (sent, received)| {
        let cache = cache_with(&request(1, 3), refusal(Some(400)), (100, 120));
        respond(
            &cache,
            &request(1, cost),
            refusal(Some(400)),
            (sent, received),
        );
        let is_hit = |now, cost| {
            let known = lookup(&cache, now, &request(1, cost));
            matches!(known, Denied(_))
        };
        (is_hit(499, 2), is_hit(499, 3), is_hit(501, 5))
    };
    assert_eq!(both(2, (110, 120)), (true, true, true));
    assert_eq!(both(2, (90, 120)), (false, true, false));
    assert_eq!(both(5, (110, 120)), (false, true, false));
    assert!(both(5, (480, 510)).2, "the first has expired");
}

#[test]
fn a_sweep_removes_entries_long_after_they_expire() {
    let cache = cache_with(&request(1, 1), refusal(Some(100)), (0, 0));
    let end = at(100).saturating_add(MAX_REFUSAL_TTL);
    let before = end.saturating_sub(Nanos::new(1));
    cache.sweep(before);
    assert_eq!(cache.len(), 1);
    let until = end.saturating_add(at(50));
    assert_matches!(
        cache.lookup_or_probe(before, until, &request(1, 1)),
        Probe(_)
    );
    cache.sweep(end);
    assert_eq!(cache.len(), 1, "a probe is in flight");
    assert_eq!(cache.lookup_or_probe(until, LATER, &request(1, 1)), Nothing);
    cache.sweep(until);
    assert!(cache.is_empty());
}

#[test]
fn a_full_cache_keeps_its_keys_and_drops_new_ones() {
    let cache = NegativeCache::new();
    let most = u64::try_from(MAX_CACHED_REFUSALS).unwrap();
    for key in 0..=most {
        respond(&cache, &request(key, 1), refusal(Some(400)), (0, 0));
    }
    assert_eq!(cache.len(), MAX_CACHED_REFUSALS);
    assert_eq!(lookup(&cache, 1, &request(most, 1)), Nothing);
    expect_hit(&cache, 1, &request(0, 1));
}

/// P5: a larger cost is admitted after the stated delay. For buckets and fixed windows the delay is
/// exact to a nanosecond.
#[test]
fn a_larger_cost_gets_a_sufficient_retry_delay() {
    for rule in model::rules() {
        for cost in 1..=rule.capacity() + 1 {
            let store = Store::new(&StoreConfig::default());
            let sized = |cost| CounterRequest {
                rule,
                ..request(1, cost)
            };
            let mut now = 1_000;
            let refused = loop {
                let verdict = store.decide(at(now), &sized(1), Mode::Consume);
                if !verdict.is_allowed() {
                    break verdict;
                }
                now += 7;
            };
            let cache = cache_with(&sized(1), refused, (now, now));
            let cached = expect_hit(&cache, now, &sized(cost));
            let owner = store.decide(at(now), &sized(cost), Mode::Peek);
            assert_eq!(cached.outcome, owner.outcome, "{rule:?} {cost}");
            let (Some(wait), Some(least)) = (cached.retry_after, owner.retry_after) else {
                assert_eq!(cached.retry_after, owner.retry_after, "{rule:?} {cost}");
                continue;
            };
            let then = store.decide(at(now).saturating_add(wait), &sized(cost), Mode::Peek);
            assert!(then.is_allowed(), "{rule:?} {cost}: {cached:?} {owner:?}");
            let is_exact = !matches!(
                rule.algorithm,
                Algorithm::SlidingWindow(_) | Algorithm::SlidingLog(_)
            );
            if is_exact || cost == 1 {
                let more = wait.as_nanos() - least.as_nanos();
                assert!(more <= 1, "{rule:?} {cost}: {cached:?} {owner:?}");
            }
        }
    }
}

#[cfg(any(debug_assertions, feature = "sabotage"))]
#[test]
fn the_mutant_keeps_an_entry_after_a_refund() {
    use crate::sabotage::{Sabotage, set};
    set(Some(Sabotage::DenialsKeptAfterRefund));
    let cache = cache_with(&request(1, 1), refusal(Some(60_000)), (0, 0));
    cache.forget(request(1, 1).key);
    expect_hit(&cache, 4_999, &request(1, 1));
    set(None);
}
