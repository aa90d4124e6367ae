//! P6: two nodes restart alternately, each as soon as the other is ready.

use super::{AGREE, cluster, until_settled};
use crate::harness::{Dev, Load, Signal, is_node, now, send_signal, until};

const LIMIT: u64 = 150;
/// Checks a second.
const RATE: u64 = 400;
const CLIENTS: u64 = 20;
/// Restarts of each node.
const ROUNDS: usize = 2;

#[test]
#[ignore = "long tier"]
fn two_nodes_restarted_in_turn_without_a_pause_keep_all_counts() {
    let mut cluster = cluster(2, LIMIT, "1h");
    let load = Load::with_failover(&cluster, 0..2, RATE, |number| {
        format!("192.0.2.{}", number % CLIENTS)
    });
    for number in [0, 1].repeat(ROUNDS) {
        restart(&mut cluster, number);
    }
    until_settled(&cluster, &[0, 1]);
    load.until("every key has exceeded its limit", |it| {
        it.min(|key| key.decided) > 2 * LIMIT
    });
    let totals = load.finish();
    println!("two in turn: {totals}");
    totals.assert_exact(LIMIT);
}

/// Restarts a node, and returns as soon as it reports ready.
fn restart(cluster: &mut Dev, number: usize) {
    let node = cluster.nodes[number].clone();
    let start = now();
    send_signal(node.pid, Signal::Terminate);
    until("the node has left", AGREE, || {
        (!is_node(&node)).then_some(())
    });
    let left = start.elapsed();
    cluster.restart(number);
    until("the node is ready", AGREE, || {
        let ready = cluster.node(number).get("/readyz").ok()?;
        (ready.status == 200).then_some(())
    });
    println!(
        "n{}: left in {left:?}, ready after {:?}",
        number + 1,
        start.elapsed()
    );
}
