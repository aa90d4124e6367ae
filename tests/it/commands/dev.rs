//! `tollgate dev` follows its policies, and leaves nothing behind, however it ends.

use std::{fs, path::Path, process::Command, time::Duration};

use rustix::process::{Pid, test_kill_process};

use crate::harness::{Dev, DevOptions, PATIENT, Signal, is_node, run, send_signal, text, until};

const PER_IP: &str = "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 2\nwindow = \"1h\"\n";
/// How long a node may take to leave.
const LEAVE: Duration = Duration::from_secs(12);

fn cluster() -> Dev {
    Dev::start(&DevOptions {
        nodes: 2,
        policies: PER_IP,
        more: &PATIENT,
    })
}

#[test]
fn stopping_ends_the_nodes_and_removes_their_files() {
    let cluster = cluster();
    let (nodes, folder) = (cluster.nodes.clone(), cluster.folder.clone());
    assert_eq!(cluster.end(), Some(0));
    assert!(!nodes.iter().any(is_node), "a node still runs");
    assert!(!folder.exists());
}

#[test]
fn files_are_kept_for_a_manually_started_node() {
    let mut cluster = cluster();
    let folder = cluster.folder.clone();
    let process_id = cluster.nodes[1].pid;
    send_signal(process_id, Signal::Kill);
    // It holds its lock and ports until it is gone from the list of processes.
    let process = Pid::from_raw(process_id.try_into().unwrap()).unwrap();
    until("n2 is gone", LEAVE, || test_kill_process(process).err());
    cluster.restart(1);
    let mut node = cluster.node(1);
    until("n2 answers again", LEAVE, || node.get("/livez").ok());
    assert_eq!(cluster.end(), Some(0));
    assert!(folder.join("n2.toml").exists());
    fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn edited_policies_are_kept() {
    let cluster = cluster();
    let policies = cluster.folder.join("policies.toml");
    let changed = PER_IP.replace("limit = 2", "limit = 3");
    fs::write(&policies, &changed).unwrap();
    assert_eq!(cluster.end(), Some(0));
    assert_eq!(fs::read_to_string(&policies).unwrap(), changed);
    fs::remove_dir_all(policies.parent().unwrap()).unwrap();
}

fn cluster_of(policies: &Path) -> Dev {
    Dev::start(&DevOptions {
        nodes: 2,
        policies: "",
        more: &["--policies", policies.to_str().unwrap()],
    })
}

/// Waits until both nodes have limits of exactly these sizes.
fn until_sizes(cluster: &Dev, sizes: &[u64]) {
    for number in 0..2 {
        until("the node has the policies", LEAVE, || {
            let body = cluster.node(number).get("/v1/policies").ok()?.body;
            let limits = body["limits"].as_array()?.iter();
            let loaded = limits.filter_map(|limit| limit["rule"]["limit"].as_u64());
            (Vec::from_iter(loaded) == sizes).then_some(())
        });
    }
}

fn sized(size: u64) -> String {
    PER_IP.replace("limit = 2", &format!("limit = {size}"))
}

#[test]
fn edits_to_the_given_file_and_to_its_copy_both_apply() {
    let folder = tempfile::tempdir().unwrap();
    let original = folder.path().join("mine.toml");
    fs::write(&original, PER_IP).unwrap();
    let cluster = cluster_of(&original);
    let copy = cluster.folder.join("policies.toml");
    for (file, size) in [(&original, 30), (&copy, 40), (&original, 50)] {
        fs::write(file, sized(size)).unwrap();
        until_sizes(&cluster, &[size]);
    }
    assert_eq!(cluster.end(), Some(0));
    let saved = fs::read_to_string(copy.with_extension("toml.edited"));
    assert_eq!(saved.unwrap(), sized(40));
    fs::remove_dir_all(copy.parent().unwrap()).unwrap();
}

#[test]
fn a_given_folder_is_followed_and_its_copy_is_removed() {
    let folder = tempfile::tempdir().unwrap();
    let (first, second) = (folder.path().join("a.toml"), folder.path().join("b.toml"));
    fs::write(&first, PER_IP).unwrap();
    let cluster = cluster_of(folder.path());
    fs::write(&second, sized(7) + "policy = 'other'\n").unwrap();
    until_sizes(&cluster, &[2, 7]);
    fs::remove_file(&first).unwrap();
    until_sizes(&cluster, &[7]);
    let files = cluster.folder.clone();
    assert_eq!(cluster.end(), Some(0));
    assert!(!files.exists());
}

#[test]
fn a_configuration_error_of_a_node_is_quoted_in_full() {
    let output = run(&["dev", "--base-port", "0", "--json", "--max-memory-mb", "0"]);
    let message = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{message}");
    assert!(
        message.contains("max_memory_mb: 0 is out of range"),
        "{message}"
    );
    assert!(message.contains("| max_memory_mb = 0\n"), "{message}");
    let (_, folder) = message.trim_end().rsplit_once("files are in ").unwrap();
    fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_debug_build_says_that_it_is_unoptimised() {
    // `TOLLGATE_BINARY` may have another profile than this test. The missing file ends the command.
    let output = Command::new(env!("CARGO_BIN_EXE_tollgate"))
        .args(["dev", "--base-port", "0", "--policies", "missing.toml"])
        .output()
        .unwrap();
    let message = text(&output.stderr);
    assert_eq!(
        message.contains("unoptimised"),
        cfg!(debug_assertions),
        "{message}"
    );
}

#[test]
fn nodes_leave_when_dev_is_killed() {
    let cluster = cluster();
    send_signal(cluster.process_id(), Signal::Kill);
    until("the nodes leave", LEAVE, || {
        (!cluster.nodes.iter().any(is_node)).then_some(())
    });
    fs::remove_dir_all(&cluster.folder).unwrap();
}

#[test]
fn an_owner_counts_what_it_decides_for_its_peer() {
    let cluster = cluster();
    let (mut asked, mut owner) = (cluster.node(0), cluster.node(1));
    let mut client = 0;
    until("n2 decides for n1", LEAVE, || {
        client += 1;
        asked.check(&format!("192.0.2.{}", client % 256)).ok()?;
        let metrics = owner.get("/metrics").ok()?.text;
        let none = "tollgate_owner_checks_total{outcome=\"decided\"} 0\n";
        assert!(metrics.contains("tollgate_owner_checks_total{outcome=\"decided\"}"));
        (!metrics.contains(none)).then_some(())
    });
    let metrics = asked.get("/metrics").unwrap().text;
    let none = "tollgate_peer_connects_total{peer=\"n2\"} 0\n";
    assert!(metrics.contains("tollgate_peer_connects_total{peer=\"n2\"}"));
    assert!(!metrics.contains(none), "{metrics}");
}

#[test]
fn a_stopped_node_leaves_and_the_commands_show_it() {
    let cluster = cluster();
    let url = cluster.nodes[0].http.as_str();
    let code = |arguments: &[&str]| run(arguments).status.code();
    assert_eq!(code(&["health", "--to", url]), Some(0));
    let check = ["check", "--to", url, "ip=192.0.2.1"];
    assert_eq!(
        [code(&check), code(&check), code(&check)],
        [Some(0), Some(0), Some(1)]
    );
    assert_eq!(
        code(&["check", "--to", url, "--policy", "none", "ip=1"]),
        Some(2)
    );
    let status = run(&["status", "--wide", "--to", url]);
    assert!(
        text(&status.stdout).contains("2 active")
            && text(&status.stdout).contains("policies  lag  ")
            && text(&status.stdout).contains("  rtt  version  zone\n"),
        "{}",
        text(&status.stdout)
    );
    until("status shows the round trip to n2", LEAVE, || {
        let status = text(&run(&["status", "--wide", "--to", url]).stdout);
        let mut rows = status.lines();
        let has_rtt = |row: &str| {
            row.split_whitespace()
                .nth(10)
                .is_some_and(|it| it.ends_with("ms"))
        };
        rows.any(|row| row.starts_with("n2 ") && has_rtt(row))
            .then_some(())
    });
    send_signal(cluster.nodes[1].pid, Signal::Terminate);
    until("n2 ends", LEAVE, || {
        (!is_node(&cluster.nodes[1])).then_some(())
    });
    cluster.until_seen(0, "n2 has left", LEAVE, |seen| seen.active() == ["n1"]);
    assert_eq!(code(&["health", "--to", &cluster.nodes[1].http]), Some(1));
}
