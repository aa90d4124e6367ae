//! P6: when one of two nodes leaves, the other stays ready and keeps every count.

use super::{AGREE, cluster, until_settled};
use crate::harness::{Signal, is_node, send_signal, until};

const LIMIT: u64 = 5;
const CLIENTS: u8 = 20;

#[test]
#[ignore = "long tier"]
fn the_last_node_keeps_all_counts_when_the_other_leaves() {
    let cluster = cluster(2, LIMIT, "1h");
    let mut last = cluster.node(1);
    let clients = || (0..CLIENTS).map(|client| format!("192.0.2.{client}"));
    for client in clients() {
        for _ in 0..LIMIT {
            assert!(last.check(&client).unwrap().is_allowed());
        }
    }
    let first = cluster.nodes[0].clone();
    send_signal(first.pid, Signal::Terminate);
    let mut checked = 0_u32;
    until("the first has left", AGREE, || {
        let ready = last.get("/readyz").unwrap();
        assert_eq!(ready.status, 200, "{}", ready.text);
        for client in clients() {
            let answer = last.check(&client).unwrap();
            assert!(!answer.is_allowed(), "{client}: {}", answer.text);
        }
        checked += 1;
        (!is_node(&first)).then_some(())
    });
    assert!(checked > 1, "no check was sent while the node left");
    until_settled(&cluster, &[1]);
    assert!(!cluster.log(1).contains("comes back under a new identity"));
}
