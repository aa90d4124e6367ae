//! P6: a node that joins takes its share of the keys with their counts.

use super::{AGREE, cluster, owner_of, until_settled};
use crate::harness::{Dev, Load, until};

const NODES: usize = 6;
const LIMIT: u64 = 40;
/// Checks a second.
const RATE: u64 = 400;
const CLIENTS: u64 = 240;

#[test]
#[ignore = "long tier"]
fn a_node_that_joins_under_load_takes_keys_with_their_counts() {
    let (mut cluster, five) = five_of_six();
    let client = |number: u64| format!("192.0.2.{}", number % CLIENTS);
    let owners = |cluster: &_| -> Vec<String> {
        let clients = (0..CLIENTS).map(client);
        clients
            .map(|ip| until("the owner is reported", AGREE, || owner_of(cluster, 0, &ip)))
            .collect()
    };
    let before = owners(&cluster);
    let load = Load::with_failover(&cluster, five, RATE, client);
    load.advance(LIMIT / 2);
    cluster.restart(NODES - 1);
    let all: Vec<_> = (0..NODES).collect();
    until_settled(&cluster, &all);
    load.until("all limits are used", |it| {
        it.min(|key| key.decided) >= LIMIT + 10
    });
    let totals = load.finish();
    let after = owners(&cluster);
    let moved = before
        .iter()
        .zip(&after)
        .filter(|(was, is)| was != is)
        .count();
    println!(
        "join: {totals}; {moved} keys moved, p99 {:?}",
        totals.quantile(990)
    );
    let to_the_sixth = before.iter().zip(&after).filter(|(was, is)| was != is);
    assert!(to_the_sixth.clone().all(|(_, is)| is == "n6"));
    assert!((20..=64).contains(&moved), "{moved} of {CLIENTS} moved");
    totals.assert_exact(LIMIT);
}

/// A cluster of which the sixth node has left.
fn five_of_six() -> (Dev, Vec<usize>) {
    let mut cluster = cluster(u16::try_from(NODES).unwrap(), LIMIT, "1h");
    cluster.stop(NODES - 1);
    let five: Vec<_> = (0..NODES - 1).collect();
    until_settled(&cluster, &five);
    (cluster, five)
}
