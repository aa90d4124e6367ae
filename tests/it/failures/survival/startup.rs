//! P2: a newly started node forwards checks to their owners, so an exhausted limit stays exhausted.

use super::{AGREE, cluster, until_settled};
use crate::harness::{Signal, is_node, send_signal, until};

const LIMIT: u64 = 5;
const CLIENTS: u8 = 20;

#[test]
#[ignore = "long tier"]
fn a_newly_started_node_refuses_exhausted_keys() {
    let mut cluster = cluster(3, LIMIT, "1h");
    let clients = || (0..CLIENTS).map(|client| format!("192.0.2.{client}"));
    let mut other = cluster.node(1);
    for client in clients() {
        for _ in 0..LIMIT {
            assert!(other.check(&client).unwrap().is_allowed());
        }
    }
    let first = cluster.nodes[0].clone();
    send_signal(first.pid, Signal::Terminate);
    until("the first has left", AGREE, || {
        (!is_node(&first)).then_some(())
    });
    cluster.restart(0);
    let mut started = cluster.node(0);
    until("the first answers", AGREE, || {
        started.check("198.51.100.1").ok()
    });
    for _ in 0..10 {
        for client in clients() {
            let answer = started.check(&client).unwrap();
            assert!(!answer.is_allowed(), "{client}: {}", answer.text);
        }
    }
    until_settled(&cluster, &[0, 1, 2]);
}
