//! `Prefer: return=minimal`.

use bytes::Bytes;
use http::{Request, header, response::Parts};
use http_body_util::Full;
use serde_json::json;
use tollgate_limit::{DecidedBy, Nanos, Verdict};

use super::Tester;
use crate::{
    fakes::{ALLOWED, REFUSED},
    front_end::{Origin, Reach},
    http::withdrawal::OnClose,
};

async fn post(tester: &Tester, path: &str, policy: &str, prefer: &str) -> (Parts, Bytes) {
    let body = json!({"policy": policy, "attributes": {"ip": "a"}}).to_string();
    let request = Request::post(path)
        .header(header::HOST, "localhost")
        .header("prefer", prefer);
    let request = request.body(Full::new(Bytes::from(body))).unwrap();
    let response = tester
        .http
        .handle(
            Origin::new(Reach::Loopback, None),
            request,
            OnClose::default(),
        )
        .await;
    let (parts, body) = response.into_parts();
    (parts, body.into_bytes())
}

#[tokio::test]
async fn a_minimal_response_has_the_same_status_and_headers() {
    let tester = Tester::new();
    tester.limiter.gate.add_permits(100);
    for (policy, limit) in [("default", "per-ip"), ("later", "far")] {
        for (verdict, by) in [(ALLOWED, DecidedBy::Owner), (REFUSED, DecidedBy::Fallback)] {
            tester.limiter.stub(limit, verdict, by);
            let (mut full, _) = post(&tester, "/v1/check", policy, "").await;
            let (minimal, body) = post(&tester, "/v1/check", policy, "return=minimal").await;
            full.headers.remove(header::CONTENT_TYPE).unwrap();
            assert_eq!(
                (minimal.status, minimal.headers),
                (full.status, full.headers)
            );
            assert_eq!(body, "");
        }
    }
}

#[tokio::test]
async fn the_first_return_preference_counts() {
    for (prefer, is_minimal) in [
        ("wait=5, Return = \"minimal\"; foo", true),
        ("return=minimal,return=representation", true),
        ("return=representation, return=minimal", false),
        ("return=minimalist", false),
        ("return", false),
    ] {
        let (_, body) = post(&Tester::new(), "/v1/check", "default", prefer).await;
        assert_eq!(body.is_empty(), is_minimal, "{prefer}");
    }
}

#[tokio::test]
async fn errors_delays_and_needed_receipts_keep_their_body() {
    let tester = Tester::new();
    let delayed = Verdict {
        delay: Nanos::from_millis(7),
        ..ALLOWED
    };
    tester.limiter.stub("per-ip", delayed, DecidedBy::Owner);
    for (path, policy, expected) in [
        ("/v1/check", "missing", "\"status\":404"),
        ("/v1/check", "default", "\"delay_ms\":7"),
        ("/v1/reserve", "both", "\"id\":"),
        ("/v1/acquire", "jobs", "\"permit_id\":"),
    ] {
        let (_, body) = post(&tester, path, policy, "return=minimal").await;
        assert!(
            str::from_utf8(&body).unwrap().contains(expected),
            "{body:?}"
        );
    }
}
