//! The customer view and the cluster's traffic, through a node that received none of the checks.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Dev, DevOptions, PATIENT, Signal, run, send_signal, text, until};

const POLICIES: &str = r#"
[[limit]]
name = "hourly"
key = ["api_key"]
limit = { by = "plan", values = { pro = 8 }, default = 2 }
window = "1h"

[[limit]]
name = "search"
match = { path = "/search" }
key = ["api_key"]
limit = 1000
window = "1d"

[[limit]]
name = "per-ip"
key = ["ip"]
limit = 100
window = "1h"
cost = 5
"#;
const SECRET: &str = "sk_live_0123456789abcdef";
const INLINE: &str = r#"{"name": "login", "limit": 5, "window": "1h"}"#;

#[test]
fn one_node_answers_for_a_customer_and_for_all_members() {
    let cluster = Dev::start(&DevOptions {
        nodes: 3,
        policies: POLICIES,
        more: &PATIENT,
    });
    let check = json!({"attributes": {"api_key": SECRET, "plan": "pro", "path": "/search"}});
    for number in 0..12 {
        let response = cluster
            .node(number % 2)
            .post("/v1/check", check.to_string());
        assert_eq!(response.unwrap().is_allowed(), number < 8);
    }
    let masked = traffic_has_every_check_once(&cluster);
    let top = command(&cluster, &["top", "--count", "1"]);
    assert!(top.contains(&masked) && !top.contains(SECRET), "{top}");
    a_bare_value_is_found_under_its_attribute(&cluster, &masked);
    a_masked_key_shows_every_limit(&cluster, &masked);
    overrides_of_the_credential_are_found_by_its_mask(&cluster, &masked);
    inline_limits_are_read_and_reset(&cluster);
    let policies = command(&cluster, &["policies", "show"]);
    for line in [
        "default/hourly: for each api_key, 2 per hour",
        "  tier plan=pro: 8",
        "default/per-ip: for each ip, 100 units (5 for each check) per hour",
        "  condition: path = /search",
    ] {
        assert!(
            policies.lines().any(|it| it == line),
            "{line} in {policies}"
        );
    }
    a_stalled_member_is_named(&cluster);
}

/// Runs a command against the third node, and returns both of its outputs.
fn command(cluster: &Dev, words: &[&str]) -> String {
    let output = run(&[words, &["--to", &cluster.nodes[2].http]].concat());
    text(&output.stdout) + &text(&output.stderr)
}

fn assert_has(output: &str, parts: &[&str]) {
    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(words.contains(part), "{part:?} in\n{output}");
    }
}

fn traffic(cluster: &Dev) -> Value {
    let response = cluster.node(2).get("/v1/cluster/traffic?period=1h");
    response.unwrap().body
}

/// Returns the most refused key.
fn traffic_has_every_check_once(cluster: &Dev) -> String {
    let traffic = traffic(cluster);
    assert_eq!(traffic["missing"], json!([]));
    assert_eq!(
        traffic["total"],
        json!({"admitted": 8, "refused": 4, "by_fallback": 0})
    );
    let key = &traffic["most_refused"][0];
    assert_eq!(
        (&key["limit"], &key["tier"]),
        (&json!("hourly"), &json!({"plan": "pro"}))
    );
    let in_period = &traffic["refused_keys"][0];
    assert_eq!(
        (&in_period["key"], &in_period["refused"]),
        (&key["key"], &json!(4))
    );
    let skipped = json!([{"policy": "default", "name": "per-ip", "checks": 12, "share": 1.0}]);
    assert_eq!(
        (&traffic["skipped"], &traffic["partial"]),
        (&skipped, &json!([]))
    );
    key["key"].as_str().unwrap().to_owned()
}

fn a_bare_value_is_found_under_its_attribute(cluster: &Dev, masked: &str) {
    for value in [SECRET, masked.strip_prefix("api_key=").unwrap()] {
        let shown = command(cluster, &["keys", "show", value, "plan=pro"]);
        let unused = "limits without usage: 1 (by ip)";
        assert_has(
            &shown,
            &["api_key=***cdef#", "default/hourly 8 per hour 8 0", unused],
        );
        assert!(!shown.contains(SECRET), "{shown}");
    }
    for (words, expected) in [
        (&["show", "203.0.113.9"][..], "no usage, override or block"),
        (&["show", "ip=203.0.113.9"], "no usage, override or block"),
        (&["show", "a", "b"], "one bare value"),
        (&["reset", "--limit", "per-ip", "a"], "expected name=value"),
    ] {
        assert_has(&command(cluster, &[&["keys"], words].concat()), &[expected]);
    }
}

fn a_masked_key_shows_every_limit(cluster: &Dev, masked: &str) {
    assert_has(
        &command(cluster, &["keys", "show", masked, "plan=pro"]),
        &[
            "default/hourly 8 per hour 8 0",
            "limit_exceeded",
            "default/search 1 000 per day 8 992",
            "default/search: condition: path = /search",
            "default/per-ip: not shown: it counts by ip",
        ],
    );
    let assumed = "what remains depends on plan; add plan=";
    let tiers = ["if plan=pro 8 per hour 8 0", "otherwise 2 per hour 8 0"];
    let credential = format!("api_key={SECRET}");
    for key in [masked, &credential] {
        let all = command(cluster, &["keys", "show", key]);
        assert_has(&all, &[tiers[0], tiers[1], assumed]);
        let one = command(cluster, &["keys", "show", "--limit", "hourly", key]);
        assert_has(&one, &["used 8", tiers[0], tiers[1], assumed]);
    }
    for verb in ["show", "reset"] {
        let unknown = [
            "keys",
            verb,
            "--limit",
            "hourly",
            "api_key=***cdef#00000000",
        ];
        assert_has(
            &command(cluster, &unknown),
            &["404", "no reachable member has"],
        );
    }
    let reset = command(cluster, &["keys", "reset", "--limit", "hourly", masked]);
    assert_eq!(reset, "reset\n");
    let after = command(cluster, &["keys", "show", &credential, "plan=pro"]);
    assert_has(&after, &["8 per hour 0 8", "1 000 per day 8 992"]);
}

fn overrides_of_the_credential_are_found_by_its_mask(cluster: &Dev, masked: &str) {
    let attributes = json!({"api_key": SECRET});
    let mut node = cluster.node(2);
    for body in [
        json!({"limit": "search", "attributes": attributes, "value": 5000, "note": "a trial"}),
        json!({"block": true, "attributes": attributes, "for": "1h"}),
    ] {
        let response = node.post("/v1/overrides", body.to_string()).unwrap();
        assert_eq!(response.status, 200, "{}", response.text);
    }
    let shown = command(cluster, &["keys", "show", masked]);
    assert_has(
        &shown,
        &[
            "BLOCKED by override",
            "5 000 per day 8 4 992",
            "permanent: a trial",
        ],
    );
    let blocked = node.post("/v1/check", json!({"attributes": attributes}).to_string());
    assert!(!blocked.unwrap().is_allowed());
    assert_eq!(
        traffic(cluster)["total"],
        json!({"admitted": 8, "refused": 5, "by_fallback": 0})
    );
}

fn inline_limits_are_read_and_reset(cluster: &Dev) {
    let check = format!(r#"{{"limit": {INLINE}, "key": {{"user": "a", "app": "b"}}, "cost": 3}}"#);
    assert!(
        cluster
            .node(0)
            .post("/v1/check", check)
            .unwrap()
            .is_allowed()
    );
    let keys = |verb| {
        command(
            cluster,
            &["keys", verb, "--inline", INLINE, "app=b", "user=a"],
        )
    };
    assert_has(&keys("show"), &["used 3"]);
    assert_eq!(keys("reset"), "reset\n");
    assert_has(&keys("show"), &["used 0"]);
}

fn a_stalled_member_is_named(cluster: &Dev) {
    send_signal(cluster.nodes[0].pid, Signal::Stop);
    let traffic = until("n1 is missing", Duration::from_secs(30), || {
        Some(traffic(cluster))
            .filter(|it| it["missing"][0]["id"] == "n1" && it["missing"][1].is_null())
    });
    send_signal(cluster.nodes[0].pid, Signal::Continue);
    assert_eq!(traffic["total"]["admitted"], 4, "{traffic}");
}
