//! What was charged at a standby in its owner's stead, and goes back: out of what that one has counted.

use std::time::Duration;

use tokio::time::sleep;
use tollgate_limit::{Action, AlgorithmSpec, DecidedBy, Receipt};
use tollgate_sim::Simulation;

use crate::{
    adjustments::{ENTRY, OTHER, OWNER, run},
    asking::{HOUR, act, ask, limit, receipt, window},
    cluster::Cluster,
};

const LIMIT: u64 = 12;

/// A user of one owner whose standby is another node.
fn user_with_standby(cluster: &Cluster) -> String {
    let placement = &cluster.nodes[ENTRY].view().placement;
    let other = &cluster.nodes[OTHER].config().node;
    let is_there = |value: &String| {
        let slot = cluster.key_and_rule("user", value).0.slot();
        let standby = placement.standby(slot);
        standby.and_then(|standby| placement.member(standby)) == Some(other)
    };
    let values = (0..).map(|from| cluster.value_at(OWNER, "user", from * 10));
    values.into_iter().find(is_there).unwrap()
}

/// Cuts the owner off, has its standby admit a client, and tells the receipts of what that has charged.
async fn bought(
    simulation: &Simulation,
    cluster: &Cluster,
    (asked, user): (usize, &str),
) -> Vec<Receipt> {
    for node in [ENTRY, OTHER] {
        let away = cluster.address(OWNER);
        simulation.network().block_both(away, cluster.address(node));
    }
    let entry = &cluster.nodes[asked];
    let mut bought = Vec::new();
    for _ in 0..LIMIT {
        let decision = ask(entry, &[("user", user)], 1).await;
        let [limit] = &*decision.limits else {
            panic!("one limit")
        };
        // A check or two may be decided by a local share, until the standby is asked.
        if limit.decided_by == DecidedBy::Standby {
            bought.push(receipt(entry, &decision));
        }
    }
    assert!(bought.len() > 6, "{} by the standby", bought.len());
    bought
}

/// Ends the cut; what a client has used once the owner knows all that was charged without it.
async fn used_when_healed(simulation: &Simulation, cluster: &Cluster, user: &str) -> u64 {
    simulation.network().heal_all();
    cluster.settle().await;
    sleep(Duration::from_secs(3)).await;
    cluster.used(ENTRY, "user", user).await
}

/// While the owner is away a standby's charge goes back at once, and nothing else goes when the owner is back.
#[test]
#[ignore = "long tier"]
fn a_refund_of_what_a_standby_charged_is_not_taken_from_its_owner() {
    for algorithm in [
        window(HOUR),
        AlgorithmSpec::FixedWindow { window: HOUR },
        AlgorithmSpec::SlidingLog { window: HOUR },
    ] {
        for asked in [ENTRY, OTHER] {
            let limits = [limit("user", LIMIT, algorithm.clone())];
            run(70, &limits, async |simulation, cluster| {
                let (entry, other) = (&cluster.nodes[asked], &cluster.nodes[ENTRY]);
                let user = user_with_standby(cluster);
                let values = &[("user", &*user)];
                let bought = bought(simulation, cluster, (asked, &*user)).await;
                let charged = u64::try_from(bought.len()).unwrap();
                assert!(!ask(entry, values, LIMIT).await.is_allowed());
                for receipt in &bought {
                    act(other, receipt, Action::Refund).await.unwrap();
                }
                sleep(Duration::from_millis(100)).await;
                assert_eq!(entry.report().members.len(), 3, "the owner is not given up");
                let mut again = 0;
                while ask(entry, values, 1).await.is_allowed() {
                    again += 1;
                }
                // The ids that the lost node owns are good when it is back.
                assert!(again > 0 && again <= LIMIT, "{again} of {charged} are free");
                let used = used_when_healed(simulation, cluster, &user).await;
                assert_eq!(used, LIMIT + again - charged, "{algorithm:?} at {asked}");
            });
        }
    }
}

/// In a healthy cluster again, what goes back is free within the second of P9, however soon one follows the other.
#[test]
fn what_a_standby_charged_is_free_for_all_at_once() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(71, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let bought = bought(simulation, cluster, (ENTRY, &*user)).await;
        let used = used_when_healed(simulation, cluster, &user).await;
        for (back, receipt) in (1..).zip(&bought) {
            act(&cluster.nodes[ENTRY], receipt, Action::Refund)
                .await
                .unwrap();
            sleep(Duration::from_millis(100)).await;
            assert_eq!(cluster.used(ENTRY, "user", &user).await, used - back);
        }
    });
}

/// Who alone cannot reach the standby has the owner give back.
#[test]
fn a_standby_out_of_reach_keeps_no_refund_for_ever() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(72, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let bought = bought(simulation, cluster, (ENTRY, &*user)).await;
        let used = used_when_healed(simulation, cluster, &user).await;
        let (entry, other) = (cluster.address(ENTRY), cluster.address(OTHER));
        simulation.network().block_both(entry, other);
        // What is sent before the cut is noticed waits for the standby, who may have done it.
        sleep(Duration::from_secs(3)).await;
        for receipt in bought.iter().take(5) {
            act(&cluster.nodes[ENTRY], receipt, Action::Refund)
                .await
                .unwrap();
        }
        sleep(Duration::from_secs(10)).await;
        let members = cluster.nodes[ENTRY].report().members.len();
        assert_eq!(members, 3, "others hear the standby");
        let left = cluster.used(ENTRY, "user", &user).await;
        // The standby may also be the one that says whether a receipt was used before.
        assert!((used - 5..=used - 3).contains(&left), "{left} of {used}");
        simulation.network().heal_all();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.used(ENTRY, "user", &user).await, used - 5);
    });
}

/// When only the link between owner and standby fails, neither is declared down.
#[test]
fn an_owner_that_lives_out_of_reach_is_asked_by_way_of_others() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(73, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let asked = async || {
            let decision = ask(&cluster.nodes[OTHER], &[("user", &*user)], 1).await;
            let [limit] = &*decision.limits else {
                panic!("one limit")
            };
            (limit.decided_by, limit.degraded)
        };
        let [entry, owner, other] = [ENTRY, OWNER, OTHER].map(|node| cluster.address(node));
        simulation.network().block_both(owner, other);
        assert_eq!(asked().await, (DecidedBy::Standby, false));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(asked().await, (DecidedBy::Owner, false));
        sleep(Duration::from_secs(15)).await;
        assert_eq!(cluster.nodes[OTHER].report().members.len(), 3);
        assert_eq!(asked().await, (DecidedBy::Owner, false));
        while ask(&cluster.nodes[OWNER], &[("user", &*user)], 1)
            .await
            .is_allowed()
        {}
        let refused = ask(&cluster.nodes[OTHER], &[("user", &*user)], 1).await;
        assert!(!refused.is_allowed());

        // Now the standby reaches nobody, and is not given up yet.
        simulation.network().block_both(entry, other);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(asked().await, (DecidedBy::Standby, true));
        simulation.network().heal_all();
        cluster.settle().await;
        assert_eq!(asked().await, (DecidedBy::Owner, false));
    });
}
