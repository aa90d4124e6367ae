//! After an owner has crashed, the next owner decides its checks and applies its adjustments.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{Action, AlgorithmSpec};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{LinkConditions, Simulation};

use crate::{
    adjustments::{Cut, ENTRY, NODES, OTHER, OWNER, QUEUE_CAPACITY, run, settle_while_cut},
    asking::{ActionResult, HOUR, act, ask, limit, receipt, settling, window},
    cluster::{Cluster, wait_until},
};

async fn crash_the_owner(simulation: &Simulation, cluster: &Cluster) {
    simulation.network().unplug(cluster.address(OWNER));
    let left = [&cluster.nodes[ENTRY], &cluster.nodes[OTHER]];
    wait_until("the owner is declared down", || {
        left.iter().all(|node| node.status().members.len() == 2)
    })
    .await;
    sleep(Duration::from_secs(2)).await;
}

/// Checks forty users at once through each node, and returns how many checks were admitted.
async fn count_admitted(nodes: &[Arc<Node>]) -> usize {
    let mut checks = JoinSet::new();
    for node in nodes {
        for user in 0..40 {
            let node = Arc::clone(node);
            checks.spawn(async move { ask(&node, &[("user", &user.to_string())], 1).await });
        }
    }
    let decisions = checks.join_all().await;
    decisions.iter().filter(|it| it.is_allowed()).count()
}

/// Returns when one of four nodes has removed node 0. The news is delayed on its way to node 1, so checks overtake it.
async fn wait_for_the_first_removal(simulation: &Simulation, cluster: &Cluster) {
    let (network, survivors) = (simulation.network(), &cluster.nodes[1..]);
    let slow = LinkConditions {
        delay: Duration::from_millis(150),
        ..LinkConditions::default()
    };
    for sender in [2, 3] {
        network.set_link(cluster.address(sender), cluster.address(1), slow);
    }
    let has_removed = |node: &Arc<Node>| node.status().members.len() == 3;
    wait_until("a removal", || survivors.iter().any(has_removed)).await;
    network.reset_links();
}

/// The first node to remove the crashed owner asks the standby as the owner, before the standby knows that it is.
#[test]
fn exhausted_keys_stay_refused_while_nodes_disagree_on_the_removal() {
    for seed in 0..8 {
        let run = Simulation::run(seed, async |simulation| {
            let limits = [limit("user", 1, window(HOUR))];
            let cluster = Cluster::start_limits(simulation, 4, Timeouts::adaptive(), &limits).await;
            let (crashing, survivors) = cluster.nodes.split_at(1);
            assert_eq!(count_admitted(crashing).await, 40);
            sleep(Duration::from_secs(1)).await;
            simulation.network().unplug(cluster.address(0));
            for _ in 0..3 {
                assert_eq!(count_admitted(survivors).await, 0, "seed {seed}");
            }
            wait_for_the_first_removal(simulation, &cluster).await;
            assert_eq!(count_admitted(survivors).await, 0, "seed {seed}");
        });
        run.unwrap();
    }
}

#[test]
fn a_receipt_is_refunded_once_while_nodes_disagree_on_the_removal() {
    for seed in 0..4 {
        let run = Simulation::run(seed, async |simulation| {
            let limits = [limit("user", 10_000, window(HOUR))];
            let cluster = Cluster::start_limits(simulation, 4, Timeouts::adaptive(), &limits).await;
            let (entry, survivors) = (&cluster.nodes[2], &cluster.nodes[1..]);
            let user = cluster.value_at(2, "user", 100);
            let values = &[("user", &*user)];
            // A repeated refund would reduce this charge.
            ask(entry, values, 5_000).await;
            let mut receipts = Vec::new();
            for _ in 0..40 {
                receipts.push(receipt(entry, &ask(entry, values, 10).await));
            }
            simulation.network().unplug(cluster.address(0));
            // These checks make the survivors give up on their links to the crashed node.
            for _ in 0..3 {
                count_admitted(survivors).await;
            }
            wait_for_the_first_removal(simulation, &cluster).await;
            let mut refunds = JoinSet::new();
            for node in survivors {
                for receipt in receipts.clone() {
                    let node = Arc::clone(node);
                    refunds.spawn(async move { act(&node, &receipt, Action::Refund).await });
                }
            }
            refunds.join_all().await;
            // Undecided claims are retried for several seconds.
            sleep(Duration::from_secs(12)).await;
            assert_eq!(cluster.used(2, "user", &user).await, 5_000, "seed {seed}");
        });
        run.unwrap();
    }
}

/// The next owner has the crashed owner's charges, and refunds from them.
#[test]
#[ignore = "long tier"]
fn an_old_receipt_works_at_the_next_owner() {
    let burst = None;
    for algorithm in [
        window(HOUR),
        AlgorithmSpec::FixedWindow { window: HOUR },
        AlgorithmSpec::TokenBucket {
            window: HOUR,
            burst,
        },
    ] {
        let limits = [limit("user", 40, algorithm.clone())];
        run(60, &limits, async |simulation, cluster| {
            let entry = &cluster.nodes[ENTRY];
            let user = cluster.value_at(OWNER, "user", 0);
            let values = &[("user", &*user)];
            let charge = receipt(entry, &ask(entry, values, 10).await);
            let reserved = receipt(entry, &ask(entry, values, 10).await);
            let waits = receipt(entry, &ask(entry, values, 10).await);
            // Wait for replication.
            sleep(Duration::from_secs(1)).await;
            simulation.network().unplug(cluster.address(OWNER));
            settle_while_cut(entry, &waits, 1).await;
            crash_the_owner(simulation, cluster).await;
            let is_bucket = matches!(algorithm, AlgorithmSpec::TokenBucket { .. });
            // A bucket drains a little meanwhile, and may keep one unit of each refunded charge.
            let is_about = |used: u64, expected: u64, back: u64| {
                let about = expected - 1..=expected + back;
                assert!(
                    used == expected || (is_bucket && about.contains(&used)),
                    "{used}"
                );
            };
            is_about(cluster.used(ENTRY, "user", &user).await, 21, 1);
            assert!(!ask(entry, values, 21).await.is_allowed());
            let now_at = |done: ActionResult| done.unwrap()[0].now.unwrap().used;
            is_about(now_at(act(entry, &charge, Action::Refund).await), 11, 2);
            let other = &cluster.nodes[OTHER];
            is_about(now_at(act(other, &reserved, settling(1)).await), 2, 3);
            // The next owner refunds its own charges exactly.
            let own = receipt(entry, &ask(entry, values, 4).await);
            let used = cluster.used(ENTRY, "user", &user).await;
            let left = now_at(act(&cluster.nodes[OTHER], &own, Action::Refund).await);
            assert_eq!(left + 4, used, "{algorithm:?}");
        });
    }
}

#[test]
fn a_settlement_waits_for_a_stalled_owner_that_alone_has_its_charge() {
    let fixed = AlgorithmSpec::FixedWindow { window: HOUR };
    for algorithm in [window(HOUR), fixed] {
        let limits = [limit("user", 10_000_000, algorithm)];
        run(62, &limits, async |simulation, cluster| {
            let entry = &cluster.nodes[ENTRY];
            let user = cluster.value_at(OWNER, "user", 0);
            let values = &[("user", &*user)];
            ask(entry, values, 1_000).await;
            // Wait for replication.
            sleep(Duration::from_secs(1)).await;
            let reserved = receipt(entry, &ask(entry, values, 50_000).await);
            simulation.network().suspend(cluster.address(OWNER));
            act(&cluster.nodes[OTHER], &reserved, settling(600))
                .await
                .unwrap();
            sleep(Duration::from_secs(9)).await;
            simulation.network().resume(cluster.address(OWNER));
            sleep(Duration::from_secs(10)).await;
            assert_eq!(cluster.used(ENTRY, "user", &user).await, 1_600);
        });
    }
}

#[test]
#[ignore = "long tier"]
fn a_full_queue_of_adjustments_outlives_its_owner() {
    let many = limit("user", 100_000, window(HOUR));
    let longest = Duration::from_secs(7_200);
    let run = Simulation::run_for(61, longest, async |simulation| {
        let timeouts = Timeouts::default();
        let cluster = Cluster::start_limits(simulation, NODES, timeouts, &[many]).await;
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        let mut receipts = Vec::new();
        for _ in 0..QUEUE_CAPACITY + 1_024 {
            receipts.push(receipt(entry, &ask(entry, values, 1).await));
        }
        // Wait for replication.
        sleep(Duration::from_secs(1)).await;
        Cut::Both.inject(simulation, &cluster);
        let mut done = 0;
        for batch in receipts.chunks(256) {
            let mut acting = JoinSet::new();
            for one in batch {
                let (entry, one) = (Arc::clone(entry), one.clone());
                acting.spawn(async move { act(&entry, &one, settling(2)).await.is_ok() });
            }
            let ends = acting.join_all().await;
            done += ends.into_iter().map(u64::from).sum::<u64>();
        }
        crash_the_owner(simulation, &cluster).await;
        sleep(Duration::from_secs(20)).await;
        assert!(done > QUEUE_CAPACITY / 2, "{done}");
        // Each charge counts once, and each accepted settle adds one unit.
        let charged = QUEUE_CAPACITY + 1_024;
        assert_eq!(cluster.used(ENTRY, "user", &user).await, charged + done);
    });
    run.unwrap();
}
