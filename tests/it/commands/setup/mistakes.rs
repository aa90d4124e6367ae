//! `status` names the cause and the fix of each mistake, and no node admits unmarked beyond a limit.

use super::{Host, PATIENCE, Process, cluster::until_settled, text};
use crate::harness::{copy_live_folder, host::hosts, until};

const LIMIT: usize = 20;

fn flags(seed: &Host, more: &str) -> String {
    format!(
        "--policies policies.toml --secret-file secret --join {} {more}",
        seed.quic
    )
}

/// Starts a node that may never become ready.
fn launch(host: &Host, seed: &Host) -> Process {
    host.spawn(&mut host.command(&format!("node {}", flags(seed, ""))))
}

fn status(host: &Host) -> String {
    text(&host.command("status --to $URL").output().unwrap().stdout)
}

#[track_caller]
fn until_status_has(host: &Host, cause: &str, cure: &str) {
    let shown = until(cause, PATIENCE, || {
        Some(status(host)).filter(|shown| shown.contains(cause))
    });
    assert!(shown.contains(cure), "{shown}");
}

/// Sends each host more than the limit for some keys.
#[track_caller]
fn assert_no_unmarked_excess(hosts: &[&Host]) {
    let mut nodes: Vec<_> = hosts.iter().map(|host| host.api()).collect();
    for key in 0..8 {
        let mut unmarked = 0;
        for node in &mut nodes {
            for _ in 0..=LIMIT {
                let response = node.check(&format!("192.0.2.{key}")).unwrap();
                unmarked += usize::from(response.is_allowed() && !response.is_degraded());
            }
        }
        assert!((1..=LIMIT).contains(&unmarked), "key {key}: {unmarked}");
    }
}

#[test]
fn a_cloned_data_directory_is_refused_until_the_original_stops() {
    let [seed, original, clone] = hosts();
    let _seed = seed.start(&flags(&seed, ""));
    let running = original.start(&flags(&seed, ""));
    until_settled(&[&seed, &original]);
    let [from, to] = [&original, &clone].map(|host| host.path("tollgate-data"));
    copy_live_folder(&from, &to);
    let _clone = launch(&clone, &seed);
    until_status_has(&clone, "duplicate node id", "DATA_DIR/node_id");
    assert_eq!(clone.api().get("/readyz").unwrap().status, 503);
    assert_no_unmarked_excess(&[&seed, &original, &clone]);
    until_settled(&[&seed, &original]);
    running.stop();
    until_settled(&[&seed, &clone]);
}

#[test]
fn a_restarted_node_without_seeds_is_degraded_until_its_peer_finds_it() {
    let [first, second] = hosts();
    // With a configuration file, persistence is off.
    first.write("node.toml", "secret_file = 'secret'\n");
    let without_seeds = "--config node.toml";
    let running = first.start(without_seeds);
    assert!(!first.api().check("192.0.2.1").unwrap().is_degraded());
    let _second = second.start(&flags(&first, ""));
    until_settled(&[&first, &second]);
    while second.api().check("192.0.2.1").unwrap().is_allowed() {}
    running.stop();

    let _first = first.start(without_seeds);
    let unmarked = until("a response without the mark", PATIENCE, || {
        Some(first.api().check("192.0.2.1").unwrap()).filter(|it| !it.is_degraded())
    });
    assert!(!unmarked.is_allowed());
}

#[test]
fn a_wrong_secret_is_named() {
    let ([seed], [stranger]) = (hosts(), hosts());
    let _nodes = [seed.start(&flags(&seed, "")), launch(&stranger, &seed)];
    until_status_has(&stranger, "refused by its seeds", "the same secret file");
    assert!(!status(&stranger).contains("start the remaining nodes"));
    until_status_has(&stranger, "`refused_by_seed`", "secret and settings");
    assert_no_unmarked_excess(&[&seed, &stranger]);
}

#[test]
fn a_seed_in_another_cluster_is_named() {
    let ([first, second], [stranger]) = (hosts(), hosts());
    let _first = first.start(&flags(&first, ""));
    let _second = second.start(&flags(&first, &format!("--join {}", stranger.quic)));
    let _stranger = stranger.start(&flags(&stranger, ""));
    until_status_has(&second, "in another cluster", "correct the seeds");
    until_settled(&[&first, &second]);
}

#[test]
fn a_skipped_rotation_step_is_named_on_both_sides() {
    let [first, second] = hosts();
    let _nodes = [&first, &second].map(|host| host.start(&flags(&first, "")));
    until_settled(&[&first, &second]);
    let (old, new) = (first.read("secret"), first.run("keygen --rotate secret"));
    second.write("secret", &new);
    for host in [&first, &second] {
        until_status_has(
            host,
            "a rotation step was skipped",
            "both the old and the new",
        );
    }
    assert_no_unmarked_excess(&[&first, &second]);
    for host in [&first, &second] {
        host.write("secret", format!("{new}{old}"));
    }
    until("the warning ends", PATIENCE, || {
        (!status(&first).contains("rotation")).then_some(())
    });
}

#[test]
fn a_forgotten_member_no_longer_keeps_the_survivor_degraded() {
    let [survivor, lost] = hosts();
    let _survivor = survivor.start(&flags(&survivor, "--node-id z --zone rack-1"));
    let running = lost.start(&flags(&survivor, "--node-id b --zone rack-2"));
    until_settled(&[&survivor, &lost]);
    let version = env!("CARGO_PKG_VERSION");
    until("each member's version and zone", PATIENCE, || {
        let shown = status(&survivor).replace(' ', "");
        let has = |zone| shown.contains(&format!("{version}rack-{zone}\n"));
        (has(1) && has(2)).then_some(())
    });
    survivor.assert_rejects("members forget --to $URL b", "still a member");

    drop(running);
    until("b is declared down", PATIENCE, || {
        (survivor.api().cluster()?.phases.len() == 1).then_some(())
    });
    until_status_has(&survivor, "restart b", "tollgate members forget");
    assert!(survivor.api().check("192.0.2.1").unwrap().is_degraded());
    survivor.assert_rejects("members forget --to $URL c", "names the missing nodes");
    survivor.run("members forget --to $URL b");
    let change = r#"action="forget_member" token="data_dir.token" address="127.0.0.1" id="b""#;
    survivor.until_logged(change, 1);
    until("the majority is back", PATIENCE, || {
        (!survivor.api().check("192.0.2.2").unwrap().is_degraded()).then_some(())
    });
}

#[test]
fn a_bad_zone_or_dns_ttl_is_rejected() {
    let host = Host::new();
    let node = "node --until-stdin-ends --policies policies.toml";
    host.assert_rejects(&format!("{node} --zone zöne"), "ASCII");
    host.assert_rejects(&format!("{node} --dns-ttl 1h"), "4m");
}
