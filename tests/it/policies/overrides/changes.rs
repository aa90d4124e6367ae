//! What a change reports, and removal by key.

use std::fs;

use http::Method;
use serde_json::json;
use tollgate::http_client::Call;

use super::{
    PATIENCE, POLICIES, SECRET, assert_says, check, command, kill, overrides, set, start,
    start_with, until_listed,
};
use crate::harness::{Dev, DevOptions, PATIENT, until};

#[test]
fn a_change_says_what_it_replaces_and_what_it_misses() {
    let dev = start_with(
        1,
        "[[limit]]\nname = 'l'\nkey = ['ip']\nlimit = { by = 'plan', values = { pro = 9 }, default = 3 }\nwindow = '1h'\n\
         [[limit]]\nname = 'office'\nmatch = { ip = '203.0.113.7' }\nunlimited = true\n",
    );
    for (line, parts) in [
        ("set --limit l --value 10 --note vip ip=192.0.2.1", &[][..]),
        (
            "set --limit l --value 20 --replace --for 7d ip=192.0.2.1",
            &[
                "in 1w",
                "that was 10, permanent, with the note \"vip\", and does not return",
            ],
        ),
        (
            "set --limit l --value 30 ip=192.0.2.1",
            &["that was 20, to expire in 1w"],
        ),
        (
            "block 2001:db8:1:2::10",
            &[
                "block ip=2001:db8:1:2::/64",
                "do not apply to the Redis protocol",
            ],
        ),
        ("block ip=10.0.0.0/8", &["private addresses"]),
        ("block ip=203.0.113.0/24", &["default/office exempts"]),
        ("block ip=127.0.0.0/8", &["a trusted proxy"]),
        ("block user=a\u{202e}b", &["user=a\u{fffd}b"]),
        ("export", &["a\\u202eb"]),
    ] {
        assert_says(&dev, &format!("overrides {line}"), parts);
    }
    assert!(!command(&dev, "overrides block ip=198.51.100.0/24").contains("`ip`"));
    let error = overrides(&dev, 0, "set --limit l --value 1 ip=::1 plan=pro").unwrap_err();
    assert!(error.contains("every tier, so leave it out"), "{error}");
    let twice = r#"{"block": true, "attributes": {"user": "a", "user": "b"}}"#;
    let response = dev.node(0).post("/v1/overrides", twice).unwrap();
    assert_eq!(response.status, 400);
    assert_eq!(response.body["field"], "attributes.user");
}

#[test]
fn a_block_names_the_front_ends_and_the_secret_that_it_misses() {
    let envoy = tempfile::tempdir().unwrap();
    fs::write(
        envoy.path().join("limits.yaml"),
        include_str!("../../protocols/envoy/limits.yaml"),
    )
    .unwrap();
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: POLICIES,
        more: &[
            &PATIENT[..],
            &["--envoy-config", envoy.path().to_str().unwrap()],
        ]
        .concat(),
    });
    until_listed(&dev, &json!([]));
    let block = format!("overrides block api_key={SECRET}");
    assert_says(&dev, &block, &["do not apply to Envoy's"]);

    let file = envoy.path().join("export.jsonl");
    let export = overrides(&dev, 0, "export").unwrap();
    drop(dev);
    fs::write(&file, export).unwrap();
    let import = format!("overrides import {}", file.display());
    assert_says(&start(1), &import, &["another secret"]);
}

#[test]
fn a_change_through_a_minority_says_so() {
    let dev = start(3);
    kill(&dev, &[1, 2]);
    for line in [
        "overrides block user=a",
        "overrides unblock user=a",
        "switch shadow on",
    ] {
        assert_says(&dev, line, &["reached only"]);
    }
    let block = set(&dev, 0, "block user=a");
    let path = format!("/v1/overrides/{}", block["id"].as_str().unwrap());
    let delete = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    let response = dev.node(0).call(delete).unwrap();
    assert_eq!(response.status, 204);
    let warning = response.headers["tollgate-warning"].to_str().unwrap();
    assert!(warning.contains("reached only"), "{warning}");
}

#[test]
fn overrides_and_blocks_are_removed_by_any_spelling_of_their_key() {
    let (dev, key) = (start(1), format!("api_key={SECRET}"));
    let raised = set(&dev, 0, &format!("set --limit per-key --value 9 {key}"));
    let mask = &raised["attributes"]["api_key"].as_str().unwrap()[.."***0001#fbaafe90".len()];
    set(&dev, 0, &format!("block {key}"));
    set(&dev, 0, &format!("block api_key={mask}"));
    set(&dev, 0, "block ip=192.0.2.0/24");
    set(&dev, 0, "block ip=192.0.2.9");
    set(&dev, 0, "set --limit per-key --value 4 --all-keys");
    for (line, cause) in [
        (format!("remove {key}"), "a block, default/per-key"),
        (
            "unblock 192.0.2.8".to_owned(),
            "(ip=192.0.2.0/24) still refuses",
        ),
        ("unblock alice".to_owned(), "such as user=alice"),
    ] {
        let error = overrides(&dev, 0, &line).unwrap_err();
        assert!(error.contains(cause), "{line}: {error}");
    }
    let limit = || check(&dev, 0, &json!({"api_key": SECRET})).limit()["limit"].clone();
    for (line, left) in [
        (format!("unblock {key}"), 9),
        (format!("remove api_key={mask}"), 4),
        ("remove --limit per-key".to_owned(), 3),
    ] {
        assert_says(&dev, &format!("overrides {line}"), &["removed"]);
        assert_eq!(limit(), left, "{line}");
    }
    assert_says(
        &dev,
        "overrides unblock 192.0.2.9/32",
        &["removed", "still refuses"],
    );
    let path = format!(
        "/v1/overrides/{}",
        set(&dev, 0, "block user=a")["id"].as_str().unwrap()
    );
    let delete = Call {
        method: Method::DELETE,
        ..Call::read(&path)
    };
    assert_eq!(dev.node(0).call(delete).unwrap().status, 204);
}

#[test]
fn explanations_mask_a_credential_and_name_a_block() {
    let dev = start_with(
        1,
        "[[limit]]\nname = 'l'\nmatch = { api_key = 'k' }\nlimit = 3\nwindow = '1h'\n",
    );
    let shown = command(&dev, &format!("keys show api_key={SECRET}"));
    assert!(
        shown.contains("api_key=***0001#") && !shown.contains(SECRET),
        "{shown}"
    );
    let block = set(&dev, 0, &format!("block api_key={SECRET}"));
    let body = json!({"attributes": {"api_key": SECRET}}).to_string();
    let explained = dev.node(0).post("/v1/explain", body).unwrap();
    assert_eq!(explained.body["blocked_by"], block["id"]);
    assert!(!explained.text.contains(SECRET), "{}", explained.text);
}

#[test]
fn other_blocked_names_do_not_displace_a_blocked_attribute() {
    let dev = start(1);
    let names: Vec<_> = (0..70)
        .map(|it| format!("a{it}"))
        .chain(["z".to_owned()])
        .collect();
    let blocks = names
        .iter()
        .map(|it| json!({"block": true, "attributes": {format!("query.{it}"): "bad"}}));
    let body = json!({"overrides": Vec::from_iter(blocks)}).to_string();
    assert_eq!(dev.node(0).post("/v1/overrides", body).unwrap().status, 200);
    let query = names[..70].join("=ok&");
    for (value, status) in [("bad", 429), ("ok", 200)] {
        let response = dev
            .node(0)
            .get(&format!("/v1/forward-auth/default/?{query}=ok&z={value}"));
        assert_eq!(response.unwrap().status, status);
    }
}

#[test]
fn changes_during_a_reload_reach_the_new_index() {
    let dev = start(1);
    let block = |numbers: std::ops::Range<u32>| {
        let blocks = numbers.map(|it| json!({"block": true, "attributes": {"user": it}}));
        let body = json!({"overrides": Vec::from_iter(blocks)}).to_string();
        assert_eq!(dev.node(0).post("/v1/overrides", body).unwrap().status, 200);
    };
    block(0..1_000);
    let policies = POLICIES.replace("limit = 3", "limit = 4");
    fs::write(crate::policies::reload::policies(&dev), policies).unwrap();
    let mut count = 1_000;
    until("the policies are reloaded", PATIENCE, || {
        block(count..count + 5);
        count += 5;
        dev.log(0).find("new policies are in force")
    });
    let mut node = dev.node(0);
    for user in (0..1_000).step_by(10).chain(1_000..count) {
        let body = json!({"attributes": {"user": user}}).to_string();
        assert_eq!(node.post("/v1/check", body).unwrap().status, 429, "{user}");
    }
}
