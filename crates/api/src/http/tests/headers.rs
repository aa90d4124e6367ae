//! Rate limit headers: syntax, rounding, families.

use tollgate_limit::{DecidedBy, LimitSpec, Nanos, Verdict};

use super::Tester;
use crate::{
    fakes::{ALLOWED, FakeLimiter, REFUSED, spec},
    header_families::{Draft, Family, HeaderFamilies},
    http::HttpConfig,
};

const API: &str = "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k1\"}}";
const BOTH: &str = "{\"policy\":\"both\",\"attributes\":{\"ip\":\"a\"}}";

fn with_verdict(verdict: Verdict) -> Tester {
    let tester = Tester::new();
    tester.limiter.stub("per-key", verdict, DecidedBy::Owner);
    tester
}

#[tokio::test]
async fn an_admitted_check_reports_the_remaining_quota() {
    let response = with_verdict(ALLOWED).check(API).await;
    assert_eq!(response.header("x-ratelimit-limit"), Some("100"));
    assert_eq!(response.header("x-ratelimit-remaining"), Some("99"));
    // The clock starts at 1 700 000 000.5 and reads 10 s. The reset is 60 s later, rounded up.
    assert_eq!(response.header("x-ratelimit-reset"), Some("1700000071"));
    assert_eq!(
        response.header("ratelimit-policy"),
        Some("\"per-key\";q=100;w=60")
    );
    assert_eq!(response.header("ratelimit"), Some("\"per-key\";r=99;t=7"));
    assert_eq!(response.header("retry-after"), None);
    assert_eq!(response.header("tollgate-degraded"), None);
}

#[tokio::test]
async fn waits_are_rounded_up_and_at_least_a_second() {
    for (nanos, seconds) in [
        (0, "1"),
        (1, "1"),
        (999_999_999, "1"),
        (1_000_000_000, "1"),
        (1_000_000_001, "2"),
        (1_234_000_000, "2"),
        (3_599_000_000_001, "3600"),
    ] {
        let retry_after = Some(Nanos::new(nanos));
        let response = with_verdict(Verdict {
            retry_after,
            ..REFUSED
        })
        .check(API)
        .await;
        assert_eq!(response.status, 429);
        assert_eq!(response.header("retry-after"), Some(seconds), "{nanos} ns");
        let rate = format!("\"per-key\";r=0;t={seconds}");
        assert_eq!(
            response.header("ratelimit"),
            Some(rate.as_str()),
            "{nanos} ns"
        );
        assert_eq!(
            response.json()["retry_after_ms"],
            nanos.div_ceil(1_000_000),
            "{nanos} ns"
        );
    }
}

#[tokio::test]
async fn each_limit_is_a_member() {
    let tester = Tester::new();
    tester.limiter.stub(
        "burst",
        Verdict {
            remaining: 9,
            ..ALLOWED
        },
        DecidedBy::Owner,
    );
    let full = Verdict {
        used: 0,
        remaining: 100,
        more_after: Nanos::ZERO,
        ..ALLOWED
    };
    tester.limiter.stub("daily", full, DecidedBy::Fallback);
    let response = tester.check(BOTH).await;
    // A window below one second is omitted, and so is the reset time of a full quota.
    let policy = "\"burst\";q=10, \"daily\";q=100;w=86400";
    assert_eq!(response.header("ratelimit-policy"), Some(policy));
    assert_eq!(
        response.header("ratelimit"),
        Some("\"burst\";r=9;t=7, \"daily\";r=100")
    );
    assert_eq!(response.header("x-ratelimit-limit"), Some("10"));
    assert_eq!(response.header("x-ratelimit-remaining"), Some("9"));
    assert_eq!(response.header("tollgate-degraded"), Some("fallback"));
}

/// A client that paces itself by `q` and `w` gets the limit's rate.
#[tokio::test]
async fn a_bucket_advertises_its_rate() {
    for (numbers, policy) in [
        (
            "\"algorithm\":\"token-bucket\",\"burst\":50",
            "\"l\";q=50;w=180",
        ),
        (
            "\"algorithm\":\"leaky-bucket\",\"queue\":99",
            "\"l\";q=100;w=360",
        ),
        ("\"algorithm\":\"sliding-log\"", "\"l\";q=1000;w=3600"),
        // A window that overflows nanoseconds must not be shortened, which would advertise a higher rate.
        (
            "\"algorithm\":\"token-bucket\",\"burst\":9007199254740992",
            "\"l\";q=999999999999999;w=18446744074",
        ),
    ] {
        let limit = format!("{{\"name\":\"l\",\"limit\":1000,\"window\":\"1h\",{numbers}}}");
        let body = format!("{{\"limit\":{limit},\"key\":{{\"a\":1}}}}");
        let response = Tester::new().check(&body).await;
        assert_eq!(response.header("ratelimit-policy"), Some(policy));
    }
}

#[tokio::test]
async fn numbers_stay_structured_fields_at_any_size() {
    let limit = "{\"name\":\"l\",\"limit\":9007199254740992,\"window\":\"1001ms\"}";
    let body = format!("{{\"limit\":{limit},\"key\":{{\"a\":1}}}}");
    let response = Tester::new().check(&body).await;
    assert_eq!(
        response.header("ratelimit-policy"),
        Some("\"l\";q=999999999999999;w=2")
    );
    assert_eq!(
        response.header("x-ratelimit-limit"),
        Some("9007199254740992")
    );
    let rate = response.header("ratelimit").unwrap();
    assert!(rate.starts_with("\"l\";r=999999999999999"), "{rate}");
}

const HEADERS: [(Family, &[&str]); 4] = [
    (
        Family::XRateLimit,
        &[
            "x-ratelimit-limit",
            "x-ratelimit-remaining",
            "x-ratelimit-reset",
        ],
    ),
    (
        Family::Draft6,
        &[
            "ratelimit-policy",
            "ratelimit-limit",
            "ratelimit-remaining",
            "ratelimit-reset",
        ],
    ),
    (Family::Draft7, &["ratelimit-policy", "ratelimit"]),
    (Family::Draft10, &["ratelimit-policy", "ratelimit"]),
];

#[tokio::test]
async fn families_are_selectable_and_retry_after_is_always_sent() {
    for families in HeaderFamilies::all() {
        let limiter = FakeLimiter::with_families(families);
        let tester = Tester::with(HttpConfig::default(), limiter);
        tester.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
        let response = tester.check(API).await;
        let mut wanted = vec!["content-type", "retry-after"];
        for (family, names) in HEADERS {
            if families.contains(family) || families.draft().map(Draft::family) == Some(family) {
                wanted.extend(names);
            }
        }
        let mut reported: Vec<_> = response.headers.keys().map(|name| name.as_str()).collect();
        wanted.sort_unstable();
        reported.sort_unstable();
        assert_eq!(reported, wanted, "{families:?}");
        assert!(response.headers.values().all(|value| !value.is_empty()));
        assert_eq!(response.header("retry-after"), Some("2"));
        assert_eq!(response.json()["allowed"], false);
    }
}

fn with(family: Family) -> Tester {
    let families = HeaderFamilies::NONE.with(family).unwrap();
    Tester::with(
        HttpConfig::default(),
        FakeLimiter::with_families(families).and("api", shadow()),
    )
}

fn shadow() -> LimitSpec {
    LimitSpec {
        shadow: true,
        ..spec("tried-out", 1, 3_600_000, &["api_key"])
    }
}

#[tokio::test]
async fn draft_6_has_a_header_for_each_number() {
    let tester = with(Family::Draft6);
    tester.limiter.stub("per-key", ALLOWED, DecidedBy::Owner);
    let response = tester.check(API).await;
    assert_eq!(response.header("ratelimit-policy"), Some("100;w=60"));
    assert_eq!(response.header("ratelimit-limit"), Some("100"));
    assert_eq!(response.header("ratelimit-remaining"), Some("99"));
    assert_eq!(response.header("ratelimit-reset"), Some("60"));
    // For a refusal, the reset is no later than `Retry-After`.
    tester.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
    let response = tester.check(API).await;
    assert_eq!(response.header("ratelimit-reset"), Some("2"));
    assert_eq!(response.header("retry-after"), Some("2"));
    let response = tester.check(BOTH).await;
    let policies = Some("100;w=86400");
    assert_eq!(response.header("ratelimit-policy"), policies);
    assert_eq!(response.header("ratelimit-limit"), Some("10"));
}

#[tokio::test]
async fn draft_7_has_the_numbers_in_one_header() {
    let tester = with(Family::Draft7);
    tester.limiter.stub("per-key", ALLOWED, DecidedBy::Owner);
    let response = tester.check(API).await;
    assert_eq!(response.header("ratelimit-policy"), Some("100;w=60"));
    let numbers = Some("limit=100, remaining=99, reset=60");
    assert_eq!(response.header("ratelimit"), numbers);
    tester.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
    let response = tester.check(API).await;
    let numbers = Some("limit=100, remaining=0, reset=2");
    assert_eq!(response.header("ratelimit"), numbers);
    let response = tester.check(BOTH).await;
    let policies = Some("100;w=86400");
    assert_eq!(response.header("ratelimit-policy"), policies);
}

#[tokio::test]
async fn a_limit_in_shadow_is_in_no_header() {
    for family in Family::ALL {
        let tester = with(family);
        for _ in 0..2 {
            let response = tester.check(API).await;
            let limits = &response.json()["limits"];
            assert_eq!(limits.as_array().map(Vec::len), Some(2), "{limits}");
            let headers = format!("{:?}", response.headers);
            assert!(!headers.contains("tried-out"), "{headers}");
            assert!(!headers.contains("3600"), "{headers}");
            assert_eq!(response.status, 200);
        }
    }
    // If no other limit applies, there are no rate limit headers.
    let limiter = FakeLimiter::new().and("shadowed", shadow());
    let tester = Tester::with(HttpConfig::default(), limiter);
    let response = tester.check("{\"policy\":\"shadowed\",\"attributes\":{\"api_key\":1}}");
    assert_eq!(response.await.headers.len(), 1);
}

/// A policy `p` with one header family and these limits: name, quota, window in milliseconds.
fn policy_with(family: &str, limits: &[(&str, u64, u64)]) -> Tester {
    let mut limiter = FakeLimiter::with_families(HeaderFamilies::NONE.with_name(family).unwrap());
    for &(name, quota, window) in limits {
        limiter = limiter.and("p", spec(name, quota, window, &["ip"]));
    }
    Tester::with(HttpConfig::default(), limiter)
}

const CHECK_P: &str = r#"{"policy": "p", "attributes": {"ip": "192.0.2.1"}}"#;

#[tokio::test]
async fn drafts_6_and_7_list_only_distinct_quotas_with_windows() {
    let limits = [
        ("second", 10, 1000),
        ("minute", 10, 60_000),
        ("half", 5, 500),
    ];
    for family in ["draft-6", "draft-7"] {
        for (headline, expected) in [("half", "10;w=1"), ("minute", "10;w=60")] {
            let tester = policy_with(family, &limits);
            tester.limiter.stub(headline, REFUSED, DecidedBy::Owner);
            let response = tester.check(CHECK_P).await;
            assert_eq!(response.header("ratelimit-policy"), Some(expected));
        }
        let response = policy_with(family, &limits[2..]).check(CHECK_P).await;
        assert_eq!(response.header("ratelimit-policy"), None);
        let numbers = response
            .header("ratelimit")
            .xor(response.header("ratelimit-limit"));
        assert!(numbers.unwrap().contains('5'));
    }
}

#[tokio::test]
async fn draft_12_has_available_quota_and_effective_window() {
    let limits = [
        ("day", 100, 86_400_000),
        ("burst", 10, 1000),
        ("BURST", 5, 500),
    ];
    let tester = policy_with("draft-12", &limits);
    tester.limiter.stub("day", ALLOWED, DecidedBy::Owner);
    tester.limiter.stub("BURST", REFUSED, DecidedBy::Owner);
    let response = tester.check(CHECK_P).await;
    assert_eq!(
        response.header("ratelimit-policy"),
        Some(r#""day";q=100;w=86400, "BURST";q=5"#)
    );
    assert_eq!(
        response.header("ratelimit"),
        Some(r#""day";a=99;w=7, "BURST";a=0;w=2"#)
    );
}
