//! P6: a rolling restart of every node keeps all counts.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{per_ip, until_settled};
use crate::harness::{Dev, DevOptions, Load, Sent, Signal, is_node, now, send_signal, until};

const NODES: usize = 5;
const LIMIT: u64 = 200;
/// Checks a second.
const RATE: u64 = 500;
/// Clients that exceed their limit. The others send only occasional checks.
const BUSY: u64 = 20;
/// The timeout for a node to leave.
const LEAVE: Duration = Duration::from_secs(12);

#[test]
#[ignore = "long tier"]
fn a_rolling_restart_of_all_nodes_keeps_all_counts() {
    let nodes = u16::try_from(NODES).unwrap();
    let mut cluster = Dev::start_alone(&DevOptions {
        nodes,
        policies: &per_ip(LIMIT, "1h"),
        more: &[],
    });
    let load = Load::with_failover(&cluster, 0..NODES, RATE, |number| match number % 5 {
        0 => format!("198.51.{}.{}", number / 250 % 8, number % 250),
        _ => format!("192.0.2.{}", number % BUSY),
    });
    let all: Vec<_> = (0..NODES).collect();
    let mut events = Vec::new();
    for number in 0..NODES {
        let node = cluster.nodes[number].clone();
        events.push((now(), "told to leave"));
        send_signal(node.pid, Signal::Terminate);
        until("the node has left", LEAVE, || {
            (!is_node(&node)).then_some(())
        });
        events.push((now(), "left, started"));
        cluster.restart(number);
        until_settled(&cluster, &all);
        events.push((now(), "settled"));
    }
    events.push((now() + LEAVE, "end"));
    load.until("every busy client has exceeded its limit", |it| {
        let mut busy = (0..BUSY).filter_map(|number| it.keys.get(&format!("192.0.2.{number}")));
        busy.all(|key| key.decided > 2 * LIMIT)
    });
    let totals = load.finish();
    let sent = &totals.sent;
    let degraded = sent.iter().filter(|one| one.is_degraded()).count();
    let share =
        f64::from(u32::try_from(degraded).unwrap()) / f64::from(u32::try_from(sent.len()).unwrap());
    println!(
        "rolling restart: {} checks, {degraded} degraded ({:.3} %), p99 {:?}, slowest {:?}",
        sent.len(),
        share * 100.0,
        totals.quantile(990),
        totals.quantile(1000),
    );
    print_degraded(sent, &events);
    totals.assert_all_decided();
    for (client, tally) in &totals.keys {
        let most = LIMIT + tally.without_owner;
        let least = tally.decided.min(LIMIT);
        assert!(
            (least..=most).contains(&tally.admitted),
            "{client}: {tally:?}, not within {least} and {most}"
        );
    }
    assert!(share < 0.01, "{degraded} of {} are degraded", sent.len());
}

/// Prints the number, times and nodes of the degraded responses.
fn print_degraded(sent: &[Sent], events: &[(Instant, &str)]) {
    for pair in events.windows(2) {
        let [(from, what), (until, _)] = pair else {
            continue;
        };
        let between: Vec<_> = sent
            .iter()
            .filter(|one| (*from..*until).contains(&one.at))
            .collect();
        let degraded: Vec<_> = between.iter().filter(|one| one.is_degraded()).collect();
        let first = degraded.first().map(|one| one.at - *from);
        let last = degraded.last().map(|one| one.at - *from);
        println!(
            "{what}: {:?}, {} checks, {} degraded from {first:?} to {last:?}",
            *until - *from,
            between.len(),
            degraded.len()
        );
    }
    let mut by = BTreeMap::<_, u64>::new();
    for one in sent.iter().filter(|one| one.is_degraded()) {
        if let Ok(it) = &one.result {
            let at = events.iter().rposition(|(at, _)| *at <= one.at);
            *by.entry((at, it.node.as_str(), it.decided_by.as_str()))
                .or_default() += 1;
        }
    }
    println!("degraded, by event, node and who decided: {by:?}");
}
