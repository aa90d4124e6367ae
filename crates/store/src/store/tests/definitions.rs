//! Compares every algorithm with its definition: a cost that fits is admitted (P9), and a refusal
//! reports the exact wait (P5).

use std::cell::Cell;

use proptest::{prelude::*, test_runner::TestRunner};
use tollgate_limit::{Ban, CalendarUnit, TimeZone, epoch_window_at, window_at};

use super::*;

/// A reference implementation that recomputes the usage from a list of all charges.
#[derive(Clone, Debug, Default)]
struct Reference {
    charges: Vec<(u64, u64)>,
}

impl Reference {
    fn charge(&mut self, now: Nanos, units: u64) {
        self.charges.push((now.as_nanos(), units));
    }

    /// The units used, rounded up. `now` must not precede the last charge.
    fn used(&self, algorithm: &Algorithm, now: Nanos, unix_origin: Nanos) -> u128 {
        let instant = now.as_nanos();
        match algorithm {
            Algorithm::SlidingWindow(rule) => self.sliding_window(rule, instant),
            Algorithm::SlidingLog(rule) => self.since(instant, rule.window.span()),
            Algorithm::Concurrency(rule) => self.since(instant, rule.ttl.span()),
            Algorithm::FixedWindow(rule) => {
                let start = |instant: u64| {
                    let unix = unix_origin.saturating_add(Nanos::new(instant));
                    match rule.alignment {
                        Alignment::Epoch(window) => epoch_window_at(window, unix).0,
                        Alignment::Calendar(unit, zone) => window_at(unit, zone, unix).0,
                    }
                };
                self.sum(|then| start(then) == start(instant))
            }
            Algorithm::TokenBucket(rule) => self.bucket(rule.limit, rule.window.span(), instant),
            Algorithm::LeakyBucket(rule) => self.bucket(rule.limit, rule.window.span(), instant),
        }
    }

    fn sum(&self, counts: impl Fn(u64) -> bool) -> u128 {
        let counted = self.charges.iter().filter(|(then, _)| counts(*then));
        counted.map(|(_, units)| u128::from(*units)).sum()
    }

    fn since(&self, now: u64, span: Nanos) -> u128 {
        self.sum(|then| now - then < span.as_nanos())
    }

    /// The classic estimate from two counters.
    fn sliding_window(&self, rule: &SlidingWindow, now: u64) -> u128 {
        let width = rule.window.span().as_nanos();
        let age = |then: u64| now / width - then / width;
        let inside = u128::from(width - now % width);
        let previous = (self.sum(|then| age(then) == 1) * inside).div_ceil(width.into());
        self.sum(|then| age(then) == 0) + previous
    }

    /// The level is scaled by the window's nanoseconds, so each nanosecond drains `limit`.
    fn bucket(&self, limit: u64, window: Nanos, now: u64) -> u128 {
        let window = u128::from(window.as_nanos());
        let (mut level, mut at) = (0_u128, 0_u64);
        for (then, units) in self.charges.iter().copied().chain([(now, 0)]) {
            level = level.saturating_sub(u128::from(limit) * u128::from(then - at));
            level += u128::from(units) * window;
            at = then;
        }
        level.div_ceil(window)
    }
}

/// Any algorithm, with a small limit and a window of about a second.
pub(super) fn small_algorithm() -> impl Strategy<Value = Algorithm> {
    let numbers = (1_u64..25, 900_u64..1100, 1_u8..=60, 0_u64..30);
    (0_u8..8, numbers).prop_map(|(kind, (limit, milliseconds, slices, more))| {
        let window = window(milliseconds);
        let sliding = |slices| {
            Algorithm::SlidingWindow(SlidingWindow {
                limit,
                window,
                slices,
            })
        };
        let fixed = |alignment| Algorithm::FixedWindow(FixedWindow::new(limit, alignment));
        match kind {
            0 => sliding(1),
            1 => sliding(slices.max(2)),
            2 => Algorithm::SlidingLog(SlidingLog { limit, window }),
            3 => fixed(Alignment::Epoch(window)),
            4 => {
                let unit = CalendarUnit::ALL[usize::from(slices) % 2];
                fixed(Alignment::Calendar(unit, TimeZone::utc()))
            }
            5 => Algorithm::TokenBucket(TokenBucket::new(limit, window, 1 + more)),
            6 => Algorithm::LeakyBucket(LeakyBucket::new(limit, window, more)),
            _ => Algorithm::Concurrency(Concurrency { limit, ttl: window }),
        }
    })
}

/// A step of the clock and a cost.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    step: Nanos,
    cost: u64,
    fails: bool,
}

fn arrivals() -> impl Strategy<Value = Vec<Arrival>> {
    let step = prop_oneof![
        4 => Just(0),
        6 => 0_u64..100_000_000,
        2 => 0_u64..3_000_000_000,
        1 => (0_u64..20).prop_map(|seconds| seconds * 500_000_000),
        1 => 0_u64..5_000_000_000_000,
    ];
    let cost = prop_oneof![3 => Just(1_u64), 2 => 1_u64..12];
    let arrival = (step, cost, any::<bool>());
    let arrival = arrival.prop_map(|(step, cost, fails)| Arrival {
        step: Nanos::new(step),
        cost,
        fails,
    });
    prop::collection::vec(arrival, 1..60)
}

/// Any small algorithm, with or without a set-aside share and a ban.
fn rules() -> impl Strategy<Value = Rule> {
    let terms = (any::<prop::sample::Index>(), any::<bool>(), any::<bool>());
    (small_algorithm(), terms).prop_map(|(algorithm, (share, sets_aside, bans))| {
        let capacity = usize::try_from(algorithm.capacity()).expect("small");
        let ban = Ban {
            length: Nanos::from_millis(700),
            escalation: 1500,
            longest: Nanos::from_millis(3000),
        };
        let is_concurrency = matches!(algorithm, Algorithm::Concurrency(_));
        Rule {
            set_aside: if sets_aside {
                share.index(capacity) as u64
            } else {
                0
            },
            ban: (bans && !is_concurrency).then_some(ban),
            ..Rule::new(algorithm)
        }
    })
}

/// Runs each generated case under its own key in a shared store.
fn for_each_case<T: std::fmt::Debug>(
    cases: u32,
    strategy: &impl Strategy<Value = T>,
    run: impl Fn(&Store, KeyHash, T) -> Result<(), TestCaseError>,
) {
    let store = store(64 * MEBIBYTE);
    let number = Cell::new(0_u64);
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(cases)
    };
    let result = TestRunner::new(config).run(strategy, |value| {
        number.set(number.get() + 1);
        let key = key(number.get());
        let result = run(&store, key, value);
        store.remove(key);
        result
    });
    if let Err(error) = result {
        panic!("{error}");
    }
    assert_eq!(store.stats().evicted + store.stats().evicted_at_limit, 0);
}

/// Asserts that a retry is admitted after exactly the reported wait, and no earlier.
fn check_wait(
    store: &Store,
    now: Nanos,
    request: &CounterRequest,
    refused: &Verdict,
) -> Result<(), TestCaseError> {
    let Some(wait) = refused.retry_after else {
        prop_assert!(request.cost.units() > request.rule.open_capacity());
        return Ok(());
    };
    prop_assert!(wait > Nanos::ZERO);
    let admits = |after: Nanos| {
        let then = now.saturating_add(after);
        store.decide(then, request, Mode::Peek).is_allowed()
    };
    prop_assert!(admits(wait), "after {wait:?}");
    prop_assert!(!admits(wait.saturating_sub(Nanos::new(1))));
    let rounded = Nanos::from_millis(wait.ceil_millis());
    prop_assert!(admits(rounded), "after the wait in whole milliseconds");
    prop_assert!(!admits(rounded.saturating_sub(Nanos::from_millis(1))));
    Ok(())
}

#[test]
fn a_retry_is_admitted_exactly_after_the_reported_wait() {
    for_each_case(
        10_000,
        &(rules(), arrivals()),
        |store, key, (rule, arrivals)| {
            let mut now = NOW;
            let mut last = None;
            for Arrival { step, cost, fails } in arrivals {
                now = now.saturating_add(step);
                let cost = Cost::new(cost).expect("small");
                let request = CounterRequest { key, rule, cost };
                let verdict = store.decide(now, &request, Mode::Consume);
                if verdict.is_allowed() {
                    if fails && rule.ban.is_some() {
                        store.adjust(now, &request, Change::Failure);
                    }
                    continue;
                }
                check_wait(store, now, &request, &verdict)?;
                last = Some((request, verdict));
            }
            // The same holds for a check that consumes.
            if let Some((request, _)) = last {
                let again = store.decide(now, &request, Mode::Consume);
                if let (false, Some(wait)) = (again.is_allowed(), again.retry_after) {
                    let then = now.saturating_add(wait);
                    prop_assert!(store.decide(then, &request, Mode::Consume).is_allowed());
                }
            }
            Ok(())
        },
    );
}

/// P9: every field of a verdict matches the reference implementation. A window with hints has bounds instead, which its
/// own tests check.
#[test]
fn verdicts_match_the_reference() {
    let has_reference =
        |rule: &Rule| !matches!(rule.algorithm, Algorithm::SlidingWindow(it) if !it.is_classic());
    for_each_case(
        10_000,
        &(
            rules().prop_filter("has a reference", has_reference),
            arrivals(),
        ),
        |store, key, (rule, arrivals)| {
            let rule = Rule { ban: None, ..rule };
            let mut reference = Reference::default();
            let mut now = NOW;
            for Arrival { step, cost, .. } in arrivals {
                now = now.saturating_add(step);
                let before = reference.used(&rule.algorithm, now, Nanos::ZERO);
                let fits = before + u128::from(cost) <= u128::from(rule.open_capacity());
                let request = CounterRequest {
                    key,
                    rule,
                    cost: Cost::new(cost).expect("small"),
                };
                let peek = store.decide(now, &request, Mode::Peek);
                prop_assert_eq!((peek.is_allowed(), u128::from(peek.used)), (fits, before));
                let verdict = store.decide(now, &request, Mode::Consume);
                prop_assert_eq!(verdict.is_allowed(), fits);
                if fits {
                    reference.charge(now, cost);
                }
                let used = reference.used(&rule.algorithm, now, Nanos::ZERO);
                prop_assert_eq!(u128::from(verdict.used), used);
                prop_assert_eq!(
                    verdict.remaining,
                    rule.open_capacity().saturating_sub(verdict.used)
                );
                prop_assert_eq!(verdict.outcome, expected(&rule, cost, fits));
                check_wait_times(&reference, &rule, now, &verdict)?;
            }
            Ok(())
        },
    );
}

fn expected(rule: &Rule, cost: u64, fits: bool) -> Outcome {
    if fits {
        return Outcome::Allow;
    }
    Outcome::Refuse(if cost > rule.capacity() {
        Reason::CostExceedsLimit
    } else if rule.set_aside > 0 {
        Reason::SetAside
    } else if matches!(rule.algorithm, Algorithm::LeakyBucket(_)) {
        Reason::QueueFull
    } else {
        Reason::LimitExceeded
    })
}

fn check_wait_times(
    reference: &Reference,
    rule: &Rule,
    now: Nanos,
    verdict: &Verdict,
) -> Result<(), TestCaseError> {
    let used = |after: Nanos| {
        let then = now.saturating_add(after);
        reference.used(&rule.algorithm, then, Nanos::ZERO)
    };
    let (more, reset) = (verdict.more_after, verdict.reset_after);
    prop_assert_eq!(used(reset), 0);
    if verdict.used == 0 {
        prop_assert_eq!((more, reset), (Nanos::ZERO, Nanos::ZERO));
        return Ok(());
    }
    let free = |after: Nanos| u128::from(rule.open_capacity()).saturating_sub(used(after));
    let just_before = |after: Nanos| after.saturating_sub(Nanos::new(1));
    prop_assert!(used(just_before(reset)) > 0);
    if rule.open_capacity() > 0 {
        prop_assert!(free(more) > u128::from(verdict.remaining));
        prop_assert_eq!(free(just_before(more)), u128::from(verdict.remaining));
    }
    Ok(())
}
