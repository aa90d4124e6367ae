//! Ids of receipts while nodes hear nothing of each other: what is done with them is done once.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{Action, ActionError};

use crate::{
    adjustments::{ENTRY, OTHER, OWNER, run},
    asking::{HOUR, acquire, act, ask, limit, permits, receipt, settling, used_in, window},
};

/// Until links that have failed are used again.
const LINKS: Duration = Duration::from_millis(300);
/// Until a claim was made again, and what it was for was told.
const DONE: Duration = Duration::from_secs(3);

#[test]
fn what_is_asked_of_a_node_that_is_cut_off_is_done_later_and_once() {
    let users = limit("user", 1_000, window(HOUR));
    run(60, &[users], async |simulation, cluster| {
        let [entry, _, other] = &*cluster.nodes else {
            panic!("three nodes")
        };
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        // Some of so many ids lie at every node.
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
        sleep(LINKS).await;
        // Of half of them another node hears before the id is claimed again.
        let mut settled = 0;
        for receipt in receipts.iter().take(20) {
            match act(other, receipt, settling(9)).await {
                Ok(_) => settled += 1,
                Err(error) => assert_eq!(error, ActionError::Used),
            }
        }
        sleep(DONE).await;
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
fn an_id_used_at_all_nodes_in_a_moment_of_silence_counts_once() {
    let users = limit("user", 10_000, window(HOUR));
    run(61, &[users], async |simulation, cluster| {
        let entry = &cluster.nodes[ENTRY];
        let user = cluster.value_at(OWNER, "user", 0);
        let values = &[("user", &*user)];
        // What a second refund would take.
        assert_eq!(
            ask(entry, values, 5_000).await.limits[0].charged.units(),
            5_000
        );
        for round in 0..40 {
            let bought = receipt(entry, &ask(entry, values, 10).await);
            let network = simulation.network();
            for [one, other] in [[ENTRY, OWNER], [OWNER, OTHER], [OTHER, ENTRY]] {
                network.block_both(cluster.address(one), cluster.address(other));
            }
            let silence = async {
                sleep(Duration::from_millis(100)).await;
                network.heal_all();
            };
            let (one, two, three, ()) = tokio::join!(
                act(&cluster.nodes[0], &bought, Action::Refund),
                act(&cluster.nodes[1], &bought, Action::Refund),
                act(&cluster.nodes[2], &bought, Action::Refund),
                silence,
            );
            sleep(DONE).await;
            let used = cluster.used(OTHER, "user", &user).await;
            assert_eq!(used, 5_000, "round {round}: {one:?} {two:?} {three:?}");
        }
        let last = receipt(entry, &ask(entry, values, 10).await);
        assert_eq!(used_in(&act(entry, &last, Action::Refund).await), 5_000);
    });
}

/// A permit that a standby gave is in its counts: it must hear of the release, too, or the permit comes back with them.
#[test]
fn a_permit_that_a_standby_gave_is_free_once_it_is_released() {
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
            sleep(LINKS).await;
            for permit in &held {
                act(entry, permit, Action::Release).await.unwrap();
            }
            sleep(DONE).await;
            cluster.settle().await;
            assert_eq!(cluster.used(OTHER, "job", &job).await, 0, "round {round}");
        }
    });
}
