//! Routing, tokens and the operator endpoints.

use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use super::{TestResponse, Tester};
use crate::{
    fakes::FakeLimiter,
    front_end::Reach,
    http::HttpConfig,
    operator::{CounterQuery, Readiness},
    token::{Token, TokenError},
};

const TOKEN: &str = "a-long-enough-token";

async fn call(tester: &Tester, method: &str, path: &str) -> TestResponse {
    let request = Request::builder()
        .method(Method::from_bytes(method.as_bytes()).unwrap())
        .uri(path)
        .header(header::HOST, "127.0.0.1");
    tester.send(request.body(Full::default()).unwrap()).await
}

#[tokio::test]
async fn unknown_paths_and_methods_get_problem_responses() {
    let tester = Tester::new();
    for path in [
        "/page.html",
        "/v1",
        "/v1/check/",
        "/v1/refunds",
        "/v2/check",
        "/CHECK",
        "/v1//check",
        "/v1/switches",
        "/v1/switches/on",
    ] {
        for method in ["GET", "POST"] {
            let response = call(&tester, method, path).await;
            assert_eq!((response.status.as_u16(), path), (404, path), "{method}");
            assert_eq!(response.json()["status"], 404);
        }
    }
    for (method, path, allow) in [
        ("GET", "/v1/check", "POST"),
        ("PUT", "/v1/check", "POST"),
        ("BREW", "/v1/checks", "POST"),
        ("POST", "/v1/cluster", "GET,HEAD"),
        ("PUT", "/v1/keys", "GET,HEAD,DELETE"),
        ("GET", "/v1/members/n5", "DELETE"),
        ("GET", "/v1/reserve", "POST"),
        ("GET", "/v1/settle", "POST"),
        ("GET", "/v1/refund", "POST"),
        ("GET", "/v1/report", "POST"),
        ("GET", "/v1/acquire", "POST"),
        ("DELETE", "/v1/release", "POST"),
        ("GET", "/v1/switches/kill", "PUT"),
        ("POST", "/v1/switches/shadow", "PUT"),
        ("POST", "/livez", "GET,HEAD"),
        ("POST", "/readyz", "GET,HEAD"),
        ("POST", "/metrics", "GET,HEAD"),
    ] {
        let response = call(&tester, method, path).await;
        assert_eq!(response.status, 405, "{method} {path}");
        assert_eq!(response.header("allow"), Some(allow), "{method} {path}");
        assert_eq!(response.json()["status"], 405);
    }
}

#[tokio::test]
async fn probes_report_liveness_and_readiness() {
    let tester = Tester::new();
    assert_eq!(tester.get("/livez").await.status, 200);
    assert_eq!(tester.get("/readyz").await.status, 200);
    let why = "it is joining".to_owned();
    *tester.operator.readiness.lock().unwrap() = Readiness::NotReady { why };
    let response = tester.get("/readyz").await;
    assert_eq!(
        (response.status.as_u16(), response.text.as_str()),
        (503, "it is joining\n")
    );
    assert_eq!(tester.get("/livez").await.status, 200);
}

#[tokio::test]
async fn the_cluster_view_is_rendered() {
    let response = Tester::new().get("/v1/cluster").await;
    assert_eq!(response.status, 200);
    let member = |id: &str, details: serde_json::Value| {
        let mut member = json!({
            "id": id, "boot": "0000000000000001", "phase": "active", "reachable": true,
            "peer": "127.0.0.1:7601", "api": "127.0.0.1:7600", "weight": 1, "slots": 0,
            "placement": null, "policies": null, "replication_lag_ms": null, "round_trip_ms": null,
            "relayed_by": null, "version": null, "zone": null, "short_timeout": null
        });
        for (name, value) in details.as_object().unwrap() {
            member[name] = value.clone();
        }
        member
    };
    let short =
        |ms: u64| json!({"setting": "check_deadline_ms", "current_ms": 50, "needed_ms": ms});
    let this = json!({"slots": 65536, "placement": "0000000000000abc", "version": "0.3.0", "zone": "eu-1a"});
    let troubled = json!({
        "reachable": false, "replication_lag_ms": 250, "round_trip_ms": 70.25, "relayed_by": "n3",
        "short_timeout": short(141)
    });
    let distant = json!({"round_trip_ms": 125.0, "short_timeout": short(250)});
    let leaving = json!({"phase": "leaving", "round_trip_ms": 60.0, "short_timeout": short(120)});
    let members = [
        member("n1", this),
        member("n2", troubled),
        member("n3", distant),
        member("n4", json!({"phase": "joining"})),
        member("n7", leaving),
    ];
    let view = json!({
        "self": "n1", "placement": "0000000000000abc", "policies": "0000000000000def",
        "policies_error": null,
        "certificates_error": "n1.pem: wrong", "certificate_remaining_ms": 23,
        "certificate_renews": false,
        "switches": {"kill": false, "shadow": false},
        "motion": {"slots_in": 20, "slots_out": 21, "warm": true}, "members": members,
        "minority": true, "missing": ["n5", "n6"], "persistence": null,
        "warnings": [
            "the secrets differ",
            "this node cannot reach a majority of the cluster, so its responses are degraded; \
             repair the network or restart n5, n6, or run `tollgate members forget ID` for each \
             node that is gone for good",
            "the direct link to n2 is down; n3 relays its traffic; check UDP between the two nodes",
            "check_deadline_ms = 50 does not cover the round trip to n3, so limits can be exceeded; \
             set it to at least 250",
        ]
    });
    assert_eq!(response.json(), view);
}

#[tokio::test]
async fn only_a_missing_member_is_forgotten() {
    let tester = Tester::new();
    for (id, status, detail) in [
        ("n5", 204, ""),
        ("n1", 409, "still a member"),
        ("n9", 404, "names the missing nodes"),
        ("%3Cb%3E", 404, "names the missing nodes"),
    ] {
        let response = call(&tester, "DELETE", &format!("/v1/members/{id}")).await;
        assert_eq!(response.status, status, "{id}");
        assert!(response.text.contains(detail), "{id}: {}", response.text);
    }
}

#[tokio::test]
async fn a_counter_is_reported_with_its_owner() {
    let tester = Tester::new();
    let response = tester
        .get("/v1/keys?policy=api&limit=per-key&attr.api_key=k%2F1")
        .await;
    assert_eq!(response.status, 200, "{}", response.text);
    let counter = json!({
        "policy": "api", "owner": "n2", "standby": null, "reason": "limit_exceeded",
        "name": "per-key", "algorithm": "sliding-window", "limit": 100, "window_ms": 60000, "used": 100,
        "remaining": 0, "allowed": false, "retry_after_ms": 1234, "reset_after_ms": 41234,
        "decided_by": "owner", "node": "n2", "degraded": false, "shadow": false
    });
    assert_eq!(response.json(), counter);
    for (query, status, field) in BROKEN {
        let response = tester.get(&format!("/v1/keys?{query}")).await;
        assert_eq!(response.status, status, "{query}: {}", response.text);
        assert_eq!(response.json()["field"], field, "{query}");
    }
    let gone = tester.get("/v1/keys?policy=api&limit=gone").await;
    assert_eq!(
        (gone.status.as_u16(), gone.header("retry-after")),
        (503, Some("1"))
    );
}

/// Invalid counter queries, with their status and field.
const BROKEN: [(&str, u16, &str); 9] = [
    ("policy=api", 400, "limit"),
    ("policy=api&limit=per-key", 400, "attr.api_key"),
    ("policy=api&limit=nope&attr.a=1", 404, "limit"),
    ("policy=api&limit=free&attr.plan=pro", 404, "limit"),
    ("policy=nope&limit=per-key&attr.api_key=1", 404, "policy"),
    ("policy=api&limit=per-key&key=1", 400, "key"),
    ("policy=api&policy=b&limit=l", 400, "policy"),
    ("policy=api&limit=l&attr.a=1&attr.a=2", 400, "attr.a"),
    ("policy=api&limit=l&attr.=1", 400, "attr."),
];

#[tokio::test]
async fn a_reset_returns_no_content() {
    let tester = Tester::new();
    let path = "/v1/keys?policy=api&limit=per-key&attr.api_key=k%2F1&attr.plan=pro";
    let response = call(&tester, "DELETE", path).await;
    assert_eq!(
        (response.status.as_u16(), response.text.as_str()),
        (204, "")
    );
    let resets = tester.operator.resets.lock().unwrap().clone();
    let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let wanted = CounterQuery {
        policy: "api".to_owned(),
        limit: "per-key".to_owned(),
        attributes: vec![pair("api_key", "k/1"), pair("plan", "pro")],
    };
    assert_eq!(resets, [wanted]);
    for (query, status, field) in BROKEN {
        let response = call(&tester, "DELETE", &format!("/v1/keys?{query}")).await;
        assert_eq!(response.status, status, "{query}: {}", response.text);
        assert_eq!(response.json()["field"], field, "{query}");
    }
    let gone = call(&tester, "DELETE", "/v1/keys?policy=api&limit=gone").await;
    assert_eq!(
        (gone.status.as_u16(), gone.header("retry-after")),
        (503, Some("1"))
    );
    assert_eq!(tester.operator.resets.lock().unwrap().len(), 1);
}

/// The status of each endpoint for this reach, token and host.
async fn statuses(
    tester: &Tester,
    reach: Reach,
    token: Option<&str>,
    host: Option<&str>,
) -> [u16; 5] {
    let mut statuses = Vec::new();
    for path in [
        "/v1/cluster",
        "/v1/keys?policy=x&limit=y",
        "/livez",
        "/readyz",
        "/metrics",
    ] {
        let mut request = Request::builder().uri(path);
        if let Some(host) = host {
            request = request.header(header::HOST, host);
        }
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, token);
        }
        let response = tester
            .send_from(reach, request.body(Full::default()).unwrap())
            .await;
        if response.status == 401 {
            assert!(
                response
                    .header("www-authenticate")
                    .unwrap()
                    .starts_with("Bearer")
            );
            assert!(!response.json()["detail"].as_str().unwrap().is_empty());
        }
        statuses.push(response.status.as_u16());
    }
    statuses.try_into().unwrap()
}

const OPEN: [u16; 5] = [200, 404, 200, 200, 200];
const DENIED: [u16; 5] = [401, 401, 200, 200, 200];

#[tokio::test]
async fn operator_endpoints_require_the_exact_token() {
    let token = Some(Token::new(TOKEN).unwrap());
    let config = HttpConfig {
        token,
        ..HttpConfig::default()
    };
    let tester = Tester::with(config, FakeLimiter::new());
    let wanted = format!("Bearer {TOKEN}");
    let host = Some("localhost");
    assert_eq!(
        statuses(&tester, Reach::Network, Some(&wanted), Some("a.example")).await,
        OPEN
    );
    assert_eq!(
        statuses(
            &tester,
            Reach::Network,
            Some(&wanted.replace('B', "b")),
            host
        )
        .await,
        OPEN
    );
    let mut wrong = wanted.clone();
    wrong.pop();
    for shut in [
        None,
        Some(wrong.as_str()),
        Some("Bearer a-long-enough-tokem"),
        Some("Bearer"),
        Some("Bearer "),
        Some("Basic YTpi"),
        Some(TOKEN),
        Some("Bearera-long-enough-token"),
    ] {
        assert_eq!(
            statuses(&tester, Reach::Loopback, shut, host).await,
            DENIED,
            "{shut:?}"
        );
    }
    assert_eq!(tester.check("{}").await.status, 200, "checks need no token");
    let listed = tester.post("/v1/checks", "{\"checks\":[]}").await;
    assert_eq!(listed.status, 200, "checks need no token");
}

#[tokio::test]
async fn without_a_token_only_loopback_clients_with_a_loopback_host_are_authorized() {
    let tester = Tester::new();
    for host in [
        "localhost",
        "LocalHost:7600",
        "127.0.0.1",
        "127.9.9.9:1",
        "[::1]:7600",
        "[::1]",
    ] {
        assert_eq!(
            statuses(&tester, Reach::Loopback, None, Some(host)).await,
            OPEN,
            "{host}"
        );
        assert_eq!(
            statuses(&tester, Reach::Network, None, Some(host)).await,
            DENIED,
            "{host}"
        );
    }
    for host in [
        "a.example",
        "localhost.a.example",
        "10.0.0.1",
        "127.0.0.1.a.example",
        "",
        "[::2]",
        "a b",
    ] {
        assert_eq!(
            statuses(&tester, Reach::Loopback, None, Some(host)).await,
            DENIED,
            "{host}"
        );
    }
    assert_eq!(statuses(&tester, Reach::Loopback, None, None).await, DENIED);
    assert_eq!(tester.check("{}").await.status, 200, "checks need no host");
}

#[test]
fn tokens_are_bounded_and_secret() {
    assert_eq!(Token::new("short"), Err(TokenError::Length));
    assert_eq!(Token::new(&"x".repeat(1025)), Err(TokenError::Length));
    assert_eq!(Token::new("has a space in it"), Err(TokenError::Characters));
    let token = Token::new(TOKEN).unwrap();
    assert!(!format!("{token:?}").contains(TOKEN));
    assert!(token.is(TOKEN.as_bytes()) && !token.is(b"") && !token.is(b"a-long-enough-tokem"));
    for position in 0..TOKEN.len() {
        let mut wrong = TOKEN.as_bytes().to_vec();
        wrong[position] ^= 1;
        assert!(!token.is(&wrong), "{position}");
    }
}
