//! `GET /v1/traffic`: what this node is asked for, by limit and by hottest key.

use std::sync::Arc;

use axum::{extract::State, response::Response};
use http::{Request, StatusCode};
use serde::Serialize;

use super::{
    Shared,
    answer::JSON,
    operate::{admit, boxed, respond, to_json},
};
use crate::{
    checker::Checker,
    front_end::ProtocolCount,
    operator::{KeyTraffic, LimitTraffic, Operator, TrafficView},
};

/// Keys that are told.
const MOST_KEYS: usize = 20;

/// `GET /v1/traffic`.
pub(super) async fn traffic<C: Checker, O: Operator>(
    State(shared): State<Arc<Shared<C, O>>>,
    request: Request<axum::body::Body>,
) -> Response {
    let answer = match admit(&shared, &request) {
        Ok(()) => {
            let view = shared.operator.traffic();
            let body = TrafficBody::new(&view, shared.protocols.read());
            respond(StatusCode::OK, JSON, to_json(&body))
        }
        Err(problem) => boxed(problem.into_response()),
    };
    std::future::ready(answer).await
}

#[derive(Serialize)]
struct TrafficBody<'a> {
    #[serde(rename = "self")]
    this: &'a str,
    limits: Vec<LimitBody<'a>>,
    protocols: Vec<ProtocolCount>,
    /// How long the hottest keys were counted.
    counted_ms: u64,
    hottest: Vec<KeyBody<'a>>,
    most_refused: Vec<KeyBody<'a>>,
}

#[derive(Serialize)]
struct LimitBody<'a> {
    policy: &'a str,
    name: &'a str,
    admitted: u64,
    refused: u64,
    by_fallback: u64,
}

#[derive(Serialize)]
struct KeyBody<'a> {
    policy: &'a str,
    limit: &'a str,
    key: &'a str,
    checks: u64,
    refused: u64,
}

impl<'a> TrafficBody<'a> {
    fn new(view: &'a TrafficView, protocols: Vec<ProtocolCount>) -> Self {
        let mut refused: Vec<_> = view.keys.iter().filter(|key| key.refused > 0).collect();
        refused.sort_by_key(|key| std::cmp::Reverse(key.refused));
        let mut limits: Vec<_> = view.limits.iter().map(LimitBody::from).collect();
        // Inline limits, which are of no policy, come last.
        limits.sort_by_key(|limit| (limit.policy.is_empty(), limit.policy, limit.name));
        Self {
            this: view.this.as_str(),
            limits,
            protocols,
            counted_ms: view.counted.ceil_millis(),
            hottest: view
                .keys
                .iter()
                .take(MOST_KEYS)
                .map(KeyBody::from)
                .collect(),
            most_refused: refused
                .into_iter()
                .take(MOST_KEYS)
                .map(KeyBody::from)
                .collect(),
        }
    }
}

impl<'a> From<&'a LimitTraffic> for LimitBody<'a> {
    fn from(limit: &'a LimitTraffic) -> Self {
        Self {
            policy: &limit.policy,
            name: &limit.limit,
            admitted: limit.admitted,
            refused: limit.refused,
            by_fallback: limit.by_fallback,
        }
    }
}

impl<'a> From<&'a KeyTraffic> for KeyBody<'a> {
    fn from(key: &'a KeyTraffic) -> Self {
        Self {
            policy: &key.policy,
            limit: &key.limit,
            key: &key.key,
            checks: key.checks,
            refused: key.refused,
        }
    }
}

#[cfg(test)]
mod tests {
    use tollgate_limit::{Nanos, NodeId};

    use super::{LimitTraffic, TrafficBody, TrafficView};

    #[test]
    fn limits_come_by_name_on_every_node() {
        let limit = |(policy, limit): (&str, &str)| LimitTraffic {
            policy: policy.to_owned(),
            limit: limit.to_owned(),
            admitted: 1,
            refused: 2,
            by_fallback: 3,
        };
        let limits = [("", "inline"), ("web", "a"), ("api", "b"), ("api", "a")];
        let view = TrafficView {
            this: NodeId::new("n1").unwrap(),
            limits: limits.map(limit).into(),
            counted: Nanos::ZERO,
            keys: Vec::new(),
        };
        let told = TrafficBody::new(&view, Vec::new()).limits;
        let told: Vec<_> = told.iter().map(|it| (it.policy, it.name)).collect();
        assert_eq!(
            told,
            [("api", "a"), ("api", "b"), ("web", "a"), ("", "inline")]
        );
    }
}
