//! Compiling specs: the fields that errors name, and the defaults. Every spec is either rejected or can decide checks.

use proptest::{prelude::*, test_runner::TestRunner};

use super::{HASH_KEY, attributes, limit, spec};
use crate::{
    calendar::CalendarUnit,
    policy::{
        Limit,
        spec::{
            AlgorithmSpec, Amount, BanSpec, CostSpec, Counted, LimitSpec, SetAsideSpec, TierNumber,
            TierTable,
        },
    },
    rule::Algorithm,
    store::{Ask, Change, Store, StoreConfig},
    units::{Cost, MAX_UNITS, Nanos},
    verdict::Mode,
};

/// Asserts that `change` makes a valid spec invalid, and that the error names `field`.
#[track_caller]
fn refused(field: &str, change: impl FnOnce(&mut LimitSpec)) {
    let mut spec = spec("n", &["user"]);
    change(&mut spec);
    let error = Limit::new("api", spec.clone(), &HASH_KEY).expect_err(field);
    assert_eq!(error.field, field, "{spec:?}");
    assert!(!error.wrong.is_empty() && !error.right.is_empty());
}

fn ban(spec: &mut LimitSpec, length: u64, escalate: f64, longest: Option<u64>) {
    spec.count = Counted::Failures;
    spec.ban = Some(BanSpec {
        length: Nanos::from_millis(length),
        escalate,
        longest: longest.map(Nanos::from_millis),
        after: None,
        within: None,
    });
}

fn set_aside(spec: &mut LimitSpec, attribute: &str, values: usize, share: f64) {
    spec.set_aside = Some(SetAsideSpec {
        attribute: attribute.to_owned(),
        values: (0..values).map(|value| value.to_string()).collect(),
        share,
    });
}

fn tiers(spec: &mut LimitSpec, attribute: &str, values: &[(&str, u64)]) {
    let tier = |&(value, units): &(&str, u64)| (value.to_owned(), TierNumber::Units(units));
    spec.limit = Amount::Tiered(TierTable {
        attribute: attribute.to_owned(),
        values: values.iter().map(tier).collect(),
        default: TierNumber::Units(1),
    });
}

#[test]
fn an_invalid_option_names_the_field() {
    refused("ban", |it| {
        ban(it, 1000, 1.0, None);
        it.count = Counted::Requests;
    });
    refused("ban.for", |it| ban(it, 0, 1.0, None));
    for longest in [999, u64::MAX] {
        refused("ban.max", |it| ban(it, 1000, 1.0, Some(longest)));
    }
    for escalate in [0.99, 1000.1, f64::NAN] {
        refused("ban.escalate", |it| ban(it, 1000, escalate, None));
    }
    refused("set_aside.by", |it| set_aside(it, "", 1, 0.5));
    for values in [0, 1025] {
        refused("set_aside.values", |it| set_aside(it, "a", values, 0.5));
    }
    for share in [0.0, 1.1, f64::NAN] {
        refused("set_aside.share", |it| set_aside(it, "a", 1, share));
    }
    refused("limit.by", |it| tiers(it, "", &[]));
    let twice = [("a", 1), ("b", 2), ("a", 3)];
    refused("limit.values", |it| tiers(it, "plan", &twice));
    let too_large = [("a", 1), ("b", MAX_UNITS + 1)];
    refused("limit.values.b", |it| tiers(it, "plan", &too_large));
    refused("cost", |it| it.cost = CostSpec::Terms(String::new()));
    for prefix in [0, 129] {
        refused("ipv6_prefix", |it| it.ipv6_prefix = prefix);
    }
}

#[test]
fn an_invalid_algorithm_names_the_field() {
    use AlgorithmSpec::{CalendarWindow, Concurrency, LeakyBucket, SlidingLog, TokenBucket};
    let window = Nanos::from_millis(1000);
    let (burst, queue) = (Some(Amount::Fixed(0)), Some(MAX_UNITS));
    let (unit, time_zone) = (CalendarUnit::Day, Some("Europe/Atlantis".to_owned()));
    for (field, algorithm) in [
        ("burst", TokenBucket { window, burst }),
        ("queue", LeakyBucket { window, queue }),
        ("ttl", Concurrency { ttl: Nanos::ZERO }),
        ("time_zone", CalendarWindow { unit, time_zone }),
    ] {
        refused(field, |it| it.algorithm = algorithm);
    }
    for algorithm in [SlidingLog { window }, Concurrency { ttl: window }] {
        refused("limit", |it| {
            it.algorithm = algorithm;
            it.limit = Amount::Fixed(10_001);
        });
    }
    refused("count", |it| {
        it.algorithm = Concurrency { ttl: window };
        it.count = Counted::Failures;
    });
    refused("window", |it| {
        it.limit = Amount::Unlimited;
        it.algorithm = SlidingLog {
            window: Nanos::ZERO,
        };
    });
}

#[test]
fn omitted_parameters_get_their_defaults() {
    let window = Nanos::from_millis(1000);
    let of = |algorithm| {
        let spec = LimitSpec::new("n", Amount::Fixed(7), algorithm);
        *limit(spec).representative_rule().expect("it is limited")
    };
    let token = of(AlgorithmSpec::TokenBucket {
        window,
        burst: None,
    });
    let leaky = of(AlgorithmSpec::LeakyBucket {
        window,
        queue: None,
    });
    assert_eq!((token.capacity(), leaky.capacity()), (7, 7));
    let mut spec = spec("n", &[]);
    ban(&mut spec, 1000, 2.5, None);
    let ban_of = |spec: &LimitSpec| limit(spec.clone()).representative_rule()?.ban;
    let compiled = ban_of(&spec).expect("as it says");
    let day = Nanos::from_millis(24 * 3_600_000);
    assert_eq!((compiled.escalation, compiled.longest), (2500, day));
    ban(&mut spec, 48 * 3_600_000, 1.0, None);
    let longest = ban_of(&spec).map(|it| it.longest);
    assert_eq!(longest, Some(Nanos::from_millis(48 * 3_600_000)));
    let blocked = AlgorithmSpec::TokenBucket {
        window,
        burst: Some(Amount::Fixed(5)),
    };
    let blocked = limit(LimitSpec::new("n", Amount::Fixed(0), blocked));
    let rule = blocked.representative_rule().expect("it is limited");
    assert!(matches!(rule.algorithm, Algorithm::TokenBucket(_)));
    assert_eq!(rule.capacity(), 0, "a block has no burst");
}

fn numbers() -> impl Strategy<Value = u64> {
    prop_oneof![
        4 => 0_u64..100,
        2 => 0..=MAX_UNITS,
        1 => any::<u64>(),
        1 => Just(MAX_UNITS),
    ]
}

fn spans() -> impl Strategy<Value = Nanos> {
    let seconds = (1_u64..100_000).prop_map(|seconds| seconds * 1_000_000_000);
    let span = prop_oneof![6 => seconds, 1 => any::<u64>(), 1 => Just(0)];
    span.prop_map(Nanos::new)
}

fn factors() -> impl Strategy<Value = f64> {
    prop_oneof![4 => 0.0..2.0, 1 => 1.0..1000.0, 1 => any::<f64>(), 1 => Just(f64::NAN)]
}

fn algorithms() -> impl Strategy<Value = AlgorithmSpec> {
    let zone = prop::option::of(prop_oneof![
        Just("Europe/Berlin".to_owned()),
        Just("utc".to_owned()),
        "[a-z]{0,4}",
    ]);
    let slices = prop_oneof![5 => 0_u64..62, 1 => any::<u64>()];
    prop_oneof![
        (spans(), slices, any::<bool>()).prop_map(|(window, slices, hard)| {
            AlgorithmSpec::SlidingWindow {
                window,
                slices,
                hard,
            }
        }),
        spans().prop_map(|window| AlgorithmSpec::SlidingLog { window }),
        spans().prop_map(|window| AlgorithmSpec::FixedWindow { window }),
        (0_usize..5, zone).prop_map(|(unit, time_zone)| AlgorithmSpec::CalendarWindow {
            unit: CalendarUnit::ALL[unit],
            time_zone,
        }),
        (spans(), prop::option::of(numbers().prop_map(Amount::Fixed)))
            .prop_map(|(window, burst)| AlgorithmSpec::TokenBucket { window, burst }),
        (spans(), prop::option::of(numbers()))
            .prop_map(|(window, queue)| AlgorithmSpec::LeakyBucket { window, queue }),
        spans().prop_map(|ttl| AlgorithmSpec::Concurrency { ttl }),
    ]
}

fn limits() -> impl Strategy<Value = Amount> {
    let tier =
        prop_oneof![5 => numbers().prop_map(TierNumber::Units), 1 => Just(TierNumber::Unlimited)];
    let values = prop::collection::vec(("[a-c]", tier.clone()), 0..3);
    prop_oneof![
        6 => numbers().prop_map(Amount::Fixed),
        2 => (values, tier).prop_map(|(values, default)| Amount::Tiered(TierTable {
            attribute: "plan".to_owned(),
            values,
            default,
        })),
        1 => Just(Amount::Unlimited),
    ]
}

fn specs() -> impl Strategy<Value = LimitSpec> {
    let ban = (spans(), factors(), prop::option::of(spans()));
    let ban = prop::option::weighted(0.3, ban);
    let share = prop::option::weighted(0.3, factors());
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    (limits(), algorithms(), ban, share, flags, 0_u8..140).prop_map(
        |(limit, algorithm, ban, share, (shadow, by_attribute, fails), prefix)| LimitSpec {
            key: vec!["ip".to_owned()],
            ipv6_prefix: prefix,
            cost: if by_attribute {
                CostSpec::Terms("tokens".to_owned())
            } else {
                CostSpec::Request
            },
            count: if fails {
                Counted::Failures
            } else {
                Counted::Requests
            },
            ban: ban.map(|(length, escalate, longest)| BanSpec {
                length,
                escalate,
                longest,
                after: None,
                within: None,
            }),
            set_aside: share.map(|share| SetAsideSpec {
                attribute: "plan".to_owned(),
                values: vec!["a".to_owned()],
                share,
            }),
            shadow,
            ..LimitSpec::new("n", limit, algorithm)
        },
    )
}

#[test]
fn any_spec_is_refused_or_decides() {
    let store = Store::new(&StoreConfig::default());
    let config = ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(20_000)
    };
    let cases = (specs(), "[a-d]", 0_u64..200, 0_u64..1_000_000_000_000);
    let result = TestRunner::new(config).run(&cases, |(spec, plan, cost, now)| {
        let compiled = Limit::new("api", spec, &HASH_KEY);
        let limit = match compiled {
            Ok(limit) => limit,
            Err(error) => {
                prop_assert!(!error.field.is_empty() && !error.right.is_empty());
                return Ok(());
            }
        };
        let tokens = cost.to_string();
        let attributes = attributes(&[("ip", "::1"), ("plan", &plan), ("tokens", &tokens)]);
        let cost = Cost::new(cost).expect("small");
        let applied = limit.apply(&attributes, cost).expect("no fault");
        let Some(applied) = applied else {
            return Ok(());
        };
        let rule = applied.rule;
        prop_assert!(rule.set_aside <= rule.capacity() && rule.capacity() <= MAX_UNITS);
        let ask = Ask {
            key: applied.key,
            rule,
            cost: applied.cost,
        };
        let now = Nanos::new(now);
        for change in [Change::Failure, Change::Charge, Change::Refund] {
            let verdict = store.decide(now, &ask, Mode::Consume);
            prop_assert!(verdict.remaining <= rule.open_capacity());
            store.adjust(now, &ask, change);
        }
        store.remove(ask.key);
        Ok(())
    });
    if let Err(error) = result {
        panic!("{error}");
    }
}
