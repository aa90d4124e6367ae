//! The engine's decisions on single checks.

mod alternatives;

use std::assert_matches;

use tollgate_limit::{
    AlgorithmSpec, Amount, CheckError, ConditionSpec, Cost, CostSpec, HashKey, Limit, LimitSpec,
    Nanos, Policies, SetAsideSpec, TierNumber, TierTable,
};

use super::{Engine, Outcome};
use crate::backtest::plan::{PlanError, Plans};

fn spec(name: &str, key: &str, limit: u64) -> LimitSpec {
    let algorithm = AlgorithmSpec::FixedWindow {
        window: Nanos::from_millis(60_000),
    };
    let mut spec = LimitSpec::new(name, Amount::Fixed(limit), algorithm);
    spec.matches = vec![vec![ConditionSpec::new("method", ["GET"])]];
    spec.key = vec![key.to_owned()];
    spec
}

fn engine(limits: impl IntoIterator<Item = (&'static str, LimitSpec)>) -> (Engine, Plans) {
    let mut policies = Policies::new();
    for (policy, spec) in limits {
        let limit = Limit::new(policy, spec, &HashKey::new([0; 16])).unwrap();
        policies.add(policy, limit).unwrap();
    }
    let plans = Plans::new(&policies, None).unwrap();
    (Engine::new(policies), plans)
}

/// The index of each limit that applied, and whether it admitted the request.
fn decisions(outcomes: &[Outcome]) -> Vec<(usize, bool)> {
    outcomes
        .iter()
        .map(|it| (it.limit, it.is_admitted))
        .collect()
}

#[test]
fn a_check_is_all_or_nothing_and_names_its_limits() {
    let limits = [
        ("p", spec("wide", "user", 3)),
        ("p", spec("narrow", "ip", 1)),
    ];
    let (engine, plans) = engine(limits);
    assert_eq!(plans.field_names(), ["method", "user", "ip"]);
    let check = |user: &str, ip: &str| {
        let mut outcomes = Vec::new();
        let values = ["GET", user, ip];
        let request = (&values[..], Cost::ONE);
        engine
            .check(&plans.plans[0], Nanos::ZERO, request, &mut outcomes)
            .unwrap();
        decisions(&outcomes)
    };
    assert_eq!(check("u", "a"), [(0, true), (1, true)]);
    for _ in 0..5 {
        assert_eq!(
            check("u", "a"),
            [(0, true), (1, false)],
            "wide is not charged"
        );
    }
    assert_eq!(
        check("u", ""),
        [(0, true)],
        "without an ip narrow does not apply"
    );
    assert_eq!(check("u", "b"), [(0, true), (1, true)]);
    assert_eq!(check("u", "c"), [(0, false), (1, true)]);
    assert_eq!(
        check("", "c"),
        [(1, true)],
        "the number is that of the limit"
    );
}

#[test]
fn an_unmatched_limit_is_skipped_and_a_missing_attribute_is_an_error() {
    let mut required = spec("r", "ip", 1);
    required.required = true;
    let (engine, plans) = engine([("p", required)]);
    let mut outcomes = Vec::new();
    let mut check = |values: [&str; 2]| {
        engine
            .check(
                &plans.plans[0],
                Nanos::ZERO,
                (&values, Cost::ONE),
                &mut outcomes,
            )
            .map(drop)
    };
    assert_eq!(check(["PUT", "a"]), Ok(()));
    assert_matches!(check(["GET", ""]), Err(CheckError::Required { .. }));
    assert_eq!(check(["GET", "a"]), Ok(()));
    assert_eq!(decisions(&outcomes), [(0, true)]);
}

#[test]
fn a_shadow_limit_is_reported_and_refuses_nothing() {
    let mut shadow = spec("s", "ip", 1);
    shadow.shadow = true;
    let (engine, plans) = engine([("p", shadow), ("p", spec("l", "ip", 3))]);
    let mut outcomes = Vec::new();
    for _ in 0..3 {
        let request = (&["GET", "x"][..], Cost::ONE);
        engine
            .check(&plans.plans[0], Nanos::ZERO, request, &mut outcomes)
            .unwrap();
    }
    let all = [
        (0, true),
        (1, true),
        (0, false),
        (1, true),
        (0, false),
        (1, true),
    ];
    assert_eq!(decisions(&outcomes), all);
    assert!(outcomes.iter().all(|it| !it.refuses));
}

#[test]
fn a_plan_includes_every_attribute_that_a_limit_uses() {
    let mut wide = spec("w", "ip", 1);
    wide.limit = Amount::Tiered(TierTable {
        attribute: "plan".to_owned(),
        values: vec![("pro".to_owned(), TierNumber::Units(5))],
        default: TierNumber::Units(2),
    });
    wide.cost = CostSpec::Terms("tokens".to_owned());
    wide.set_aside = Some(SetAsideSpec {
        attribute: "priority".to_owned(),
        values: vec!["high".to_owned()],
        share: 0.5,
    });
    let (engine, plans) = engine([("p", wide)]);
    let mut wanted = plans.field_names();
    wanted.sort_unstable();
    assert_eq!(wanted, ["ip", "method", "plan", "priority", "tokens"]);
    let check = |plan: &str, priority: &str| {
        let value = |name: &String| match name.as_str() {
            "method" => "GET",
            "plan" => plan,
            "priority" => priority,
            "tokens" => "2",
            _ => "x",
        };
        let values: Vec<&str> = plans.field_names().iter().map(value).collect();
        let mut outcomes = Vec::new();
        engine
            .check(
                &plans.plans[0],
                Nanos::ZERO,
                (&values, Cost::ONE),
                &mut outcomes,
            )
            .unwrap();
        (decisions(&outcomes), outcomes[0].cost.units())
    };
    assert_eq!(
        check("free", ""),
        (vec![(0, false)], 2),
        "half of 2 is set aside"
    );
    assert_eq!(check("free", "high"), (vec![(0, true)], 2));
    assert_eq!(check("pro", "high"), (vec![(0, true)], 2));
    assert_eq!(check("free", "high"), (vec![(0, false)], 2));
}

#[test]
fn policies_are_independent() {
    let (engine, plans) = engine([("a", spec("l", "ip", 1)), ("b", spec("l", "ip", 1))]);
    for plan in &plans.plans {
        let mut outcomes = Vec::new();
        let request = (&["GET", "x"][..], Cost::ONE);
        engine
            .check(plan, Nanos::ZERO, request, &mut outcomes)
            .unwrap();
        assert_eq!(decisions(&outcomes), [(0, true)], "{}", plan.policy());
    }
}

#[test]
fn invalid_selections_are_rejected() {
    let mut policies = Policies::new();
    assert_eq!(Plans::new(&policies, None).unwrap_err(), PlanError::NoLimit);
    let limit = Limit::new("p", spec("l", "ip", 1), &HashKey::new([0; 16])).unwrap();
    policies.add("p", limit).unwrap();
    assert!(Plans::new(&policies, Some("p")).is_ok());
    let unknown = PlanError::UnknownPolicy {
        name: "q".to_owned(),
        known: vec!["p".to_owned()],
    };
    assert_eq!(Plans::new(&policies, Some("q")).unwrap_err(), unknown);
    for number in 0..70 {
        let mut many = spec(&format!("l{number}"), "ip", 1);
        many.key = (0..16).map(|key| format!("k{number}-{key}")).collect();
        let limit = Limit::new(&format!("p{number}"), many, &HashKey::new([0; 16])).unwrap();
        policies.add(&format!("p{number}"), limit).unwrap();
    }
    let error = Plans::new(&policies, None).unwrap_err();
    assert_eq!(error, PlanError::TooManyAttributes);
    assert!(Plans::new(&policies, Some("p7")).is_ok());
}
