//! P6: a rolling restart of every node keeps all counts.

use super::{cluster, until_settled};
use crate::harness::Load;

const NODES: usize = 5;
const LIMIT: u64 = 200;
/// Checks a second.
const RATE: u64 = 500;
/// Clients that exceed their limit. The others send only occasional checks.
const BUSY: u64 = 20;

#[test]
#[ignore = "long tier"]
fn a_rolling_restart_of_all_nodes_keeps_all_counts() {
    let nodes = u16::try_from(NODES).unwrap();
    let mut cluster = cluster(nodes, LIMIT, "1h");
    let load = Load::with_failover(&cluster, 0..NODES, RATE, |number| match number % 5 {
        0 => format!("198.51.{}.{}", number / 250 % 8, number % 250),
        _ => format!("192.0.2.{}", number % BUSY),
    });
    let all: Vec<_> = (0..NODES).collect();
    for number in 0..NODES {
        cluster.stop(number);
        cluster.restart(number);
        until_settled(&cluster, &all);
    }
    load.until("every busy client has exceeded its limit", |it| {
        let mut busy = (0..BUSY).filter_map(|number| it.keys.get(&format!("192.0.2.{number}")));
        busy.all(|key| key.decided > 2 * LIMIT)
    });
    let totals = load.finish();
    println!("rolling restart: {totals}; p99 {:?}", totals.quantile(990));
    totals.assert_exact(LIMIT);
    let degraded = totals.sent.iter().filter(|sent| sent.is_degraded()).count();
    assert!(
        degraded * 100 < totals.sent.len(),
        "{degraded} are degraded"
    );
}
