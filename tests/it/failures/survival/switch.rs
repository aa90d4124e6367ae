//! Switches reach every node, and also nodes that join later.

use http::Method;
use tollgate::http_client::Call;

use super::{AGREE, cluster, until_settled};
use crate::harness::{Dev, Node, Signal, is_node, now, send_signal, until};

const CLIENT: &str = "192.0.2.9";

fn set_switch(node: &mut Node, name: &str, on: bool) {
    let path = format!("/v1/switches/{name}");
    let answer = node.call(Call {
        method: Method::PUT,
        path: &path,
        token: None,
        body: format!("{{\"on\": {on}}}").into_bytes(),
    });
    let answer = answer.unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text);
}

/// Waits until every node's response meets a condition.
fn until_all(cluster: &Dev, numbers: std::ops::Range<usize>, admits: bool, by: &str) {
    let set_at = now();
    for number in numbers {
        let mut node = cluster.node(number);
        until("the switch applies", AGREE, || {
            let answer = node.check(CLIENT).ok()?;
            let is_so = answer.is_allowed() == admits && answer.limit()["decided_by"] == by;
            is_so.then_some(())
        });
    }
    println!("switch: applied everywhere after {:?}", set_at.elapsed());
}

#[test]
#[ignore = "long tier"]
fn the_kill_switch_reaches_all_nodes_including_new_ones() {
    let mut cluster = cluster(5, 1, "1h");
    let mut first = cluster.node(0);
    assert!(first.check(CLIENT).unwrap().is_allowed());
    assert!(!first.check(CLIENT).unwrap().is_allowed());
    set_switch(&mut first, "kill", true);
    until_all(&cluster, 0..5, true, "switch");
    for number in 0..5 {
        let message = "the switches of the cluster were set kill=true shadow=false";
        cluster.until_logged(number, message, 1);
    }
    let fifth = cluster.nodes[4].clone();
    send_signal(fifth.pid, Signal::Kill);
    until("the fifth is dead", AGREE, || {
        (!is_node(&fifth)).then_some(())
    });
    cluster.restart(4);
    until_settled(&cluster, &[0, 1, 2, 3, 4]);
    until_all(&cluster, 4..5, true, "switch");
    let seen = cluster.node(4).get("/v1/cluster").unwrap();
    assert_eq!(seen.body["switches"]["kill"], true, "{}", seen.text);
    // Turn it off through the new node.
    set_switch(&mut cluster.node(4), "kill", false);
    for number in 0..5 {
        let mut node = cluster.node(number);
        until("the limit holds again", AGREE, || {
            let answer = node.check(CLIENT).ok()?;
            (!answer.is_allowed()).then_some(())
        });
    }
}

#[test]
#[ignore = "long tier"]
fn a_shadow_switch_admits_what_it_would_refuse() {
    let cluster = cluster(3, 1, "1h");
    let mut first = cluster.node(0);
    assert!(first.check(CLIENT).unwrap().is_allowed());
    assert!(!first.check(CLIENT).unwrap().is_allowed());
    set_switch(&mut cluster.node(2), "shadow", true);
    let mut second = cluster.node(1);
    until("limits are shadow", AGREE, || {
        let answer = second.check(CLIENT).ok()?;
        let is_shadow = answer.limit()["shadow"] == true && answer.limit()["allowed"] == false;
        (answer.is_allowed() && is_shadow).then_some(())
    });
    set_switch(&mut second, "shadow", false);
    until("limits hold again", AGREE, || {
        (!first.check(CLIENT).ok()?.is_allowed()).then_some(())
    });
}
