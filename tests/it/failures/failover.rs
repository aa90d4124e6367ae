//! P3 with real processes: a crashed or paused node causes no outage. The simulator asserts the deadline.

use crate::harness::{
    Dev, DevOptions, Load, Signal, Totals, host::PATIENCE, now, send_signal, until,
};

const PER_IP: &str = r#"
[[limit]]
name = "per-ip"
key = ["ip"]
limit = 1000000
window = "1h"
"#;
/// Each key gets one check a second.
const KEYS: u64 = 200;

fn cluster() -> Dev {
    Dev::start(&DevOptions {
        nodes: 3,
        policies: PER_IP,
        more: &[],
    })
}

#[test]
#[ignore = "long tier"]
fn a_killed_node_fails_no_check_and_rejoins() {
    let mut cluster = cluster();
    let load = Load::start(&cluster, [0, 2].repeat(4), KEYS, 1);
    load.until("n2 decides checks", |it| {
        it.sent.iter().any(|sent| sent.is_decided_on("n2"))
    });
    send_signal(cluster.nodes[1].pid, Signal::Kill);
    let killed = now();
    for number in [0, 2] {
        cluster.until_seen(number, "n2 is gone", PATIENCE, |seen| {
            seen.active() == ["n1", "n3"]
        });
    }
    let settled = now();
    load.until_not_degraded(PATIENCE);
    cluster.restart(1);
    for number in 0..3 {
        cluster.until_seen(number, "n2 is back", PATIENCE, |seen| {
            seen.active() == ["n1", "n2", "n3"]
        });
    }
    load.until_not_degraded(PATIENCE);
    let totals = load.finish();
    all_were_answered(&totals);
    let between = totals.since(killed).filter(|sent| sent.at < settled);
    let wrong = between.filter(|sent| sent.is_decided_on("n2") && !sent.is_degraded());
    assert_eq!(wrong.count(), 0, "the dead node decided");
}

#[test]
#[ignore = "long tier"]
fn a_paused_node_fails_no_check_and_counts_nothing_late() {
    let cluster = cluster();
    let held = key_of(&cluster, "n3");
    let before = used(&cluster, &held);
    let load = Load::start(&cluster, [0, 1].repeat(4), KEYS, 1);
    send_signal(cluster.nodes[2].pid, Signal::Stop);
    // The checks that queue at n3 during its pause must not be counted when it resumes.
    let mut first = cluster.node(0);
    let mut asked = 0;
    until("n3 is removed", PATIENCE, || {
        let answer = first.check(&held).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text);
        asked += 1;
        (first.cluster()?.active() == ["n1", "n2"]).then_some(())
    });
    send_signal(cluster.nodes[2].pid, Signal::Continue);
    until("one placement of three", PATIENCE, || {
        let seen: Vec<_> = (0..3)
            .filter_map(|number| cluster.node(number).cluster())
            .collect();
        let all_active = seen.len() == 3 && seen.iter().all(|seen| seen.active().len() == 3);
        let one = seen
            .windows(2)
            .all(|pair| pair[0].placement == pair[1].placement);
        (all_active && one).then_some(())
    });
    load.until_not_degraded(PATIENCE);
    all_were_answered(&load.finish());
    // After n3 returns, each failover admission counts once, as may a check that n3 had read before the pause.
    let counted = used(&cluster, &held);
    assert!(
        (before + asked..=before + asked + 1).contains(&counted),
        "{before} before, {asked} admitted, {counted} counted"
    );
}

/// A client whose key that node owns.
fn key_of(cluster: &Dev, owner: &str) -> String {
    let mut node = cluster.node(0);
    let mut keys = (1..=250).map(|number| format!("192.0.2.{number}"));
    let found = keys.find(|ip| {
        let answer = node.check(ip).unwrap();
        answer.limit()["decided_by"] == "owner" && answer.limit()["node"] == owner
    });
    found.unwrap()
}

/// A client's usage, according to its key's owner.
fn used(cluster: &Dev, ip: &str) -> u64 {
    let mut node = cluster.node(0);
    let path = format!("/v1/keys?limit=per-ip&attr.ip={ip}");
    until("the owner tells its count", PATIENCE, || {
        node.get(&path).ok()?.body["used"].as_u64()
    })
}

#[expect(clippy::print_stdout, reason = "the figures of a run")]
fn all_were_answered(totals: &Totals) {
    totals.assert_all_decided();
    let [p99, slowest] = [990, 1000].map(|per_mille| totals.quantile(per_mille));
    println!("p99 {p99:?}, slowest {slowest:?}");
}
