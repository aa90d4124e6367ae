//! P6: all nodes but one leave at once, while the remaining node is under load.

use super::{AGREE, cluster, until_settled};
use crate::harness::{Load, Signal, is_node, send_signal, until};

const NODES: usize = 4;
const LIMIT: u64 = 150;
/// Checks a second.
const RATE: u64 = 400;
const CLIENTS: u64 = 20;

#[test]
#[ignore = "long tier"]
fn the_remaining_node_keeps_all_counts_when_the_others_leave_at_once() {
    let cluster = cluster(u16::try_from(NODES).unwrap(), LIMIT, "1h");
    let stays = NODES - 1;
    let load = Load::with_failover(&cluster, [stays], RATE, |number| {
        format!("192.0.2.{}", number % CLIENTS)
    });
    load.advance(LIMIT / 2);
    for node in &cluster.nodes[..stays] {
        send_signal(node.pid, Signal::Terminate);
    }
    until("the others have left", AGREE, || {
        let mut others = cluster.nodes[..stays].iter();
        (!others.any(is_node)).then_some(())
    });
    until_settled(&cluster, &[stays]);
    load.until("every key has exceeded its limit", |it| {
        it.min(|key| key.decided) > 2 * LIMIT
    });
    let totals = load.finish();
    println!("all but one: {totals}");
    totals.assert_exact(LIMIT);
}
