//! A check of a known key allocates nothing.
//!
//! This test has its own binary, because it counts the allocations of the whole process.

#![allow(clippy::expect_used, reason = "a test may panic")]

use allocation_counter::measure;
use tollgate_limit::{
    Algorithm, Alignment, Ban, CalendarUnit, Change, Concurrency, Cost, CounterRequest,
    FixedWindow, KeyHash, LeakyBucket, Mode, Nanos, Rule, SlidingLog, SlidingWindow, TimeZone,
    TokenBucket, Verdict, Window,
};
use tollgate_store::{Slots, Store, StoreConfig};

const MINUTE: Nanos = Nanos::from_millis(60_000);

fn minute() -> Window {
    Window::new(MINUTE).expect("a window in its bounds")
}

fn sliding(slices: u8) -> Algorithm {
    Algorithm::SlidingWindow(SlidingWindow {
        limit: 5,
        window: minute(),
        slices,
    })
}

/// Every algorithm, some of them twice; those that keep entries have room for all that they admit after
/// the first rounds.
fn algorithms() -> Vec<Algorithm> {
    let (limit, window) = (5, minute());
    let berlin = TimeZone::named("Europe/Berlin").expect("a zone of the data");
    let fixed = |alignment| Algorithm::FixedWindow(FixedWindow::new(limit, alignment));
    vec![
        sliding(10),
        sliding(1),
        sliding(60),
        Algorithm::SlidingLog(SlidingLog { limit, window }),
        fixed(Alignment::Epoch(window)),
        fixed(Alignment::Calendar(CalendarUnit::Hour, berlin)),
        fixed(Alignment::Calendar(CalendarUnit::Month, berlin)),
        Algorithm::TokenBucket(TokenBucket::new(limit, window, 3)),
        Algorithm::LeakyBucket(LeakyBucket::new(limit, window, 3)),
        Algorithm::Concurrency(Concurrency { limit, ttl: window }),
    ]
}

fn request(number: u64, rule: Rule) -> CounterRequest {
    let spread = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    CounterRequest {
        key: KeyHash::from_halves(spread, spread.rotate_left(32)),
        rule,
        cost: Cost::ONE,
    }
}

/// Admitted, refused, peeked at, given back, alone and by fours, over three windows.
fn check_all(store: &Store, from: Nanos, requests: &[CounterRequest], verdicts: &mut Vec<Verdict>) {
    for second in 0..180 {
        let now = from.saturating_add(Nanos::from_millis(second * 1000));
        verdicts.clear();
        for request in requests {
            let verdict = store.decide(now, request, Mode::Consume);
            let slice = verdict.charged_slice;
            if second % 7 == 0 && verdict.is_allowed() {
                store.adjust(
                    now,
                    request,
                    Change::Rollback {
                        slice,
                        age: Nanos::MAX,
                    },
                );
                store.adjust(now, request, Change::Refund);
            }
            verdicts.push(verdict);
            verdicts.push(store.decide(now, request, Mode::Peek));
        }
        for four in requests.chunks(4) {
            store.decide_group(now, four, &[], Mode::Consume, Slots::Any, verdicts);
        }
    }
}

#[test]
fn a_known_key_allocates_nothing() {
    let store = Store::new(&StoreConfig::default());
    let ban = Ban {
        length: Nanos::from_millis(3_600_000),
        escalation: 1000,
        longest: Nanos::from_millis(3_600_000),
    };
    let banned = Rule {
        ban: Some(ban),
        ..Rule::new(sliding(10))
    };
    let mut requests: Vec<CounterRequest> = (1..)
        .zip(algorithms())
        .map(|(number, algorithm)| request(number, algorithm.into()))
        .collect();
    requests.extend([request(1, sliding(10).into()), request(99, banned)]);
    let mut verdicts = Vec::with_capacity(1000);
    let start = Nanos::from_millis(10_000_000);
    for _ in 0..5 {
        store.adjust(start, &request(99, banned), Change::Failure);
    }
    let first = measure(|| check_all(&store, start, &requests, &mut verdicts));
    assert!(
        first.count_total > 0,
        "a new key does allocate, and it is seen"
    );
    for round in 1..6 {
        let from = start.saturating_add(Nanos::from_millis(round * 181_000));
        let again = measure(|| check_all(&store, from, &requests, &mut verdicts));
        assert_eq!(again.count_total, 0, "round {round}");
    }
    assert!(verdicts.iter().any(|verdict| !verdict.is_allowed()));
}
