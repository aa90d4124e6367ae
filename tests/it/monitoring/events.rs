//! Events of real nodes: their settings, the list of recent events, and helpers for the other subjects.

mod cluster_usage;
mod completeness;
mod delivery;
mod invoices;
mod metering;
pub(crate) mod receiver;
mod reports;
mod stalls;
mod thresholds;
pub(crate) mod world;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    access::tokens,
    harness::{Dev, DevOptions, Node, PATIENT, assert_exit, until},
    monitoring::warnings,
    protocols::listeners::restart_with,
};

const WITHIN: Duration = Duration::from_secs(90);
const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/events-v1");
pub(crate) const WEBHOOK_SECRET: &str = "whsec_MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY=";
/// The window ends too rarely to matter to a test.
pub(crate) const QUOTA: &str = "[[limit]]\nname = 'quota'\nkey = ['customer']\nlimit = 10\n\
    algorithm = 'fixed-window'\nwindow = '3660d'\nnotify_at = [0.8, 1.0]\nmeter = true\n";
pub(crate) const BAN: &str = "ban = { after = 2, within = '1h', for = '1h' }\n";
const FILE: &str = "file = 'events/NODE.jsonl'\n";

/// A cluster whose nodes have these lines in `[events]`, with each node's name for `NODE`.
pub(crate) fn start(nodes: u16, policies: &str, settings: &str) -> Dev {
    let mut dev = Dev::start(&DevOptions {
        nodes,
        policies,
        more: &PATIENT,
    });
    enable(&mut dev, settings);
    dev
}

/// The text of a node's configuration from `dev`, without its `[events]`.
pub(crate) fn without_events(path: &Path) -> String {
    let config = fs::read_to_string(path).unwrap();
    let tables = config
        .split("\n\n")
        .filter(|table| !table.starts_with("[events]"));
    Vec::from_iter(tables).join("\n\n")
}

pub(crate) fn enable(dev: &mut Dev, settings: &str) {
    let secrets = format!(
        "\u{feff}# Two, as during a rotation\r\n{}\r\n{WEBHOOK_SECRET}\r\n",
        "A".repeat(32)
    );
    fs::write(dev.folder.join("webhook.secret"), secrets).unwrap();
    for number in 0..dev.nodes.len() {
        let path = &dev.nodes[number].config;
        let settings = settings.replace("NODE", &format!("n{}", number + 1));
        let own_file = format!("n{}/events.jsonl", number + 1);
        let had_own_file = fs::read_to_string(path).unwrap().contains(&own_file);
        let config = without_events(path);
        fs::write(path, format!("{config}\n[events]\n{settings}")).unwrap();
        dev.stop(number);
        let journal = dev.folder.join(own_file).with_file_name("usage");
        if had_own_file && journal.exists() {
            // Otherwise reports miss the process that wrote to that file.
            fs::remove_dir_all(journal).unwrap();
        }
    }
    // A member without events would be missing from every report.
    (1..dev.nodes.len()).for_each(|number| dev.restart(number));
    restart(dev, 0);
}

fn restart(dev: &mut Dev, number: usize) {
    dev.restart(number);
    for node in 0..dev.nodes.len() {
        dev.until_seen(node, "all are active", WITHIN, |it| {
            it.active().len() == dev.nodes.len()
        });
    }
}

/// Sends a check for each customer, and returns the results.
pub(crate) fn charge(
    node: &mut Node,
    customers: impl IntoIterator<Item = impl ToString>,
    cost: u64,
) -> Vec<Value> {
    let check = |name: String| json!({"attributes": {"customer": name}, "cost": cost});
    let checks = Vec::from_iter(customers.into_iter().map(|it| check(it.to_string())));
    let results = checks.chunks(50).flat_map(|batch| {
        let response = node.post("/v1/checks", json!({"checks": batch}).to_string());
        response.unwrap().body["results"]
            .as_array()
            .unwrap()
            .clone()
    });
    results.collect()
}

/// With [`QUOTA`] and [`BAN`], causes two thresholds, a ban, a correction and a change.
pub(crate) fn cause_each_type(dev: &Dev, customer: &str) {
    let mut node = dev.node(0);
    let results = charge(&mut node, [customer], 10);
    for _ in 0..4 {
        assert_eq!(charge(&mut node, [customer], 1)[0]["allowed"], false);
    }
    let settle = json!({"id": results[0]["id"], "cost": 12});
    let raise = json!({"limit": "quota", "attributes": {"customer": "other"}, "value": 50});
    for (path, body) in [("/v1/settle", settle), ("/v1/overrides", raise)] {
        assert_eq!(node.post(path, body.to_string()).unwrap().status, 200);
    }
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|it| it.unwrap().path()).collect()
}

/// The events of one type in the files of all nodes, without a line that is still being written.
fn written(dev: &Dev, kind: &str) -> Vec<Value> {
    let mut events = Vec::<Value>::new();
    for file in files(&dev.folder.join("events")) {
        let mut text = String::new();
        let mut opened = tollgate_logs::access_log::open_text(&file).unwrap();
        std::io::Read::read_to_string(&mut opened, &mut text).unwrap();
        let lines = text.split_inclusive('\n').filter(|it| it.ends_with('\n'));
        events.extend(lines.map(|it| serde_json::from_str::<Value>(it).unwrap()));
    }
    events.retain(|it| it["type"] == format!("tollgate.{kind}"));
    events
}

#[test]
fn any_node_lists_the_events_of_all_by_default() {
    let policies = format!("{QUOTA}{BAN}");
    let mut dev = Dev::start(&DevOptions {
        nodes: 3,
        policies: &policies,
        more: &PATIENT,
    });
    let command = format!("events --to {}", dev.nodes[2].http);
    assert!(!assert_exit(&dev.folder, &command, 0, "no recent events").contains("warning"));
    for number in 0..3 {
        let path = &dev.nodes[number].config;
        fs::write(path, without_events(path)).unwrap();
        dev.stop(number);
    }
    (0..3).for_each(|number| dev.restart(number));
    warnings::until_no_warning(&dev);
    cause_each_type(&dev, "a\u{202e}b");
    charge(&mut dev.node(0), ["twice"], 8);
    charge(&mut dev.node(1), ["twice"], 1);
    fs::write(dev.folder.join("policies.toml"), QUOTA).unwrap();
    dev.until_logged(1, "new policies are in force", 1);
    let printed = assert_exit(&dev.folder, &command, 0, "");
    for part in [
        r"n1  threshold  customer=a\u{202e}b reached 80 % of default/quota: 10 of 10",
        "reached 100 %",
        "customer=twice reached 80 %",
        "default/quota banned customer=a",
        "set override default/quota customer=other: none -> 50, by 127.0.0.1",
        "n2  audit      reload policy default: ",
    ] {
        assert_eq!(printed.matches(part).count(), 1, "{part}: {printed}");
    }

    charge(&mut dev.node(0), 0..150, 8);
    charge(&mut dev.node(1), 150..300, 8);
    let printed = assert_exit(&dev.folder, &command, 0, "set override");
    assert_eq!(printed.matches(" threshold ").count(), 100);
}

#[test]
fn a_query_in_a_key_keeps_customers_apart_and_shows_no_credential() {
    let policies = QUOTA
        .replace("customer", "url.query")
        .replace("10\n", "1\n")
        + BAN;
    let mut dev = start(1, &policies, FILE);
    let mut node = dev.node(0);
    for customer in ["a", "b", "c"] {
        let target = format!("/?api_key=hunter2%26hunter3&customer={customer}");
        let request = json!({"peer": "192.0.2.1", "method": "GET", "target": target});
        for _ in 0..4 {
            node.post("/v1/check-request", request.to_string()).unwrap();
        }
        let own =
            json!({"attributes": {"url.query": format!("customer={customer}&api_key=hunter2")}});
        assert!(
            node.post("/v1/check", own.to_string())
                .unwrap()
                .is_allowed()
        );
        // The traffic reports name a key once it recurs.
        let peek = json!({"attributes": own["attributes"], "peek": true});
        node.post("/v1/check", peek.to_string()).unwrap();
    }
    let run = |line: &str, code, words: &str| {
        assert_exit(
            &dev.folder,
            &format!("{line} --to {}", dev.nodes[0].http),
            code,
            words,
        )
    };
    let bans = run("bans", 0, "api_key=***#");
    assert_eq!(bans.matches("is banned").count(), 3, "{bans}");
    let shown =
        &node.get("/v1/cluster/warnings").unwrap().body["bans"][0]["attributes"]["url.query"];
    let key = format!("url.query={}", shown.as_str().unwrap());
    let mut reports = bans + &run(&format!("keys show {key}"), 0, "banned");
    run(
        &format!("overrides block {key} --for 1h"),
        2,
        "masked credential",
    );
    run(&format!("keys reset --limit quota {key}"), 0, "");
    assert_eq!(run("bans", 0, "").matches("is banned").count(), 2);
    run("keys reset --limit quota url.query=api_key=hunter2", 0, "");
    for path in [
        "traffic",
        "cluster/traffic",
        "cluster/warnings",
        "cluster/events",
    ] {
        reports += &node.get(&format!("/v1/{path}")).unwrap().text;
    }
    dev.stop(0);
    reports += &fs::read_to_string(dev.folder.join("events/n1.jsonl")).unwrap();
    assert!(!reports.contains("hunter"), "{reports}");

    let usage = written(&dev, "usage");
    let subjects = BTreeSet::from_iter(usage.iter().map(|it| it["subject"].as_str().unwrap()));
    let (derived, own): (Vec<_>, Vec<_>) = subjects
        .into_iter()
        .partition(|it| it.starts_with("api_key=***#"));
    assert_eq!(derived.len(), 3);
    let own = own
        .iter()
        .map(|it| it.split_once("&api_key=***#").unwrap().0);
    assert_eq!(
        Vec::from_iter(own),
        ["customer=a", "customer=b", "customer=c"]
    );
}

#[test]
fn a_token_sees_only_its_policies_and_no_credential() {
    const KEY: &str = "sk-live-0123456789abcdef0001";
    let mut dev = tokens::start(Dev::start);
    let limit = |policy| {
        format!(
            "{}policy = '{policy}'\n",
            QUOTA.replace("customer", "api_key")
        )
    };
    fs::write(
        dev.folder.join("policies.toml"),
        limit("shop") + &limit("bank"),
    )
    .unwrap();
    fs::create_dir(dev.folder.join("domains")).unwrap();
    let domain =
        "{domain: shop, descriptors: [{key: a, rate_limit: {unit: hour, requests_per_unit: 1}}]}";
    fs::write(dev.folder.join("domains/shop.yaml"), domain).unwrap();
    restart_with(
        &mut dev,
        "events.file = 'events/all'\nenvoy.config = 'domains'",
    );
    tokens::call(
        &dev,
        "operator",
        "DELETE /v1/keys?domain=shop&entry.a=1",
        204,
    );
    for policy in ["shop", "bank"] {
        let key = format!(r#""policy": "{policy}", "attributes": {{"api_key": "{KEY}"}}"#);
        for request in [
            format!(r#"POST /v1/check {{{key}, "cost": 8}}"#),
            format!(r#"POST /v1/overrides {{{key}, "limit": "quota", "value": 50}}"#),
        ] {
            tokens::call(&dev, "operator", &request, 200);
        }
    }
    tokens::call(
        &dev,
        "operator",
        r#"PUT /v1/switches/shadow {"on": true}"#,
        200,
    );
    let [all, own] =
        ["read", "shop-read"].map(|it| tokens::call(&dev, it, "GET /v1/cluster/events", 200));
    assert_eq!(
        [&all, &own].map(|it| it.body["events"].as_array().unwrap().len()),
        [6, 2]
    );
    assert!(own.text.contains("by operator at") && !own.text.contains("bank"));
    dev.stop(0);
    let file = fs::read_to_string(dev.folder.join("events/all")).unwrap();
    // Four of the six events also have it as their subject.
    assert_eq!(file.matches("***0001#").count(), 10, "{file}");
    assert!(!file.contains(KEY) && !all.text.contains(KEY));
}

#[test]
fn invalid_settings_stop_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let write = |name, text: &str| fs::write(folder.path().join(name), text).unwrap();
    write("policies.toml", QUOTA);
    write("short", "whsec_c2hvcnQ=");
    for (settings, code, message) in [
        ("webhook = 'http://127.0.0.1:1'", 2, "set both"),
        (
            "webhook = 'localhost:1/c2hvcnQ'\nwebhook_secret_file = 'short'",
            2,
            "starts with https://",
        ),
        (
            "webhook = 'http://127.0.0.1:1'\nwebhook_secret_file = 'short'",
            2,
            "24 to 64 bytes",
        ),
        ("max_disk_mb = 0", 2, "1 to 65536"),
        ("usage_interval = '7s'", 2, "divides a day"),
        ("usage_interval = '2d'", 2, "1s to 1d"),
        ("webhook_batch = false", 2, "set `webhook` too"),
        ("webhook_types = ['quota']", 2, "threshold"),
        ("file = '.'", 3, "not a regular file"),
        ("file = 'short/events'", 3, "events.file: cannot open"),
    ] {
        write("node.toml", &format!("[events]\n{settings}"));
        let printed = assert_exit(folder.path(), "node --config node.toml", code, message);
        assert!(!printed.contains("c2hvcnQ"));
    }
}

fn until_warning(dev: &Dev, words: &str) {
    let mut node = dev.node(0);
    until(words, WITHIN, || {
        node.get("/v1/cluster/warnings")
            .ok()
            .filter(|it| it.text.contains(words))
    });
}

#[test]
fn the_summary_of_an_expiring_block_has_a_date() {
    let mut cluster = crate::protocols::listeners::cluster(1);
    restart_with(&mut cluster, "[events]");
    let run = |command: &str| {
        assert_exit(
            &cluster.folder,
            &format!("{command} --to {}", cluster.urls()),
            0,
            "",
        )
    };
    run("overrides block 192.0.2.9 --for 1h");
    let date = until("the event is listed", WITHIN, || {
        Some(
            run("events")
                .split_once("block until ")?
                .1
                .get(..20)?
                .to_owned(),
        )
    });
    date.parse::<jiff::Timestamp>().unwrap();
}
