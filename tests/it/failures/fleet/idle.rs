//! What a node costs while it receives no checks.
//!
//! Its memory leaves out the pages of the program's file, which the nodes of a host share. Their number depends on the
//! build and on the kernel.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use super::start;
use crate::harness::{Dev, hold, now, private_bytes};

/// Long enough to include the slowest periodic task.
const WINDOW: Duration = Duration::from_secs(10);
/// After the start, gossip fades and the slots that were handed off are dropped.
const COOL_DOWN: Duration = Duration::from_secs(12);

#[test]
#[ignore = "long tier"]
fn the_cost_per_node_barely_grows_with_the_cluster() {
    let [small, large] = [3, 50].map(|nodes| {
        let cluster = start(nodes, 1);
        hold(COOL_DOWN);
        measure(&format!("{nodes} nodes"), &cluster)
    });
    println!("CPU ratio {:.2}", large.millicores / small.millicores);
    assert!(large.packets_per_second <= 40.0);
    assert!(large.max_private_mib <= 28);
}

/// The cost of one node.
#[derive(Debug)]
struct Cost {
    millicores: f64,
    packets_per_second: f64,
    max_private_mib: u64,
}

fn measure(name: &str, cluster: &Dev) -> Cost {
    let (begun, cpu_before, packets_before) = (now(), cpu_times(cluster), udp_packets_sent());
    hold(WINDOW);
    let node_seconds =
        (begun.elapsed() * u32::try_from(cluster.nodes.len()).unwrap()).as_secs_f64();
    let cpu: Duration = cpu_times(cluster)
        .iter()
        .map(|(thread, time)| {
            time.saturating_sub(cpu_before.get(thread).copied().unwrap_or_default())
        })
        .sum();
    assert!(!cpu.is_zero(), "the kernel reports no scheduler statistics");
    let packets = u32::try_from(udp_packets_sent() - packets_before).unwrap();
    let private = cluster
        .nodes
        .iter()
        .map(|node| private_bytes(node.pid).unwrap());
    let cost = Cost {
        millicores: 1e3 * cpu.as_secs_f64() / node_seconds,
        packets_per_second: f64::from(packets) / node_seconds,
        max_private_mib: private.max().unwrap().div_ceil(1 << 20),
    };
    println!("idle, {name}: {cost:.2?}");
    cost
}

/// The CPU time of each thread. The total of a process is too coarse: it counts 10 ms ticks.
fn cpu_times(cluster: &Dev) -> BTreeMap<PathBuf, Duration> {
    let threads = cluster
        .nodes
        .iter()
        .flat_map(|node| fs::read_dir(format!("/proc/{}/task", node.pid)).unwrap());
    threads
        .filter_map(|thread| {
            let path = thread.ok()?.path().join("schedstat");
            let nanos = fs::read_to_string(&path)
                .ok()?
                .split(' ')
                .next()?
                .parse()
                .ok()?;
            Some((path, Duration::from_nanos(nanos)))
        })
        .collect()
}

/// Counts for the whole network namespace, so it is an upper bound.
fn udp_packets_sent() -> u64 {
    let counters = fs::read_to_string("/proc/net/snmp").unwrap();
    let mut rows = counters
        .lines()
        .filter(|line| line.starts_with("Udp:"))
        .map(str::split_whitespace);
    let mut columns = rows.next().unwrap().zip(rows.next().unwrap());
    let (_, sent) = columns.find(|(name, _)| *name == "OutDatagrams").unwrap();
    sent.parse().unwrap()
}
