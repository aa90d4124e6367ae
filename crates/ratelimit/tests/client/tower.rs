//! The rate limit layer's admissions, refusals and statistics.

pub(crate) mod failures;
mod inner;
mod leases;
mod overload;
mod uploads;
mod waiting;

use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Full};
use tokio::time::timeout;
use tollgate_ratelimit::{
    Client, ClientConfig, Fault, FaultKind,
    tower::{RateLimitLayer, Statistics},
};
use tower_layer::Layer as _;
use tower_service::Service;

use self::inner::Inner;
use crate::{
    LONG,
    authority::Authority,
    config, connected,
    log::until_logged,
    node::{Behaviour, Node},
};

/// A layer connected to a mock node, which lives as long as the test's runtime.
async fn layer(behaviour: Behaviour) -> RateLimitLayer {
    let authority = Authority::new();
    let node = Node::start_current(authority.node(), behaviour);
    let client = connected(config(&authority, &[&node])).await;
    RateLimitLayer::new(client, "api")
}

fn request() -> Request<Full<Bytes>> {
    Request::new(Full::default())
}

/// Calls a service once, when it is ready.
async fn call<S: Service<Request<Full<Bytes>>>>(service: &mut S) -> Result<S::Response, S::Error> {
    let called = async {
        std::future::poll_fn(|context| service.poll_ready(context)).await?;
        service.call(request()).await
    };
    timeout(LONG, called).await.expect("hangs")
}

pub(crate) async fn status(layer: &RateLimitLayer) -> StatusCode {
    let response = call(&mut layer.layer(Inner::default())).await;
    response.unwrap().status()
}

async fn json(response: Response<Full<Bytes>>) -> serde_json::Value {
    let body = response.into_body().collect().await.unwrap().to_bytes();
    serde_json::from_slice(&body).unwrap()
}

#[tokio::test]
async fn an_admitted_request_passes_with_headers() {
    let layer = layer(Behaviour::Admit).await;
    let inner = Inner::default();
    let mut service = layer.layer(inner.clone());
    for calls in 1..=3 {
        let response = call(&mut service).await.unwrap();
        assert_eq!(response.status(), StatusCode::CREATED);
        assert_eq!(response.headers()["x-ratelimit-limit"], "100");
        assert!(!response.headers().contains_key("retry-after"));
        assert_eq!(inner.calls(), calls);
    }
    let expected = Statistics {
        allowed: 3,
        ..Statistics::default()
    };
    assert_eq!(layer.statistics(), expected);
}

#[tokio::test]
async fn a_refused_request_never_reaches_the_service() {
    let layer = layer(Behaviour::Refuse(AtomicUsize::new(1), None)).await;
    let inner = Inner::default();
    let mut service = layer.layer(inner.clone());
    let response = call(&mut service).await.unwrap();
    assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
    assert_eq!(json(response).await["error"], "rate_limit_exceeded");
    assert_eq!(inner.calls(), 0);
    assert!(call(&mut service).await.unwrap().status().is_success());
    assert_eq!(inner.calls(), 1);
    let expected = Statistics {
        allowed: 1,
        refused: 1,
        ..Statistics::default()
    };
    assert_eq!(layer.statistics(), expected);
}

#[tokio::test]
async fn a_silent_node_fails_open_at_the_deadline() {
    let authority = Authority::new();
    let node = Node::start_current(authority.node(), Behaviour::Silence);
    let client = connected(ClientConfig {
        deadline: std::time::Duration::from_millis(100),
        ..config(&authority, &[&node])
    })
    .await;
    let layer = RateLimitLayer::new(client, "api");
    passes_uncounted_by_the_node(&layer, 1).await;
}

#[tokio::test]
async fn a_stopped_node_fails_open() {
    let authority = Authority::new();
    let node = Node::start_current(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&node])).await;
    node.stop().await;
    let layer = RateLimitLayer::new(client, "api");
    passes_uncounted_by_the_node(&layer, 1).await;
}

#[tokio::test]
async fn a_client_that_never_connected_fails_open() {
    let authority = Authority::new();
    let node = Node::start_current(authority.node(), Behaviour::Admit);
    let client = Client::start(ClientConfig {
        servers: vec![([127, 0, 0, 1], 1).into()],
        ..config(&authority, &[&node])
    });
    let layer = RateLimitLayer::new(client.unwrap(), "api");
    passes_uncounted_by_the_node(&layer, 1).await;
    passes_uncounted_by_the_node(&layer, 2).await;
}

/// Asserts that a request passes without headers and is counted in `passed_unanswered`.
async fn passes_uncounted_by_the_node(layer: &RateLimitLayer, so_far: u64) {
    let inner = Inner::default();
    let response = call(&mut layer.layer(inner.clone())).await.unwrap();
    assert_eq!(response.status(), StatusCode::CREATED);
    assert!(response.headers().is_empty(), "{:?}", response.headers());
    assert_eq!(inner.calls(), 1);
    let expected = Statistics {
        passed_unanswered: so_far,
        ..Statistics::default()
    };
    assert_eq!(layer.statistics(), expected);
}

fn faulty(kind: FaultKind, field: &str, message: &str) -> Behaviour {
    Behaviour::Fault(Fault {
        kind,
        field: Some(field.to_owned()),
        message: message.to_owned(),
    })
}

#[tokio::test]
async fn a_rejected_check_fails_open_and_its_cause_is_logged() {
    crate::log::start();
    let off = layer(faulty(
        FaultKind::InlineOff,
        "limit",
        "inline limits are off",
    ))
    .await;
    passes_uncounted_by_the_node(&off, 1).await;
    until_logged(&["ERROR", "admitted unchecked", "inline limits are off"]).await;
}

#[tokio::test]
async fn a_key_that_the_request_made_invalid_is_never_admitted() {
    let layer = layer(faulty(FaultKind::BadRequest, "limit.key", "not a name")).await;
    let inner = Inner::default();
    let response = call(&mut layer.layer(inner.clone())).await.unwrap();
    assert_eq!((response.status().as_u16(), inner.calls()), (400, 0));
    assert_eq!(layer.statistics().faults, 1);
}

#[tokio::test]
async fn the_service_that_was_ready_is_the_one_called() {
    let layer = layer(Behaviour::Admit).await;
    let mut service = layer.layer(Inner::strict());
    for _ in 0..2 {
        assert!(
            call(&mut service).await.is_ok(),
            "called before it was ready"
        );
    }
}

#[tokio::test]
async fn an_inner_service_error_is_propagated() {
    let layer = layer(Behaviour::Admit).await;
    let mut service = layer.layer(Inner::strict());
    let end = timeout(LONG, service.call(request())).await.expect("hangs");
    assert_eq!(end.unwrap_err(), inner::NotReady);
    assert_eq!(layer.statistics().allowed, 1);
}

#[tokio::test]
async fn the_layer_works_with_an_axum_router() {
    let refuse = Behaviour::Refuse(AtomicUsize::new(1), None);
    let layer = layer(refuse).await;
    let mut router = axum::Router::<()>::new()
        .route("/", axum::routing::get(|| async { "served" }))
        .layer(layer);
    let statuses = [call(&mut router).await, call(&mut router).await];
    let statuses = statuses.map(|response| response.unwrap().status());
    assert_eq!(statuses, [StatusCode::TOO_MANY_REQUESTS, StatusCode::OK]);
}
