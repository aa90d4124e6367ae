//! `POST /v1/check-request`. The table in `clients/cases.json` compares its attributes with forward-auth's on real nodes.

use serde_json::{Value, json};
use tollgate_limit::LimitSpec;

use super::{TestResponse, Tester};
use crate::{
    fakes::{FakeLimiter, spec},
    http::{HttpConfig, openapi::conformance::violations},
};

/// Policies whose limits admit one request for each value.
fn tester() -> Tester {
    let one = |key| spec("l", 1, 60_000, &[key]);
    let required = LimitSpec {
        required: true,
        ..one("header.x-user")
    };
    let limiter = FakeLimiter::new()
        .and("ip", one("ip"))
        .and("path", one("path"))
        .and("user", one("user"))
        .and("needs", required);
    Tester::with(HttpConfig::default(), limiter)
}

fn described(policy: &str, fields: &Value) -> Value {
    let mut body = json!({"policy": policy, "peer": "192.0.2.1", "method": "GET", "target": "/"});
    let fields = fields.as_object().unwrap().clone();
    body.as_object_mut().unwrap().extend(fields);
    body
}

async fn send(tester: &Tester, body: &Value) -> TestResponse {
    tester.post("/v1/check-request", body.to_string()).await
}

#[tokio::test]
async fn a_description_that_lacks_a_field_is_not_charged() {
    let tester = tester();
    let with = |fields: &str| {
        described(
            "needs",
            &json!({"fields": fields, "headers": ["X-User", "u"]}),
        )
    };
    let incomplete = send(&tester, &with("")).await;
    assert_eq!(incomplete.status, 428);
    let list = incomplete.headers["tollgate-fields"].to_str().unwrap();
    assert!(list.ends_with(" header.x-user"), "{list}");
    let admitted = send(&tester, &with(list)).await;
    assert_eq!(admitted.status, 200);
    assert!(!admitted.headers.contains_key("tollgate-fields"));
    assert_eq!(send(&tester, &with(list)).await.status, 429);
}

#[tokio::test]
async fn two_spellings_of_a_key_share_a_counter() {
    let long = "a\n".repeat(2500);
    let forwarded = ["X-Forwarded-For", "198.51.100.1, 203.0.113.7"];
    let proxied = json!({"headers": forwarded, "trusted_proxies": ["192.0.2.0/24", "::1"]});
    let user = |value: Value| json!({"attributes": {"user": value}});
    let header = |value: &str| json!({"headers": ["X-User", value]});
    for (policy, first, second, status) in [
        ("ip", json!({}), json!({"headers": forwarded}), 429),
        ("ip", json!({}), json!({"peer": "::ffff:192.0.2.1"}), 429),
        ("ip", json!({}), proxied.clone(), 200),
        ("ip", json!({"peer": "203.0.113.7"}), proxied, 429),
        ("ip", json!({"peer": "test"}), json!({"peer": "test"}), 429),
        ("path", json!({}), json!({"target": "//a/%2e%2e?b"}), 429),
        ("path", json!({}), json!({"target": "/a"}), 200),
        ("user", user(json!(long)), user(json!(long)), 429),
        ("user", user(json!(42)), user(json!("42")), 429),
        ("needs", header("\u{e2}\u{82}\u{ac}"), header("€"), 429),
        ("needs", header("\u{ff}"), header("\u{fe}"), 200),
        (
            "needs",
            header("u"),
            json!({"headers": ["X-User", "v"], "attributes": {"header.X-User": "u"}}),
            429,
        ),
    ] {
        let (tester, second) = (tester(), described(policy, &second));
        assert_eq!(violations("CheckRequest", &second), [""; 0]);
        let admitted = send(&tester, &described(policy, &first)).await;
        assert_eq!(admitted.json()["allowed"], true, "{first}");
        assert_eq!(admitted.header("x-ratelimit-remaining"), Some("0"));
        assert_eq!(send(&tester, &second).await.status, status, "{second}");
    }
}

#[tokio::test]
async fn too_many_attributes_are_no_fault_of_the_inline_limit() {
    let attributes = Value::from_iter((0..17).map(|number| (format!("a{number}"), "x")));
    let body = json!({
        "limit": {"name": "l", "limit": 1, "window": "1m"}, "attributes": attributes,
        "peer": "192.0.2.1", "method": "GET", "target": "/",
    });
    let response = send(&tester(), &body).await;
    assert_eq!(response.status, 400);
    assert_eq!(response.json()["field"], "attributes");
}

#[tokio::test]
async fn an_inline_limit_counts_by_the_attributes_or_else_by_address() {
    let (tester, long) = (tester(), "a\n".repeat(2500));
    for (peer, attributes, cost, status) in [
        ("192.0.2.1", json!({}), 2, 200),
        ("192.0.2.1", json!({"user": ""}), 2, 429),
        ("192.0.2.1", json!({}), 0, 200),
        ("192.0.2.1", json!({}), 1, 200),
        ("192.0.2.2", json!({}), 3, 200),
        ("192.0.2.1", json!({"user": long}), 3, 200),
        ("192.0.2.3", json!({"user": long}), 1, 429),
    ] {
        let body = json!({
            "limit": {"name": "view", "limit": 3, "window": "1h"}, "cost": cost,
            "peer": peer, "method": "GET", "target": "/", "attributes": attributes,
        });
        assert_eq!(violations("CheckRequest", &body), [""; 0]);
        assert_eq!(send(&tester, &body).await.status, status, "{peer} {cost}");
    }
    for (fields, field) in [
        (
            json!({"limit": {"name": "a", "limit": 1, "window": "1s"}}),
            "policy",
        ),
        (
            json!({"policy": null, "limit": {"name": "a", "limit": 1}}),
            "limit.window",
        ),
        (json!({"policy": null, "limit": "1/s"}), "limit"),
        (json!({"cost": -1}), "cost"),
    ] {
        let response = send(&tester, &described("ip", &fields)).await;
        assert_eq!(response.status, 400, "{fields}");
        assert_eq!(response.json()["field"], field);
    }
}

#[tokio::test]
async fn a_missing_required_attribute_is_a_refusal() {
    let response = send(&tester(), &described("needs", &json!({}))).await;
    assert_eq!(response.status, 400);
    assert_eq!(response.json()["allowed"], false);
    assert_eq!(response.json()["error"], "invalid_request");
    assert_eq!(response.header("retry-after"), None);
}

#[tokio::test]
async fn a_mistake_of_the_application_is_an_error_that_names_it() {
    for (fields, status, cause) in [
        (json!({"policy": "nope"}), 404, "nope"),
        (json!({"pear": "a"}), 400, "pear"),
        (json!({"peer": ""}), 400, "peer"),
        (json!({"headers": ["a"]}), 400, "headers"),
        (json!({"trusted_proxies": ["10/8"]}), 400, "10/8"),
        (json!({"trusted_proxies": vec!["::1"; 257]}), 400, "many"),
        (json!({"attributes": {"user": []}}), 400, "attributes.user"),
    ] {
        let response = send(&tester(), &described("ip", &fields)).await;
        assert_eq!(response.status, status, "{fields}");
        assert_eq!(response.json().get("allowed"), None);
        assert!(response.text.contains(cause), "{}", response.text);
    }
}
