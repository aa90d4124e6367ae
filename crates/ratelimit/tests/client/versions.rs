//! The client against a node that supports only protocol version 1.

use std::sync::atomic::AtomicUsize;

use axum::{Router, body::Body};
use tollgate_limit::{AlgorithmSpec, HashKey, Limit, LimitNumber, LimitSpec};
use tollgate_ratelimit::{
    CallError, Fault, FaultKind, Nanos, Outcome, Verdict,
    tower::{LayerConfig, RateLimitLayer, TollgateLayer},
};
use tower_service::Service as _;

use crate::{
    authority::Authority,
    check, config, connected,
    node::{Behaviour, Node, decided},
};

#[tokio::test]
async fn new_calls_are_unsupported_and_checks_still_work() {
    let authority = Authority::new();
    let node = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&node])).await;
    assert_eq!(client.reserve(&check(1)).await, Err(CallError::Unsupported));
    assert_eq!(
        client.refund(&"id".into()).await,
        Err(CallError::Unsupported)
    );
    assert!(client.check(&check(1)).await.unwrap().is_allowed());
}

#[tokio::test]
async fn the_middleware_falls_back_to_plain_checks() {
    let overloaded = Fault {
        kind: FaultKind::Unavailable,
        field: None,
        message: String::new(),
    };
    let authority = Authority::new();
    for (behaviour, status) in [
        (Behaviour::Admit, 404),
        (Behaviour::Refuse(AtomicUsize::new(1), None), 429),
        (Behaviour::Fault(overloaded), 503),
    ] {
        let node = Node::start(authority.node(), behaviour);
        let client = connected(config(&authority, &[&node])).await;
        let mut router: Router = Router::new().layer(RateLimitLayer::new(client, "api"));
        let response = router.call(http::Request::new(Body::empty())).await;
        assert_eq!(response.unwrap().status(), status);
    }
}

#[tokio::test]
async fn a_bucket_of_unknown_rate_is_advertised_without_a_window() {
    let window = Nanos::from_millis(1000);
    let verdict = Verdict {
        outcome: Outcome::Allow,
        used: 1,
        remaining: 19,
        retry_after: None,
        more_after: window,
        reset_after: window,
        delay: Nanos::ZERO,
        charged_slice: 0,
    };
    let algorithm = AlgorithmSpec::TokenBucket {
        window,
        burst: Some(20),
    };
    let spec = LimitSpec {
        key: vec!["ip".to_owned()],
        ..LimitSpec::new("bucket", LimitNumber::One(5), algorithm)
    };
    let limit = Limit::inline(spec, &HashKey::new([0; 16])).unwrap();
    let mut bucket = decided("bucket", window, verdict);
    bucket.rule = *limit.representative_rule().unwrap();

    let authority = Authority::new();
    let node = Node::start(authority.node(), Behaviour::Decide(vec![bucket]));
    let client = connected(config(&authority, &[&node])).await;
    let settings = LayerConfig {
        deadline: crate::LONG,
        ..LayerConfig::default()
    };
    let mut router: Router = Router::new().layer(TollgateLayer::new(client, settings).unwrap());
    let response = router
        .call(http::Request::new(Body::empty()))
        .await
        .unwrap();
    assert_eq!(response.headers()["ratelimit-policy"], "\"bucket\";q=20");
}
