//! Overrides and blocks with real processes: the commands, the responses and the disk.

mod changes;
mod import;
mod quotas;
mod state_files;

use std::{fs, io, path::Path, time::Duration};

use flate2::read::GzDecoder;
use http::Method;
use serde_json::{Value, json};
use tollgate::http_client::Call;
use tollgate_cluster::{ClusterName, cluster_fingerprint};
use tollgate_limit::HashKey;

use crate::harness::{
    Answered, Dev, DevOptions, PATIENT, Signal, is_node, run, send_signal, text, until,
};

const POLICIES: &str = "\
    [[limit]]\nname = 'per-key'\nkey = ['api_key']\nlimit = 3\nwindow = '1h'\n\
    [[limit]]\nname = 'office'\nmatch = { ip = '10.0.0.0/8' }\nunlimited = true\n";
const SECRET: &str = "sk-live-0123456789abcdef0001";
const PATIENCE: Duration = Duration::from_secs(60);

fn start(nodes: u16) -> Dev {
    start_with(nodes, POLICIES)
}

fn start_with(nodes: u16, policies: &str) -> Dev {
    let dev = Dev::start(&DevOptions {
        nodes,
        policies,
        more: &PATIENT,
    });
    until_listed(&dev, &json!([]));
    dev
}

/// Runs `tollgate overrides` against a node. Returns the output, or the message of a usage error.
fn overrides(dev: &Dev, node: usize, arguments: &str) -> Result<String, String> {
    let line = format!("overrides {arguments} --to {}", dev.nodes[node].http);
    let output = run(&line.split_whitespace().collect::<Vec<_>>());
    match output.status.code() {
        Some(0) => Ok(text(&output.stdout)),
        Some(2) => Err(text(&output.stderr)),
        _ => panic!("{line}: {output:?}"),
    }
}

/// Sets an override, and returns it without the warnings about the change, which a listing does not repeat.
pub(crate) fn set(dev: &Dev, node: usize, arguments: &str) -> Value {
    let response = overrides(dev, node, &format!("{arguments} --json")).unwrap();
    let mut set: Value = serde_json::from_str(&response).unwrap();
    let all = listed(dev, node).unwrap();
    let mut all = all.as_array().unwrap().iter();
    set["warnings"] = all.find(|it| it["id"] == set["id"]).unwrap()["warnings"].clone();
    set
}

pub(crate) fn remove(dev: &Dev, node: usize, set: &Value) {
    overrides(
        dev,
        node,
        &format!("remove {}", set["id"].as_str().unwrap()),
    )
    .unwrap();
}

fn listed(dev: &Dev, node: usize) -> Option<Value> {
    let mut response = dev.node(node).get("/v1/overrides").ok()?;
    (response.status == 200).then(|| response.body["overrides"].take())
}

pub(crate) fn until_listed(dev: &Dev, expected: &Value) {
    let is_on = |node| listed(dev, node).as_ref() == Some(expected);
    until(&format!("all nodes list {expected}"), PATIENCE, || {
        (0..dev.nodes.len()).all(is_on).then_some(())
    });
}

fn check(dev: &Dev, node: usize, attributes: &Value) -> Answered {
    let body = json!({"attributes": attributes}).to_string();
    dev.node(node).post("/v1/check", body).unwrap()
}

fn kill(dev: &Dev, nodes: &[usize]) {
    let nodes = || nodes.iter().map(|it| &dev.nodes[*it]);
    nodes().for_each(|it| send_signal(it.pid, Signal::Kill));
    until("they exit", PATIENCE, || {
        (!nodes().any(is_node)).then_some(())
    });
}

#[test]
fn a_key_is_raised_and_then_blocked_by_its_mask() {
    let (dev, key) = (start(2), json!({"api_key": SECRET}));
    let admitted = |node| {
        (0..10)
            .take_while(|_| check(&dev, node, &key).is_allowed())
            .count()
    };
    assert_eq!(admitted(1), 3);
    let arguments =
        format!("set --limit default/per-key --value 5 --for 1w --note vip api_key={SECRET}");
    let raised = set(&dev, 0, &arguments);
    until_listed(&dev, &json!([raised]));
    assert_eq!(admitted(1), 2);
    let refused = check(&dev, 1, &key);
    assert_eq!(refused.headers["x-ratelimit-limit"], "5");
    assert_eq!(refused.limit()["override"], raised["id"]);
    let path = format!("/v1/keys?limit=per-key&attr.api_key={SECRET}");
    assert_eq!(dev.node(0).get(&path).unwrap().body["limit"], 5);
    let table = overrides(&dev, 1, "list").unwrap();
    assert!(
        table.contains("api_key=***0001#") && table.contains("vip"),
        "{table}"
    );
    remove(&dev, 1, &raised);

    let traffic = dev.node(1).get("/v1/traffic").unwrap().body;
    let masked = traffic["hottest"][0]["key"].as_str().unwrap();
    let blocked = set(&dev, 1, &format!("block --for 1h {masked}"));
    until_listed(&dev, &json!([blocked]));
    let exempt = check(&dev, 0, &json!({"api_key": SECRET, "ip": "10.0.0.1"}));
    assert_eq!(exempt.status, 429, "{}", exempt.text);
    assert_eq!(exempt.limit()["override"], blocked["id"]);
    assert!(
        exempt.body["message"]
            .as_str()
            .unwrap()
            .starts_with("Blocked")
    );
    let wait: u64 = exempt.headers["retry-after"]
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!((3_400..=3_600).contains(&wait), "{wait}");
    assert_eq!(dev.node(0).metric("tollgate_overrides_entries "), 1);
    let metrics = dev.node(0).get("/metrics").unwrap().text;
    assert!(
        metrics.contains("limit=\"blocked\",reason=\"banned\"} 1"),
        "{metrics}"
    );
    let logs = dev.until_logged(0, "override set", 1) + &dev.until_logged(1, "override removed", 1);
    assert!(!logs.contains(SECRET), "{logs}");
    for file in fs::read_dir(dev.folder.join("n1/state/operator")).unwrap() {
        assert!(!text(&fs::read(file.unwrap().path()).unwrap()).contains(SECRET));
    }
}

#[test]
fn forward_auth_applies_a_block_on_an_attribute_that_no_limit_uses() {
    let dev = start(1);
    let status = |path: &str| {
        let response = dev.node(0).get(&format!("/v1/forward-auth/default{path}"));
        response.unwrap().status
    };
    set(&dev, 0, "block query.bot=scraper");
    assert_eq!([status("/?bot=scraper"), status("/?bot=kind")], [429, 200]);
    set(&dev, 0, "block --policy default ip=127.0.0.0/8");
    assert_eq!(status("/"), 429);
}

#[test]
fn an_export_is_imported_and_a_mistake_changes_nothing() {
    let dev = start(1);
    let raised = set(
        &dev,
        0,
        &format!("set --limit per-key --value unlimited api_key={SECRET}"),
    );
    let blocked = set(&dev, 0, "block --for 1h ip=192.0.2.0/24");
    let (export, before) = (overrides(&dev, 0, "export").unwrap(), listed(&dev, 0));
    let file = dev.folder.join("overrides.jsonl");
    let import = format!("import {}", file.display());
    let valid = json!({"block": true, "attributes": {"user": "a"}});
    fs::write(&file, format!("{valid}\n{{\"block\": true}}")).unwrap();
    for (arguments, cause) in [
        ("set --limit typo --value 1", "one of: office, per-key"),
        ("set --limit per-key --value 1 user=a", "attributes.api_key"),
        ("set --limit office --value 1", "exemption"),
        ("block --for soon user=a", "a duration"),
        ("remove 0123456789abcdef", "no override has this id"),
        (&import, "override 2 of the file: attributes"),
    ] {
        let error = overrides(&dev, 0, arguments).unwrap_err();
        assert!(error.contains(cause), "{arguments}: {error}");
    }
    assert_eq!(listed(&dev, 0), before);

    [&raised, &blocked]
        .iter()
        .for_each(|it| remove(&dev, 0, it));
    let expired = json!({"block": true, "attributes": {"user": "b"}, "expires_at_ms": 1});
    let many = (0..1_200).map(|it| json!({"block": true, "attributes": {"n": it}}));
    let many = json!({"overrides": many.collect::<Vec<_>>()});
    let saved = format!("\u{feff}{export}{expired}\n\n{many:#}").replace('\n', "\r\n");
    fs::write(&file, saved).unwrap();
    let imported = overrides(&dev, 0, &import).unwrap();
    assert_eq!(imported, "imported 1202, skipped 1 expired\n");
    assert_eq!(overrides(&dev, 0, "export").unwrap().lines().count(), 1_202);
    assert_eq!(
        check(&dev, 0, &json!({"api_key": SECRET})).limit()["override"],
        raised["id"]
    );
    assert_eq!(
        check(&dev, 0, &json!({"ip": "192.0.2.9"})).limit()["override"],
        blocked["id"]
    );
}

/// Runs a command against the first node, and returns both of its outputs with single spaces.
fn command(dev: &Dev, line: &str) -> String {
    let line = format!("{line} --to {}", dev.nodes[0].http);
    let output = run(&line.split_whitespace().collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {output:?}");
    let both = text(&output.stdout) + &text(&output.stderr);
    both.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_says(dev: &Dev, line: &str, parts: &[&str]) {
    let output = command(dev, line);
    for part in parts {
        assert!(output.contains(part), "{line}: {part:?} in {output}");
    }
}

#[test]
fn keys_show_agrees_with_checks_and_says_how_to_lift_a_ban() {
    let dev = start_with(
        1,
        "[[limit]]\nname = 'l'\nkey = ['user']\nlimit = 2\nwindow = '1h'\nban = { after = 2, for = '1h' }\n",
    );
    let (user, show) = (json!({"user": "a"}), "keys show --limit l user=a");
    until("the key is banned", PATIENCE, || {
        (check(&dev, 0, &user).body["reason"] == "banned").then_some(())
    });
    assert_says(
        &dev,
        "overrides set --limit l --value unlimited user=a",
        &[],
    );
    assert!(check(&dev, 0, &user).is_allowed());
    assert_says(&dev, show, &["limit unlimited", "allowed true"]);

    let raise = "overrides set --limit l --value 100 user=a";
    assert_says(&dev, raise, &["is banned", "keys reset --limit default/l"]);
    assert_says(&dev, show, &["used 2 ", "reason banned", "keys reset"]);
    assert_says(&dev, "keys show user=a", &["ban of 1h 2 0", "keys reset"]);
    command(&dev, "keys reset --limit l user=a");
    assert!(!command(&dev, raise).contains("warning"));
    assert_says(&dev, show, &["allowed true"]);

    command(&dev, "overrides block ip=192.0.2.0/24");
    let blocked = format!("{show} ip=192.0.2.1");
    assert_says(
        &dev,
        &blocked,
        &["allowed false", "reason blocked", "blocked_by"],
    );
    for line in ["overrides block usr=a", "overrides list"] {
        assert_says(&dev, line, &["warning:", "`usr`: no limit uses"]);
    }
}

#[test]
fn a_reload_warns_of_a_stale_mask_and_an_import_skips_what_is_inactive() {
    let dev = start(1);
    for line in [
        "block api_key=K2",
        "set --limit per-key --value 7 --all-keys",
        "set --limit per-key --value 8 api_key=K3",
        "block ip=192.0.2.1",
    ] {
        set(&dev, 0, line);
    }
    let renamed = POLICIES.replace("per-key", "renamed");
    let folded = format!("[attributes]\nignore_case = ['api_key']\n{renamed}");
    fs::write(crate::policies::reload::policies(&dev), folded).unwrap();
    dev.until_logged(0, "overrides of credentials may no longer match", 1);
    assert_says(&dev, "overrides list", &["INACTIVE", "set it again"]);

    let file = dev.folder.join("overrides.jsonl");
    fs::write(&file, overrides(&dev, 0, "export").unwrap()).unwrap();
    let all = listed(&dev, 0).unwrap();
    all.as_array()
        .unwrap()
        .iter()
        .for_each(|it| remove(&dev, 0, it));
    let import = format!("overrides import {}", file.display());
    let summary = "imported 2, skipped 0 expired and 2 inactive";
    assert_says(&dev, &import, &[summary, "of the file: limit"]);
    assert!(!check(&dev, 0, &json!({"ip": "192.0.2.1"})).is_allowed());
}

#[test]
fn overrides_and_switches_survive_an_old_disk_a_kill_of_all_and_new_disks() {
    let mut dev = start(3);
    let removed = set(&dev, 2, "block user=removed");
    until_listed(&dev, &json!([removed]));
    kill(&dev, &[2]);
    remove(&dev, 0, &removed);
    let kept = json!([set(&dev, 1, "block user=kept")]);
    let shadow = Call {
        method: Method::PUT,
        ..Call::post("/v1/switches/shadow", br#"{"on": true}"#.into())
    };
    assert_eq!(dev.node(0).call(shadow).unwrap().status, 200);
    kill(&dev, &[0, 1]);
    (0..3).rev().for_each(|node| dev.restart(node));
    until_listed(&dev, &kept);
    for node in 0..3 {
        dev.until_seen(node, "all are active", PATIENCE, |it| {
            it.active().len() == 3
        });
        dev.stop(node);
        fs::remove_dir_all(dev.folder.join(format!("n{}/state", node + 1))).unwrap();
        dev.restart(node);
        until("it is ready", PATIENCE, || {
            dev.node(node)
                .get("/readyz")
                .ok()
                .filter(|it| it.status == 200)
        });
        assert_eq!(listed(&dev, node).as_ref(), Some(&kept));
        let cluster = dev.node(node).get("/v1/cluster").unwrap().body;
        assert_eq!(cluster["switches"]["shadow"], true);
    }
}

#[test]
fn a_node_applies_the_saved_state_of_format_1() {
    const HASH_KEY: u128 = 0x8e6d_d653_1cce_67d0_5af0_5075_da9a_0498;
    let mut dev = start(1);
    dev.stop(0);
    fs::write(dev.folder.join("hash.key"), format!("{HASH_KEY:032x}")).unwrap();
    let directory = dev.folder.join("n1/state/operator");
    drop(fs::remove_dir_all(dev.folder.join("n1/state")));
    fs::create_dir_all(&directory).unwrap();
    let hash_key = HashKey::new(HASH_KEY.to_be_bytes());
    let cluster = cluster_fingerprint(&ClusterName::new("dev").unwrap(), &hash_key);
    let segment = directory.join(format!("v1-{cluster:016x}-000000000001.redb"));
    let fixture =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/operator-state-v1.redb.gz");
    let mut fixture = GzDecoder::new(fs::File::open(fixture).unwrap());
    io::copy(&mut fixture, &mut fs::File::create(segment).unwrap()).unwrap();
    dev.restart(0);
    until("it is ready", PATIENCE, || listed(&dev, 0));
    let raised = check(&dev, 0, &json!({"api_key": SECRET}));
    assert_eq!(raised.limit()["limit"], 50, "{}", raised.text);
    assert_eq!(raised.limit()["shadow"], true);
    assert_eq!(
        check(&dev, 0, &json!({"ip": "192.0.2.9"})).limit()["name"],
        "blocked"
    );
    assert_eq!(
        check(&dev, 0, &json!({"user": "gone"})).body["limits"],
        json!([])
    );
    assert!(overrides(&dev, 0, "list").unwrap().contains("vip"));
    // The id of a target is part of the format.
    let again = set(
        &dev,
        0,
        &format!("set --limit per-key --value 1 api_key={SECRET}"),
    );
    assert_eq!(again["id"], raised.limit()["override"]);
}
