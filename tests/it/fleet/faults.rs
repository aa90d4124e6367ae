//! Five nodes under faults that let two nodes decide the same key.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{PATIENCE, network::Network, settle, start};
use crate::{
    certificates::expire_first_node,
    harness::{Dev, Load, Totals, Workers, hold, until},
    overrides::{remove, set, until_listed},
};

/// Enough to cover the 20 pairs of owner and standby.
const KEYS: u64 = 60;
/// Checks a second for each key.
const RATE: u64 = 5;
const LIMIT: u64 = 40;
/// The checks that arrive for one key in two seconds.
const EXCESS: u64 = 2 * RATE;

#[test]
#[ignore = "long tier"]
fn a_broken_link_is_bypassed() {
    let (cluster, network) = five_behind_a_proxy(LIMIT);
    let load = Load::start(&cluster, 0..2, KEYS, RATE);
    load.advance(RATE);
    network.cut(&[0], &[1]);
    load.advance(12 * RATE);
    let totals = load.finish();
    check("broken link", &totals, LIMIT);
    assert!(totals.max(|key| key.admitted) <= LIMIT + EXCESS);
    assert_eq!(
        cluster.node(0).metric("tollgate_peer_relayed{peer=\"n2\"}"),
        1
    );
}

#[test]
#[ignore = "long tier"]
fn a_node_restarts_behind_a_broken_link() {
    let (mut cluster, network) = five_behind_a_proxy(LIMIT);
    let load = Load::start(&cluster, 0..2, KEYS, RATE);
    network.cut(&[0], &[1]);
    load.advance(LIMIT / 2);
    cluster.stop(1);
    cluster.restart(1);
    load.advance(12 * RATE);
    let mut totals = load.finish();
    totals.sent.retain(|it| it.result.is_ok() || it.entry != 1);
    check("broken link and restart", &totals, LIMIT);
    assert!(totals.max(|key| key.admitted) <= LIMIT + EXCESS);
    settle(&cluster, 0..5);
}

#[test]
#[ignore = "long tier"]
fn the_minority_of_a_partition_is_degraded() {
    // The majority exhausts this limit, while the minority admits for the whole minute.
    let limit = 30 * RATE;
    let (cluster, network) = five_behind_a_proxy(limit);
    let minorities =
        || [0, 1, 2, 3, 4].map(|node| cluster.node(node).metric("tollgate_cluster_minority "));
    let load = Load::start(&cluster, 0..5, KEYS, RATE);
    load.advance(2 * EXCESS);
    network.cut(&[0, 1], &[2, 3, 4]);
    load.advance(60 * RATE);
    check("two against three", &load.finish(), limit);
    assert_eq!(minorities(), [1, 1, 0, 0, 0]);
    network.heal();
    println!("healed in {:.1?}", settle(&cluster, 0..5));
    assert_eq!(minorities(), [0; 5]);
}

#[test]
#[ignore = "long tier"]
fn the_later_override_wins_when_a_partition_heals() {
    let (cluster, network) = five_behind_a_proxy(LIMIT);
    let (left, right) = (0, 4);
    let until_all_list = |mut expected: Vec<&Value>| {
        expected.sort_by_key(|it| it["id"].as_str());
        until_listed(&cluster, &json!(expected));
    };
    until_all_list(Vec::new());
    let removed = set(&cluster, left, "block ip=192.0.2.1");
    let renewed = set(&cluster, left, "block ip=192.0.2.2");
    until_all_list(vec![&removed, &renewed]);

    network.cut(&[0, 1], &[2, 3, 4]);
    until("the left side is a minority", PATIENCE, || {
        (cluster.node(left).metric("tollgate_cluster_minority ") == 1).then_some(())
    });
    set(&cluster, left, "block --for 1h ip=192.0.2.1");
    remove(&cluster, right, &removed);
    remove(&cluster, right, &renewed);
    let renewed = set(&cluster, left, "block --for 1h ip=192.0.2.2");
    set(&cluster, left, "set --limit per-ip --value 1 ip=192.0.2.3");
    let later = set(&cluster, right, "set --limit per-ip --value 2 ip=192.0.2.3");
    let only_left = set(&cluster, left, "set --limit per-ip --value 3 ip=192.0.2.4");
    let limits_on = |node: usize| {
        [1, 2, 3, 4].map(|host| {
            let check = json!({"attributes": {"ip": format!("192.0.2.{host}")}, "peek": true});
            let response = cluster.node(node).post("/v1/check", check.to_string());
            response.unwrap().limit()["limit"].as_u64().unwrap()
        })
    };
    assert_eq!(limits_on(left), [0, 0, 1, 3]);
    assert_eq!(limits_on(right), [LIMIT, LIMIT, 2, LIMIT]);

    network.heal();
    until_all_list(vec![&renewed, &later, &only_left]);
    for node in 0..5 {
        assert_eq!(limits_on(node), [LIMIT, 0, 2, 3]);
    }
}

#[test]
#[ignore = "long tier"]
fn a_node_with_an_expired_certificate_is_degraded() {
    let mut cluster = start(5, LIMIT);
    expire_first_node(&mut cluster);
    let mut peer = cluster.node(1);
    until("its connections have ended", PATIENCE, || {
        let view = peer.get("/v1/cluster").ok()?.body;
        let mut members = view["members"].as_array()?.iter();
        (!members.any(|it| it["id"] == "n1" && it["reachable"] == true)).then_some(())
    });
    let load = Load::start(&cluster, 0..2, KEYS, RATE);
    load.advance(2 * LIMIT);
    check("expired certificate", &load.finish(), LIMIT);
}

#[test]
#[ignore = "long tier"]
fn a_starved_node_is_degraded() {
    // The default period of a cgroup CPU quota, and the longest.
    starve(Duration::from_millis(100));
    starve(Duration::from_secs(1));
}

/// Imitates an exhausted CPU quota with signals: one node runs for 5% of each period.
fn starve(period: Duration) {
    let cluster = start(5, LIMIT);
    let node = Pid::from_raw(cluster.nodes[0].pid.cast_signed()).unwrap();
    let load = Load::start(&cluster, 0..2, KEYS, RATE);
    load.advance(RATE);
    let mut throttle = Workers::default();
    throttle.repeat(move || {
        for (signal, percent) in [(Signal::STOP, 95), (Signal::CONT, 5)] {
            kill_process(node, signal).unwrap();
            hold(period * percent / 100);
        }
    });
    load.advance(2 * LIMIT);
    check(&format!("5% of every {period:?}"), &load.finish(), LIMIT);
}

fn five_behind_a_proxy(limit: u64) -> (Dev, Network) {
    let mut cluster = start(5, limit);
    let network = Network::interpose(&mut cluster, Duration::ZERO);
    settle(&cluster, 0..5);
    (cluster, network)
}

#[track_caller]
fn check(fault: &str, totals: &Totals, limit: u64) {
    println!("{fault}, limit {limit}: {totals}");
    totals.assert_all_decided();
    assert!(totals.max(|key| key.unmarked) <= limit + EXCESS);
    // A check that times out can be charged twice, but the cluster must keep admitting.
    assert!(totals.min(|key| key.admitted) >= limit / 2);
}
