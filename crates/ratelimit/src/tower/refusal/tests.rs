//! Responses that a correct node never sends are handled safely.

use http::StatusCode;
use tollgate_limit::{CheckId, DecidedBy, Nanos, Outcome, Reason, Verdict, Window};

use super::{super::rate_headers::RateHeaders, headline, respond};
use crate::{
    Algorithm, Answer, LimitAnswer,
    tower::{HeaderFamilies, WallClock},
};

fn limit(name: &str, outcome: Outcome) -> LimitAnswer {
    LimitAnswer {
        name: name.to_owned(),
        algorithm: Algorithm::SlidingWindow,
        capacity: u64::MAX,
        window: Window::new(Nanos::from_millis(1_000)).unwrap(),
        verdict: Verdict {
            outcome,
            used: 0,
            remaining: u64::MAX,
            retry_after: Some(Nanos::MAX),
            more_after: Nanos::MAX,
            reset_after: Nanos::MAX,
            delay: Nanos::ZERO,
            charged_slice: 0,
        },
        decided_by: DecidedBy::Owner,
        node: "n1".to_owned(),
        degraded: false,
        shadow: false,
    }
}

fn answer(allowed: bool, limits: Vec<LimitAnswer>) -> Answer {
    let id = CheckId { boot: 1, number: 1 };
    Answer {
        id,
        allowed,
        limits,
    }
}

const REFUSE: Outcome = Outcome::Refuse(Reason::LimitExceeded);

#[test]
fn an_unenforced_refusal_is_not_the_headline() {
    let mut real = limit("real", Outcome::Allow);
    real.verdict.remaining = 9;
    let mut would = limit("would", REFUSE);
    would.verdict.remaining = 0;
    let both = answer(true, vec![would.clone(), real.clone()]);
    assert_eq!(headline(&both), Some(&real));
    assert_eq!(headline(&answer(true, vec![would])), None);
}

#[test]
fn a_refusal_without_a_refusing_limit_still_refuses() {
    let response = respond(&answer(false, vec![limit("per-ip", Outcome::Allow)]));
    assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(!response.headers().contains_key("retry-after"));
    let body: serde_json::Value = serde_json::from_slice(response.body()).unwrap();
    assert_eq!(body["violated-policies"], serde_json::json!([]));
    assert_eq!(body.get("reason"), None);
}

#[test]
fn an_invalid_limit_name_reaches_no_header() {
    for hostile in ["a\r\nset-cookie: b", "a\";r=9, \"b"] {
        let answer = answer(false, vec![limit("per-ip", REFUSE), limit(hostile, REFUSE)]);
        let headers = RateHeaders::new(
            &answer,
            &[],
            HeaderFamilies::DRAFT_10,
            &WallClock::default(),
        );
        assert_eq!(headers, RateHeaders::default());
        let body: serde_json::Value = serde_json::from_slice(respond(&answer).body()).unwrap();
        assert_eq!(body["limits"][1]["name"], hostile);
    }
}

#[test]
fn the_largest_numbers_are_clamped() {
    let mut headers = http::HeaderMap::new();
    let answer = answer(false, vec![limit("per-ip", REFUSE)]);
    let families = HeaderFamilies::default();
    RateHeaders::new(&answer, &[], families, &WallClock::default()).put(&mut headers);
    let expected = "\"per-ip\";r=999999999999999;t=18446744074";
    assert_eq!(headers["ratelimit"], expected);
    assert_eq!(headers["x-ratelimit-reset"], "18446744074");
    assert_eq!(respond(&answer).headers()["retry-after"], "18446744074");
}
