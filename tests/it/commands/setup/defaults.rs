//! With default settings, a restart loses no quota, block, usage record or policy.

use std::fs;

use serde_json::{Value, json};

use super::{Host, PATIENCE, POLICIES, text};
use crate::harness::until;

fn exit_and_output(host: &Host, arguments: &str) -> (i32, String) {
    let output = host.command(arguments).output().unwrap();
    let printed = text(&output.stdout) + &text(&output.stderr);
    (output.status.code().unwrap(), printed)
}

fn charge(host: &Host, cost: u64) -> Value {
    let check = json!({"attributes": {"ip": "192.0.2.1"}, "cost": cost});
    host.api()
        .post("/v1/check", check.to_string())
        .unwrap()
        .body
}

#[test]
fn a_quota_and_a_block_survive_a_move_between_flags_and_a_file() {
    let (flags, file) = ("--policies policies.toml", "--config node.toml");
    for (first, later) in [(flags, [file, file]), (file, [flags, file])] {
        let host = Host::new();
        host.write("node.toml", "");
        let node = host.start(first);
        assert_eq!(charge(&host, 20)["allowed"], true);
        host.run("overrides block --to $URL ip=192.0.2.2");
        node.stop();
        for arguments in later {
            let node = host.start(arguments);
            assert_eq!(charge(&host, 1)["reason"], "limit_exceeded");
            assert_eq!(
                host.api().check("192.0.2.2").unwrap().body["reason"],
                "banned"
            );
            assert!(host.api().check("192.0.2.3").unwrap().is_allowed());
            node.stop();
        }
    }
}

/// A host with a second `node.toml`, in the folder `a`.
fn host_with_two_files() -> Host {
    let host = Host::new();
    fs::create_dir_all(host.path("a")).unwrap();
    host.write("a/node.toml", "policies = '../policies.toml'");
    host.write("node.toml", "");
    host
}

fn charge_once(host: &Host, flags: &str) -> Value {
    let node = host.start(flags);
    let used = charge(host, 1)["limits"][0]["used"].take();
    node.stop();
    used
}

#[test]
fn a_node_neither_takes_nor_abandons_the_state_in_its_working_directory() {
    for first in ["--config node.toml", "--policies policies.toml"] {
        let host = host_with_two_files();
        assert_eq!(charge_once(&host, first), 1);
        let running = host.start(first);
        host.assert_rejects(
            "node --check --config a/node.toml",
            "move it to a/tollgate-data",
        );
        running.stop();
        host.assert_rejects(
            "node --until-stdin-ends --config a/node.toml",
            "move it to a/tollgate-data",
        );
        assert_eq!(charge_once(&host, "--config a/node.toml --data-dir b"), 1);
        fs::rename(host.path("tollgate-data"), host.path("a/tollgate-data")).unwrap();
        assert_eq!(charge_once(&host, "--config a/node.toml"), 2);
        assert!(host.logged("a/tollgate-data") > 0);
    }
}

#[test]
fn git_ignores_the_nodes_files_and_no_others() {
    let host = Host::new();
    fs::create_dir(host.path("data")).unwrap();
    host.write("data/customers.csv", "");
    host.write("node.toml", "");
    host.write("policies.toml", format!("{POLICIES}meter = true"));
    charge_once(&host, "--config node.toml");
    let rules = host.read("data/.gitignore");
    let is_ignored = |name: &str| {
        rules
            .lines()
            .map(|rule| rule.trim_matches('/'))
            .any(|rule| match rule.split_once('*') {
                Some((start, end)) => name.starts_with(start) && name.ends_with(end),
                None => name == rule,
            })
    };
    let names = fs::read_dir(host.path("data"))
        .unwrap()
        .map(|it| it.unwrap().file_name().into_string().unwrap());
    let (ignored, others): (Vec<_>, Vec<_>) = names.partition(|name| is_ignored(name));
    assert_eq!(others, ["customers.csv"]);
    assert!(ignored.contains(&"secret".to_owned()), "{ignored:?}");
}

#[test]
fn a_second_node_keeps_its_own_directory_from_any_working_directory() {
    let (first, second) = (host_with_two_files(), Host::new());
    let running = first.start("--config node.toml");
    charge(&first, 5);
    let file = first.path("a/node.toml");
    let charge_from = |folder: &str| {
        let mut command = second.command("node --config");
        let node = second.start_command(command.arg(&file).current_dir(first.path(folder)));
        let used = charge(&second, 1)["limits"][0]["used"].take();
        node.stop();
        used
    };
    assert_eq!(charge_from("."), 1);
    running.stop();
    assert_eq!([charge_from("."), charge_from("a")], [2, 3]);
}

#[test]
fn a_used_directory_wins_over_that_of_systemd_which_wins_over_the_default() {
    let host = Host::new();
    host.write("node.toml", "");
    let used = |flags: &str, state_directory: &str| {
        let mut command = host.command(&format!("node {flags}"));
        let node = host.start_command(command.env("STATE_DIRECTORY", state_directory));
        let used = charge(&host, 1)["limits"][0]["used"].take();
        node.stop();
        used
    };
    assert_eq!(used("--config node.toml", "unit"), 1);
    assert_eq!(used("--policies policies.toml", "unit"), 2);
    fs::rename(host.path("unit"), host.path("data")).unwrap();
    assert_eq!(used("--config node.toml", "other"), 3);
    assert_eq!(used("--policies policies.toml", ""), 4);
    assert!(!host.path("tollgate-data").exists() && !host.path("other").exists());
}

#[test]
fn an_unwritable_directory_stops_the_start_unless_nothing_is_saved() {
    let host = Host::new();
    let settings = "data_dir = 'policies.toml/data'\n";
    host.write("node.toml", settings);
    let (code, printed) = exit_and_output(&host, "node --until-stdin-ends --config node.toml");
    assert!(
        code == 3 && printed.contains("`persistence = false`"),
        "{printed}"
    );
    host.write("node.toml", format!("{settings}persistence = false"));
    let node = host.start("--config node.toml");
    assert_eq!(charge(&host, 20)["allowed"], true);

    host.write("policies.toml", format!("{POLICIES}meter = true"));
    let cause = "default/per-ip has `meter`, but this node cannot record usage";
    host.until_logged(cause, 1);
    node.stop();
    host.assert_rejects("node --until-stdin-ends --config node.toml", cause);
}

#[test]
fn meter_alone_records_usage_that_the_data_directory_shows_at_any_time() {
    let host = Host::new();
    host.write(
        "policies.toml",
        POLICIES.replace("20", "1000") + "meter = true",
    );
    let usage = || {
        let mut command = host.command("usage --json tollgate-data");
        // The image has no folder for temporary files.
        let output = command.env("TMPDIR", "/nonexistent").output().unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let rows = report["rows"].as_array().into_iter().flatten();
        let units: u64 = rows.map(|row| row["total_units"].as_u64().unwrap()).sum();
        (output.status.code(), units)
    };
    let until_shown = |units| {
        until("the usage is saved", PATIENCE, || {
            (usage() == (Some(0), units)).then_some(())
        });
    };
    let node = host.start("--policies policies.toml");
    charge(&host, 100);
    until_shown(100);
    node.stop();
    assert_eq!(usage(), (Some(0), 100));
    host.assert_rejects("usage .", "the folder has no event files");

    let node = host.start("--policies policies.toml");
    charge(&host, 5);
    until_shown(105);
    drop(node);
    assert_eq!(usage(), (Some(0), 105), "a crash is no warning");
}

#[test]
fn the_last_good_policy_file_survives_a_restart() {
    let host = Host::new();
    host.write("policies.toml", POLICIES.replace("20", "7"));
    let node = host.start("--policies policies.toml");
    host.write("policies.toml", POLICIES);
    host.until_logged("default/per-ip: 7 to 20, counts kept", 1);
    until("the edit is saved", PATIENCE, || {
        host.read("tollgate-data/last_good_policies")
            .contains("20")
            .then_some(())
    });
    node.stop();
    for content in [Some("[[limit]\n"), Some(""), Some("# nothing\n"), None] {
        match content {
            Some(content) => host.write("policies.toml", content),
            None => fs::remove_file(host.path("policies.toml")).unwrap(),
        }
        let node = host.start("--policies policies.toml");
        assert_eq!(charge(&host, 1)["limit"], 20, "{content:?}");
        let (code, status) = exit_and_output(&host, "status --strict --to $URL");
        assert!(code == 1 && status.contains("policies.toml"), "{status}");
        node.stop();
    }
    host.assert_rejects(
        "node --until-stdin-ends --policies other.toml",
        "other.toml",
    );
    let _node = host.start("--policies policies.toml");
    host.write("policies.toml", POLICIES);
    host.run("status --strict --wait 1m --to $URL");
}

#[test]
fn a_cut_off_list_is_invalid_and_leaves_the_last_good_one() {
    let host = Host::new();
    let blocked =
        "[[limit]]\nname = 'list'\nmatch.ip = { file = 'list' }\nlimit = 0\nwindow = '1h'\n";
    host.write("policies.toml", format!("{blocked}{POLICIES}"));
    host.write("list", "198.51.100.0/24\n");
    host.start("--policies policies.toml").stop();
    host.write("list", "203.0.113.0/24\n198.51.100.0/2");
    let _node = host.start("--policies policies.toml");
    for (ip, is_allowed) in [
        ("198.51.100.1", false),
        ("203.0.113.1", true),
        ("200.0.0.1", true),
    ] {
        assert_eq!(
            host.api().check(ip).unwrap().is_allowed(),
            is_allowed,
            "{ip}"
        );
    }
    host.assert_rejects("policies check policies.toml", "line 2 looks cut off");
    host.assert_rejects("overrides import list --to $URL", "line 2 looks cut off");
}

#[test]
fn damage_to_the_newest_override_is_reported() {
    let host = Host::new();
    let node = host.start("--policies policies.toml");
    host.run("overrides block --to $URL ip=192.0.2.2");
    host.run("overrides block --to $URL ip=192.0.2.3 --note the-newest-note");
    drop(node);
    for entry in fs::read_dir(host.path("tollgate-data/state/operator")).unwrap() {
        let path = entry.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        while let Some(at) = bytes.windows(15).position(|it| it == b"the-newest-note") {
            bytes[at] ^= 1;
        }
        fs::write(path, bytes).unwrap();
    }
    let _node = host.start("--policies policies.toml");
    let (code, status) = exit_and_output(&host, "status --strict --to $URL");
    assert!(
        code == 1 && status.contains("the saved overrides were damaged"),
        "{status}"
    );
    assert_eq!(
        host.api().check("192.0.2.2").unwrap().body["reason"],
        "banned"
    );
}
