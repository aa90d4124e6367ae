//! Sequences of calls around a stall that random jobs rarely produce.

use std::{thread, time::Duration};

use rustix::process::{self, Pid, kill_process};
use serde_json::json;

use super::{AGREE, Counter, NODES, OPTIONS, SECOND, assert_exact, finish, until_settled};
use crate::{
    harness::{Answered, Dev, DevOptions, Node, Signal, hold, send_signal, until},
    protocols::envoy,
};

/// The index of `n3`.
const STALLED: usize = 2;

fn owned_by_n3(node: &mut Node, policy: &'static str, count: usize) -> Vec<Counter> {
    let all = (0..10_000).map(|number| Counter::new(policy, number.to_string()));
    let owned = all.filter(|counter| counter.read(node)["owner"] == "n3");
    owned.take(count).collect()
}

fn assert_all_have(cluster: &Dev, counters: Vec<Counter>, units: u64) {
    let ledger = counters.into_iter().map(|counter| (counter, units));
    assert_exact(cluster, &ledger.collect());
}

fn signal(cluster: &Dev, numbers: &[usize], signal: Signal) {
    for number in numbers {
        send_signal(cluster.nodes[*number].pid, signal);
    }
}

#[test]
#[ignore = "long tier"]
fn a_bucket_keeps_two_settlements_after_a_failover() {
    let cluster = Dev::start(&OPTIONS);
    let node = &mut cluster.node(0);
    let counters = ["token", "leaky"]
        .map(|policy| owned_by_n3(node, policy, 10))
        .concat();
    for counter in &counters {
        counter.reserve(node, 1_000);
    }
    hold(SECOND);
    signal(&cluster, &[STALLED], Signal::Stop);
    let at_standby = Vec::from_iter(counters.iter().map(|it| it.reserve(node, 4_000)));
    hold(3 * SECOND);
    signal(&cluster, &[STALLED], Signal::Continue);
    hold(2 * SECOND);
    for (counter, first) in counters.iter().zip(&at_standby) {
        let second = counter.reserve(node, 4_000);
        finish(node, first, 500);
        finish(node, &second, 500);
    }
    hold(SECOND);
    for counter in &counters {
        counter.reserve(node, 1_000);
    }
    assert_all_have(&cluster, counters, 3_000);
}

#[test]
#[ignore = "long tier"]
fn a_release_that_reaches_the_standby_early_frees_its_permit() {
    let cluster = Dev::start(&DevOptions {
        nodes: 5,
        ..OPTIONS
    });
    let mut nodes = [0, 1, 3, 4].map(|number| cluster.node(number));
    let counters = owned_by_n3(&mut nodes[0], "permit", 64);
    let acquire_all = |nodes: &mut [Node; 4]| {
        let numbered = counters.iter().enumerate();
        Vec::from_iter(numbered.map(|(index, it)| it.reserve(&mut nodes[index % 4], 1)))
    };
    let release_all = |nodes: &mut [Node; 4], permits: Vec<_>| {
        for (index, permit) in permits.iter().enumerate() {
            finish(&mut nodes[index % 4], permit, 0);
        }
    };
    let first = acquire_all(&mut nodes);
    signal(&cluster, &[STALLED], Signal::Stop);
    let second = acquire_all(&mut nodes);
    release_all(&mut nodes, first);
    hold(6 * SECOND);
    signal(&cluster, &[STALLED], Signal::Continue);
    until_settled(&cluster, &[0, 1, 2, 3, 4]);
    release_all(&mut nodes, second);
    assert_all_have(&cluster, counters, 0);
}

/// Makes reservations that wait at `n3` while it stalls. Its fallback then decides those of its own keys.
fn reserve_through_stall(
    cluster: &Dev,
    counters: &[&Counter],
    units: u64,
    stall: Duration,
) -> Vec<Answered> {
    let admissions = thread::scope(|scope| {
        let calls = Vec::from_iter(counters.iter().map(|counter| {
            let mut connection = cluster.node(STALLED);
            counter.read(&mut connection);
            move || counter.reserve(&mut connection, units)
        }));
        signal(cluster, &[STALLED], Signal::Stop);
        let waiting = Vec::from_iter(calls.into_iter().map(|call| scope.spawn(call)));
        hold(stall);
        signal(cluster, &[STALLED], Signal::Continue);
        Vec::from_iter(waiting.into_iter().map(|it| it.join().unwrap()))
    });
    assert!(
        admissions
            .iter()
            .any(|it| it.limit()["decided_by"] == "fallback")
    );
    admissions
}

/// Ends such reservations and permits at `n1`. Returns how many losses that node reports.
pub(super) fn finish_at_another_node(cluster: &Dev) -> u64 {
    let node = &mut cluster.node(0);
    let [units, permits] = ["sliding", "permit"].map(|policy| owned_by_n3(node, policy, 20));
    let all = Vec::from_iter(units.iter().chain(&permits));
    for admission in reserve_through_stall(cluster, &all, 1_000, 2 * SECOND) {
        finish(node, &admission, 100);
    }
    assert_all_have(cluster, units, 100);
    assert_all_have(cluster, permits, 0);
    node.metric("tollgate_lost_adjustments_total")
}

#[test]
#[ignore = "long tier"]
fn another_node_settles_and_releases_what_a_fallback_has_charged() {
    assert_eq!(finish_at_another_node(&Dev::start(&OPTIONS)), 0);
}

#[test]
#[ignore = "long tier"]
fn what_a_fallback_admits_beyond_the_limit_is_given_back() {
    let policies = r#"limit = [
{ policy = "fixed", name = "units", key = ["k"], fallback = "allow", algorithm = "fixed-window", limit = 2, window = "30d" },
{ policy = "log", name = "units", key = ["k"], fallback = "allow", algorithm = "sliding-log", limit = 2, window = "1h" },
{ policy = "permit", name = "units", key = ["k"], fallback = "allow", algorithm = "concurrency", limit = 2, ttl = "1h" },
]"#;
    let cluster = Dev::start(&DevOptions {
        policies,
        ..OPTIONS
    });
    let node = &mut cluster.node(0);
    let counters = ["fixed", "log", "permit"].map(|policy| {
        let all = owned_by_n3(node, policy, 30).into_iter();
        Vec::from_iter(all.filter(|it| it.read(node)["standby"] == "n2").take(2))
    });
    let counters = counters.concat();
    assert_eq!(counters.len(), 6);
    signal(&cluster, &[1, STALLED], Signal::Stop);
    let six_each = counters.iter().flat_map(|it| [it; 6]);
    let admissions = Vec::from_iter(six_each.map(|it| it.reserve(node, 1)));
    signal(&cluster, &[1, STALLED], Signal::Continue);
    until_settled(&cluster, &NODES);
    for (number, admission) in admissions.iter().enumerate() {
        finish(&mut cluster.node(number % 3), admission, 0);
    }
    assert_all_have(&cluster, counters, 0);
}

#[test]
#[ignore = "long tier"]
fn a_quick_refund_at_another_node_follows_its_credit() {
    let policies = r#"limit = [{ name = "units", key = ["k"], tolerance = 0.1, algorithm = "fixed-window", limit = 100000, window = "30d" }]"#;
    let cluster = Dev::start(&DevOptions {
        policies,
        ..OPTIONS
    });
    let [entry, other] = &mut [0, 1].map(|number| cluster.node(number));
    let counters = owned_by_n3(entry, "default", 5);
    let (mut cycle, mut on_credit) = (counters.iter().cycle(), 0);
    until("sixty checks on credit", AGREE, || {
        let body = json!({"attributes": {"k": cycle.next()?.key}});
        let admission = entry.post("/v1/check", body.to_string()).unwrap();
        on_credit += usize::from(admission.limit()["decided_by"] == "cached");
        finish(other, &admission, 0);
        (on_credit == 60).then_some(())
    });
    assert_all_have(&cluster, counters, 0);
}

#[test]
#[ignore = "long tier"]
fn a_fallback_counter_swallows_no_settlement() {
    let cluster = Dev::start(&OPTIONS);
    let node = &mut cluster.node(STALLED);
    let counters = ["sliding", "fixed"]
        .map(|policy| owned_by_n3(node, policy, 5))
        .concat();
    let twice = Vec::from_iter(counters.iter().flat_map(|it| [it, it]));
    let admissions = reserve_through_stall(&cluster, &twice, 50_000, 4 * SECOND);
    hold(4 * SECOND);
    for pair in admissions.chunks(2) {
        finish(node, &pair[0], 50_100);
        finish(node, &pair[1], 600);
    }
    assert_all_have(&cluster, counters, 50_700);
}

/// With one node stalled, the next owner lacks the last hits. With two, a fallback counter has only a part of them.
#[test]
#[ignore = "long tier"]
fn an_envoy_refund_is_not_cut_short() {
    const LIMITS: &str = "domain: d\ndescriptors: [{ key: k, rate_limit: { unit: year, requests_per_unit: 100000 } }]";
    let hit_all = |node: &mut Node, hits: i64| {
        let descriptors = Vec::from_iter((0..30).map(|key| {
            let entries = json!([{ "key": "k", "value": key.to_string() }]);
            json!({ "entries": entries, "hitsAddend": hits.abs(), "isNegativeHits": hits < 0 })
        }));
        let body = json!({ "domain": "d", "descriptors": descriptors });
        let response = node.post("/json", body.to_string()).unwrap().body;
        let statuses = response["statuses"].as_array().unwrap().iter();
        Vec::from_iter(statuses.map(|it| 100_000 - it["limitRemaining"].as_i64().unwrap()))
    };
    for (stalled, length) in [(&[STALLED][..], 6 * SECOND), (&[1, STALLED], SECOND / 4)] {
        let cluster = envoy::start_with(Dev::start, 3, LIMITS, &[]);
        let node = &mut cluster.node(0);
        hit_all(&mut cluster.node(1), 50);
        signal(&cluster, stalled, Signal::Stop);
        hit_all(node, 3);
        hit_all(node, -40);
        hold(length);
        signal(&cluster, stalled, Signal::Continue);
        until_settled(&cluster, &NODES);
        until("every counter has 13 hits", AGREE, || {
            (hit_all(node, 0) == [13; 30]).then_some(())
        });
    }
}

/// The refunds for a stalled owner overflow the backlog and the link's queue.
#[test]
#[ignore = "long tier"]
fn dropped_refunds_are_counted_logged_and_warned_of() {
    let cluster = envoy::start_with(Dev::start, 3, envoy::LIMITS, &[]);
    let node = &mut cluster.node(0);
    let descriptors = Vec::from_iter((0..300).map(|user| {
        let entries = json!([{ "key": "user", "value": user.to_string() }]);
        json!({ "entries": entries, "isNegativeHits": true })
    }));
    let body = json!({ "domain": "site", "descriptors": descriptors }).to_string();
    signal(&cluster, &[STALLED], Signal::Stop);
    // After a pause of this node, the first loss is a waiting refund, and the next line comes a second later.
    until("a dropped refund is logged", AGREE, || {
        assert_eq!(node.post("/json", body.clone()).unwrap().status, 200);
        let log = cluster.log(0);
        (log.contains("a charge stays") || log.contains("a change of a counter is lost"))
            .then_some(())
    });
    signal(&cluster, &[STALLED], Signal::Continue);
    assert!(node.metric("tollgate_lost_adjustments_total") > 0);
    crate::monitoring::warnings::until_warned(
        &cluster,
        "lost_adjustments",
        &["may have been lost on"],
    );
}

/// On a busy host, a resumed node reads its clients' checks long before its gossip thread has run.
#[test]
#[ignore = "long tier"]
fn a_node_that_resumes_slowly_does_not_act_as_the_owner() {
    const ROUNDS: usize = 8;
    let cluster = Dev::start(&OPTIONS);
    let node = &mut cluster.node(0);
    let quotas = owned_by_n3(node, "log", 10 * ROUNDS);
    let permits = owned_by_n3(node, "permit", 30);
    for quotas in quotas.chunks(10) {
        let connections = Vec::from_iter(quotas.iter().chain(&permits).map(|counter| {
            let mut connection = cluster.node(STALLED);
            counter.read(&mut connection);
            (counter, connection)
        }));
        signal(&cluster, &[STALLED], Signal::Stop);
        hold(5 * SECOND);
        for quota in quotas {
            quota.reserve(node, 10_000);
        }
        thread::scope(|scope| {
            for (counter, mut connection) in connections {
                scope.spawn(move || {
                    if counter.policy == "permit" {
                        let permit = counter.reserve(&mut connection, 1);
                        hold(SECOND / 20);
                        return finish(&mut connection, &permit, 0);
                    }
                    let check = json!({"policy": counter.policy, "attributes": {"k": counter.key}});
                    let response = connection.post("/v1/check", check.to_string()).unwrap();
                    assert!(
                        !response.is_allowed() || response.is_degraded(),
                        "{response:?}"
                    );
                });
            }
            // The `kill` program would take longer than the node is to run.
            let pid = Pid::from_raw(cluster.nodes[STALLED].pid.cast_signed()).unwrap();
            for _ in 0..12 {
                hold(SECOND / 66);
                kill_process(pid, process::Signal::CONT).unwrap();
                hold(SECOND / 3_000);
                kill_process(pid, process::Signal::STOP).unwrap();
            }
            signal(&cluster, &[STALLED], Signal::Continue);
        });
        until_settled(&cluster, &NODES);
    }
    assert_all_have(&cluster, permits, 0);
}
