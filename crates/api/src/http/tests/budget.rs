//! Request bodies draw on the request budget.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{Method, Request};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::time::sleep;

use super::{Tester, sockets::BODY};
use crate::{
    fakes::FakeLimiter,
    front_end::{Origin, RequestBudget},
    http::withdrawal::OnClose,
    http::{HttpConfig, openapi::conformance::assert_documented},
};

/// Sends a check and `padding` spaces in two chunks, and returns the status.
async fn post(tester: &Tester, path: &str, padding: usize, stalls: bool) -> u16 {
    let chunks = [Bytes::from(BODY), Bytes::from(" ".repeat(padding))];
    let frames = stream::iter(chunks.map(|chunk| Ok::<_, !>(Frame::data(chunk))));
    let body = StreamBody::new(frames.chain(stream::pending().take(stalls.into())));
    let request = Request::post(path).body(body).unwrap();
    let (head, body) = tester
        .http
        .handle(Origin::UNIX_SOCKET, request, OnClose::default())
        .await
        .into_parts();
    assert_documented(&Method::POST, path, &head, &body.into_bytes());
    head.status.as_u16()
}

#[tokio::test(start_paused = true)]
async fn an_exhausted_budget_refuses_only_large_bodies_until_the_slow_ones_time_out() {
    let budget = RequestBudget::new(64 << 10);
    let config = HttpConfig {
        budget: budget.clone(),
        ..HttpConfig::default()
    };
    let tester = Tester::with(config, FakeLimiter::new());
    let others = async {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(budget.used_bytes(), 64 << 10);
        for path in [
            "/v1/check",
            "/v1/checks",
            "/v1/reserve",
            "/v1/refund",
            "/json",
        ] {
            assert_eq!(post(&tester, path, 5000, false).await, 503, "{path}");
        }
        assert_eq!(post(&tester, "/v1/check", 4000, false).await, 200);
    };
    let (slow, ()) = tokio::join!(post(&tester, "/v1/check", 60_000, true), others);
    assert_eq!(slow, 408);
    assert_eq!(post(&tester, "/v1/check", 60_000, false).await, 200);
    assert_eq!((budget.used_bytes(), budget.refusals()), (0, 5));
}
