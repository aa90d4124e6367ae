//! Five nodes under faults that let two nodes decide the same key.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{PATIENCE, assert_recovers, network::Network, settle, start};
use crate::harness::{Load, Totals, Workers, hold, until};

/// Enough to cover the 20 pairs of owner and standby.
const KEYS: u64 = 60;
/// Checks a second for each key.
const RATE: u64 = 5;
const LIMIT: u64 = 40;
/// The checks that arrive for one key in two seconds.
const EXCESS: u64 = 2 * RATE;

#[test]
#[ignore = "long tier"]
fn a_node_restarts_behind_a_broken_link() {
    let mut cluster = start(5, LIMIT);
    let network = Network::interpose(&mut cluster);
    settle(&cluster, 0..5);
    let load = Load::start(&cluster, 0..2, KEYS, RATE);
    network.cut(&[0], &[1]);
    load.advance(LIMIT / 2);
    until("the link is bypassed", PATIENCE, || {
        (cluster.node(0).metric("tollgate_peer_relayed{peer=\"n2\"}") == 1).then_some(())
    });
    cluster.stop(1);
    cluster.restart(1);
    load.advance(12 * RATE);
    let mut totals = load.finish();
    totals.sent.retain(|it| it.result.is_ok() || it.entry != 1);
    check("broken link and restart", &totals);
    settle(&cluster, 0..5);
    assert_recovers(&cluster, 0..5, LIMIT);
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
    check(&format!("5% of every {period:?}"), &load.finish());
    drop(throttle);
    assert_recovers(&cluster, 0..5, LIMIT);
}

#[track_caller]
fn check(fault: &str, totals: &Totals) {
    println!("{fault}, limit {LIMIT}: {totals}");
    totals.assert_all_decided();
    assert!(totals.max(|key| key.unmarked) <= LIMIT + EXCESS);
    // A check that times out can be charged twice, but the cluster must keep admitting.
    assert!(totals.min(|key| key.admitted) >= LIMIT / 2);
}
