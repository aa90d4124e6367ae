//! Limits in shadow mode appear only in the body.

use serde_json::json;
use tollgate_limit::{DecidedBy, Nanos, Outcome, Reason, Verdict};

use super::Tester;
use crate::fakes::REFUSED;

const MIXED: &str = "{\"policy\":\"mixed\",\"attributes\":{\"ip\":\"a\"}}";

#[tokio::test]
async fn a_shadow_refusal_is_reported_but_not_enforced() {
    let tester = Tester::new();
    let delay = Nanos::from_millis(9);
    let refused = Verdict { delay, ..REFUSED };
    tester.limiter.stub("trial", refused, DecidedBy::Owner);
    let response = tester.check(MIXED).await;
    assert_eq!(response.status, 200);
    let json = response.json();
    assert_eq!(json["limits"][0]["allowed"], false);
    assert_eq!(json["limits"][0]["shadow"], true);
    assert_eq!(json["limits"][0]["retry_after_ms"], 1234);
    assert_eq!(json["limits"][1]["shadow"], false);
    // The numbers are those of the enforced limit.
    assert_eq!(
        (&json["remaining"], &json["delay_ms"]),
        (&json!(99), &json!(0))
    );
    assert!(json.get("denied_by").is_none() && json.get("reason").is_none());
    assert_eq!(
        response.header("ratelimit-policy"),
        Some("\"per-ip\";q=100;w=60")
    );
    assert_eq!(response.header("ratelimit"), Some("\"per-ip\";r=99;t=7"));
    assert_eq!(response.header("x-ratelimit-remaining"), Some("99"));
    assert_eq!(response.header("retry-after"), None);
}

#[tokio::test]
async fn a_refusal_names_only_enforced_limits() {
    let tester = Tester::new();
    tester.limiter.stub("trial", REFUSED, DecidedBy::Owner);
    tester.limiter.stub("per-ip", REFUSED, DecidedBy::Owner);
    let response = tester.check(MIXED).await;
    assert_eq!(response.status, 429);
    let json = response.json();
    assert_eq!(json["denied_by"], json!(["per-ip"]));
    assert_eq!(json["violated-policies"], json!(["per-ip"]));
    assert_eq!(
        json["detail"],
        "Limit per-ip: Too many requests, retry in 2 seconds"
    );
}

#[tokio::test]
async fn a_check_of_shadow_limits_alone_has_no_numbers_and_no_rate_headers() {
    let tester = Tester::new();
    for outcome in [Outcome::Allow, Outcome::Refuse(Reason::Undecided)] {
        let verdict = Verdict { outcome, ..REFUSED };
        tester.limiter.stub("trial", verdict, DecidedBy::Owner);
        let response = tester
            .check("{\"policy\":\"trial\",\"attributes\":{\"ip\":\"a\"}}")
            .await;
        assert_eq!(response.status, 200);
        assert_eq!(response.header("content-type"), Some("application/json"));
        let mut json = response.without_id(&tester);
        let limits = json.as_object_mut().unwrap().remove("limits").unwrap();
        assert_eq!(limits[0]["shadow"], true);
        assert_eq!(json, json!({"allowed": true}));
        let mut names = response.headers.keys().map(http::HeaderName::as_str);
        assert!(names.all(|name| !name.contains("ratelimit") && name != "retry-after"));
    }
}

#[tokio::test]
async fn an_inline_limit_can_be_in_shadow() {
    let tester = Tester::new();
    let limit = "{\"name\":\"l\",\"limit\":0,\"window\":\"1m\",\"shadow\":true}";
    let body = format!("{{\"limit\":{limit},\"key\":{{\"user\":1}}}}");
    let response = tester.check(&body).await;
    assert_eq!(response.status, 200, "{}", response.text);
    assert_eq!(response.json()["limits"][0]["allowed"], false);
}
