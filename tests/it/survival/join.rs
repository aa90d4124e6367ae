//! P6: a node that joins takes its share of the keys with their counts.

use std::time::Duration;

use super::{cluster, owner_of, stalls::StallWatch, until_settled};
use crate::harness::{Dev, Load, Signal, is_node, send_signal, until};

const NODES: usize = 6;
const LIMIT: u64 = 40;
/// Checks a second.
const RATE: u64 = 400;
const CLIENTS: u64 = 240;
/// The check deadline. The simulator tests it to the millisecond; here, other tests compete for the CPU.
const DEADLINE: Duration = Duration::from_millis(50);
/// No check takes longer, however busy the machine is.
const ALL_WITHIN: Duration = Duration::from_secs(1);

#[test]
#[ignore = "long tier"]
fn a_node_that_joins_under_load_takes_keys_with_their_counts() {
    let (mut cluster, five) = five_of_six();
    let client = |number: u64| format!("192.0.2.{}", number % CLIENTS);
    let owners = |cluster: &_| -> Vec<String> {
        let clients = (0..CLIENTS).map(client);
        clients
            .map(|ip| {
                until("the owner is reported", Duration::from_secs(10), || {
                    owner_of(cluster, 0, &ip)
                })
            })
            .collect()
    };
    let before = owners(&cluster);
    let watch = StallWatch::start();
    let load = Load::with_failover(&cluster, five, RATE, client);
    load.advance(LIMIT / 2);
    cluster.restart(NODES - 1);
    let all: Vec<_> = (0..NODES).collect();
    until_settled(&cluster, &all);
    load.until("all limits are used", |it| {
        it.min(|key| key.decided) >= LIMIT + 10
    });
    let totals = load.finish();
    let sent = &totals.sent;
    let stalls = watch.end();
    let after = owners(&cluster);
    let moved = before
        .iter()
        .zip(&after)
        .filter(|(was, is)| was != is)
        .count();
    let degraded = sent.iter().filter(|one| one.is_degraded()).count();
    let slowest = totals.quantile(1000);
    // Excludes the host's scheduling stalls.
    let mut took: Vec<_> = sent.iter().map(|one| stalls.took_without(one)).collect();
    took.sort_unstable();
    let in_time = took.partition_point(|took| *took <= DEADLINE);
    println!(
        "join: {} checks, {degraded} degraded, {moved} of {CLIENTS} keys moved, p99 {:?}, slowest {slowest:?}, \
         {} beyond the deadline without the {:?} in which the machine was late",
        sent.len(),
        totals.quantile(990),
        sent.len() - in_time,
        stalls.sum(),
    );
    let to_the_sixth = before.iter().zip(&after).filter(|(was, is)| was != is);
    assert!(to_the_sixth.clone().all(|(_, is)| is == "n6"));
    assert!((20..=64).contains(&moved), "{moved} of {CLIENTS} moved");
    totals.assert_all_decided();
    for (client, tally) in &totals.keys {
        // On a busy host some checks fail over, which P2 allows for.
        assert!(
            tally.admitted <= LIMIT + tally.without_owner,
            "{client}: {tally:?}"
        );
        assert!(
            tally.admitted + tally.without_owner >= LIMIT,
            "{client}: {tally:?}"
        );
    }
    assert!(in_time * 100 >= sent.len() * 99, "{in_time}");
    assert!(slowest < ALL_WITHIN, "{slowest:?}");
}

/// A cluster of which the sixth node has left.
fn five_of_six() -> (Dev, Vec<usize>) {
    let cluster = cluster(u16::try_from(NODES).unwrap(), LIMIT, "1h");
    let sixth = cluster.nodes[NODES - 1].clone();
    send_signal(sixth.pid, Signal::Terminate);
    until("the sixth has left", Duration::from_secs(12), || {
        (!is_node(&sixth)).then_some(())
    });
    let five: Vec<_> = (0..NODES - 1).collect();
    until_settled(&cluster, &five);
    (cluster, five)
}
