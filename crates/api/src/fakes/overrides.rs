//! The overrides of the fake operator.

use std::sync::Arc;

use bytes::BytesMut;
use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Ban, Enforcement, HashKey, Limit, LimitCheck, LimitSpec,
    Nanos, NodeId, Override, OverrideError, OverrideIndex, OverrideSpec, Policies, Rule,
};

use crate::http::write_limit_members;

const HASH_KEY: HashKey = HashKey::new([3; 16]);

/// The policy `default`, with the limit `per-user`.
fn policies() -> Arc<Policies> {
    let window = Nanos::from_millis(60_000);
    let algorithm = AlgorithmSpec::FixedWindow { window };
    let spec = LimitSpec {
        key: vec!["user".to_owned()],
        ..LimitSpec::new("per-user", Amount::Fixed(10), algorithm)
    };
    let (mut policies, limit) = (Policies::new(), Limit::new("default", spec, &HASH_KEY));
    policies.add("default", limit.unwrap()).unwrap();
    Arc::new(policies)
}

pub(super) fn index() -> OverrideIndex {
    OverrideIndex::new(policies(), HASH_KEY).unwrap()
}

pub(super) fn compile(specs: Vec<OverrideSpec>) -> Result<Vec<Arc<Override>>, OverrideError> {
    Ok(index()
        .compile(specs, 0)?
        .into_iter()
        .map(Arc::new)
        .collect())
}

pub(super) fn block(user: &str) -> OverrideSpec {
    OverrideSpec::block().with_attributes(&[("user", user)])
}

/// An element of a response's `limits` with every optional member: a block, whose rule also bans in shadow mode.
pub(crate) fn blocked_limit_state() -> serde_json::Value {
    let (policies, mut attributes) = (policies(), Attributes::new());
    let mut index = OverrideIndex::new(Arc::clone(&policies), HASH_KEY).unwrap();
    index.insert(&compile(vec![block("a")]).unwrap()[0]);
    attributes.insert("user", "a").unwrap();
    let policy = ("default", policies.policy("default").unwrap());
    let block = index
        .block_check(policy, &attributes, 0, &NodeId::new("n1").unwrap())
        .unwrap();
    let decision = LimitCheck {
        rule: Rule {
            enforcement: Enforcement::Shadow,
            ban: Some(Ban {
                length: Nanos::MAX,
                escalation: 1_000,
                longest: Nanos::MAX,
            }),
            ..block.rule
        },
        ..block
    };
    let mut json = BytesMut::from("{");
    write_limit_members(&mut json, &decision);
    json.extend_from_slice(b"}");
    serde_json::from_slice(&json).unwrap()
}
