//! Which redirects a node tells middleware to refund. The libraries' own tests use their frameworks' redirects.

use std::{
    io::{Write as _, read_to_string},
    net::TcpStream,
};

use serde_json::json;

use crate::harness::{Dev, DevOptions, PATIENT};

const POLICIES: &str = "limit = [
    { name = 'site', limit = 99, window = '1h' },
    { name = 'reset', match.path = '/reset', limit = 99, window = '1h' },
    { name = 'export', match.route = '/export/{id}/', limit = 99, window = '1h', refund_statuses = ['5xx'] },
    { name = 'both', match = [{ path = '/both' }, { path = '/both/*' }], limit = 99, window = '1h' },
    { name = 'paced', match.path = '/paced', algorithm = 'leaky-bucket', limit = 99, window = '1s' },
]";

/// The `Tollgate-Report` of an admission.
fn wanted_reports(dev: &Dev, reading: &str, target: &str) -> String {
    let body = json!({"peer": "192.0.2.1", "method": "POST", "target": target}).to_string();
    let request = format!(
        "POST /v1/check-request HTTP/1.0\r\nHost: localhost\r\nTollgate-Report: refund\r\n\
         Tollgate-Reading: {reading}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(dev.nodes[0].http.trim_start_matches("http://")).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let response = read_to_string(stream).unwrap();
    assert_eq!(&response[9..12], "200", "{response}");
    let mut lines = response.lines();
    let header = lines.find_map(|line| line.strip_prefix("tollgate-report: "));
    header.unwrap_or_default().to_owned()
}

#[test]
fn a_key_cost_or_tier_that_ignores_the_slash_refunds_its_redirect_too() {
    let policies = "limit = [
        { name = 'page', key = ['path'], match.method = 'POST', except.path = '/x/*', limit = 99, window = '1h' },
        { name = 'cost', cost = { by = 'route', values = { '/x/export/' = 25, '/x/e{rest}' = 2 }, default = 1 }, limit = 9999, window = '1h' },
        { name = 'tier', limit = { by = 'path', values = { '/x/tier' = 50 }, default = 99 }, window = '1h' },
    ]";
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies,
        more: &PATIENT,
    });
    let express = "case=ignore, trailing-slash=ignore";
    for (target, reading, expected) in [
        (
            "/docs",
            express,
            "refund page 301/docs/ 307/docs/ 308/docs/",
        ),
        ("/docs/", express, "refund page 301/docs 307/docs 308/docs"),
        ("/docs", "head=get", ""),
        ("/", express, ""),
        (
            "/x/export",
            "head=get",
            "refund cost 301/x/export/ 307/x/export/ 308/x/export/",
        ),
        (
            "/x/tier/",
            "head=get",
            "refund tier 301/x/tier 307/x/tier 308/x/tier",
        ),
        ("/x/tier", "head=get", ""),
        ("/x/other", "head=get", ""),
    ] {
        assert_eq!(
            wanted_reports(&dev, reading, target),
            expected,
            "{target} {reading}"
        );
    }
}

#[test]
fn only_a_limit_that_needs_the_trailing_slash_refunds_its_redirect() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: POLICIES,
        more: &PATIENT,
    });
    let long = format!("/export/{}", "7".repeat(2000));
    for (target, expected) in [
        ("/reset/?a=b", "refund reset 301/reset 307/reset 308/reset"),
        (
            "/export/7",
            "refund export 5xx 301/export/7/ 307/export/7/ 308/export/7/",
        ),
        (
            "/%72eset/",
            "refund reset 301/reset 307/reset 308/reset 301/%72eset 307/%72eset 308/%72eset",
        ),
        ("/reset", ""),
        ("/Reset", ""),
        ("/a/../reset/", ""),
        ("/both/", ""),
        ("/paced/", ""),
        ("/export/7/", "refund export 5xx"),
        ("/export/7,", "refund export 5xx"),
        (long.as_str(), "refund export 5xx"),
    ] {
        for reading in ["head=get", "case=ignore, trailing-slash=ignore"] {
            assert_eq!(
                wanted_reports(&dev, reading, target),
                expected,
                "{target:.40} {reading}"
            );
        }
    }
}
