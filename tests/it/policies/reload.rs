//! Running nodes reload changed policies, or report why they cannot.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde_json::{Value, json};

use crate::harness::{
    Dev, DevOptions, Node, PATIENT, Signal, is_node, run, send_signal, text, until,
};

const PATIENCE: Duration = Duration::from_secs(60);

const CLIENT: &str = "203.0.113.7";

fn per_ip(limit: u64) -> String {
    format!("[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = {limit}\nwindow = \"1h\"\n")
}

fn start(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: &per_ip(5),
        more: &PATIENT,
    })
}

/// The folder of a cluster's files.
fn folder(cluster: &Dev) -> PathBuf {
    cluster.nodes[0].config.parent().unwrap().to_owned()
}

pub(crate) fn policies(cluster: &Dev) -> PathBuf {
    folder(cluster).join("policies.toml")
}

/// Peeks at the client's limit.
fn peek(node: &mut Node) -> Value {
    let body = json!({ "attributes": { "ip": CLIENT }, "peek": true });
    let answer = node.post("/v1/check", body.to_string()).unwrap();
    answer.limit().clone()
}

fn until_limit_is(node: &mut Node, limit: u64) {
    until("the new limit is in force", PATIENCE, || {
        (peek(node)["limit"] == limit).then_some(())
    });
}

fn cluster_body(node: &mut Node) -> Value {
    node.get("/v1/cluster").unwrap().body
}

#[test]
fn an_edit_in_place_is_applied_and_keeps_counts() {
    let cluster = start(1);
    let mut node = cluster.node(0);
    let before = cluster_body(&mut node);
    for _ in 0..5 {
        assert!(node.check(CLIENT).unwrap().is_allowed());
    }
    assert!(!node.check(CLIENT).unwrap().is_allowed());
    fs::write(policies(&cluster), per_ip(7)).unwrap();
    until_limit_is(&mut node, 7);
    assert_eq!(peek(&mut node)["remaining"], 2, "five are used already");
    for _ in 0..2 {
        assert!(node.check(CLIENT).unwrap().is_allowed());
    }
    assert!(!node.check(CLIENT).unwrap().is_allowed());
    // The limit's metrics carry over too.
    let labels = "policy=\"default\",limit=\"per-ip\",outcome=\"allowed\",decided_by=\"owner\"";
    let name = format!("tollgate_limit_checks_total{{{labels}}}");
    assert!(node.metric(&name) >= 7);
    assert_eq!(node.metric("tollgate_policies_reloads_total"), 1);
    let after = cluster_body(&mut node);
    assert_ne!(before["policies"], after["policies"]);
    let words = "new policies are in force";
    let log = cluster.until_logged(0, words, 1);
    let reported = log.lines().find(|line| line.contains(words)).unwrap();
    for seen in [&before, &after] {
        assert!(
            reported.contains(seen["policies"].as_str().unwrap()),
            "{reported}"
        );
    }
    fs::write(policies(&cluster), per_ip(3)).unwrap();
    until_limit_is(&mut node, 3);
    assert_eq!(peek(&mut node)["remaining"], 0, "seven are used, of three");
}

#[test]
fn a_file_replaced_by_a_rename_is_applied_with_its_headers() {
    let cluster = start(1);
    let mut node = cluster.node(0);
    let headers = node.check(CLIENT).unwrap().headers;
    assert!(headers.contains_key("x-ratelimit-limit"));
    let beside = folder(&cluster).join("policies.toml.new");
    let headers = "[[policy]]\nname = \"default\"\nheaders = [\"none\"]\n";
    fs::write(&beside, per_ip(9) + headers).unwrap();
    fs::rename(beside, policies(&cluster)).unwrap();
    until_limit_is(&mut node, 9);
    let headers = node.check(CLIENT).unwrap().headers;
    assert!(!headers.contains_key("x-ratelimit-limit"));
    assert_eq!(peek(&mut node)["remaining"], 7);
}

/// Atomically points `..data` at a new directory with this file, as the kubelet does.
fn publish(folder: &Path, version: &str, policies: &str) {
    let real = folder.join(version);
    fs::create_dir(&real).unwrap();
    fs::write(real.join("policies.toml"), policies).unwrap();
    let beside = folder.join("..data_tmp");
    symlink(version, &beside).unwrap();
    fs::rename(beside, folder.join("..data")).unwrap();
}

#[test]
fn a_swapped_parent_symlink_is_detected() {
    let cluster = start(1);
    let mut node = cluster.node(0);
    let folder = folder(&cluster);
    publish(&folder, "..2026_01", &per_ip(6));
    let link = folder.join("policies.link");
    symlink("..data/policies.toml", &link).unwrap();
    fs::rename(&link, policies(&cluster)).unwrap();
    until_limit_is(&mut node, 6);
    publish(&folder, "..2026_02", &per_ip(8));
    fs::remove_dir_all(folder.join("..2026_01")).unwrap();
    until_limit_is(&mut node, 8);
    assert_eq!(node.metric("tollgate_policies_reloads_total"), 2);
}

#[test]
fn an_invalid_file_is_reported_and_the_last_valid_one_stays_active() {
    let cluster = start(1);
    let mut node = cluster.node(0);
    let before = cluster_body(&mut node);
    assert!(before["policies_error"].is_null());
    assert_eq!(node.metric("tollgate_policies_rejected"), 0);
    let failures = "tollgate_policies_reload_failures_total";
    let rejected = |node: &mut Node, count: u64, word: &str| {
        until("the error is reported", PATIENCE, || {
            (node.metric(failures) == count).then_some(())
        });
        let seen = cluster_body(node);
        let error = seen["policies_error"].as_str().unwrap();
        assert!(error.contains(word) && !error.contains('\n'), "{error}");
        assert_eq!(seen["policies"], before["policies"]);
        assert_eq!(peek(node)["limit"], 5);
        assert_eq!(node.metric("tollgate_policies_rejected"), 1);
        let times = usize::try_from(count).unwrap();
        let words = "the last good ones stay in force";
        let lines = cluster.until_logged(0, words, times);
        assert_eq!(lines.matches(words).count(), times, "{lines}");
    };
    fs::write(policies(&cluster), "[[limit]]\nname = 1\n").unwrap();
    rejected(&mut node, 1, "policies.toml:2:8: name: ");
    assert!(
        cluster.log(0).contains("2 | name = 1"),
        "the log shows the place"
    );
    let status = run(&["status", "--to", &cluster.nodes[0].http]);
    let status = text(&status.stdout);
    let reported = "the newest policies of n1 are not in force: ";
    assert!(
        status.contains(reported) && status.contains("policies.toml:2:8"),
        "{status}"
    );
    fs::write(policies(&cluster), per_ip(5).replace("1h", "1 hour")).unwrap();
    rejected(&mut node, 2, "policies.toml:5:10: window: ");
    fs::remove_file(policies(&cluster)).unwrap();
    rejected(&mut node, 3, "policies.toml: cannot be read: ");
    let made = Command::new("mkfifo").arg(policies(&cluster)).status();
    assert!(made.unwrap().success());
    rejected(&mut node, 4, "policies.toml: cannot be read: it is a pipe");
    fs::remove_file(policies(&cluster)).unwrap();
    rejected(&mut node, 5, "policies.toml: cannot be read: No such file");
    fs::write(policies(&cluster), "# nothing\n").unwrap();
    rejected(&mut node, 6, "policies.toml: contains no limits; ");
    fs::write(policies(&cluster), per_ip(4)).unwrap();
    until_limit_is(&mut node, 4);
    assert_eq!(node.metric("tollgate_policies_rejected"), 0);
    assert_eq!(node.metric(failures), 6);
    assert_eq!(node.metric("tollgate_policies_reloads_total"), 1);
    assert!(cluster_body(&mut node)["policies_error"].is_null());
    // Restoring the active content clears the error.
    fs::write(policies(&cluster), "[[limit]]\n").unwrap();
    rejected_then_restored(&cluster, &mut node);
}

fn rejected_then_restored(cluster: &Dev, node: &mut Node) {
    until("the error is reported", PATIENCE, || {
        cluster_body(node)["policies_error"]
            .is_string()
            .then_some(())
    });
    fs::write(policies(cluster), per_ip(4)).unwrap();
    until("the error is gone", PATIENCE, || {
        cluster_body(node)["policies_error"].is_null().then_some(())
    });
    assert_eq!(peek(node)["limit"], 4);
}

#[test]
fn differing_policies_are_visible_on_other_nodes() {
    let mut cluster = start(2);
    // The second node gets a file of its own, which is read when it starts.
    let config = cluster.nodes[1].config.clone();
    let text_before = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("policies = \"own.toml\"\n{text_before}")).unwrap();
    let own = folder(&cluster).join("own.toml");
    fs::write(&own, per_ip(5)).unwrap();
    send_signal(cluster.nodes[1].pid, Signal::Terminate);
    until("n2 has left", PATIENCE, || {
        (!is_node(&cluster.nodes[1])).then_some(())
    });
    cluster.restart(1);
    cluster.until_seen(0, "n2 is back", PATIENCE, |seen| seen.active().len() == 2);
    let mut first = cluster.node(0);
    until_fingerprints(&mut first, |own, other| own == other);
    let status = || text(&run(&["status", "--to", &cluster.nodes[0].http]).stdout);
    assert!(!status().contains("the policies differ"), "{}", status());
    fs::write(&own, per_ip(50)).unwrap();
    until_fingerprints(&mut first, |own, other| own != other);
    assert!(
        status().contains("the policies differ: n2 does not have those of n1"),
        "{}",
        status()
    );
    fs::write(policies(&cluster), per_ip(50)).unwrap();
    until_fingerprints(&mut first, |own, other| own == other);
}

/// Waits until a node's view of both policy fingerprints is as expected.
fn until_fingerprints(node: &mut Node, is_so: impl Fn(&Value, &Value) -> bool) {
    until("the fingerprint of n2 is reported", PATIENCE, || {
        let seen = cluster_body(node);
        let members = seen["members"].as_array().unwrap();
        let other = members.iter().find(|member| member["id"] == "n2")?;
        let reported = &other["policies"];
        (!reported.is_null() && is_so(&seen["policies"], reported)).then_some(())
    });
}

#[test]
fn a_reload_warns_only_if_it_discards_the_counts_of_a_long_window() {
    let cluster = start(1);
    let words = "the reload discards counts or bans";
    let files = [
        (per_ip(7), 0),
        (per_ip(7).replace("1h", "2h"), 1),
        (
            per_ip(7).replace("1h", "2h").replace("per-ip", "renamed"),
            2,
        ),
        (per_ip(7).replace("1h", "1m"), 3),
        (per_ip(7).replace("1h", "2m"), 3),
    ];
    for (reloads, (file, warnings)) in (1..).zip(files) {
        fs::write(policies(&cluster), file).unwrap();
        let log = cluster.until_logged(0, "new policies are in force", reloads);
        assert_eq!(log.matches(words).count(), warnings, "{log}");
    }
    assert!(cluster.log(0).contains("default/renamed"));
}
