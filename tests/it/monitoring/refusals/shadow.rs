//! Refusals in shadow mode are a figure of their own, also after a limit has gone live.

use std::{fs, time::Duration};

use serde_json::{Value, json};

use crate::{
    access::tokens::{call, value},
    harness::{Dev, DevOptions, PATIENT, assert_exit, until},
    policies::overrides,
    protocols::listeners::restart_with,
};

const DEADLINE: Duration = Duration::from_secs(60);
pub(crate) const TRIAL: DevOptions<'static> = DevOptions {
    nodes: 2,
    policies: "limit = [{ policy = 'api', name = 'per-ip', key = ['ip'], limit = 1, window = '1d', shadow = true }]",
    more: &PATIENT,
};

/// Sends checks that cost more than the limit.
pub(crate) fn exceed(cluster: &Dev, node: usize, times: usize) {
    let check = r#"{"policy": "api", "attributes": {"ip": "192.0.2.1"}, "cost": 2}"#;
    for _ in 0..times {
        cluster.node(node).post("/v1/check", check).unwrap();
    }
}

/// Removes `shadow`, and waits until the first node has reloaded.
pub(crate) fn go_live(cluster: &Dev) {
    fs::write(
        cluster.folder.join("policies.toml"),
        TRIAL.policies.replace("true", "false"),
    )
    .unwrap();
    cluster.until_logged(0, "new policies are in force", 1);
}

#[track_caller]
fn assert_traffic(cluster: &Dev, node: usize, expected: &[(&str, u64)]) -> Value {
    let traffic = until("all members report", DEADLINE, || {
        let body = cluster
            .node(node)
            .get("/v1/cluster/traffic?period=1h")
            .ok()?
            .body;
        (body["members"].as_array()?.len() == cluster.nodes.len()).then_some(body)
    });
    for (pointer, number) in expected {
        assert_eq!(
            traffic.pointer(pointer),
            Some(&json!(number)),
            "{pointer} in {traffic}"
        );
    }
    traffic
}

#[test]
fn the_two_kinds_are_apart_and_released_figures_keep_their_sum() {
    let cluster = Dev::start(&TRIAL);
    exceed(&cluster, 0, 3);
    exceed(&cluster, 1, 4);
    let top = format!("top --count 1 --period 1h --to {}", cluster.nodes[1].http);
    let printed = until("top has both members", DEADLINE, || {
        Some(assert_exit(
            &cluster.folder,
            &top,
            0,
            "shadow mode would refuse",
        ))
        .filter(|text| text.contains(", 7 in 24h"))
    });
    let words = Vec::from_iter(printed.split_whitespace()).join(" ");
    for row in ["per-ip api 0.0 0.0 0.0", "in 24h ip=192.0.2.1 per-ip api 7"] {
        assert!(words.contains(row), "{printed}");
    }

    go_live(&cluster);
    exceed(&cluster, 0, 2);
    assert_traffic(
        &cluster,
        1,
        &[
            ("/would_refuse/total", 7),
            ("/would_refuse/limits/0/total/refused", 7),
            ("/would_refuse/keys/0/refused", 7),
            ("/enforced/limits/0/total/refused", 2),
            ("/enforced/refused_keys/0/refused", 2),
            ("/total/refused", 2),
            ("/limits/0/total/refused", 9),
            ("/refused_keys/0/refused", 9),
        ],
    );
    let mut node = cluster.node(0);
    assert_eq!(
        node.metric(r#"tollgate_limit_shadow_refusals_total{policy="api",limit="per-ip"}"#),
        3
    );
    assert_eq!(node.metric(r#"tollgate_limit_refusals_total{policy="api",limit="per-ip",reason="cost_exceeds_limit"}"#), 5);
}

#[test]
fn the_switch_counts_a_blocked_check_once_and_a_token_sees_only_its_policies() {
    let mut cluster = Dev::start(&TRIAL);
    fs::write(cluster.folder.join("shop"), value("shop")).unwrap();
    restart_with(
        &mut cluster,
        "http.token = [{ name = 'shop', file = 'shop', role = 'operator', policies = ['shop'] }]",
    );
    overrides::set(&cluster, 1, "block ip=192.0.2.1");
    assert_exit(
        &cluster.folder,
        &format!("switch shadow on --to {}", cluster.nodes[1].http),
        0,
        "shadow: on",
    );
    exceed(&cluster, 1, 1);
    let within_limit = r#"{"policy": "api", "attributes": {"ip": "192.0.2.1"}}"#;
    assert!(
        cluster
            .node(1)
            .post("/v1/check", within_limit)
            .unwrap()
            .is_allowed()
    );
    let traffic = assert_traffic(
        &cluster,
        1,
        &[
            ("/would_refuse/total", 2),
            ("/would_refuse/limits/0/total/refused", 2),
        ],
    );
    assert_eq!(traffic["enforced"]["refused_keys"], json!([]));
    let scoped = until("the other member reports", DEADLINE, || {
        let response = call(&cluster, "shop", "GET /v1/cluster/traffic", 200);
        (response.body["would_refuse"]["total"] == 2).then_some(response.text)
    });
    assert!(
        !scoped.contains("per-ip") && !scoped.contains("192.0.2.1"),
        "{scoped}"
    );
}
