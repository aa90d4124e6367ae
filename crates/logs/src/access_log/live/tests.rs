//! Which rows are reported, and for which address.

use std::assert_matches;

use serde_json::Value;

use super::*;

/// 2027-01-01 00:00:00 UTC.
const START: Nanos = Nanos::from_millis(1_798_761_600_000);
const TIME: &str = "[01/Jan/2027:00:00:00 +0000]";

fn open(configure: impl FnOnce(&mut LogOptions)) -> Result<LiveLog, LogError> {
    let mut logs = LogOptions::default();
    configure(&mut logs);
    let mut log = LiveLog::new(LiveOptions {
        logs,
        time: None,
        time_format: None,
        start: START,
        zone: TimeZone::fixed(jiff::tz::offset(-5)),
    })?;
    log.set_policy(
        "api".to_owned(),
        CountedResponses {
            statuses: vec![200, 403, 404],
            get_statuses: vec![403, 404],
            refusal_statuses: vec![403, 429],
            attributes: ["ip", "header.authorization", "host"]
                .map(str::to_owned)
                .into(),
            key_attributes: vec!["ip".to_owned()],
            client_ip_header: "x-forwarded-for".to_owned(),
            trusted_proxies: vec!["127.0.0.0/8".to_owned(), "203.0.113.0/24".to_owned()],
            shortest_window_ms: None,
        },
    )?;
    Ok(log)
}

fn behind_proxy() -> LiveLog {
    open(|logs| logs.trusted_proxies = vec!["10.0.0.0/8".parse().unwrap()]).unwrap()
}

fn row(origin: &str, request: &str, rest: &str) -> String {
    format!("{origin} {TIME} \"{request} HTTP/1.1\" {rest}")
}

#[test]
fn only_listed_responses_are_reported() {
    let mut log = behind_proxy();
    for (request, status, is_reported) in [
        ("GET /", 200, false),
        ("POST /", 200, true),
        ("GET /", 404, true),
        ("GET /", 403, false),
        ("GET /", 500, false),
    ] {
        let report = log.read(
            &row("192.0.2.1 - -", request, &format!("{status} 0")),
            START,
        );
        assert_eq!(report.unwrap().is_some(), is_reported, "{request} {status}");
    }
}

#[test]
fn a_visitor_cannot_name_another_address() {
    let time = r#""ts":1798761600,"status":404"#;
    for line in [
        row("192.0.2.1 - 198.51.100.9 - -", "GET /", "404 0"),
        row(
            &format!("192.0.2.1 - x: 198.51.100.9 - - {TIME}"),
            "GET /",
            "404 0",
        ),
        row("web-1 | 192.0.2.1 - a | 198.51.100.9 - -", "GET /", "404 0"),
        row("198.51.100.9, 192.0.2.1 - -", "GET /", "404 0"),
        row("192.0.2.1 - -", "GET /", r#"404 0 "-" "-" "198.51.100.9""#),
        row(
            "10.0.0.1 - -",
            "GET /",
            r#"404 0 "-" "x\" \"198.51.100.9" "198.51.100.9, 192.0.2.1""#,
        ),
        format!(r#"{{{time},"ClientHost":"192.0.2.1","request_Client-Ip":"198.51.100.9"}}"#),
        format!(
            r#"{{{time},"ClientAddr":"203.0.113.1:4000","ClientHost":"198.51.100.9, 192.0.2.1"}}"#
        ),
        format!(
            r#"{{{time},"request":{{"client_ip":"10.0.0.1","headers":{{"X--Forwarded-For":["198.51.100.9"],"X-Forwarded-For":["192.0.2.1"]}}}}}}"#
        ),
    ] {
        assert_eq!(
            behind_proxy().read(&line, START).unwrap().unwrap().client,
            "192.0.2.1",
            "{line}"
        );
    }
    for (format, is_safe) in [
        ("$remote_user $remote_addr $status", false),
        ("\"$remote_user\" $remote_addr", true),
        ("$host $remote_addr $remote_user", true),
    ] {
        assert_eq!(
            open(|logs| logs.log_format = Some(format.to_owned())).is_ok(),
            is_safe,
            "{format}"
        );
    }
}

#[test]
fn a_dropped_row_has_its_cause() {
    let line = row("192.0.2.1 - -", "GET /", "404 0");
    let later = START.saturating_add(Nanos::from_millis(61_000));
    let mut log = behind_proxy();
    for (line, now, cause) in [
        ("broken".to_owned(), START, Fault::NotAnEntry.into()),
        (line.replace("2027", "2026"), START, DroppedRow::BeforeStart),
        (line.replace("2027", "2028"), START, DroppedRow::Future),
        (
            line.replace("192.0.2.1", "example.org"),
            START,
            DroppedRow::NoClient,
        ),
        (
            line.replace("192.0.2.1", "10.0.0.1"),
            START,
            DroppedRow::OnlyProxy,
        ),
        (line.clone(), later, DroppedRow::Old(MAX_ROW_AGE)),
        (
            line.replace("192.0.2.1", "203.0.113.1"),
            START,
            DroppedRow::TrustedProxy,
        ),
    ] {
        assert_eq!(log.read(&line, now).unwrap_err(), cause);
    }
}

#[test]
fn a_logged_user_or_a_redacted_header_shows_credentials() {
    let caddy = r#"{"ts":1798761600,"status":404,"request":{"client_ip":"192.0.2.1","headers":{"Authorization":["REDACTED"]}}}"#;
    for (line, headers) in [
        (row("192.0.2.1 - ann", "GET /", "404 0"), 2),
        (caddy.to_owned(), 2),
        (row("192.0.2.1 - -", "GET /", "404 0"), 0),
    ] {
        let body: Value = behind_proxy()
            .read(&line, START)
            .unwrap()
            .unwrap()
            .body
            .parse()
            .unwrap();
        assert_eq!(body["headers"].as_array().unwrap().len(), headers, "{line}");
    }
}

#[test]
fn a_missing_attribute_and_a_lone_proxy_are_named_once() {
    let mut log = open(|_| ()).unwrap();
    let mut warnings = Vec::new();
    for _ in 0..300 {
        log.read(&row("10.0.0.1 - ann", "GET /", "200 0"), START)
            .unwrap();
        warnings.extend(log.take_warnings(false));
    }
    assert_matches!(&*warnings, [tokens, host, proxy] if tokens.contains("guessed tokens") && host.contains("uses host") && proxy.contains("10.0.0.1"),
        "{warnings:?}");
}

#[test]
fn a_header_is_not_believed_because_only_the_server_or_only_the_node_trusts_its_sender() {
    let json = |fields| format!(r#"{{"ts":1798761600,"status":404,{fields}}}"#);
    for (line, cause) in [
        (
            json(r#""ClientAddr":"192.0.2.1:4000","ClientHost":"198.51.100.9""#),
            DroppedRow::UntrustedProxy,
        ),
        (
            json(r#""request":{"remote_ip":"10.0.0.1","client_ip":"198.51.100.9"}"#),
            DroppedRow::OnlyProxy,
        ),
        (
            row("127.0.0.1 - -", "GET /", r#"404 0 "-" "-" "198.51.100.9""#),
            DroppedRow::TrustedProxy,
        ),
    ] {
        assert_eq!(
            behind_proxy().read(&line, START).unwrap_err(),
            cause,
            "{line}"
        );
    }
}

#[test]
fn only_a_time_without_a_zone_can_be_local() {
    for (time, is_reported) in [
        ("31/Dec/2026:19:00:00", true),
        ("01/Jan/2027:00:00:00", true),
        ("2026-12-31T19:00:00", true),
        ("31/Dec/2026:19:00:00 +0000", false),
        ("2026-12-31 19:00:00 UTC", false),
        ("2026-12-31T19:00:00Z", false),
    ] {
        let line = row("192.0.2.1 - -", "GET /", "404 0").replace(TIME, &format!("[{time}]"));
        assert_eq!(
            behind_proxy().read(&line, START).is_ok(),
            is_reported,
            "{time}"
        );
    }
}

#[test]
fn a_row_is_kept_for_half_the_shortest_window() {
    for (window, age) in [(1_000, 2_000), (10_000, 5_000), (600_000, 60_000)] {
        let mut log = behind_proxy();
        log.rows.counted.shortest_window_ms = Some(window);
        let report = log.read(&row("192.0.2.1 - -", "GET /", "404 0"), START);
        assert_eq!(
            report.unwrap().unwrap().deadline,
            START.saturating_add(Nanos::from_millis(age))
        );
    }
}

#[test]
fn no_row_of_traefiks_default_format_counts() {
    let mut log = behind_proxy();
    let line = row(
        "192.0.2.1 - -",
        "GET /",
        r#"200 0 "-" "-" 8 "site@file" "-" 2ms"#,
    );
    let forged = row("192.0.2.2 - -", "GET /", "404 0");
    for line in [line, forged] {
        let dropped = log.read(&line, START).unwrap_err().to_string();
        assert!(
            dropped.ends_with("set `accessLog.format: json`"),
            "{dropped}"
        );
    }
}

#[test]
fn a_truncated_haproxy_row_gets_a_warning_once_a_minute() {
    let entry = "Jan  1 00:00:00 web haproxy[7]: 192.0.2.1:4000 [01/Jan/2027:00:00:00.000] site \
                 site/service 0/0/0/1/1 200 99 - - ---- 2/1/0/0/0 0/0";
    let long = format!("POST {}", "/".repeat(1018));
    for (request, is_truncated) in [
        ("\"POST ///".to_owned(), true),
        (format!("{{a HTTP/1.1}} \"{long}\""), true),
        (format!("\"{long} HTTP/1.1\""), false),
        ("\"<BADREQ>\"".to_owned(), false),
    ] {
        let mut log = behind_proxy();
        let later = START.saturating_add(MESSAGE_INTERVAL);
        for (now, is_due) in [(START, true), (START, false), (later, true)] {
            drop(log.read(&format!("{entry} {request}"), now));
            let has_warned = log.take_warnings(false) == [TRUNCATION_WARNING];
            assert_eq!(has_warned, is_truncated && is_due, "{request}");
        }
    }
}
