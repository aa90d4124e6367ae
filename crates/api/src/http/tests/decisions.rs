//! The bodies and statuses of decisions.

use std::{future::poll_fn, pin::pin, sync::atomic::Ordering, task::Poll};

use serde_json::json;
use tollgate_limit::{BanSpec, Counted, DecidedBy, LimitSpec, Nanos, Outcome, Reason, Verdict};

use super::{HttpConfig, Tester};
use crate::fakes::{ALLOWED, FakeLimiter, REFUSED, spec};

const CHECK: &str = "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k1\"},\"cost\":3}";

#[tokio::test]
async fn an_admitted_check_has_the_documented_body() {
    let tester = Tester::new();
    tester.limiter.stub("per-key", ALLOWED, DecidedBy::Owner);
    let response = tester.check(CHECK).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("content-type"), Some("application/json"));
    let entry = json!({
        "name": "per-key", "algorithm": "sliding-window", "limit": 100, "window_ms": 60000, "used": 1,
        "remaining": 99, "allowed": true, "retry_after_ms": 0, "reset_after_ms": 60000,
        "decided_by": "owner", "node": "n2", "degraded": false, "shadow": false
    });
    let body = json!({
        "allowed": true, "limit": 100, "remaining": 99,
        "retry_after_ms": 0, "reset_after_ms": 60000, "delay_ms": 0, "limits": [entry]
    });
    assert_eq!(response.without_id(&tester), body);
}

#[tokio::test]
async fn a_refusal_is_both_a_decision_and_a_problem() {
    let tester = Tester::new();
    tester.limiter.stub("per-key", REFUSED, DecidedBy::Cached);
    let response = tester.check(CHECK).await;
    assert_eq!(response.status, 429);
    assert_eq!(
        response.header("content-type"),
        Some("application/problem+json")
    );
    assert_eq!(response.header("retry-after"), Some("2"));
    let entry = json!({
        "name": "per-key", "algorithm": "sliding-window", "limit": 100, "window_ms": 60000, "used": 100,
        "remaining": 0, "allowed": false, "retry_after_ms": 1234, "reset_after_ms": 41234,
        "decided_by": "cached", "node": "n2", "degraded": false, "shadow": false
    });
    let message = "Too many requests, retry in 2 seconds";
    let body = json!({
        "allowed": false, "reason": "limit_exceeded",
        "denied_by": ["per-key"], "limit": 100, "remaining": 0, "retry_after_ms": 1234,
        "reset_after_ms": 41234, "delay_ms": 0, "limits": [entry],
        "error": "rate_limit_exceeded", "message": message,
        "type": "https://iana.org/assignments/http-problem-types#quota-exceeded",
        "title": "Quota exceeded", "status": 429, "detail": format!("Limit per-key: {message}"),
        "violated-policies": ["per-key"]
    });
    assert_eq!(response.without_id(&tester), body);
}

#[tokio::test]
async fn a_permanent_refusal_has_no_retry_time() {
    let tester = Tester::new();
    for (body, reason) in [
        (
            "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k\"},\"cost\":101}",
            "cost_exceeds_limit",
        ),
        (
            "{\"limit\":{\"name\":\"l\",\"limit\":0,\"window\":\"1m\"},\"key\":{\"a\":1}}",
            "limit_is_zero",
        ),
    ] {
        let response = tester.check(body).await;
        assert_eq!(response.status, 429);
        let json = response.json();
        assert_eq!(json["reason"], reason);
        assert!(json["retry_after_ms"].is_null());
        assert!(json["limits"][0]["retry_after_ms"].is_null());
        assert!(
            json["message"]
                .as_str()
                .unwrap()
                .contains("waiting does not help")
        );
        assert_eq!(response.header("retry-after"), None);
        let rate = response.header("ratelimit").unwrap();
        assert!(!rate.contains("t="), "{rate}");
    }
}

#[tokio::test]
async fn every_reason_has_its_problem() {
    let tester = Tester::new();
    for (reason, name, error, kind, message) in [
        (
            Reason::QueueFull,
            "queue_full",
            "rate_limit_exceeded",
            "quota-exceeded",
            "The queue is full, retry in 2 seconds",
        ),
        (
            Reason::SetAside,
            "set_aside",
            "rate_limit_exceeded",
            "quota-exceeded",
            "The remaining quota is reserved for other requests, retry in 2 seconds",
        ),
        (
            Reason::Banned,
            "banned",
            "rate_limit_exceeded",
            "temporary-reduced-capacity",
            "Requests are paused, retry in 2 seconds",
        ),
    ] {
        let outcome = Outcome::Refuse(reason);
        let refused = Verdict { outcome, ..REFUSED };
        tester.limiter.stub("per-key", refused, DecidedBy::Owner);
        let response = tester.check(CHECK).await;
        assert_eq!(response.status, 429, "{name}");
        assert_eq!(response.header("retry-after"), Some("2"), "{name}");
        let json = response.json();
        assert_eq!(
            (&json["reason"], &json["error"]),
            (&json!(name), &json!(error))
        );
        let wanted = format!("https://iana.org/assignments/http-problem-types#{kind}");
        assert_eq!(json["type"], wanted, "{name}");
        assert_eq!(json["message"], message, "{name}");
        assert_eq!(json["violated-policies"], json!(["per-key"]), "{name}");
    }
}

#[tokio::test]
async fn a_ban_has_its_problem() {
    let banning = LimitSpec {
        count: Counted::Failures,
        ban: Some(BanSpec {
            length: Nanos::from_millis(60_000),
            escalate: 1.0,
            longest: None,
            after: None,
            within: None,
        }),
        ..spec("attempts", 5, 60_000, &["user"])
    };
    let tester = Tester::with(
        HttpConfig::default(),
        FakeLimiter::new().and("banning", banning),
    );
    let outcome = Outcome::Refuse(Reason::Banned);
    tester
        .limiter
        .stub("attempts", Verdict { outcome, ..REFUSED }, DecidedBy::Owner);
    let response = tester
        .check(r#"{"policy":"banning","attributes":{"user":"u"}}"#)
        .await;
    assert_eq!(response.status, 429);
    assert_eq!(response.header("retry-after"), Some("2"));
    let json = response.json();
    assert_eq!(
        json!([json["reason"], json["error"], json["cause"]]),
        json!(["banned", "banned", null])
    );
    assert_eq!(
        json["type"],
        "https://iana.org/assignments/http-problem-types#abnormal-usage-detected"
    );
    assert_eq!(
        json["message"],
        "Banned after too many failures, retry in 2 seconds"
    );
    assert_eq!(json["violated-policies"], json!(["attempts"]));
}

#[tokio::test]
async fn a_delay_is_rounded_up_to_milliseconds() {
    let tester = Tester::new();
    let delay = Nanos::new(1_000_001);
    let delayed = Verdict { delay, ..ALLOWED };
    tester.limiter.stub("burst", delayed, DecidedBy::Owner);
    tester.limiter.stub("daily", ALLOWED, DecidedBy::Owner);
    let response = tester
        .check("{\"policy\":\"both\",\"attributes\":{\"ip\":\"a\"}}")
        .await;
    assert_eq!(
        (response.status.as_u16(), &response.json()["delay_ms"]),
        (200, &json!(2))
    );
}

#[tokio::test]
async fn an_undecided_check_gets_503_and_a_one_second_retry() {
    let tester = Tester::new();
    for retry_after in [None, Some(Nanos::from_millis(1000))] {
        let outcome = Outcome::Refuse(Reason::Undecided);
        let undecided = Verdict {
            outcome,
            retry_after,
            ..REFUSED
        };
        tester
            .limiter
            .stub("per-key", undecided, DecidedBy::Fallback);
        let response = tester.check(CHECK).await;
        assert_eq!(response.status, 503);
        assert_eq!(response.header("retry-after"), Some("1"));
        assert_eq!(response.header("tollgate-degraded"), Some("fallback"));
        let json = response.json();
        assert_eq!(json["reason"], "undecided");
        assert_eq!(json["retry_after_ms"], 1000);
        assert_eq!(json["status"], 503);
        let kind = json["type"].as_str().unwrap();
        assert!(kind.ends_with("#temporary-reduced-capacity"), "{kind}");
        assert_eq!(json["limits"][0]["degraded"], true);
    }
}

#[tokio::test]
async fn a_check_that_matches_no_limit_passes_without_numbers() {
    let tester = Tester::new();
    let response = tester
        .check("{\"policy\":\"api\",\"attributes\":{\"other\":\"x\"}}")
        .await;
    assert_eq!(response.status, 200);
    assert_eq!(
        response.without_id(&tester),
        json!({"allowed": true, "limits": []})
    );
    let mut names = response.headers.keys().map(http::HeaderName::as_str);
    assert!(names.all(|name| !name.contains("ratelimit") && name != "retry-after"));
}

#[tokio::test]
async fn the_most_restrictive_limit_makes_the_headline() {
    let tester = Tester::new();
    let long = Verdict {
        retry_after: Some(Nanos::from_millis(90_001)),
        remaining: 4,
        ..REFUSED
    };
    tester.limiter.stub("burst", REFUSED, DecidedBy::Owner);
    tester.limiter.stub("daily", long, DecidedBy::Owner);
    let response = tester
        .check("{\"policy\":\"both\",\"attributes\":{\"ip\":\"a\"}}")
        .await;
    let json = response.json();
    assert_eq!(json["denied_by"], json!(["burst", "daily"]));
    assert_eq!(json["violated-policies"], json!(["burst", "daily"]));
    assert_eq!(
        (&json["limit"], &json["remaining"]),
        (&json!(100), &json!(4))
    );
    assert_eq!(response.header("retry-after"), Some("91"));
}

#[tokio::test]
async fn peeks_and_costs_of_zero_consume_nothing() {
    let tester = Tester::new();
    for (fields, used) in [
        ("\"cost\":0", 0),
        ("\"peek\":true", 0),
        ("\"cost\":7,\"peek\":true", 0),
        ("\"cost\":7.0,\"peek\":false", 7),
        ("\"cost\":0,\"peek\":false", 7),
        ("\"policy\":\"default\"", 8),
        ("\"cost\":9.2e1", 100),
    ] {
        let response = tester
            .check(&format!("{{\"attributes\":{{\"ip\":\"a\"}},{fields}}}"))
            .await;
        assert_eq!(response.status, 200, "{fields}");
        assert_eq!(response.json()["limits"][0]["used"], used, "{fields}");
    }
    // An exhausted limit refuses a peek for one unit, and so a cost of 0.
    let response = tester
        .check("{\"attributes\":{\"ip\":\"a\"},\"cost\":0}")
        .await;
    assert_eq!(response.status, 429);
}

#[tokio::test]
async fn the_order_of_key_attributes_does_not_affect_the_key() {
    let tester = Tester::new();
    let limit = "{\"name\":\"l\",\"limit\":5,\"window\":\"1m\"}";
    for (place, key) in ["{\"a\":1,\"b\":2}", "{\"b\":2,\"a\":1}"]
        .into_iter()
        .enumerate()
    {
        let response = tester
            .check(&format!("{{\"key\":{key},\"limit\":{limit}}}"))
            .await;
        assert_eq!(response.json()["limits"][0]["used"], place as u64 + 1);
    }
    // Escapes in names do not affect the key either.
    let escaped = "{\"policy\":\"\\u0061pi\",\"attributes\":{\"api\\u005fkey\":\"k\"}}";
    assert_eq!(
        tester.check(escaped).await.json()["limits"][0]["name"],
        "per-key"
    );
}

#[tokio::test]
async fn a_forwarded_check_waits_for_the_peer() {
    let tester = Tester::new();
    let body = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"a\"}}";
    let mut sent = pin!(tester.check(body));
    let once = poll_fn(|context| Poll::Ready(sent.as_mut().poll(context).is_pending())).await;
    assert!(once, "the peer has not responded");
    tester.limiter.gate.add_permits(1);
    let response = sent.await;
    assert_eq!(response.json()["limits"][0]["name"], "far");
}

#[tokio::test]
async fn a_batch_keeps_its_order_and_isolates_invalid_checks() {
    let tester = Tester::new();
    tester.limiter.gate.add_permits(9);
    let key = |policy: &str| {
        format!("{{\"policy\":\"{policy}\",\"attributes\":{{\"ip\":\"a\",\"api_key\":\"a\"}}}}")
    };
    let checks = [
        key("api"),
        "{\"cost\":-1}".to_owned(),
        key("later"),
        key("nope"),
        key("api"),
        "7".to_owned(),
        key("later"),
    ];
    let body = format!("{{\"checks\":[{}]}}", checks.join(","));
    let response = tester.post("/v1/checks", body).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.header("content-type"), Some("application/json"));
    assert_eq!(
        tester.limiter.clock_readings.load(Ordering::Relaxed),
        1,
        "one clock reading per batch"
    );
    let json = response.json();
    let results = json["results"].as_array().unwrap();
    let reported: Vec<_> = results
        .iter()
        .map(|result| match result.get("error") {
            Some(problem) => {
                assert!(result.get("allowed").is_none());
                format!(
                    "{} {}",
                    problem["status"],
                    problem["field"].as_str().unwrap()
                )
            }
            None => {
                let limit = &result["limits"][0];
                format!("{} {}", limit["name"].as_str().unwrap(), limit["used"])
            }
        })
        .collect();
    let wanted = [
        "per-key 1",
        "400 cost",
        "far 1",
        "404 policy",
        "per-key 2",
        "400 body",
        "far 2",
    ];
    assert_eq!(reported, wanted);
}

#[tokio::test]
async fn a_refusal_in_a_batch_has_the_full_body() {
    let tester = Tester::new();
    tester.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
    let response = tester
        .post("/v1/checks", format!("{{\"checks\":[{CHECK}]}}"))
        .await;
    let json = response.json();
    assert_eq!(
        (response.status.as_u16(), &json["results"][0]["status"]),
        (200, &json!(429))
    );
    assert_eq!(json["results"][0]["error"], "rate_limit_exceeded");
}

#[tokio::test]
async fn a_long_batch_yields_to_other_tasks() {
    let tester = Tester::new();
    let limiter = &tester.limiter;
    limiter.work.store(200_000, Ordering::Relaxed);
    let list = format!("{{\"checks\":[{}]}}", vec!["{}"; 1000].join(","));
    let mut most = 0;
    let others = async {
        let mut before = 0;
        while before < 1000 {
            tokio::task::yield_now().await;
            let started = limiter.started.load(Ordering::Relaxed);
            most = most.max(started - before);
            before = started;
        }
    };
    let (response, ()) = tokio::join!(tester.post("/v1/checks", list), others);
    assert_eq!(response.status, 200);
    assert!((1..=50).contains(&most), "{most} checks at a stretch");
}

#[tokio::test]
async fn a_long_batch_does_not_queue_all_its_checks_at_the_owners() {
    let tester = Tester::new();
    let limiter = &tester.limiter;
    limiter.work.store(200_000, Ordering::Relaxed);
    let check = json!({"policy": "later", "attributes": {"ip": "a"}});
    let list = json!({"checks": vec![check; 1000]}).to_string();
    let owners = async {
        for _ in 0..1000 {
            tokio::task::yield_now().await;
        }
        limiter.gate.add_permits(1000);
        limiter.started.load(Ordering::Relaxed)
    };
    let (response, queued) = tokio::join!(tester.post("/v1/checks", list), owners);
    assert!((1..=50).contains(&queued), "{queued} checks were queued");
    assert_eq!(response.json()["results"].as_array().unwrap().len(), 1000);
}

#[tokio::test]
async fn the_size_of_a_batch_is_bounded() {
    let tester = Tester::new();
    let list = |count: usize| format!("{{\"checks\":[{}]}}", vec!["{}"; count].join(","));
    assert_eq!(
        tester.post("/v1/checks", list(0)).await.json(),
        json!({"results": []})
    );
    let whole = tester.post("/v1/checks", list(1000)).await.json();
    assert_eq!(whole["results"].as_array().unwrap().len(), 1000);
    for (body, field) in [
        (list(1001), "checks"),
        ("{}".to_owned(), "checks"),
        ("{\"checks\":[],\"check\":1}".to_owned(), "check"),
        ("{\"checks\":7}".to_owned(), "checks"),
        ("{\"checks\":{\"a\":1}}".to_owned(), "checks"),
        ("[]".to_owned(), "body"),
    ] {
        let response = tester.post("/v1/checks", body.clone()).await;
        assert_eq!(response.status, 400, "{body:.40}");
        assert_eq!(response.json()["field"], field, "{body:.40}");
    }
}
