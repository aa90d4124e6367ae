//! A settlement that is accepted while another node stalls reaches the bill, or is reported as lost.

use std::{thread, time::Duration};

use serde_json::{Value, json};

use super::{FILE, WITHIN, enable, invoices::report};
use crate::{
    failures::fleet::settle,
    harness::{Dev, DevOptions, Node, Signal, hold, send_signal, until},
    monitoring::warnings::until_warned,
};

const POLICIES: &str = r#"limit = [
{ policy = "second", name = "second", key = ["customer"], meter = true, limit = 1000000, window = "1s" },
{ policy = "minute", name = "minute", key = ["customer"], meter = true, limit = 1000000, window = "1m" },
{ policy = "month", name = "month", key = ["customer"], meter = true, limit = 1000000, algorithm = "fixed-window", calendar = "month" },
]"#;
const RESERVED: u64 = 5_000;
const USED: u64 = 100;

fn start() -> Dev {
    let mut dev = Dev::start(&DevOptions {
        nodes: 3,
        policies: POLICIES,
        more: &[],
    });
    enable(&mut dev, &format!("{FILE}usage_interval = '1s'"));
    dev
}

fn reserve(node: &mut Node, policy: &str) -> Vec<Value> {
    let reserve = |customer: u32| {
        let body = json!({"policy": policy, "attributes": {"customer": customer.to_string()}, "cost": RESERVED});
        let response = node.post("/v1/reserve", body.to_string()).unwrap();
        assert!(response.is_allowed());
        response.body["id"].clone()
    };
    (0..30).map(reserve).collect()
}

/// Returns the units that the responses promise. On a slow host, a receipt can expire first.
fn settle_all(node: &mut Node, ids: &[Value]) -> u64 {
    let settle = |id| {
        let response = node
            .post("/v1/settle", json!({"id": id, "cost": USED}).to_string())
            .unwrap();
        match response.status.as_u16() {
            200 => USED,
            404 => RESERVED,
            _ => panic!("{response:?}"),
        }
    };
    ids.iter().map(settle).sum()
}

fn billed(report: &Value) -> Option<u64> {
    report["rows"]
        .as_array()?
        .iter()
        .map(|row| row["units"].as_u64())
        .sum()
}

#[test]
#[ignore = "slow"]
fn a_failure_that_outlasts_its_window_is_not_billed() {
    let policies = r#"limit = [
{ name = "call", key = ["customer"], limit = 9, window = "1s", meter = true, refund_statuses = ["5xx"] },
{ policy = "plain", name = "call", key = ["customer"], limit = 1000, window = "1s" },
]"#;
    let mut dev = Dev::start(&DevOptions {
        nodes: 1,
        policies,
        more: &[],
    });
    enable(&mut dev, &format!("{FILE}usage_interval = '1s'"));
    let node = &mut dev.node(0);
    let check = |node: &mut Node, policy| {
        let body = json!({"policy": policy, "attributes": {"customer": "a"}});
        node.post("/v1/check", body.to_string()).unwrap().body
    };
    let refund = |node: &mut Node, check: &Value| {
        node.post("/v1/refund", json!({"id": check["id"]}).to_string())
            .unwrap()
    };
    let failed = check(node, "default");
    let mut plain = Vec::from_iter((0..1_000).map(|_| check(node, "plain")));
    until("an ID without a bill expires", WITHIN, || {
        (refund(node, &plain.pop().unwrap()).status == 404).then_some(())
    });
    check(node, "default");
    assert_eq!(refund(node, &failed).status, 200);
    until("only the second call is billed", WITHIN, || {
        let report = report(&dev);
        (billed(&report) == Some(1) && report["warnings"] == json!([])).then_some(())
    });
}

#[test]
#[ignore = "long tier"]
fn settlements_around_a_stall_give_the_exact_bill() {
    let dev = start();
    let mut owed = 0;
    // The first stall outlasts the receipts of a minute.
    for (work_seconds, stall_seconds) in [(58, 4), (0, 2), (0, 9)] {
        let long = ["minute", "month"]
            .map(|policy| reserve(&mut dev.node(0), policy))
            .concat();
        hold(Duration::from_secs(work_seconds));
        let node = &mut dev.node(0);
        let ids = [reserve(node, "second"), long].concat();
        send_signal(dev.nodes[2].pid, Signal::Stop);
        owed += settle_all(node, &ids);
        hold(Duration::from_secs(stall_seconds));
        send_signal(dev.nodes[2].pid, Signal::Continue);
        settle(&dev, 0..3);
    }
    assert!(owed < 90 * RESERVED, "too few settlements were accepted");
    until("the bill is exact and complete", WITHIN, || {
        let report = report(&dev);
        (billed(&report) == Some(owed) && report["warnings"] == json!([])).then_some(())
    });
    assert_eq!(dev.node(0).metric("tollgate_lost_adjustments_total"), 0);
}

#[test]
#[ignore = "long tier"]
fn reservations_that_waited_through_a_stall_are_settled_at_another_node() {
    let dev = start();
    let ids = thread::scope(|scope| {
        send_signal(dev.nodes[2].pid, Signal::Stop);
        let waiting = [(); 20].map(|()| scope.spawn(|| reserve(&mut dev.node(2), "month")));
        hold(Duration::from_secs(2));
        send_signal(dev.nodes[2].pid, Signal::Continue);
        waiting.map(|client| client.join().unwrap()).concat()
    });
    assert!(
        dev.node(2)
            .metric(r#"tollgate_degraded_decisions_total{cause="fallback"}"#)
            > 0
    );
    let owed = settle_all(&mut dev.node(0), &ids);
    assert_eq!(owed, 600 * USED);
    until("the bill is exact and complete", WITHIN, || {
        let report = report(&dev);
        (billed(&report) == Some(owed) && report["warnings"] == json!([])).then_some(())
    });
}

#[test]
#[ignore = "long tier"]
fn a_stall_that_outlasts_the_retries_fails_a_strict_report() {
    let dev = start();
    let node = &mut dev.node(0);
    let ids = reserve(node, "second");
    // A stalled owner alone would be replaced in time, so the node with the settlements stalls too.
    send_signal(dev.nodes[2].pid, Signal::Stop);
    settle_all(node, &ids);
    send_signal(dev.nodes[0].pid, Signal::Stop);
    send_signal(dev.nodes[2].pid, Signal::Continue);
    hold(Duration::from_secs(92));
    send_signal(dev.nodes[0].pid, Signal::Continue);
    until_warned(&dev, "lost_adjustments", &["may have been lost on"]);
    assert!(dev.node(0).metric("tollgate_lost_adjustments_total") > 0);
    until("the report warns", WITHIN, || {
        report(&dev)["warnings"]
            .to_string()
            .contains("could not record")
            .then_some(())
    });
}

/// Each customer has a request of 5 units that succeeds, and one of 10 that fails and is reported to two nodes.
#[test]
#[ignore = "long tier"]
fn refunds_of_one_limit_count_once_around_a_stall_and_a_kill() {
    let mut dev = Dev::start(&DevOptions {
        nodes: 3,
        policies: crate::counting::refunds::POLICIES,
        more: &[],
    });
    enable(&mut dev, &format!("{FILE}usage_interval = '1s'"));
    let nodes = &mut [dev.node(0), dev.node(1)];
    let mut owed = 0;
    for (round, signal) in [Signal::Stop, Signal::Kill].into_iter().enumerate() {
        let users = Vec::from_iter((0..20).map(|number| format!("{round}-{number}")));
        let ids = Vec::from_iter(users.iter().map(|user| {
            let [_, failed] = [5, 10].map(|cost| {
                let body = json!({"policy": "paid", "attributes": {"user": user}, "cost": cost});
                nodes[0].post("/v1/check", body.to_string()).unwrap()
            });
            assert!(failed.is_allowed());
            failed.body["id"].clone()
        }));
        send_signal(dev.nodes[2].pid, signal);
        let charged = Vec::from_iter(ids.iter().map(|id| {
            let body = json!({"id": id, "limits": ["quota"]}).to_string();
            let statuses = nodes
                .each_mut()
                .map(|node| node.post("/v1/refund", body.clone()).unwrap().status);
            // Middleware logs any other response as a lost refund.
            if statuses.contains(&http::StatusCode::OK) {
                5
            } else {
                15
            }
        }));
        assert!(charged.contains(&5), "no refund was accepted");
        owed += charged.iter().sum::<u64>();
        if round == 0 {
            send_signal(dev.nodes[2].pid, Signal::Continue);
            settle(&dev, 0..3);
            for (user, charged) in users.iter().zip(charged) {
                let path = format!("/v1/keys?policy=paid&limit=quota&attr.user={user}");
                until("the quota is exact", WITHIN, || {
                    (nodes[0].get(&path).ok()?.body["used"] == charged).then_some(())
                });
            }
        }
        until(
            "the bill is exact, or a loss is reported",
            WITHIN * 2,
            || {
                let report = report(&dev);
                let is_reported = report["warnings"].to_string().contains("could not record");
                let billed = billed(&report)?;
                (billed == owed || (billed > owed && is_reported)).then_some(())
            },
        );
    }
}
