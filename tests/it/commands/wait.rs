//! `tollgate wait` returns once a cluster is stable, and otherwise says what it waits for.

use std::{io::Read as _, process::Stdio};

use super::setup::cluster::is_settled;
use crate::harness::{
    Dev, DevOptions, Host, PATIENT, Process, Signal, assert_exit,
    host::{PATIENCE, POLICIES, hosts},
    send_signal, text, until,
};

const THREE_NODES: DevOptions<'static> = DevOptions {
    nodes: 3,
    policies: POLICIES,
    more: &PATIENT,
};

fn joining(seed: &Host) -> String {
    format!(
        "--policies policies.toml --secret-file secret --join {}",
        seed.quic
    )
}

/// Asserts that `wait` through one node exits with `code` and prints `words`.
#[track_caller]
fn assert_wait(cluster: &Dev, number: usize, flags: &str, code: i32, words: &str) -> String {
    let arguments = format!("wait --to {} {flags}", cluster.nodes[number].http);
    assert_exit(&cluster.folder, &arguments, code, words)
}

/// Repeats a short `wait`, which must fail each time, until it gives this reason. Returns all that it printed.
fn until_waiting_for(host: &Host, reason: &str) -> String {
    until(reason, PATIENCE, || {
        let output = host.command("wait --to $URL --timeout 1s").output();
        let output = output.unwrap();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        Some(text(&output.stderr)).filter(|printed| printed.contains(reason))
    })
}

/// Restarts the nodes as the manual says. No other wait comes between the restarts, and no count is lost.
fn restart_one_by_one(cluster: &mut Dev, ip: &str) {
    for (number, used) in (0..3).zip(1..) {
        cluster.stop(number);
        cluster.restart(number);
        assert_wait(cluster, number, "--nodes 3", 0, "with 3 active nodes");
        let view = cluster.node(number).get("/v1/cluster").unwrap().body;
        assert!(is_settled(&view, 3), "{view}");
        let response = cluster.node(number).check(ip).unwrap();
        assert!(!response.is_degraded(), "{response:?}");
        assert_eq!(response.limit()["used"], used);
    }
}

#[test]
fn it_waits_for_a_node_to_listen_and_for_the_others_to_join() {
    let [first, second] = hosts();
    let printed = until_waiting_for(&first, "the node to respond");
    let heading = "the cluster is not stable after 1s; still waiting for:\n";
    assert!(printed.starts_with(heading), "{printed}");

    let mut command = first.command("wait --to $URL --nodes 2 --timeout 2m");
    let mut waiting = Process::spawn(command.stdout(Stdio::piped()));
    let _first = first.start(&joining(&first));
    let alone = first.run("wait --to $URL");
    assert_eq!(alone, "the cluster is stable, with 1 active node\n");
    assert_eq!(waiting.0.try_wait().unwrap(), None);

    let _second = second.start(&joining(&first));
    assert!(waiting.0.wait().unwrap().success());
    let mut printed = String::new();
    let mut stdout = waiting.0.stdout.take().unwrap();
    stdout.read_to_string(&mut printed).unwrap();
    assert_eq!(printed, "the cluster is stable, with 2 active nodes\n");
}

#[test]
fn it_paces_a_rolling_restart() {
    restart_one_by_one(&mut Dev::start(&THREE_NODES), "192.0.2.1");
}

#[test]
fn a_node_that_has_left_is_missed_only_with_nodes() {
    let mut cluster = Dev::start(&THREE_NODES);
    cluster.stop(2);
    assert_wait(&cluster, 0, "", 0, "with 2 active nodes");
    let reason = "\n  3 active nodes (the cluster has 2)\n";
    assert_wait(&cluster, 0, "--nodes 3 --timeout 1s", 1, reason);
}

#[test]
fn a_crashed_member_is_awaited_until_it_is_forgotten() {
    let [survivor, lost] = hosts();
    let _survivor = survivor.start(&format!("{} --node-id z", joining(&survivor)));
    let running = lost.start(&format!("{} --node-id b", joining(&survivor)));
    survivor.run("wait --to $URL --nodes 2");
    drop(running);
    until_waiting_for(&survivor, "\n  b to return, or be forgotten\n");
    until_waiting_for(&survivor, "tollgate members forget");
    survivor.run("members forget --to $URL b");
    survivor.run("wait --to $URL");
}

#[test]
fn a_paused_member_is_named() {
    let cluster = Dev::start(&THREE_NODES);
    assert_wait(&cluster, 0, "--nodes 3", 0, "stable");
    send_signal(cluster.nodes[2].pid, Signal::Stop);
    // It is to respond, or to return if it has been declared down by then.
    assert_wait(&cluster, 0, "--timeout 1s", 1, "n3 to re");
    send_signal(cluster.nodes[2].pid, Signal::Continue);
    assert_wait(&cluster, 0, "--nodes 3", 0, "stable");
}

#[test]
fn a_node_with_another_secret_is_told_the_cause() {
    let ([seed], [stranger]) = (hosts(), hosts());
    let _seed = seed.start(&joining(&seed));
    let _stranger = stranger.spawn(&mut stranger.command(&format!("node {}", joining(&seed))));
    let printed = until_waiting_for(&stranger, "refused by its seeds");
    assert!(printed.contains(" to be ready ("), "{printed}");
}

#[test]
fn bad_arguments_and_a_rejected_token_fail_at_once() {
    let host = Host::new();
    host.assert_rejects("wait --to $URL --nodes 0", "--nodes");
    host.assert_rejects("wait --to $URL --timeout soon", "--timeout");
    host.run("keygen --out token");
    host.run("keygen --out other");
    let _node = host.start("--policies policies.toml --token-file token");
    host.assert_rejects("wait --to $URL --token-file other", "401");
    host.run("wait --to $URL --token-file token");
}

mod upgrade {
    use super::{Dev, THREE_NODES, assert_wait, restart_one_by_one};
    use crate::harness::{previous_release, tollgate};

    #[test]
    #[ignore = "long tier"]
    fn it_paces_an_upgrade_and_a_rollback() {
        let mut cluster = Dev::start_program(previous_release().as_ref(), &THREE_NODES);
        assert_wait(&cluster, 0, "--nodes 3", 0, "stable");
        cluster.program = tollgate().get_program().into();
        restart_one_by_one(&mut cluster, "192.0.2.1");
        cluster.program = previous_release().into();
        restart_one_by_one(&mut cluster, "192.0.2.2");
    }
}
