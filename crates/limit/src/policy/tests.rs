//! Tests of policies: which limits apply to a check.

mod applying;
mod readings;
mod specs;

use super::{Limit, MAX_LIMITS_PER_POLICY, Policies, Policy, PolicyError};
use crate::{
    LimitCheck,
    key::HashKey,
    policy::{
        Call, CheckError,
        spec::{AlgorithmSpec, Amount, ConditionSpec, LimitSpec},
    },
    request::Attributes,
    units::{Cost, Nanos},
};

pub(crate) const HASH_KEY: HashKey = HashKey::new([7; 16]);

pub(crate) fn spec(name: &str, key: &[&str]) -> LimitSpec {
    let algorithm = AlgorithmSpec::SlidingWindow {
        window: Nanos::from_millis(60_000),
        slices: 10,
    };
    LimitSpec {
        key: key.iter().map(|&attribute| attribute.to_owned()).collect(),
        ..LimitSpec::new(name, Amount::Fixed(100), algorithm)
    }
}

pub(super) fn attributes<'a>(pairs: &[(&'a str, &'a str)]) -> Attributes<'a> {
    let mut attributes = Attributes::new();
    for (name, value) in pairs {
        attributes.insert(*name, *value).expect("legal attributes");
    }
    attributes
}

fn limit(spec: LimitSpec) -> Limit {
    Limit::new("api", spec, &HASH_KEY).expect("a valid spec")
}

fn policy(specs: impl IntoIterator<Item = LimitSpec>) -> Policy {
    let mut policies = Policies::new();
    for spec in specs {
        policies.add("api", limit(spec)).expect("room for it");
    }
    assert!(policies.policy("web").is_none());
    assert_eq!(policies.iter().count(), 1);
    policies.policies.remove("api").expect("just made")
}

#[test]
fn the_matching_limits_apply_in_their_order() {
    let mut free = spec("free", &["user"]);
    let plans = ["free".to_owned(), "trial*".to_owned()];
    free.matches = vec![vec![ConditionSpec::new("plan", plans)]];
    let policy = policy([spec("all", &[]), free, spec("per-ip", &["ip"])]);
    let names = |pairs: &[(&str, &str)]| {
        let applied = policy
            .select(&attributes(pairs), Cost::ONE, Call::Check)
            .expect("nothing is required");
        let names = applied
            .iter()
            .map(|applied| applied.limit.name().to_owned());
        names.collect::<Vec<_>>()
    };
    let all = [("plan", "trial-2"), ("user", "7"), ("ip", "::1")];
    assert_eq!(names(&[]), ["all"]);
    assert_eq!(names(&all), ["all", "free", "per-ip"]);
    assert_eq!(names(&[("plan", "pro"), ("user", "7")]), ["all"]);
    assert_eq!(names(&[("plan", "free")]), ["all"], "its key is absent");
    let [_, free, per_ip] = policy.limits() else {
        panic!("three limits");
    };
    assert_eq!((free.tally().skipped(), per_ip.tally().skipped()), (1, 3));
}

#[test]
fn a_required_attribute_must_be_present() {
    let mut per_user = spec("per-user", &["user"]);
    per_user.required = true;
    let error = policy([per_user])
        .select(&attributes(&[("user", "")]), Cost::ONE, Call::Check)
        .expect_err("absent");
    let limit = "per-user".to_owned();
    let attribute = "user".to_owned();
    assert_eq!(error, CheckError::Required { limit, attribute });
}

#[test]
fn a_policy_has_a_bounded_size_and_unique_limit_names() {
    let mut policies = Policies::new();
    for number in 0..MAX_LIMITS_PER_POLICY {
        let added = policies.add("api", limit(spec(&format!("n{number}"), &[])));
        assert_eq!(added, Ok(()));
    }
    let mut add = |policy, name| policies.add(policy, limit(spec(name, &[])));
    assert_eq!(add("api", "n0"), Err(PolicyError::NameTwice));
    assert_eq!(add("api", "more"), Err(PolicyError::TooManyLimits));
    assert_eq!(add("web", "n0"), Ok(()));
}

pub(crate) fn entry() -> crate::NodeId {
    crate::NodeId::new("n1").unwrap()
}

impl Policy {
    /// The limits that apply to a check.
    pub(crate) fn select(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: Call,
    ) -> Result<Vec<LimitCheck>, CheckError> {
        let mut selected = Vec::new();
        let push =
            |limit: &_, selection| selected.push(LimitCheck::new(limit, selection, &entry()));
        self.select_each(attributes, cost, call, push)?;
        Ok(selected)
    }
}
