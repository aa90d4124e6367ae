//! P6 where all nodes but one leave in the same moment, under load on the one that stays.

use std::time::Duration;

use super::{
    cluster,
    load::{Load, faulty, tallies},
    until_settled,
};
use crate::harness::{Signal, is_node, send_signal, until};

const NODES: usize = 4;
const LIMIT: u64 = 150;
/// Checks a second.
const RATE: u32 = 400;
const CLIENTS: u32 = 20;
const LEAVE: Duration = Duration::from_secs(15);

#[test]
#[ignore = "long tier"]
fn the_one_that_stays_has_all_counts_when_all_others_leave_at_once() {
    let cluster = cluster(u16::try_from(NODES).unwrap(), LIMIT, "1h");
    let stays = NODES - 1;
    let urls = [cluster.nodes[stays].http.clone()];
    let load = Load::start(&urls, RATE, |number| {
        format!("192.0.2.{}", number % CLIENTS)
    });
    let asked = |times: u64| {
        until("all asked for more", Duration::from_secs(60), || {
            let tallies = load.tallies();
            let enough = |client: &str| tallies.get(client).is_some_and(|it| it.sent > times);
            let mut clients = (0..CLIENTS).map(|number| format!("192.0.2.{number}"));
            clients.all(|client| enough(&client)).then_some(())
        });
    };
    asked(LIMIT / 2);
    for node in &cluster.nodes[..stays] {
        send_signal(node.pid, Signal::Terminate);
    }
    until("the others have left", LEAVE, || {
        let mut others = cluster.nodes[..stays].iter();
        (!others.any(is_node)).then_some(())
    });
    until_settled(&cluster, &[stays]);
    asked(2 * LIMIT);
    let sent = load.end();
    let faulty = faulty(&sent);
    assert!(faulty.is_empty(), "{}: {:?}", faulty.len(), faulty[0]);
    let tallies = tallies(&sent);
    let alone: u64 = tallies.values().map(|tally| tally.alone).sum();
    println!("all but one: {} checks, {alone} admitted alone", sent.len());
    let wrong: Vec<_> = tallies
        .iter()
        .filter(|(_, tally)| !(LIMIT..=LIMIT + tally.alone).contains(&tally.admitted))
        .collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}
