//! Real nodes mark their responses while another node may own the same keys (P15).

use std::{fs, ops::Range, thread, time::Duration};

use serde_json::json;

use crate::{
    failures::fleet::network::Network,
    harness::{
        Answered, Dev, DevOptions, Node, PATIENT, Signal, hold,
        host::{Host, PATIENCE, POLICIES, hosts},
        is_node, send_signal, text, until,
    },
};

const LIMIT: usize = 20;

/// Checks that each cost a key's whole limit.
fn spend(node: &mut Node, keys: Range<usize>) -> Vec<Answered> {
    let checks = keys.map(|key| json!({"attributes": {"ip": key.to_string()}, "cost": LIMIT}));
    checks
        .map(|check| node.post("/v1/check", check.to_string()).unwrap())
        .collect()
}

fn assert_marked(mut node: Node) {
    until("the node is ready", PATIENCE, || {
        node.get("/readyz").ok().filter(|ready| ready.status == 200)
    });
    assert!(spend(&mut node, 0..30).iter().all(Answered::is_degraded));
}

fn until_unmarked(mut node: Node) {
    until("the marks end", PATIENCE, || {
        (!spend(&mut node, 0..30).iter().any(Answered::is_degraded)).then_some(())
    });
}

fn joining(seeds: impl std::fmt::Display) -> String {
    format!("--policies policies.toml --secret-file secret --join {seeds}")
}

fn status(host: &Host) -> String {
    text(&host.command("status --to $URL").output().unwrap().stdout)
}

#[test]
fn a_node_marks_until_its_only_seed_is_back() {
    let [member, seed, newcomer] = hosts();
    let _member = member.start(&joining(member.quic));
    assert!(
        !spend(&mut member.api(), 0..60)
            .iter()
            .any(Answered::is_degraded)
    );
    let _newcomer = newcomer.start(&joining(seed.quic));
    assert_marked(newcomer.api());
    assert!(status(&newcomer).contains(&format!("these seeds respond: {}", seed.quic)));
    assert!(status(&newcomer).contains("with the cause `silent_seed`"));
    let counted = r#"tollgate_degraded_decisions_total{cause="silent_seed"}"#;
    assert_eq!(newcomer.api().metric(counted), 30);
    let usage = newcomer.api().get("/v1/usage?attr.ip=59").unwrap().text;
    assert!(usage.contains(r#""degraded":true"#), "{usage}");

    let _seed = seed.start(&joining(member.quic));
    until_unmarked(newcomer.api());
    for response in spend(&mut newcomer.api(), 30..60) {
        assert!(!response.is_allowed() || response.is_degraded());
    }
}

#[test]
#[ignore = "slow"]
fn a_restarted_node_that_is_its_own_seed_marks_until_a_peer_finds_it() {
    let [first, second] = hosts();
    let options = joining(first.quic);
    let running = [first.start(&options), second.start(&options)];
    until_unmarked(second.api());
    drop(running);
    let _first = first.start(&options);
    assert_marked(first.api());
    assert!(status(&first).contains("with the cause `former_peers`"));
    let _second = second.start(&options);
    until_unmarked(first.api());
}

#[test]
#[ignore = "slow"]
fn nodes_that_reach_only_each_other_mark_until_the_seed_is_forgotten() {
    let hosts: [_; 3] = hosts();
    let names = hosts
        .each_ref()
        .map(|host| format!("localhost:{}", host.quic.port()));
    let command = format!("node {} --dns-ttl 30s", joining(names.join(",")));
    let _nodes = [&hosts[0], &hosts[1]].map(|host| host.spawn(&mut host.command(&command)));
    assert_marked(hosts[0].api());
    assert_marked(hosts[1].api());
    assert!(status(&hosts[0]).contains("`tollgate members forget localhost`"));
    hosts[0].run("members forget --to $URL localhost");
    until_unmarked(hosts[1].api());
}

#[test]
fn a_silent_seed_is_forgotten_by_the_address_in_the_warning() {
    let [seed, newcomer] = hosts();
    let _newcomer = newcomer.start(&joining(seed.quic));
    assert_marked(newcomer.api());
    newcomer.run(&format!("members forget --to $URL {}", seed.quic));
    until_unmarked(newcomer.api());
}

#[test]
#[ignore = "long tier"]
fn a_stall_below_a_long_deadline_admits_no_spent_key_unmarked() {
    let cluster = cluster(3, &["--check-deadline", "2s"]);
    send_signal(cluster.nodes[2].pid, Signal::Stop);
    let spent = spend(&mut cluster.node(0), 0..60);
    let retried = thread::scope(|scope| {
        let waiting = Vec::from_iter((0..60).map(|key| {
            let mut owner = cluster.node(2);
            scope.spawn(move || spend(&mut owner, key..key + 1).remove(0))
        }));
        hold(Duration::from_millis(1_200));
        send_signal(cluster.nodes[2].pid, Signal::Continue);
        Vec::from_iter(waiting.into_iter().map(|client| client.join().unwrap()))
    });
    let is_unmarked_admission =
        |response: &Answered| response.is_allowed() && !response.is_degraded();
    for (first, second) in spent.iter().zip(retried) {
        assert!(
            !is_unmarked_admission(first) || !is_unmarked_admission(&second),
            "{second:?}"
        );
    }
}

#[test]
#[ignore = "long tier"]
fn a_node_marks_while_its_lookup_fails() {
    let [host] = hosts();
    let _node = host.start(&joining("nodes.invalid:7601"));
    assert_marked(host.api());
    assert!(status(&host).contains("nodes.invalid:7601 (not resolved)"));
}

fn cluster(nodes: u16, more: &[&str]) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: POLICIES,
        more,
    })
}

#[test]
#[ignore = "long tier"]
fn a_minority_that_restarts_without_its_disks_keeps_marking() {
    for (nodes, majority, minority) in [(3, &[0, 1][..], &[2][..]), (5, &[0, 1, 2], &[3, 4])] {
        let mut cluster = cluster(nodes, &[]);
        let network = Network::interpose(&mut cluster);
        network.cut(majority, minority);
        for &number in minority {
            let node = &cluster.nodes[number];
            send_signal(node.pid, Signal::Kill);
            until("the node exits", PATIENCE, || {
                (!is_node(node)).then_some(())
            });
            drop(fs::remove_dir_all(
                node.config.with_extension("").join("state"),
            ));
            cluster.restart(number);
            assert_marked(cluster.node(number));
        }
    }
}

#[test]
#[ignore = "long tier"]
fn a_distant_newcomer_admits_no_spent_key_unmarked() {
    let mut cluster = cluster(4, &[]);
    let _network = Network::with_regions(&cluster, Duration::from_secs(2), 3);
    (0..3).for_each(|number| cluster.restart(number));
    let mut first = cluster.node(0);
    until("the missing seed is forgotten", PATIENCE, || {
        let forget = [
            "members",
            "forget",
            "127.0.0.1",
            "--to",
            &cluster.nodes[0].http,
        ];
        let has_met_all = first.cluster()?.active().len() == 3;
        (has_met_all
            && crate::harness::tollgate()
                .args(forget)
                .output()
                .ok()?
                .status
                .success())
        .then_some(())
    });
    until_unmarked(cluster.node(0));
    spend(&mut first, 30..300);
    cluster.restart(3);
    let mut newcomer = cluster.node(3);
    until("the node is ready", PATIENCE, || {
        newcomer
            .get("/readyz")
            .ok()
            .filter(|ready| ready.status == 200)
    });
    for key in 30..300 {
        let response = &spend(&mut newcomer, key..key + 1)[0];
        assert!(
            !response.is_allowed() || response.is_degraded(),
            "{response:?}"
        );
        hold(Duration::from_millis(30));
    }
}

/// Peers do not cache a marked refusal, so every check of the flood reaches the owner.
#[test]
#[ignore = "long tier"]
fn a_flood_on_an_owner_without_its_token_is_limited() {
    let mut cluster = cluster(4, &PATIENT);
    let _network = Network::with_regions(&cluster, Duration::ZERO, 4);
    (0..3).for_each(|number| cluster.restart(number));
    crate::failures::fleet::settle(&cluster, 0..3);
    let removals = || {
        (0..3)
            .map(|number| cluster.log(number).matches("a member is gone").count())
            .sum::<usize>()
    };
    let removals_before = removals();
    let admitted: usize = thread::scope(|scope| {
        let clients = Vec::from_iter((0..96).map(|client| {
            let mut node = cluster.node(client % 3);
            scope.spawn(move || {
                let responses = (0..1_000).map(|_| node.check("192.0.2.1").unwrap());
                responses
                    .inspect(|response| assert!(response.is_degraded()))
                    .filter(Answered::is_allowed)
                    .count()
            })
        }));
        clients
            .into_iter()
            .map(|client| client.join().unwrap())
            .sum()
    });
    assert_eq!(admitted, LIMIT);
    assert_eq!(removals(), removals_before);
}
