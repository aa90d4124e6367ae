//! The settings and metrics that replace those of envoyproxy/ratelimit.

use std::fs;

use serde_json::{Value, json};

use super::{descriptor, hit, post, reconfigure, start, summary};
use crate::harness::{Answered, run, text, tollgate};

const RULES: &str = "domain: site
descriptors:
  - {key: tokens, rate_limit: {unit: year, requests_per_unit: 1000}}
  - {key: trial, shadow_mode: true, rate_limit: {unit: year, requests_per_unit: 1000}}
  - {key: once, rate_limit: {unit: year, requests_per_unit: 1}}
";

fn header(response: &Answered, name: &str) -> Value {
    let mut headers = response.body["responseHeadersToAdd"]
        .as_array()
        .into_iter()
        .flatten();
    let found = headers.find(|header| header["key"] == name);
    found.map_or(Value::Null, |header| header["value"].clone())
}

#[test]
fn shadow_mode_headers_and_metadata_follow_the_settings() {
    let mut cluster = start(2, RULES);
    let settings = "shadow_mode = true\nmetadata = true\nnear_limit_ratio = 0\n\
                    response_headers = true\nremaining_header = 'X-Left'";
    reconfigure(&mut cluster, &[("[envoy]", settings)]);
    let (shadow, enforcing) = (&mut cluster.node(0), &mut cluster.node(1));
    let first = hit(shadow, "tokens=a");
    assert_eq!(header(&first, "RateLimit-Limit"), "1000");
    assert_eq!(header(&first, "X-Left"), "999");
    let reset = format!("{}s", header(&first, "RateLimit-Reset").as_str().unwrap());
    assert_eq!(first.body["statuses"][0]["durationUntilReset"], reset);
    assert_eq!(
        shadow.metric(r#"tollgate_envoy_near_limit_hits_total{domain="site",rule="tokens"}"#),
        1
    );
    for expected in ["200 998 0", "200 997 0!"] {
        let response = hit(shadow, "tokens=a once=a");
        assert_eq!(summary(&response), expected);
        assert_eq!(header(&response, "RateLimit-Limit"), "1");
        assert_eq!(header(&response, "retry-after"), Value::Null);
    }
    assert_eq!(
        header(&hit(shadow, "other=a"), "RateLimit-Limit"),
        Value::Null
    );
    let refused = hit(enforcing, "once=a");
    assert_eq!(summary(&refused), "429 0!");
    assert_eq!(header(&refused, "RateLimit-Limit"), Value::Null);

    let extra = json!({"hitsAddend": 3, "limit": {"requestsPerUnit": 5, "unit": "YEAR"}});
    assert_eq!(
        post(shadow, &[descriptor("k=v", extra)]).body["dynamicMetadata"]["descriptors"],
        json!([{"entries": ["k=v"], "hitsAddend": 3, "limit": "requests_per_unit:5 unit:YEAR"}])
    );
}

#[test]
fn hit_metrics_count_units_as_ratelimit_does() {
    let cluster = start(1, RULES);
    let node = &mut cluster.node(0);
    for (rule, shadowed) in [("tokens", 0), ("trial", 57)] {
        for (hits, is_refund) in [(900, false), (150, false), (7, false), (20, true)] {
            let extra = json!({"hitsAddend": hits, "isNegativeHits": is_refund});
            post(node, &[descriptor(&format!("{rule}=a"), extra)]);
        }
        for (kind, expected) in [
            ("", 1057),
            ("within_limit_", 900),
            ("near_limit_", 200),
            ("over_limit_", 57),
            ("shadow_mode_", shadowed),
            ("refunded_", 20),
        ] {
            let name = format!(r#"tollgate_envoy_{kind}hits_total{{domain="site",rule="{rule}"}}"#);
            assert_eq!(node.metric(&name), expected, "{name}");
        }
    }
}

#[test]
fn invalid_settings_are_errors() {
    let mut cluster = start(2, RULES);
    cluster.stop(0);
    let (config, changed) = (
        &cluster.nodes[0].config,
        cluster.folder.join("changed.toml"),
    );
    let tls = "certificate = 'n1.pem'\nkey = 'n1.key'\nauthority = 'authority.pem'";
    for (table, lines, error) in [
        (
            "[envoy]",
            "near_limit_ratio = 80",
            "near_limit_ratio: 80 is out of range",
        ),
        (
            "[envoy]",
            "limit_header = 'X-Limit'",
            "set envoy.response_headers",
        ),
        ("[envoy]", "reset_header = 'a b'", "is not a header name"),
        ("[grpc]", "max_connection_age = '5ms'", "5 ms is too short"),
        ("[grpc]", "client_names = ['envoy']", "set grpc.authority"),
        (
            "[grpc]",
            &format!("{tls}\nclient_names = []"),
            "client_names: is empty",
        ),
        (
            "[grpc]",
            &format!("{tls}\nclient_names = ['*.mesh']"),
            "is not a name",
        ),
    ] {
        let original = fs::read_to_string(config).unwrap();
        fs::write(
            &changed,
            original.replace(table, &format!("{table}\n{lines}")),
        )
        .unwrap();
        let output = run(&[
            "node",
            "--until-stdin-ends",
            "--config",
            changed.to_str().unwrap(),
        ]);
        assert!(
            output.status.code() == Some(2) && text(&output.stderr).contains(error),
            "{output:?}"
        );
    }
}

#[test]
fn a_variable_of_ratelimit_needs_its_setting() {
    let mut cluster = start(2, RULES);
    cluster.stop(0);
    let config = &cluster.nodes[0].config;
    let start_with = |name, value| {
        let mut command = tollgate();
        command
            .args(["node", "--until-stdin-ends", "--config"])
            .arg(config);
        let output = command.env(name, value).output().unwrap();
        (output.status.code(), text(&output.stderr))
    };
    for (name, value, code, words) in [
        ("SHADOW_MODE", "true", 2, "set envoy.shadow_mode"),
        ("NEAR_LIMIT_RATIO", "0", 2, "set envoy.near_limit_ratio"),
        ("GRPC_SERVER_USE_TLS", "1", 2, "set grpc.certificate"),
        ("GRPC_SERVER_USE_TLS", "F", 0, ""),
        ("QUOTA_MODE", "true", 0, "ignoring a variable"),
    ] {
        let (exit, log) = start_with(name, value);
        assert!(exit == Some(code) && log.contains(words), "{name}: {log}");
    }
    let settings = fs::read_to_string(config).unwrap();
    fs::write(
        config,
        settings.replace(
            "[envoy]",
            "[envoy]
shadow_mode = true",
        ),
    )
    .unwrap();
    assert_eq!(start_with("SHADOW_MODE", "true").0, Some(0));
}
