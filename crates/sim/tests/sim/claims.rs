//! A receipt is redeemed once, even while nodes are cut off from each other.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{Action, ActionError, DecidedBy};
use tollgate_node::Timeouts;
use tollgate_sim::{
    LinkConditions, Simulation,
    rig::{Rig, Seat, Settings},
};

use crate::{
    adjustments::{ENTRY, OTHER, OWNER, run},
    asking::{HOUR, acquire, act, ask, limit, permits, receipt, settling, used_in, window},
};

/// The time until failed links are used again.
const LINK_RECOVERY: Duration = Duration::from_millis(300);
/// The time until a claim has been retried and its adjustment delivered.
const DELIVERY: Duration = Duration::from_secs(3);

#[test]
fn an_action_on_an_isolated_node_is_applied_later_and_once() {
    let users = limit("user", 1_000, window(HOUR));
    run(60, &[users], async |simulation, cluster| {
        let [entry, _, other] = &*cluster.nodes else {
            panic!("three nodes")
        };
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        // With this many receipts, every node owns some.
        let mut receipts = Vec::new();
        for _ in 0..40 {
            receipts.push(receipt(entry, &ask(entry, values, 10).await));
        }
        let network = simulation.network();
        network.block_both(cluster.address(ENTRY), cluster.address(OWNER));
        network.block_both(cluster.address(ENTRY), cluster.address(OTHER));
        let mut refunds = JoinSet::new();
        for receipt in receipts.clone() {
            let entry = Arc::clone(entry);
            refunds.spawn(async move { act(&entry, &receipt, Action::Refund).await });
        }
        for done in refunds.join_all().await {
            let done = done.unwrap();
            assert!(done.iter().all(|limit| limit.now.is_none()), "{done:?}");
        }
        network.heal_all();
        sleep(LINK_RECOVERY).await;
        // Half of the receipts are used at another node before the entry node retries its claims.
        let mut settled = 0;
        for receipt in receipts.iter().take(20) {
            match act(other, receipt, settling(9)).await {
                Ok(_) => settled += 1,
                Err(error) => assert_eq!(error, ActionError::Used),
            }
        }
        sleep(DELIVERY).await;
        cluster.settle().await;
        for receipt in &receipts {
            let again = act(other, receipt, Action::Refund).await;
            assert_eq!(again, Err(ActionError::Used));
        }
        assert!((5..20).contains(&settled), "{settled}");
        assert_eq!(cluster.used(OTHER, "user", &user).await, 9 * settled);
    });
}

#[test]
#[ignore = "long tier"]
fn a_receipt_used_at_all_nodes_during_a_short_partition_counts_once() {
    let users = limit("user", 10_000, window(HOUR));
    run(61, &[users], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        // A repeated refund would reduce this charge.
        assert_eq!(
            ask(entry, values, 5_000).await.limits[0].charged.units(),
            5_000
        );
        for round in 0..40 {
            let charge = receipt(entry, &ask(entry, values, 10).await);
            let network = simulation.network();
            for [one, other] in [[ENTRY, OWNER], [OWNER, OTHER], [OTHER, ENTRY]] {
                network.block_both(cluster.address(one), cluster.address(other));
            }
            let silence = async {
                sleep(Duration::from_millis(100)).await;
                network.heal_all();
            };
            let (one, two, three, ()) = tokio::join!(
                act(&cluster.nodes[0], &charge, Action::Refund),
                act(&cluster.nodes[1], &charge, Action::Refund),
                act(&cluster.nodes[2], &charge, Action::Refund),
                silence,
            );
            sleep(DELIVERY).await;
            let used = cluster.used(OTHER, "user", &user).await;
            assert_eq!(used, 5_000, "round {round}: {one:?} {two:?} {three:?}");
        }
        let last = receipt(entry, &ask(entry, values, 10).await);
        assert_eq!(used_in(&act(entry, &last, Action::Refund).await), 5_000);
    });
}

/// The release must reach the standby too, or merging the standby's series would restore the permit.
#[test]
fn a_permit_granted_by_a_standby_is_free_after_its_release() {
    let jobs = limit("job", 20, permits(HOUR));
    run(62, &[jobs], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let network = simulation.network();
        for round in 0..20 {
            let job = cluster.value_at(OWNER, "job", round * 50);
            let values = &[("job", &*job)];
            network.block_both(cluster.address(ENTRY), cluster.address(OWNER));
            let mut held = Vec::new();
            for _ in 0..5 {
                let decision = acquire(entry, values).await;
                assert!(decision.is_allowed());
                held.push(receipt(entry, &decision));
            }
            network.heal_all();
            sleep(LINK_RECOVERY).await;
            for permit in &held {
                act(entry, permit, Action::Release).await.unwrap();
            }
            sleep(DELIVERY).await;
            cluster.settle().await;
            assert_eq!(cluster.used(OTHER, "job", &job).await, 0, "round {round}");
        }
    });
}

#[test]
fn a_late_settlement_of_a_fallback_charge_reaches_the_owner() {
    let users = limit("user", 1_000, window(HOUR));
    run(63, &[users], async |simulation, cluster| {
        let (entry, network) = (&cluster.nodes[ENTRY], simulation.network());
        for peer in [OWNER, OTHER] {
            network.block_both(cluster.address(ENTRY), cluster.address(peer));
        }
        let mut users = (0..).map(|from| cluster.value_at(OWNER, "user", from * 50));
        let (user, decision) = loop {
            let user = users.next().unwrap();
            let decision = ask(entry, &[("user", &user)], 1).await;
            if decision.limits[0].decider.reported() == DecidedBy::Fallback {
                break (user, decision);
            }
        };
        network.heal_all();
        sleep(2 * DELIVERY).await;
        act(entry, &receipt(entry, &decision), settling(10))
            .await
            .unwrap();
        sleep(2 * DELIVERY).await;
        assert_eq!(cluster.used(OTHER, "user", &user).await, 10);
    });
}

/// Claims are degraded and rolled back while a node restores, and a handoff at that time delays the rollback.
#[test]
#[ignore = "long tier"]
fn every_settlement_is_applied_through_a_rolling_restart_with_disks() {
    let lost = Vec::from_iter((0..8).map(|seed| {
        let finished = Simulation::run(seed, async |simulation| lost_settlements(simulation).await);
        finished.unwrap().output
    }));
    assert_eq!(lost, [0; 8]);
}

async fn lost_settlements(simulation: &Simulation) -> u64 {
    let settings = Settings {
        limits: vec![limit("user", 1_000_000, window(HOUR))],
        timeouts: Timeouts {
            check_deadline: Duration::from_secs(1),
            ..Timeouts::adaptive()
        },
        spans: None,
    };
    let rig = Rig::new(simulation, settings).unwrap();
    rig.enable_persistence();
    rig.network().set_conditions(LinkConditions {
        jitter: Duration::from_millis(10 << (simulation.seed() % 4)),
        ..LinkConditions::default()
    });
    rig.start_all(3).unwrap();
    rig.settle(10 * DELIVERY).await.unwrap();
    let mut requests = JoinSet::new();
    for seat in [1, 2, 3].map(Seat) {
        rig.leave(seat).await;
        let entries = rig.nodes();
        rig.disk(seat).set_read_time(Duration::from_secs(3));
        rig.start(seat).unwrap();
        for number in 0..800 {
            if number == 200 {
                rig.start(Seat(seat.0 + 3)).unwrap();
            }
            let node = Arc::clone(&entries[number % 2].1);
            requests.spawn(async move {
                let reserved = receipt(&node, &ask(&node, &[("user", "a")], 1).await);
                1 + u64::from(act(&node, &reserved, settling(2)).await.is_ok())
            });
            sleep(Duration::from_millis(2)).await;
        }
        rig.settle(10 * DELIVERY).await.unwrap();
        sleep(2 * DELIVERY).await;
    }
    let accepted: u64 = requests.join_all().await.into_iter().sum();
    accepted.abs_diff(rig.read(Seat(1), "user", "a").await.unwrap().used)
}
