//! The response to an answer, also to one that a correct node never sends.

use http::StatusCode;
use tollgate_limit::{CheckId, DecidedBy, Nanos, Outcome, Reason, Verdict, Window};

use super::headline;
use crate::{
    Algorithm, Answer, LimitAnswer,
    tower::{RequestDecision, rate_headers},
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
    let decision = RequestDecision::from(answer(false, vec![limit("per-ip", Outcome::Allow)]));
    assert_eq!(decision.status, StatusCode::TOO_MANY_REQUESTS);
    assert!(!decision.headers.contains_key("retry-after"));
}

#[test]
fn an_invalid_limit_name_reaches_no_header() {
    for hostile in ["a\r\nset-cookie: b", "a\";r=9, \"b"] {
        let answer = answer(false, vec![limit("per-ip", REFUSE), limit(hostile, REFUSE)]);
        let headers = RequestDecision::from(answer).headers;
        assert!(!headers.contains_key("ratelimit") && !headers.contains_key("ratelimit-policy"));
    }
}

#[test]
fn the_largest_numbers_are_clamped() {
    let headers = RequestDecision::from(answer(false, vec![limit("per-ip", REFUSE)])).headers;
    let expected = "\"per-ip\";r=999999999999999;t=18446744074";
    assert_eq!(headers["ratelimit"], expected);
    assert_eq!(headers["x-ratelimit-reset"], "18446744074");
    assert_eq!(headers["retry-after"], "18446744074");
}

#[test]
fn the_longest_wait_is_stated_and_rounded_up() {
    let refusing = |wait: Option<u64>| {
        let mut limit = limit("per-ip", REFUSE);
        limit.verdict.retry_after = wait.map(Nanos::from_millis);
        limit
    };
    let retry_after = |waits: [Option<u64>; 3]| {
        let decision = RequestDecision::from(answer(false, waits.map(refusing).into()));
        decision.headers.get("retry-after").cloned()
    };
    assert_eq!(retry_after([1_000, 4_001, 3_000].map(Some)).unwrap(), "5");
    assert_eq!(retry_after([Some(1_000), None, Some(3_000)]), None);
}

#[test]
fn headers_list_every_limit_and_lead_with_the_tightest() {
    let [mut window, mut bucket] = ["window", "bucket"].map(|name| limit(name, Outcome::Allow));
    (window.capacity, window.verdict.remaining) = (100, 50);
    window.verdict.more_after = Nanos::from_millis(1_001);
    (bucket.capacity, bucket.verdict.remaining) = (20, 3);
    bucket.algorithm = Algorithm::TokenBucket;
    bucket.verdict.more_after = Nanos::ZERO;
    bucket.verdict.reset_after = Nanos::from_millis(900);
    let mut headers = http::HeaderMap::new();
    let now = Nanos::from_millis(1_800_000_000_250);
    rate_headers::put(&mut headers, &answer(true, vec![window, bucket]), now);
    assert_eq!(headers["ratelimit"], r#""window";r=50;t=2, "bucket";r=3"#);
    assert_eq!(
        headers["ratelimit-policy"],
        r#""window";q=100;w=1, "bucket";q=20"#
    );
    assert_eq!(headers["x-ratelimit-remaining"], "3");
    assert_eq!(headers["x-ratelimit-reset"], "1800000002");
}
