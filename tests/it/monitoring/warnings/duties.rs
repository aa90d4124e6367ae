//! Warnings of limits whose callers do not do their part.

use std::{
    io::{self, Write as _},
    net::TcpStream,
};

use serde_json::{Value, json};

use super::{WITHIN, command, listed, reload, restart, send, start_with, until_warned};
use crate::harness::{Dev, until};

const POLICIES: &str = "limit = [
    { name = 'all', cost = 1, limit = 5000, window = '1h' },
    { name = 'at-once', match.path = '/slow', key = ['query.user'], algorithm = 'concurrency', limit = 3, ttl = '10s' },
    { name = 'login', cost = 1, match.path = '/login', count = 'failures', limit = 50, window = '1h' },
    { name = 'bytes', match.path = '/upload', cost = 'header.content-length', limit = 3000, window = '1h' },
    { name = 'tokens', match.path = '/chat', cost = 'tokens+1', limit = 3000, window = '1h' },
    { name = 'steady', cost = 1, match.path = '/search', algorithm = 'leaky-bucket', limit = 2, window = '59m', queue = 20 },
    { name = 'plans', cost = 1, match.path = '/plan', limit = { by = 'header.x-plan', values.pro = 'unlimited', default = 3 }, window = '1h' },
]";

fn through_proxy(dev: &Dev, target: &str, count: usize) {
    send(
        dev,
        &format!("/v1/forward-auth/default{target}"),
        count,
        |_| json!({}),
    );
}

fn through_middleware(dev: &Dev, request: &str, headers: &[&str], count: usize) {
    let (method, target) = request.split_once(' ').unwrap();
    let body = json!({"peer": "192.0.2.1", "method": method, "target": target, "headers": headers});
    send(dev, "/v1/check-request", count, |_| body.clone());
}

fn post(dev: &Dev, node: usize, path: &str, body: &Value) -> Value {
    let response = dev.node(node).post(path, body.to_string()).unwrap();
    assert_eq!(response.status, 200, "{}", response.text);
    response.body
}

fn advice(dev: &Dev) -> Value {
    let response = dev.node(2).get("/v1/cluster/warnings");
    response.map_or(Value::Null, |mut response| response.body["advice"].take())
}

fn until_no_warning(dev: &Dev) {
    super::until_no_warning(dev);
    until("no advice", WITHIN, || {
        (advice(dev) == json!([])).then_some(())
    });
}

/// Waits until this is the only advice. The list and the metric that earlier releases' commands and alerts read must lack it.
fn until_advised(dev: &Dev, kind: &str, parts: [&str; 2]) {
    let series = format!("tollgate_cluster_advice{{kind=\"{kind}\"}} 1\n");
    let shows = |line| {
        let (code, output) = command(dev, line);
        code == 0 && parts.iter().all(|part| output.contains(part))
    };
    until(
        &format!("{kind} with {parts:?}, after {}", advice(dev)),
        WITHIN,
        || {
            let metrics = dev.node(2).get("/metrics").ok()?.text;
            assert!(!metrics.contains(&format!("_warnings{{kind=\"{kind}")));
            let list = advice(dev);
            let is_listed =
                list[0]["kind"] == kind && list[0]["policy"] == "default" && list[1].is_null();
            let commands = ["status --strict", "status --json", "top --count 1"];
            (is_listed
                && metrics.contains(&series)
                && listed(dev, 2) == json!([])
                && commands.into_iter().all(shows))
            .then_some(())
        },
    );
}

#[test]
fn one_acquire_or_report_on_any_member_ends_the_advice() {
    let mut dev = start_with(POLICIES);
    // Without its key, not even an acquire would use the limit.
    through_proxy(&dev, "/slow", 6);
    through_proxy(&dev, "/slow?user=a", 4);
    let login = json!({"attributes": {"path": "/login"}});
    send(
        &dev,
        "/v1/check",
        6,
        |_| json!({"attributes": {"path": "/login"}, "cost": 0}),
    );
    until_no_warning(&dev);
    through_middleware(&dev, "GET /slow?user=a", &[], 1);
    until_advised(
        &dev,
        "permits_not_taken",
        ["default/at-once", "/v1/acquire"],
    );
    post(
        &dev,
        2,
        "/v1/acquire",
        &json!({"attributes": {"path": "/slow", "query.user": "a"}}),
    );
    until_no_warning(&dev);

    let parts = ["default/login", "failure_statuses"];
    through_middleware(&dev, "POST /login", &[], 5);
    until_advised(&dev, "failures_not_reported", parts);
    let check = post(&dev, 0, "/v1/check", &login);
    post(
        &dev,
        2,
        "/v1/report",
        &json!({"id": check["id"], "outcome": "failure"}),
    );
    until_no_warning(&dev);
    // The application's reports cannot cover a proxy's checks.
    through_proxy(&dev, "/login", 5);
    until_advised(&dev, "failures_not_reported", parts);
    post(
        &dev,
        2,
        "/v1/refund",
        &json!({"attributes": {"path": "/login"}, "cost": 1}),
    );
    until_no_warning(&dev);

    restart(&mut dev, 2);
    until_no_warning(&dev);
}

#[test]
fn costs_and_tiers_that_never_arrive_and_ignored_delays_are_named() {
    let dev = start_with(POLICIES);
    through_middleware(&dev, "GET /upload", &[], 6);
    through_middleware(&dev, "GET /search", &[], 6);
    send(
        &dev,
        "/v1/reserve",
        6,
        |_| json!({"attributes": {"path": "/chat", "tokens": 0}}),
    );
    through_proxy(&dev, "/plan", 99);
    until_no_warning(&dev);

    // Envoy sends 0, and nginx nothing.
    through_middleware(&dev, "POST /upload", &["Content-Length", "0"], 3);
    through_middleware(&dev, "POST /upload", &[], 2);
    until_advised(&dev, "cost_missing", ["default/bytes", "use middleware"]);
    through_middleware(&dev, "POST /upload", &["Content-Length", "9"], 1);

    through_proxy(&dev, "/chat", 5);
    until_advised(&dev, "cost_missing", ["default/tokens", "`tokens`"]);
    let check = post(
        &dev,
        0,
        "/v1/check",
        &json!({"attributes": {"path": "/chat"}}),
    );
    post(
        &dev,
        2,
        "/v1/settle",
        &json!({"id": check["id"], "attributes": {"tokens": 7}}),
    );

    through_proxy(&dev, "/plan", 1);
    until_advised(&dev, "tier_missing", ["default/plans", "`header.x-plan`"]);
    through_middleware(&dev, "GET /plan", &["X-Plan", "pro"], 1);

    through_proxy(&dev, "/search", 1);
    until_warned(&dev, "delays_ignored", &["default/steady", "token-bucket"]);
    reload(
        &dev,
        &POLICIES.replace("leaky", "token").replace("queue", "burst"),
        1,
    );
    through_proxy(&dev, "/search", 6);
    let like_nginx = "?deny_status=403&undecided_status=403";
    through_proxy(&dev, like_nginx, 1);
    until_no_warning(&dev);

    reload(
        &dev,
        &format!("{POLICIES}\npolicy = [{{ name = 'default', deny_status = 418 }}]"),
        2,
    );
    through_proxy(&dev, like_nginx, 1);
    until_advised(
        &dev,
        "settings_ignored",
        ["sets deny_status", "`return 429`"],
    );
}

/// A proxy that does not know a header passes it on from the end user.
#[test]
fn a_forwarding_header_does_not_replace_the_header_that_a_policy_names() {
    let dev = start_with(
        "limit = [{ name = 'bytes', key = ['header.host'], cost = 'header.content-length', limit = 9, window = '1h' }]",
    );
    let address = dev.nodes[0].http.trim_start_matches("http://");
    for status in ["200", "429"] {
        let mut stream = TcpStream::connect(address).unwrap();
        let request = format!(
            "POST /v1/forward-auth/default HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\nContent-Length: 5\r\n\
             X-Forwarded-Content-Length: 1\r\nX-Forwarded-Host: {status}.test\r\n\r\n12345"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let response = io::read_to_string(stream).unwrap();
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
    }
}
