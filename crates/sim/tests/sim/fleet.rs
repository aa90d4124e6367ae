//! Idle traffic, long round trips and large clusters.

use std::time::Duration;

use tokio::time::sleep;
use tollgate_node::Timeouts;
use tollgate_sim::{
    LinkConditions, Simulation,
    rig::{Rig, Seat, Settings},
};

use crate::asking::{HOUR, ask, limit, window};

pub(crate) const UNITS: u64 = 100;
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Runs a scenario on a settled cluster with one limit, `user`.
#[expect(clippy::print_stdout, reason = "the documented figures")]
pub(crate) fn run<T>(nodes: u8, timeouts: Timeouts, scenario: impl AsyncFnOnce(&Rig) -> T) -> T {
    let run = Simulation::run(24, async |simulation| {
        let limits = vec![limit("user", UNITS, window(HOUR))];
        let rig = Rig::new(
            simulation,
            Settings {
                limits,
                timeouts,
                spans: None,
            },
        )
        .unwrap();
        rig.start_all(nodes).unwrap();
        let took = rig.wait_until("one placement", PATIENCE, || has_one_placement(&rig));
        let took = took.await.unwrap();
        println!("{nodes} nodes: one placement after {took:?}");
        // `settle` also waits for each node's status, which refreshes ten peers a second.
        let refresh = Duration::from_millis(125) * nodes.into();
        rig.settle(refresh.max(PATIENCE - took)).await.unwrap();
        scenario(&rig).await
    });
    run.unwrap().output
}

fn has_one_placement(rig: &Rig) -> bool {
    let views: Vec<_> = rig.nodes().iter().map(|(_, node)| node.view()).collect();
    views.iter().all(|view| {
        view.placement.members().len() == views.len()
            && view.placement.fingerprint() == views[0].placement.fingerprint()
    })
}

#[expect(clippy::print_stdout, reason = "the documented figures")]
fn idle_packets_per_second(nodes: u8) -> u64 {
    run(nodes, Timeouts::adaptive(), async |rig| {
        let settled = rig.network().now();
        let generations = || -> Vec<_> {
            rig.nodes()
                .iter()
                .map(|(_, node)| node.view().identity.generation)
                .collect()
        };
        let first = generations();
        sleep(Duration::from_secs(40)).await;
        let before = rig.network().trace().sent();
        sleep(Duration::from_secs(52)).await;
        let rate = (rig.network().trace().sent() - before) / 52 / u64::from(nodes);
        println!(
            "{nodes} nodes: settled after {settled:?}, {rate} idle packets per node and second"
        );
        assert!(rig.is_settled());
        assert_eq!(generations(), first, "a live node was declared down");
        for (_, node) in rig.nodes() {
            assert!(node.status().links().all(|(_, link)| link.connects == 1));
        }
        rate
    })
}

#[test]
fn idle_traffic_does_not_grow_with_a_small_cluster() {
    let (three, twelve) = (idle_packets_per_second(3), idle_packets_per_second(12));
    assert!(three <= 15 && twelve <= 15, "{three}, {twelve}");
}

#[test]
#[ignore = "long tier"]
fn fifty_idle_nodes_send_at_most_forty_packets_a_second() {
    assert!(idle_packets_per_second(50) <= 40);
}

#[test]
#[ignore = "long tier"]
fn two_hundred_nodes_converge_and_stay_settled() {
    assert!(idle_packets_per_second(200) <= 100);
}

async fn set_round_trip(rig: &Rig, millis: u64) {
    rig.network().set_conditions(LinkConditions {
        delay: Duration::from_millis(millis / 2),
        ..LinkConditions::default()
    });
    sleep(Duration::from_secs(5)).await;
}

#[test]
fn a_round_trip_that_the_deadline_covers_is_exact() {
    for (round_trip, deadline) in [(30, 50), (70, 100), (70, 300)] {
        let check_deadline = Duration::from_millis(deadline);
        run(
            3,
            Timeouts {
                check_deadline,
                ..Timeouts::adaptive()
            },
            async |rig| {
                set_round_trip(rig, round_trip).await;
                let mut admitted = 0;
                for (_, node) in rig.nodes().iter().cycle().take(45) {
                    let decision = ask(node, &[("user", "a")], UNITS / 10).await;
                    assert!(!decision.is_degraded());
                    admitted += u64::from(decision.is_allowed());
                    assert!(
                        node.status()
                            .links()
                            .all(|(_, link)| link.short_timeout.is_none())
                    );
                }
                assert_eq!(admitted, 10, "{round_trip} ms");
            },
        );
    }
}

#[test]
fn a_round_trip_beyond_the_deadline_names_the_setting_until_it_recovers() {
    run(3, Timeouts::adaptive(), async |rig| {
        let path = || rig.node(Seat(1)).unwrap().status().peers()[0].link.clone();
        set_round_trip(rig, 220).await;
        assert!((220..225).contains(&path().round_trip.unwrap().as_millis()));
        assert_eq!(path().short_timeout.unwrap().setting, "check_deadline_ms");
        set_round_trip(rig, 2).await;
        assert_eq!(path().short_timeout, None);
    });
}
