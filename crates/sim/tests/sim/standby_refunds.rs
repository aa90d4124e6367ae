//! Refunds of charges that a standby made during failover. They are applied to the standby's own series.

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

/// Finds a user whose owner is `OWNER` and whose standby is `OTHER`.
fn user_with_standby(cluster: &Cluster) -> String {
    let placement = &cluster.nodes[ENTRY].view().placement;
    let other = &cluster.nodes[OTHER].config().node;
    let has_standby = |value: &String| {
        let slot = cluster.key_and_rule("user", value).0.slot();
        let standby = placement.standby(slot);
        standby.and_then(|standby| placement.member(standby)) == Some(other)
    };
    let values = (0..).map(|from| cluster.value_at(OWNER, "user", from * 10));
    values.into_iter().find(has_standby).unwrap()
}

/// Isolates the owner, sends checks, and returns the receipts of those that the standby decided.
async fn charge_at_standby(
    simulation: &Simulation,
    cluster: &Cluster,
    (asked, user): (usize, &str),
) -> Vec<Receipt> {
    for node in [ENTRY, OTHER] {
        let owner = cluster.address(OWNER);
        simulation
            .network()
            .block_both(owner, cluster.address(node));
    }
    let entry = &cluster.nodes[asked];
    let mut receipts = Vec::new();
    for _ in 0..LIMIT {
        let decision = ask(entry, &[("user", user)], 1).await;
        let [limit] = &*decision.limits else {
            panic!("one limit")
        };
        // The fallback may decide a check or two before the standby is tried.
        if limit.decider.reported() == DecidedBy::Standby {
            receipts.push(receipt(entry, &decision));
        }
    }
    assert!(receipts.len() > 6, "{} by the standby", receipts.len());
    receipts
}

/// Heals the network, and returns the user's count once the failover admissions have reached the owner.
async fn used_when_healed(simulation: &Simulation, cluster: &Cluster, user: &str) -> u64 {
    simulation.network().heal_all();
    cluster.settle().await;
    sleep(Duration::from_secs(3)).await;
    cluster.used(ENTRY, "user", user).await
}

/// While the owner is isolated, the standby refunds at once. The refund is not repeated when the owner returns.
#[test]
#[ignore = "long tier"]
fn a_refund_of_a_standbys_charge_is_not_taken_from_the_owners_counts() {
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
                let receipts = charge_at_standby(simulation, cluster, (asked, &*user)).await;
                let charged = u64::try_from(receipts.len()).unwrap();
                assert!(!ask(entry, values, LIMIT).await.is_allowed());
                for receipt in &receipts {
                    act(other, receipt, Action::Refund).await.unwrap();
                }
                sleep(Duration::from_millis(100)).await;
                assert_eq!(
                    entry.status().members.len(),
                    3,
                    "the owner is still a member"
                );
                let mut again = 0;
                while ask(entry, values, 1).await.is_allowed() {
                    again += 1;
                }
                // Receipts that the isolated node owns are redeemed when it returns.
                assert!(again > 0 && again <= LIMIT, "{again} of {charged} are free");
                let used = used_when_healed(simulation, cluster, &user).await;
                assert_eq!(used, LIMIT + again - charged, "{algorithm:?} at {asked}");
            });
        }
    }
}

/// After recovery, each refund takes effect within the second that P9 allows, however closely they follow each other.
#[test]
fn a_refund_of_a_standbys_charge_takes_effect_promptly_after_recovery() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(71, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let receipts = charge_at_standby(simulation, cluster, (ENTRY, &*user)).await;
        let used = used_when_healed(simulation, cluster, &user).await;
        for (refunded, receipt) in (1..).zip(&receipts) {
            act(&cluster.nodes[ENTRY], receipt, Action::Refund)
                .await
                .unwrap();
            sleep(Duration::from_millis(100)).await;
            assert_eq!(cluster.used(ENTRY, "user", &user).await, used - refunded);
        }
    });
}

/// If only the entry node cannot reach the standby, the owner applies the refund.
#[test]
fn an_unreachable_standby_does_not_block_a_refund_indefinitely() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(72, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let receipts = charge_at_standby(simulation, cluster, (ENTRY, &*user)).await;
        let used = used_when_healed(simulation, cluster, &user).await;
        let (entry, other) = (cluster.address(ENTRY), cluster.address(OTHER));
        simulation.network().block_both(entry, other);
        // A refund sent before the cut is detected would wait for the standby, which may have applied it.
        sleep(Duration::from_secs(3)).await;
        for receipt in receipts.iter().take(5) {
            act(&cluster.nodes[ENTRY], receipt, Action::Refund)
                .await
                .unwrap();
        }
        sleep(Duration::from_secs(10)).await;
        let members = cluster.nodes[ENTRY].status().members.len();
        assert_eq!(members, 3, "the standby is still a member");
        let left = cluster.used(ENTRY, "user", &user).await;
        // The standby may also own a receipt, which then cannot be claimed yet.
        assert!((used - 5..=used - 3).contains(&left), "{left} of {used}");
        simulation.network().heal_all();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(cluster.used(ENTRY, "user", &user).await, used - 5);
    });
}

/// When only the link between owner and standby fails, neither is declared down.
#[test]
fn a_running_owner_behind_a_broken_link_is_reached_through_a_detour() {
    let limits = [limit("user", LIMIT, window(HOUR))];
    run(73, &limits, async |simulation, cluster| {
        let user = user_with_standby(cluster);
        let asked = async || {
            let decision = ask(&cluster.nodes[OTHER], &[("user", &*user)], 1).await;
            let [limit] = &*decision.limits else {
                panic!("one limit")
            };
            (limit.decider.reported(), limit.degraded)
        };
        let [entry, owner, other] = [ENTRY, OWNER, OTHER].map(|node| cluster.address(node));
        simulation.network().block_both(owner, other);
        assert_eq!(asked().await, (DecidedBy::Standby, false));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(asked().await, (DecidedBy::Owner, false));
        sleep(Duration::from_secs(15)).await;
        assert_eq!(cluster.nodes[OTHER].status().members.len(), 3);
        assert_eq!(asked().await, (DecidedBy::Owner, false));
        while ask(&cluster.nodes[OWNER], &[("user", &*user)], 1)
            .await
            .is_allowed()
        {}
        let refused = ask(&cluster.nodes[OTHER], &[("user", &*user)], 1).await;
        assert!(!refused.is_allowed());

        // Now the standby is isolated, but not yet declared down.
        simulation.network().block_both(entry, other);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(asked().await, (DecidedBy::Standby, true));
        simulation.network().heal_all();
        cluster.settle().await;
        assert_eq!(asked().await, (DecidedBy::Owner, false));
    });
}
