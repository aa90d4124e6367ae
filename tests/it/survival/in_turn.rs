//! P6 where nobody waits: two nodes restarted in turn, each as soon as the other says that it is ready.

use std::time::Duration;

use super::{
    cluster,
    load::{Load, faulty, tallies},
    until_settled,
};
use crate::harness::{Dev, Signal, is_node, now, send_signal, until};

const LIMIT: u64 = 150;
/// Checks a second.
const RATE: u32 = 400;
const CLIENTS: u32 = 20;
/// Restarts of each node.
const ROUNDS: usize = 2;
/// A node leaves within this.
const LEAVE: Duration = Duration::from_secs(12);

#[test]
#[ignore = "long tier"]
fn two_nodes_restarted_in_turn_without_a_pause_keep_all_counts() {
    let mut cluster = cluster(2, LIMIT, "1h");
    let urls: Vec<_> = cluster.nodes.iter().map(|node| node.http.clone()).collect();
    let load = Load::start(&urls, RATE, |number| {
        format!("192.0.2.{}", number % CLIENTS)
    });
    for number in [0, 1].repeat(ROUNDS) {
        restart(&mut cluster, number);
    }
    until_settled(&cluster, &[0, 1]);
    until("all asked for more", Duration::from_secs(60), || {
        let tallies = load.tallies();
        let enough = |client: &str| tallies.get(client).is_some_and(|it| it.sent > 2 * LIMIT);
        let mut clients = (0..CLIENTS).map(|number| format!("192.0.2.{number}"));
        clients.all(|client| enough(&client)).then_some(())
    });
    let sent = load.end();
    let faulty = faulty(&sent);
    assert!(faulty.is_empty(), "{}: {:?}", faulty.len(), faulty[0]);
    let tallies = tallies(&sent);
    let alone: u64 = tallies.values().map(|tally| tally.alone).sum();
    println!("two in turn: {} checks, {alone} admitted alone", sent.len());
    let is_wrong = |admitted, alone| !(LIMIT..=LIMIT + alone).contains(&admitted);
    let wrong: Vec<_> = tallies
        .iter()
        .filter(|(_, tally)| is_wrong(tally.admitted, tally.alone))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Ends a node, starts it again, and waits just until it says that it is ready.
fn restart(cluster: &mut Dev, number: usize) {
    let node = cluster.nodes[number].clone();
    let start = now();
    send_signal(node.pid, Signal::Terminate);
    until("the node has left", LEAVE, || {
        (!is_node(&node)).then_some(())
    });
    let left = start.elapsed();
    cluster.restart(number);
    until("the node is ready", LEAVE, || {
        let ready = cluster.node(number).get("/readyz").ok()?;
        (ready.status == 200).then_some(())
    });
    println!(
        "n{}: left in {left:?}, ready after {:?}",
        number + 1,
        start.elapsed()
    );
}
