//! How refusals are shown. This file has a customer's recent refusals in the look-up.

mod notices;
pub(crate) mod shadow;

use std::{fs, time::Duration};

use serde_json::json;

use crate::{
    access::tokens::{call, value},
    harness::{Dev, DevOptions, PATIENT, assert_exit, until},
    protocols::listeners::restart_with,
};

const OPTIONS: DevOptions<'static> = DevOptions {
    nodes: 3,
    policies: "limit = [
        { policy = 'shop', name = 'burst', key = ['user'], limit = 1, window = '1s' },
        { policy = 'shop', name = 'trial', key = ['user'], limit = 1, window = '1s', shadow = true },
        { policy = 'bank', name = 'closed', key = ['user'], limit = 0, window = '1s' },
    ]",
    more: &PATIENT,
};

fn refuse(cluster: &Dev, node: usize, policy: &str, peek: bool) {
    let check = json!({"policy": policy, "attributes": {"user": "ada"}, "cost": 2, "peek": peek});
    assert!(
        !cluster
            .node(node)
            .post("/v1/check", check.to_string())
            .unwrap()
            .is_allowed()
    );
}

fn refuse_others_three_times(cluster: &Dev, hundreds: usize) {
    let mut entry = cluster.node(1);
    for batch in 0..3 * hundreds {
        let users = (0..100).map(|user| batch % hundreds * 100 + user);
        let checks = Vec::from_iter(
            users.map(|user| json!({"policy": "bank", "attributes": {"user": user}})),
        );
        assert_eq!(
            entry
                .post("/v1/checks", json!({"checks": checks}).to_string())
                .unwrap()
                .status,
            200
        );
    }
}

#[test]
fn two_refusals_are_found_through_another_node() {
    assert_found_among_noisier_keys(1);
}

#[test]
#[ignore = "long tier"]
fn two_refusals_are_found_among_5000_noisier_keys() {
    assert_found_among_noisier_keys(50);
}

fn assert_found_among_noisier_keys(hundreds: usize) {
    let mut cluster = Dev::start(&OPTIONS);
    fs::write(cluster.folder.join("shop"), value("shop")).unwrap();
    restart_with(
        &mut cluster,
        "http.token = [{ name = 'shop', file = 'shop', role = 'operator', policies = ['shop'] }]",
    );
    let now_ms = || {
        cluster.node(1).get("/v1/cluster/traffic").unwrap().body["now_ms"]
            .as_u64()
            .unwrap()
    };
    refuse(&cluster, 1, "shop", false);
    let before = now_ms();
    refuse(&cluster, 2, "shop", false);
    refuse(&cluster, 2, "shop", true);
    refuse(&cluster, 2, "bank", false);
    let after = now_ms();
    refuse_others_three_times(&cluster, hundreds);
    let usage = until(
        "the window has passed, and all members report",
        Duration::from_secs(60),
        || {
            let asked = now_ms();
            let usage = call(&cluster, "shop", "GET /v1/usage?value=ada", 200);
            (asked > after + 1_000 && usage.body["refusal_history"]["missing"] == json!({}))
                .then_some(usage)
        },
    );
    assert_eq!(usage.limit()["refusals"]["count"], 2, "{}", usage.text);
    let last = usage.limit()["refusals"]["last_at_ms"].as_u64().unwrap();
    assert!(
        (before - 5..after + 5).contains(&last),
        "{last}: {before} to {after}"
    );
    assert!(usage.body["limits"][1]["refusals"].is_null());
    assert!(!usage.text.contains("bank"), "{}", usage.text);

    let run = |command: &str, words| {
        assert_exit(
            &cluster.folder,
            &format!("{command} --to {}", cluster.nodes[2].http),
            0,
            words,
        )
    };
    for key in ["ada", "user=ada", "--limit shop/burst user=ada"] {
        let printed = run(
            &format!("keys show {key}"),
            "refused 2 checks in the last hour, last at 20",
        );
        assert!(
            printed.contains("refusals since 20") && !printed.contains("spelling"),
            "{printed}"
        );
    }
    run("keys show 99", "bank/closed: refused 3 checks");
    run(
        "overrides set --limit shop/burst --value unlimited user=ada",
        "",
    );
    run("keys show ada", "shop/burst: refused 2 checks");
}

#[test]
fn a_limit_without_its_policy_gets_the_right_form() {
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        ..OPTIONS
    });
    for command in ["keys show", "keys reset", "overrides set --value 5"] {
        let command = format!(
            "{command} --limit burst user=ada --to {}",
            cluster.nodes[0].http
        );
        assert_exit(&cluster.folder, &command, 2, "--limit POLICY/burst");
    }
}

#[test]
fn the_history_reaches_back_only_to_the_last_departure() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 2,
        ..OPTIONS
    });
    let mut node = cluster.node(0);
    let before = crate::harness::now();
    cluster.stop(1);
    until("the reach is shortened", Duration::from_secs(60), || {
        let usage = node.get("/v1/usage?value=ada").ok()?.body;
        let covered = Duration::from_millis(usage["refusal_history"]["covered_ms"].as_u64()?);
        (covered <= before.elapsed()).then_some(())
    });
}
