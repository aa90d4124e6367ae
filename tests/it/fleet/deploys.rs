//! Deploys that replace nodes under load, the loss of a zone, and groups that started apart.

use std::{collections::BTreeMap, iter::repeat_n, ops::Range, time::Duration};

use super::{
    logged,
    network::{Network, restart_all, stop_all},
    settle, start, until_ready,
};
use crate::harness::{Dev, Load, Signal, Totals, hold, is_node, send_signal};

const KEYS: u64 = 40;
const LIMIT: u64 = 600;
/// Connections to each node, enough for its load at a round trip of 30 ms.
const LANES: usize = 8;

/// A load balancer that sends checks to a node from when it is ready until it is told to stop.
struct Balancer {
    cluster: Dev,
    loads: BTreeMap<usize, Load>,
    totals: Totals,
}

impl Balancer {
    fn start(&mut self, nodes: Range<usize>) {
        nodes.clone().for_each(|node| self.cluster.restart(node));
        for node in nodes {
            until_ready(&self.cluster, node);
            let load = Load::start(&self.cluster, repeat_n(node, LANES), KEYS, 3);
            self.loads.insert(node, load);
        }
    }

    fn stop(&mut self, nodes: Range<usize>) {
        for node in nodes {
            self.totals.add(self.loads.remove(&node).unwrap().finish());
            send_signal(self.cluster.nodes[node].pid, Signal::Terminate);
        }
    }
}

#[test]
#[ignore = "long tier"]
fn scale_out_blue_green_and_surge_are_exact() {
    deploy(Duration::ZERO, "");
}

#[test]
#[ignore = "long tier"]
fn they_are_exact_with_a_30_ms_round_trip() {
    deploy(Duration::from_millis(30), "check_deadline_ms = 130\n");
}

fn deploy(round_trip: Duration, settings: &str) {
    let cluster = start(12, LIMIT);
    send_signal(cluster.process_id(), Signal::Stop);
    // The proxy takes more CPU than the nodes, so it is used only for its delay.
    let _network =
        (!round_trip.is_zero()).then(|| Network::stop_and_interpose(&cluster, round_trip));
    stop_all(&cluster, |_, config| format!("{settings}{config}"));
    let mut balancer = Balancer {
        cluster,
        loads: BTreeMap::new(),
        totals: Totals::default(),
    };
    balancer.start(0..3);
    balancer.loads[&0].advance(3);
    // Scale out, then blue/green, then a surge of one.
    balancer.start(3..6);
    balancer.start(6..9);
    balancer.stop(0..6);
    for old in 6..9 {
        balancer.start(old + 3..old + 4);
        balancer.stop(old..old + 1);
    }
    let Balancer {
        cluster,
        loads,
        mut totals,
    } = balancer;
    settle(&cluster, 9..12);
    loads.into_values().for_each(|it| totals.add(it.finish()));
    println!("{round_trip:?} round trip, during the deploys: {totals}");
    assert!(
        totals.max(|key| key.decided) < LIMIT,
        "the load is too fast"
    );

    let entries = (0..3 * LANES).map(|lane| 9 + lane % 3);
    let rest = Load::start(&cluster, entries, KEYS, 25);
    rest.advance(LIMIT + 10 - totals.min(|key| key.decided));
    totals.add(rest.finish());
    println!("limit {LIMIT}: {totals}");
    totals.assert_all_decided();
    assert_eq!(totals.min(|key| key.admitted), LIMIT);
    assert_eq!(totals.max(|key| key.admitted), LIMIT);
    // Nine nodes that hand off slots on a few cores wait for the CPU longer than a check may. The simulator runs the
    // same deploys without that wait, and allows no degraded response.
    let degraded = totals.sum(|key| key.admitted - key.unmarked);
    assert!(degraded <= KEYS * LIMIT / 200, "over 0.5% degraded");
}

#[test]
#[ignore = "long tier"]
fn nine_nodes_lose_one_of_three_zones() {
    let (keys, limit) = (200, 60);
    let mut cluster = start(9, limit);
    send_signal(cluster.process_id(), Signal::Stop);
    restart_all(&mut cluster, |node, config| {
        format!("zone = \"zone-{}\"\n{config}", node / 3)
    });
    settle(&cluster, 0..9);
    let load = Load::start(&cluster, 0..6, keys, 3);
    load.advance(limit / 2);
    let zone = &cluster.nodes[6..];
    zone.iter().for_each(|it| send_signal(it.pid, Signal::Kill));
    load.advance(limit);
    let totals = load.finish();
    println!("limit {limit}: {totals}");
    assert!(!zone.iter().any(is_node));
    totals.assert_all_decided();
    assert!(totals.sum(|key| key.admitted).abs_diff(keys * limit) <= keys * limit / 100);
    assert!(totals.max(|key| key.admitted) < limit + limit / 4);
    assert_eq!(logged(&cluster, "lost every copy"), 0);
}

#[test]
#[ignore = "long tier"]
fn groups_that_started_apart_merge() {
    let mut cluster = start(4, LIMIT);
    let network = Network::stop_and_interpose(&cluster, Duration::ZERO);
    network.cut(&[0, 1], &[2, 3]);
    (0..4).for_each(|node| cluster.restart(node));
    let used = |entry| -> Vec<_> {
        let mut node = cluster.node(entry);
        let check = |key| node.check(&format!("10.0.0.{key}")).unwrap();
        let responses = (0..KEYS).map(check);
        responses.map(|it| it.limit()["used"].clone()).collect()
    };
    for group in [0..2, 2..4] {
        settle(&cluster, group.clone());
        assert_eq!(used(group.start), vec![1; usize::try_from(KEYS).unwrap()]);
    }
    // Long enough for the attempts of a starting node to end.
    hold(Duration::from_secs(20));
    network.heal();
    let took = settle(&cluster, 0..4);
    println!("two groups merged after {took:.1?}");
    assert!(took <= Duration::from_secs(30));
    assert_eq!(used(1), vec![3; usize::try_from(KEYS).unwrap()]);
}
