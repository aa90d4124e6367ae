//! Tests of one limit: what its key depends on, and which specs are refused.

use super::Limit;
use crate::{
    key::KeyHash,
    policy::{
        CheckError,
        spec::{AlgorithmSpec, Amount, LimitSpec, TierNumber, TierTable},
        tests::{HASH_KEY, attributes, spec},
    },
    units::{MAX_UNITS, Nanos},
};

fn key_of(limit: &Limit) -> KeyHash {
    let attributes = attributes(&[("user", "7"), ("ip", "::1"), ("pi", "::1")]);
    let key = limit.key_of(&attributes).expect("no fault");
    key.expect("all attributes are there")
}

fn configured(policy: &str, spec: LimitSpec) -> KeyHash {
    key_of(&Limit::new(policy, spec, &HASH_KEY).expect("a valid spec"))
}

fn inline(name: &str, key: &[&str]) -> Limit {
    Limit::inline(spec(name, key), &HASH_KEY).expect("a valid spec")
}

fn with(change: impl FnOnce(&mut u64, &mut Nanos, &mut u64)) -> LimitSpec {
    let mut spec = spec("per-user", &["user", "ip"]);
    let AlgorithmSpec::SlidingWindow { window, slices } = &mut spec.algorithm else {
        panic!("{spec:?} is no sliding window");
    };
    let mut limit = 100;
    change(&mut limit, window, slices);
    spec.limit = Amount::Fixed(limit);
    spec
}

#[test]
fn a_changed_number_keeps_the_counter_and_a_changed_window_does_not() {
    let known = configured("api", with(|_, _, _| ()));
    assert_eq!(configured("api", with(|limit, _, _| *limit = 5)), known);
    let named = |name, key: &[&str]| configured("api", spec(name, key));
    let longer = with(|_, window, _| *window = Nanos::from_millis(60_001));
    for other in [
        configured("api", longer),
        configured("api", with(|_, _, slices| *slices = 11)),
        configured("web", with(|_, _, _| ())),
        named("per-users", &["user", "ip"]),
        named("per-user", &["ip", "user"]),
        named("per-user", &["user", "pi"]),
        named("per-user", &["user"]),
        named("per-user", &[]),
        key_of(&inline("per-user", &["user", "ip"])),
    ] {
        assert_ne!(other, known);
    }
}

/// An inline limit never shares a counter with a configured one, whatever the policy's name.
#[test]
fn an_inline_limit_has_counters_of_its_own() {
    let inline = inline("login", &["user"]);
    assert_eq!(inline.policy(), "");
    assert_ne!(key_of(&inline), configured("", spec("login", &["user"])));
    let error = inline.key_of(&attributes(&[])).expect_err("absent");
    let attribute = "user".to_owned();
    assert_eq!(error, CheckError::EmptyKey { attribute });
}

#[test]
fn an_invalid_spec_names_its_field() {
    let too_many: Vec<String> = (0..17).map(|number| format!("a{number}")).collect();
    let too_many: Vec<&str> = too_many.iter().map(String::as_str).collect();
    for (field, spec) in [
        ("name", spec("", &[])),
        ("name", spec("per user", &[])),
        ("name", spec(&"n".repeat(65), &[])),
        ("key", spec("n", &["user", "user"])),
        ("key", spec("n", &[""])),
        ("key", spec("n", &too_many)),
        ("limit", with(|limit, _, _| *limit = MAX_UNITS + 1)),
        ("window", with(|_, window, _| *window = Nanos::new(999_999))),
        ("window", with(|_, window, _| *window = Nanos::MAX)),
        ("slices", with(|_, _, slices| *slices = 0)),
        ("slices", with(|_, _, slices| *slices = 61)),
        ("slices", with(|_, _, slices| *slices = 257)),
    ] {
        let error = Limit::new("api", spec.clone(), &HASH_KEY).expect_err("an invalid spec");
        assert_eq!(error.field, field, "{spec:?}");
    }
}

/// A shared counter is clamped to the largest capacity among the limited tiers.
#[test]
fn all_tiers_share_the_largest_capacity_as_ceiling() {
    let number = |number| TierNumber::Units(number);
    let mut spec = spec("tiers", &["user"]);
    spec.algorithm = AlgorithmSpec::TokenBucket {
        window: Nanos::from_millis(60_000),
        burst: None,
    };
    spec.limit = Amount::Tiered(TierTable {
        attribute: "plan".to_owned(),
        values: vec![
            ("pro".to_owned(), number(6000)),
            ("none".to_owned(), number(0)),
            ("root".to_owned(), TierNumber::Unlimited),
        ],
        default: number(60),
    });
    let tiers = crate::policy::tiers::compile_tiers(&spec).expect("a valid spec");
    for (plan, capacity) in [("pro", 6000), ("none", 0), ("free", 60)] {
        let rules = tiers.select(&attributes(&[("plan", plan)]));
        let rules = rules.expect("a limited tier");
        for rule in [rules.full, rules.restricted] {
            assert_eq!(
                (rule.capacity(), rule.algorithm.ceiling()),
                (capacity, 6000),
                "{plan}"
            );
        }
    }
}
