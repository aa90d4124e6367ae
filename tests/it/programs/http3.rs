//! HTTP/3 with aioquic, and the unix socket with curl, compared with HTTP over TCP.

use std::process::Command;

use super::{interop::succeed, program};
use crate::{
    harness::Dev,
    protocols::listeners::{TOKEN, cluster, restart_with},
};

/// Runs a scenario of `client.py` against the first node.
fn aioquic(cluster: &Dev, scenario: &[&str]) {
    let node = &cluster.nodes[0];
    succeed(
        Command::new(program("clients-python"))
            .args([
                "-c",
                include_str!("http3/client.py"),
                &node.quic,
                &node.http,
            ])
            .args(scenario)
            .current_dir(&cluster.folder),
    );
}

#[test]
#[ignore = "needs aioquic"]
fn the_example_sends_a_check_to_dev() {
    let cluster = cluster(1);
    let mut python = Command::new(program("clients-python"));
    python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/http3.py"));
    let output = succeed(python.arg(&cluster.folder).arg(&cluster.nodes[0].quic));
    assert!(
        output.starts_with("200 {") && output.contains(r#""remaining":2"#),
        "{output}"
    );
}

#[test]
#[ignore = "needs aioquic"]
fn responses_equal_those_over_tcp() {
    // With more nodes, the second of two equal refusals could come from the negative cache.
    aioquic(&cluster(1), &["same_as_tcp"]);
}

#[test]
#[ignore = "needs aioquic"]
fn concurrent_requests_share_the_count_of_the_cluster() {
    let cluster = cluster(3);
    aioquic(&cluster, &["concurrent"]);
    assert!(!cluster.node(2).check("flooded").unwrap().is_allowed());
    assert!(
        cluster
            .node(0)
            .metric(r#"tollgate_protocol_calls_total{protocol="http3"}"#)
            > 300
    );
}

#[test]
#[ignore = "needs aioquic"]
fn bad_input_ends_only_its_stream() {
    let cluster = cluster(1);
    aioquic(&cluster, &["bad_input"]);
    assert!(!cluster.log(0).contains("panic"));
}

#[test]
#[ignore = "needs aioquic"]
fn access_follows_the_certificate_and_the_token() {
    let mut cluster = cluster(1);
    aioquic(&cluster, &["strangers"]);
    restart_with(
        &mut cluster,
        "quic.clients = 'open'\nhttp.token_file = 'token'",
    );
    aioquic(&cluster, &["open_with_token", TOKEN]);
    for settings in [
        "quic.clients = 'off'",
        "quic = { clients = 'open', http3 = false }",
    ] {
        restart_with(&mut cluster, settings);
        aioquic(&cluster, &["refused"]);
    }
}

#[test]
#[ignore = "needs aioquic"]
fn goaway_is_sent_at_the_maximum_age_and_on_leaving() {
    let mut cluster = cluster(1);
    restart_with(&mut cluster, "quic.max_connection_age = '5s'");
    aioquic(&cluster, &["goaway"]);
    restart_with(&mut cluster, "quic.max_connection_age = '1h'");
    aioquic(&cluster, &["goaway", &cluster.nodes[0].pid.to_string()]);
}

#[test]
#[ignore = "needs curl"]
fn curl_gets_the_same_responses_over_the_unix_socket() {
    let mut cluster = cluster(1);
    restart_with(&mut cluster, "http.socket = 'http.sock'");
    let tcp = &cluster.nodes[0].http;
    for version in ["--http1.1", "--http2-prior-knowledge"] {
        let curl = |target: String| {
            succeed(
                Command::new(program("curl"))
                    .args(["-sS", "--noproxy", "*", version, "-w"])
                    .arg(" %{http_version} %{content_type} %{http_code} %header{x-ratelimit-remaining}")
                    .args(target.split(' '))
                    .current_dir(&cluster.folder),
            )
        };
        let unix = "--unix-socket http.sock http://any";
        for request in [
            "/readyz",
            "/nope",
            "/v1/keys?limit=per-ip&attr.ip=a",
            "/v1/check --json {",
        ] {
            assert_eq!(
                curl(format!("{unix}{request}")),
                curl(format!("{tcp}{request}"))
            );
        }
        for (target, end) in [
            (unix, "200 2"),
            (tcp, "200 1"),
            (unix, "200 0"),
            (unix, "429 0"),
        ] {
            let response = curl(format!(
                r#"{target}/v1/check --json {{"attributes":{{"ip":"{version}"}}}}"#
            ));
            assert!(response.ends_with(end), "{response}");
        }
    }
}
