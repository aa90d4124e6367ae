//! The same six requests, in every supported log format, give the same result.

use serde_json::json;

use super::{Files, json};
use crate::harness::text;

pub(super) const LOGIN: &str = "[[limit]]\nname = 'login'\nmatch = { path = '/login' }\nkey = ['ip']\nlimit = 2\nwindow = '1h'\n";
/// In a template, `$IP` is the client, `$N` the second and `$REST` the text after the client.
pub(super) const COMBINED: &str = "$IP $REST";
const REST: &str =
    r#"- - [03/Mar/2026:10:00:0$N +0000] "POST /login HTTP/1.1" 200 12 "-" "curl/8""#;
const IPV4: [&str; 3] = ["203.0.113.7", "198.51.100.4", "192.0.2.9"];
const IPV6: [&str; 3] = ["2001:db8:1::7", "2001:db8:2::4", "2001:db8:3::9"];
const ENVOY: &str = r#"[2026-03-03T10:00:0$N.000Z] "POST /login HTTP/2" 200 - 0 12 3 2 "$IP" "curl/8" "id" "a.example" "10.0.0.2:80""#;
pub(super) const CADDY: &str = r#"{"level":"info","ts":177253200$N.25,"logger":"http.log.access.log0","request":{"remote_ip":"10.0.0.1","client_ip":"$IP","method":"POST","uri":"//login?key=k&n=$N","headers":{"X-Team":["t","t"],"Cookie":["a=$N; sid=s"],"Authorization":["REDACTED"]}}}"#;

/// Repeats the last line of `template`: four requests from one client, and one each from two others.
pub(super) fn log(template: &str) -> String {
    log_of(IPV4, template)
}

fn log_of([busy, second, third]: [&str; 3], template: &str) -> String {
    let (header, line) = template.split_at(template.rfind('\n').map_or(0, |at| at + 1));
    let line = line.replace("$REST", REST) + "\n";
    let clients = [busy, busy, busy, busy, second, third]
        .into_iter()
        .enumerate();
    let lines = clients.map(|(n, ip)| line.replace("$IP", ip).replace("$N", &n.to_string()));
    header.to_owned() + &lines.collect::<String>()
}

fn assert_read(templates: &[&str], options: &[&str]) {
    for template in templates {
        for (clients, key) in [(IPV4, "203.0.113.7"), (IPV6, "2001:db8:1::/64")] {
            let files = Files::new(&log_of(clients, template), LOGIN);
            let output =
                files.backtest(&[options, &["--json", "--max-refused-share=0.01"]].concat());
            assert_eq!(
                output.status.code(),
                Some(1),
                "{template}, {key}: {}",
                text(&output.stderr)
            );
            let report = json(&output);
            let (log, limit) = (&report["log"], &report["policies"][0]["limits"][0]);
            assert_eq!(
                json!([
                    log["requests"],
                    log["unreadable"],
                    log["to"],
                    limit["admitted"],
                    limit["most_refused"]
                ]),
                json!([6, 0, "2026-03-03T10:00:05Z", 4, [{"values": [key], "refused": 2, "too_high_by": 0}]]),
                "{template}"
            );
        }
    }
}

pub(super) fn assert_rejected(files: &Files, options: &[&str], cause: &str) {
    let output = files.backtest(options);
    let error = text(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(2),
        "{cause}: {}",
        text(&output.stdout)
    );
    assert!(error.contains(cause), "{cause}: {error}");
}

#[test]
fn collector_prefixes_are_removed() {
    for prefix in [
        "",
        "web-1  | ",
        "\x1b[36mweb_1  |\x1b[0m ",
        "web-1  | 2026-03-03T11:00:00.000000001Z ",
        "access.log.$N:",
        "/var/log/access.log:1$N:",
        "1$N:",
        "[pod/web-$N/nginx] ",
        "2026-03-03T11:00:00.1Z stdout F ",
        "Mar  3 11:00:00 10.0.0.1 nginx[7]: ",
        "syslog.1:2026-03-03T11:00:00+01:00 web nginx: ",
        "<190>1 2026-03-03T11:00:00Z web nginx 7 - - ",
    ] {
        for line in [COMBINED, CADDY, ENVOY] {
            assert_read(&[&format!("{prefix}{line}")], &[]);
        }
    }
    let docker =
        json!({"log": format!("$IP {REST}\n"), "stream": "stdout", "time": "2027-01-01T00:00:00Z"});
    assert_read(&[&docker.to_string()], &[]);
}

#[test]
fn proxy_text_formats_are_detected() {
    assert_read(
        &[
            "a.example:443 $IP $REST",
            r#"$IP - a b [03/Mar/2026:11:00:0$N +0100] "POST http://a.example/x/../%6cog\x69n?a HTTP/1.1" 200 -"#,
            r#"$IP $REST 1 "web@file" "http://10.0.0.2:80" 3ms"#,
            r#"h2 2026-03-03T10:09:00.000000Z app/web/1 $IP:500$N - -1 -1 -1 503 - 9 12 "POST https://a.example:443/login HTTP/2.0" "curl/8" - - - "Root=1" "-" "-" 0 2026-03-03T10:00:0$N.000000Z "forward""#,
            r#"2026-03-03T10:00:0$N.000000Z classic $IP:500$N 10.0.0.2:80 0.1 0.1 0.1 200 200 0 12 "POST http://a.example:80/login HTTP/1.1" "curl/8" - -"#,
            r#"Mar  3 10:00:00 lb haproxy[1]: $IP:500$N [03/Mar/2026:10:00:0$N.120] web~ app/s1 0/0/1/2/3 200 +12 - - ---- 1/1/0/0/0 0/0 {a b|c} "POST /login HTTP/1.1""#,
            r#"[2026-03-03T10:00:0$N.000Z] "POST /login HTTP/1.1" 200 - via_upstream - "-" 0 12 3 2 "-" "curl/8" "id" "a.example" "10.0.0.2:80" inbound|80|| 10.0.0.3:1 10.0.0.2:80 $IP:500$N - default"#,
            "#Version: 1.0\n#Fields: date time c-ip cs-uri-stem cs-uri-query\n2026-03-03\t10:00:0$N\t$IP\t/%256cogin\t-",
            "#Fields: date time s-ip cs-uri-stem c-ip\n2026-03-03 10:00:0$N 10.0.0.2 /login $IP",
        ],
        &[],
    );
}

#[test]
fn logs_captured_from_real_proxies_are_read() {
    let policies = LOGIN.replace("'ip'", "'ip', 'method', 'header.user-agent'");
    for name in [
        "nginx",
        "caddy-json",
        "caddy-console",
        "traefik-json",
        "traefik-common",
        "haproxy",
        "envoy",
    ] {
        let path = format!(
            "{}/tests/data/proxy-logs/{name}.log",
            env!("CARGO_MANIFEST_DIR")
        );
        let files = Files::new(&std::fs::read_to_string(path).unwrap(), &policies);
        let mut options = vec!["--json"];
        options.extend((name == "haproxy").then_some("--field=header.user-agent=capture.1"));
        let report = json(&files.backtest(&options));
        let (log, key) = (
            &report["log"],
            &report["policies"][0]["limits"][0]["most_refused"][0],
        );
        assert_eq!(
            json!([
                log["requests"],
                log["unreadable"],
                key["refused"],
                key["values"]
            ]),
            json!([6, 0, 2, ["127.0.0.7", "POST", "probe \"x\" y"]]),
            "{name}"
        );
    }
}

#[test]
fn json_fields_are_found_by_their_usual_names() {
    let error = CADDY.replace("log.access", "log.error").replace("$N", "0");
    assert_read(
        &[
            &format!("{error}\n{CADDY}"),
            "2026/03/03 10:00:0$N.100\tINFO\thttp.log.access\thandled request\t{\"request\": {\"client_ip\": \"$IP\", \"uri\": \"/login\"}}",
            r#"{"ClientHost":"$IP","RequestPath":"/login?a","StartUTC":"2026-03-03T10:00:0$NZ","time":"2026-03-03T10:09:00Z"}"#,
            r#"{"msec":"177253200$N.001","remote_addr":"$IP","request":"POST /login HTTP/1.1"}"#,
            r#"{"time":177253200$N000000,"ip":"$IP","path":"/login?n=$N"}"#,
            r#"{"@timestamp":177253200$N000000000,"client":{"ip":"$IP"},"url":{"path":"/login"}}"#,
        ],
        &[],
    );
    assert_read(
        &[r#"{"at":{"s":177253200$N},"ip":"10.0.0.1","a":{"b":"$IP"},"route":"/login"}"#],
        &["--time=at.s", "--field=ip=a.b", "--field=path=route"],
    );
}

#[test]
fn csv_dialects_are_detected() {
    assert_read(
        &[
            "Time,IP,Path,N\n2026-03-03T10:00:0$NZ,$IP,/login,1",
            "time, ip, path, n\n2026-03-03 10:00:0$N UTC, $IP, \"/login\", 1.0",
            "sep=;\ntime;ip;path;n\n03.03.2026 10:00:0$N;$IP;/login;1,00;",
            "Logins\nDate\ttoday\n\nDate\tTime\tClient IP\tURL\tn\n\t\t\t\t\n2026-03-03\t10:00:0$N\t$IP\t/login\t1",
            "ts|ip|path|n\nts|ip|path|n\n177253200$N000|$IP|/login|1",
        ],
        &["--cost=n"],
    );
}

#[test]
fn forwarded_clients_are_resolved() {
    let trailing = r#"10.0.0.1 $REST "192.0.2.66, $IP""#;
    assert_read(&["$IP, 10.0.0.1 $REST", "\"$IP,10.0.0.1\" $REST"], &[]);
    assert_read(&[trailing], &["--client-ip-header=X-Forwarded-For"]);
    assert_read(&["10.0.0.1 $REST 0.1 $IP"], &["--field=ip=extra.2"]);
    assert_read(
        &[
            trailing,
            "192.0.2.66, $IP, 10.0.0.1 $REST",
            r#"$IP $REST "192.0.2.66""#,
            &ENVOY.replace("$IP", "$IP,10.0.0.1"),
        ],
        &["--trusted-proxies=10.0.0.0/8"],
    );
    let report = text(&Files::new(&log(trailing), LOGIN).backtest(&[]).stdout);
    assert!(
        report.contains("6 requests have an x-forwarded-for header that was ignored"),
        "{report}"
    );
}

#[test]
fn the_policy_files_client_header_is_honoured() {
    let policies = format!("[attributes]\nclient_ip_header = 'X-Real-IP'\n{LOGIN}");
    let files = Files::new(
        &log("time,ip,http_x_real_ip,path\n$N,10.0.0.1,$IP,/login"),
        &policies,
    );
    assert_eq!(
        json(&files.backtest(&["--json"]))["policies"][0]["refused"],
        2
    );
}

#[test]
fn an_uncertain_client_is_an_error() {
    for (template, cause) in [
        ("$IP 10.0.0.1 $REST", "cannot identify the client"),
        ("pod container $IP $REST", "cannot identify the client"),
        (
            &format!("ns pod container {ENVOY}"),
            "unrecognised log format",
        ),
        ("access.log-$IP $REST", "cannot identify the client"),
        ("192.0.2.66, $IP, 10.0.0.1 $REST", "--trusted-proxies"),
        (&ENVOY.replace("$IP", "$IP,10.0.0.1"), "--trusted-proxies"),
    ] {
        assert_rejected(&Files::new(&log(template), LOGIN), &[], cause);
    }
    for option in ["--client-ip-header=x-real-ip", "--field=ip=peer"] {
        assert_rejected(
            &Files::new(&log(COMBINED), LOGIN),
            &[option],
            "no such field",
        );
    }
}

#[test]
fn an_ambiguous_time_needs_a_format() {
    for (time, format, last) in [
        ("4608$N.5", "spreadsheet", "2026-03-04T12:00:00Z"),
        ("4608$N", "s", "1970-01-01T12:48:05Z"),
        ("2026031$N", "%Y%m%d", "2026-03-15T00:00:00Z"),
        (
            "01/02/2026 10:0$N",
            "%m/%d/%Y %H:%M",
            "2026-01-02T10:05:00Z",
        ),
    ] {
        let files = Files::new(&log(&format!("time,ip,path\n{time},$IP,/login")), LOGIN);
        assert_rejected(&files, &[], "--time-format");
        let report = json(&files.backtest(&["--json", "--time-format", format]));
        assert_eq!(report["log"]["to"], last);
    }
}

#[test]
fn headers_queries_cookies_and_nested_fields_can_be_keys() {
    for (template, key, refused) in [
        (COMBINED, "header.User-Agent", 4),
        (CADDY, "header.x-team", 4),
        (CADDY, "query.key", 4),
        (CADDY, "cookie.sid", 4),
        (CADDY, "request.client_ip", 2),
        (CADDY, "header.authorization", 0),
    ] {
        let files = Files::new(&log(template), &LOGIN.replace("'ip'", &format!("'{key}'")));
        assert_eq!(
            json(&files.backtest(&["--json"]))["policies"][0]["refused"],
            refused,
            "{key}"
        );
    }
}

#[test]
fn a_gate_that_decided_nothing_fails_and_lists_the_fields() {
    let files = Files::new(&log("time,peer,path\n$N,$IP,/login"), LOGIN);
    assert_rejected(
        &files,
        &["--max-refused-share=1"],
        "fields: path, peer, time",
    );
    assert_eq!(files.backtest(&[]).status.code(), Some(0));
}

#[test]
fn attributes_that_no_request_has_are_named() {
    let policies =
        format!("{LOGIN}absent = ['cookie.sid']\nexcept = [{{ 'header.x-team' = 'a' }}]\n");
    let warning =
        |template: &str| text(&Files::new(&log(template), &policies).backtest(&[]).stderr);
    assert!(warning(COMBINED).contains("default/login uses cookie.sid, header.x-team, which no"));
    assert_eq!(warning(CADDY), "");
}

#[test]
fn an_unused_limit_names_the_cause() {
    for (from, to, cause) in [
        (
            "path = '/login'",
            "host = 'a.example'",
            "(none matches; the log has no host)",
        ),
        ("/login", "/other", "(none matches)"),
        ("'ip'", "'user'", "(no matching request has user)"),
    ] {
        let report = text(
            &Files::new(&log(COMBINED), &LOGIN.replace(from, to))
                .backtest(&[])
                .stdout,
        );
        assert!(report.contains(cause), "{report}");
    }
}

#[test]
fn a_single_private_client_gets_one_warning() {
    for (template, warnings) in [
        ("10.0.0.1 $REST $IP", 1),
        ("10.0.0.1 $REST \"$IP\"", 1),
        (r#"{"time":$N,"remote_addr":"::1","xff":"$IP"}"#, 1),
        ("10.0.0.$N $REST", 0),
        ("203.0.113.7 $REST", 0),
    ] {
        let report = text(&Files::new(&log(template), LOGIN).backtest(&[]).stdout);
        assert_eq!(report.matches("is a proxy").count(), warnings, "{template}");
    }
}

#[test]
fn parentheses_after_the_client_are_ignored() {
    assert_read(
        &[
            "$IP (10.0.0.1) $REST",
            "$IP (-) $REST",
            "$IP (10.0.0.1, 10.0.0.2) $REST",
        ],
        &[],
    );
}

#[test]
fn the_path_can_be_mapped_to_a_request_line() {
    let line =
        r#"{"time":177253200$N,"ip":"$IP","uri":"/index.php","request":"POST /login HTTP/1.1"}"#;
    assert_read(&[line], &["--field=path=request"]);
}

#[test]
fn a_timestamp_is_preferred_to_a_duration() {
    let line = r#"{"time":0.01,"timestamp":"2026-03-03T10:00:0$NZ","ip":"$IP","path":"/login"}"#;
    assert_read(&[line], &[]);
    let report = json(&Files::new(&log(line), LOGIN).backtest(&["--json", "--time=time"]));
    assert_eq!(report["log"]["to"], "1970-01-01T00:00:00Z");
}

#[test]
fn a_missing_time_names_the_option_and_the_fields() {
    let files = Files::new(&log(r#"{"at":$N,"ip":"$IP"}"#), LOGIN);
    assert_rejected(
        &files,
        &[],
        "--time FIELD. The log has these fields: at, ip.",
    );
}

#[test]
fn a_failed_gate_on_one_request_lists_the_fields_once() {
    let output = Files::new("time,peer\n1,a\n", LOGIN).backtest(&["--max-refused-share=1"]);
    let all = text(&output.stdout) + &text(&output.stderr);
    let opening = "Policy default limits no request in the log.\n\n1 request from";
    assert!(all.starts_with(opening), "{all}");
    assert_eq!(all.matches("fields: peer, time").count(), 1, "{all}");
}

#[test]
fn cloudflare_records_are_read() {
    for time in [
        r#""2026-03-03T10:00:0$N.0Z""#,
        "177253200$N",
        "177253200$N000000000",
    ] {
        let record = format!(
            r#"{{"ClientIP":"$IP","ClientRequestHost":"a.example","ClientRequestMethod":"POST","ClientRequestURI":"/login?q=1","ClientRequestUserAgent":"app/2","RequestHeaders":{{"x-team":"t"}},"EdgeResponseStatus":401,"EdgeEndTimestamp":1,"EdgeStartTimestamp":{time}}}"#
        );
        assert_read(&[&record], &[]);
        let key = "'host', 'method', 'query.q', 'header.user-agent', 'header.x-team', 'status'";
        let files = Files::new(&log(&record), &LOGIN.replace("'ip'", key));
        let report = json(&files.backtest(&["--json"]));
        assert_eq!(
            report["policies"][0]["limits"][0]["most_refused"][0]["values"],
            json!(["a.example", "POST", "1", "app/2", "t", "401"])
        );
    }
}

#[test]
fn only_the_visitors_in_a_cloudflare_log_count() {
    let record = |more: &str| {
        format!(
            r#"{{"ClientIP":"$IP","ClientRequestURI":"/login","EdgeStartTimestamp":177253200$N{more}}}"#
        )
    };
    let json_with = |source: &str| log(&record(&format!(r#","ClientRequestSource":"{source}""#)));
    let csv_header = "EdgeStartTimestamp,ClientIP,ClientRequestURI,ClientRequestSource\n";
    let csv_with = |source: &str| log(&format!("177253200$N,$IP,/login,{source}"));
    let sources = ["edgeWorkerFetch", "eyeball", "healthcheck"];
    for (text, warning) in [
        (
            sources.map(json_with).concat(),
            "12 Cloudflare records were skipped",
        ),
        (
            csv_header.to_owned() + &sources.map(csv_with).concat(),
            "12 Cloudflare records were skipped",
        ),
        (log(&record("")), "Add the field ClientRequestSource"),
    ] {
        let report = json(&Files::new(&text, LOGIN).backtest(&["--json"]));
        assert_eq!(report["log"]["requests"], 6, "{text}");
        assert_eq!(report["policies"][0]["refused"], 2, "{text}");
        let warnings = report["log"]["warnings"].to_string();
        assert!(warnings.contains(warning), "{warnings}");
    }
    assert_rejected(
        &Files::new(&json_with("purge"), LOGIN),
        &[],
        "6 Cloudflare records were skipped",
    );
}

#[test]
fn comments_in_a_log_format_directive_are_ignored() {
    for format in [
        "log_format main '$msec ' # the proxy's \"$time\"\n  '$remote_addr #$uri';",
        "# Ours.\nlog_format # name:\n main '$msec $remote_addr '\r\n#  '$status '\r\n \"#$uri\"; # Don't change.",
        "'$msec $remote_addr #$uri';# end",
        "$msec $remote_addr #$uri",
    ] {
        assert_read(&["177253200$N $IP #/login"], &["--log-format", format]);
    }
}

#[test]
fn lines_wrapped_by_a_shipper_are_unwrapped() {
    for line in [format!("$IP {REST}\n"), CADDY.to_owned()] {
        let late = "2027-01-01T00:00:00Z";
        let docker = json!({"log": line, "stream": "stdout"}).to_string();
        for envelope in [
            json!({"log": line}),
            json!({"date": 1.5, "kubernetes": {"pod_name": "web"}, "log": line}),
            json!({"@timestamp": late, "path": "/var/log/access.log", "message": line}),
            json!({"_PID": "7", "MESSAGE": line}),
            json!({"timestamp": late, "textPayload": line}),
            json!({"labels": {"job": "web"}, "line": line}),
            json!({"result": {"_raw": line}}),
            json!({"message": docker}),
        ] {
            assert_read(&[&envelope.to_string()], &[]);
        }
    }
    // The fields of a record that is already parsed take precedence, and so does `--format json`.
    let other = format!("192.0.2.1 {REST}");
    let mut record = json!({"ts": "177253200$N", "ip": "$IP", "path": "/login", "message": other});
    assert_read(&[&record.to_string()], &["--format=json"]);
    record["method"] = "POST".into();
    assert_read(&[&record.to_string()], &[]);
}

const MANAGER_FORMAT: &str = r#"[$time_local] $upstream_cache_status $upstream_status $status - $request_method $scheme $host "$request_uri" [Client $remote_addr] [Length $body_bytes_sent] [Sent-to $server] "$http_user_agent""#;
const MANAGER: &str = r#"[03/Mar/2026:10:00:0$N +0000] - 502, 401 401 - POST https a.example "/login" [Client $IP] [Length 1] [Sent-to 10.9.0.3] "app/2 (a b)""#;

#[test]
fn a_log_format_describes_any_text_log() {
    let wrapped = json!({"message": MANAGER}).to_string();
    assert_read(
        &[MANAGER, &format!("web-1  | {MANAGER}"), &wrapped],
        &["--log-format", MANAGER_FORMAT, "--cost=body_bytes_sent"],
    );
    for (format, line) in [
        (
            "log_format main escape=default\n  '$remote_addr - $remote_user [$time_local] \"$request\" '\n  \
             '$status $body_bytes_sent \"$http_referer\" \"$http_user_agent\"';",
            "web-1  | $IP $REST",
        ),
        (
            r"$msec\t$remote_addr\t$host$request_uri",
            "177253200$N.5\t$IP\ta.example/login?a",
        ),
        (
            "${time_iso8601}|$uri$is_args$args|$remote_addr",
            "2026-03-03T11:00:0$N+01:00|/login?a|$IP",
        ),
        (
            "$msec $uri $request $remote_addr",
            "177253200$N /index.php POST /login HTTP/1.1 $IP",
        ),
    ] {
        assert_read(&[line], &["--log-format", format]);
    }
    let policies = LOGIN.replace("'ip'", "'query.k', 'cookie.sid', 'header.x-api-key'");
    let files = Files::new(&log("$N /login k s a"), &policies);
    let format = "--log-format=$msec $uri $arg_k $cookie_sid $http_x_api_key";
    assert_eq!(
        json(&files.backtest(&[format, "--json"]))["policies"][0]["refused"],
        4
    );
}

#[test]
fn a_wrong_log_format_is_rejected_with_its_cause() {
    let files = Files::new(&log(MANAGER), LOGIN);
    assert_rejected(&files, &[], "--log-format");
    for (format, cause) in [
        ("%h %l %u %t", "has no variable"),
        ("$ a", "without a name"),
        ("$status$bytes", "nothing separates $status from $bytes"),
        (&"$a ".repeat(257), "more than 256"),
        ("$remote_addr $rest", "line 1: missing field `$remote_addr`"),
        ("[$time_local] $a $status $b", "missing field `$status`"),
    ] {
        assert_rejected(&files, &["--log-format", format], cause);
    }
}

#[test]
fn an_upstream_address_is_not_suggested_as_the_client() {
    for (line, is_suggested) in [
        (r#"a.example $IP $REST "10.9.0.3:9000""#, false),
        (r#"$IP $REST "10.9.0.3""#, false),
        (r#"$IP $REST "192.0.2.80:443, 192.0.2.81:443""#, false),
        (r#"10.0.0.$N $REST "10.9.0.3:9000""#, false),
        (r#"10.0.0.1 $REST "$IP:500$N""#, true),
        (r#"192.0.2.80 $REST "$IP""#, true),
    ] {
        let report = text(&Files::new(&log(line), LOGIN).backtest(&[]).stdout);
        assert!(report.contains("of 6 requests"), "{line}: {report}");
        assert_eq!(
            report.contains("--client-ip-header"),
            is_suggested,
            "{line}"
        );
    }
}
