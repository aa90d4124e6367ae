//! An [`OverrideStore`] that validates overrides and stores none. It always lists three blocks.

use std::{
    future::ready,
    sync::{Arc, OnceLock},
};

use bytes::BytesMut;
use futures_util::future::BoxFuture;
use tollgate_limit::{
    AlgorithmSpec, Amount, Attributes, Ban, Enforcement, HashKey, Limit, LimitCheck, LimitSpec,
    Nanos, NodeId, Override, OverrideError, OverrideId, OverrideIndex, OverrideSpec, Policies,
    Rule, SpecError,
};

use crate::{OverrideMetrics, OverrideStore, http::write_limit_members};

const HASH_KEY: HashKey = HashKey::new([3; 16]);

#[derive(Debug, Default)]
pub(crate) struct FakeOverrides {
    pub(crate) reach_warning: OnceLock<&'static str>,
}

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

fn compile(specs: Vec<OverrideSpec>) -> Result<Vec<Arc<Override>>, OverrideError> {
    let index = OverrideIndex::new(policies(), HASH_KEY).unwrap();
    Ok(index.compile(specs, 0)?.into_iter().map(Arc::new).collect())
}

fn block(user: &str) -> OverrideSpec {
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

impl OverrideStore for FakeOverrides {
    fn set(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<Arc<Override>>, OverrideError>> {
        Box::pin(ready(compile(specs)))
    }

    fn remove(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>> {
        let is_listed = self.list(None, 3).unwrap().iter().any(|it| it.id == id);
        Box::pin(ready(
            is_listed.then_some(()).ok_or(OverrideError::UnknownId),
        ))
    }

    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>> {
        Box::pin(ready(Ok(())))
    }

    fn list(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError> {
        let mut all = compile(["a", "b", "c"].map(block).into())?;
        all.sort_by_key(|it| it.id);
        all.retain(|it| Some(it.id) > after);
        all.truncate(count);
        Ok(all)
    }

    fn why_inactive(&self, _value: &Override) -> Option<SpecError> {
        None
    }

    fn warnings(&self, value: &Override) -> Vec<String> {
        let index = OverrideIndex::new(policies(), HASH_KEY).unwrap();
        index.warnings(value)
    }

    fn reach_warning(&self) -> Option<&'static str> {
        self.reach_warning.get().copied()
    }

    fn override_metrics(&self) -> OverrideMetrics {
        OverrideMetrics::default()
    }
}
