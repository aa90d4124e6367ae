//! Tests of handoff, reports of fallback counts, switches and the negative cache.

use tollgate_cluster::{Switch, snapshot::Switches};
use tollgate_limit::{DecidedBy, Fallback, SlotSet};
use tollgate_wire::replica::Order;

use super::cluster::{Cluster, await_that, limit};
use crate::clock::Clock as _;

#[tokio::test]
async fn a_join_and_a_leave_keep_all_counts() {
    let mut cluster = Cluster::start(2, vec![limit("user", 10, Fallback::Deny)]).await;
    let keys: Vec<String> = (0..40).map(|number| format!("v{number}")).collect();
    for key in &keys {
        for _ in 0..3 {
            assert!(cluster.check(0, &[("user", key)]).await.is_allowed());
        }
    }
    cluster.join("n3");
    cluster.settle(3).await;
    let moved = keys.iter().filter(|key| cluster.is_at(2, "user", key));
    assert!(moved.count() > 5, "some are the third node's now");
    for key in &keys {
        for node in 0..3 {
            let decision = cluster.check(node, &[("user", key)]).await;
            assert!(decision.is_allowed() && !decision.is_degraded(), "{key}");
        }
    }
    let first = cluster.nodes.remove(0);
    first.leave().await;
    drop(first);
    cluster.settle(2).await;
    for key in &keys {
        let mut admitted = 0;
        for request in 0..8 {
            let decision = cluster.check(request % 2, &[("user", key)]).await;
            admitted += u32::from(decision.is_allowed());
            assert!(!decision.is_degraded(), "{key}");
        }
        assert_eq!(admitted, 4, "{key}: six were used before");
    }
}

#[tokio::test]
async fn an_unfinished_handoff_degrades_the_keys_that_no_peer_replicates() {
    let mut cluster = Cluster::start(3, vec![limit("user", 10, Fallback::Deny)]).await;
    let replicated = cluster.kept_by((2, 0), "user", 0);
    let stranded = cluster.kept_by((2, 1), "user", 0);
    for key in [&replicated, &stranded] {
        assert!(cluster.check(2, &[("user", key)]).await.is_allowed());
    }
    await_that("the standbys have the counts", || {
        cluster.used(0, "user", &replicated) == 1 && cluster.used(1, "user", &stranded) == 1
    })
    .await;
    // Neither peer can ask for a slot any more, and one stops receiving changes without knowing it.
    let leaver = cluster.nodes.remove(2);
    let leaver_id = &leaver.config().node;
    let [_, orders] = [0, 1].map(|peer| {
        let replicator = &cluster.nodes[peer].local.replicator;
        let orders = replicator.order_queue(leaver_id).unwrap();
        assert!(replicator.remove_source(leaver_id, &orders));
        orders
    });
    orders.push(Order::Subscribe(SlotSet::new()));
    // By itself, a smaller subscription would linger in the queue.
    orders.push(Order::Offer(SlotSet::new()));
    leaver.leave().await;
    drop(leaver);
    cluster.settle(2).await;
    for (key, is_degraded) in [(&replicated, false), (&stranded, true)] {
        let decision = cluster.check(0, &[("user", key)]).await;
        assert_eq!(decision.is_degraded(), is_degraded, "{decision:?}");
    }
}

#[tokio::test]
async fn fallback_counts_are_backfilled_when_the_owner_is_back() {
    let cluster = Cluster::start(2, vec![limit("user", 1_000, Fallback::Allow)]).await;
    let user = cluster.owned_by(1, "user", 0);
    let entry = &cluster.nodes[0];
    assert!(cluster.check(0, &[("user", &user)]).await.is_allowed());
    // Simulate a pause, so that the fallback decides.
    let now = entry.clock().now();
    let later = now.saturating_add(tollgate_limit::Nanos::from_millis(10_000));
    let own = cluster.owned_by(0, "user", 0);
    entry.local.stalls.heartbeat(later);
    for _ in 0..5 {
        let decision = cluster.check(0, &[("user", &own)]).await;
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
    }
    assert_eq!(cluster.used(0, "user", &own), 0);
    assert_eq!(entry.status().replicas.owed_slots, 1, "its share is known");
    await_that("the owner has merged the fallback counts", || {
        cluster.used(0, "user", &own) == 5
    })
    .await;
}

#[tokio::test]
async fn a_leaving_node_backfills_its_fallback_counts() {
    let mut cluster = Cluster::start(2, vec![limit("user", 1_000, Fallback::Allow)]).await;
    let own = cluster.owned_by(0, "user", 0);
    let entry = &cluster.nodes[0];
    // Simulate a pause, so that the fallback decides.
    let now = entry.clock().now();
    let later = now.saturating_add(tollgate_limit::Nanos::from_millis(60_000));
    entry.local.stalls.heartbeat(later);
    for leaves in [false, true] {
        if leaves {
            entry.hand_over().await;
            cluster.nodes[1].local.stalls.heartbeat(later);
        }
        for _ in 0..5 {
            let decision = cluster.check(0, &[("user", &own)]).await;
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
        }
    }
    entry.depart().await;
    drop(cluster.nodes.remove(0));
    assert_eq!(cluster.used(0, "user", &own), 10);
}

#[tokio::test]
async fn switches_apply_on_every_node_within_a_second() {
    let cluster = Cluster::start(3, vec![limit("user", 1, Fallback::Deny)]).await;
    let user = cluster.owned_by(1, "user", 0);
    assert!(cluster.check(0, &[("user", &user)]).await.is_allowed());
    cluster.nodes[2]
        .operator_state()
        .set_switch(Switch::Kill, true);
    let all = |kill, shadow| {
        let mut nodes = cluster.nodes.iter();
        nodes.all(|node| node.operator_state().switches() == Switches { kill, shadow })
    };
    await_that("the kill switch is on everywhere", || all(true, false)).await;
    for node in 0..3 {
        for _ in 0..3 {
            let decision = cluster.check(node, &[("user", &user)]).await;
            assert!(decision.is_allowed());
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Switch);
            assert_eq!(decision.limits[0].charged.units(), 0);
        }
    }
    assert_eq!(cluster.used(1, "user", &user), 1, "nothing is counted");
    cluster.nodes[0]
        .operator_state()
        .set_switch(Switch::Kill, false);
    cluster.nodes[1]
        .operator_state()
        .set_switch(Switch::Shadow, true);
    await_that("the switches are changed everywhere", || all(false, true)).await;
    for node in 0..3 {
        let decision = cluster.check(node, &[("user", &user)]).await;
        assert!(decision.is_allowed(), "nothing is denied");
        assert!(
            !decision.limits[0].verdict.is_allowed(),
            "but the refusal is reported"
        );
    }
    assert_eq!(cluster.used(1, "user", &user), 1);
}

#[tokio::test]
async fn a_flood_of_refused_checks_does_not_reach_the_owner() {
    let cluster = Cluster::start(2, vec![limit("user", 2, Fallback::Deny)]).await;
    let user = cluster.owned_by(1, "user", 0);
    let before = cluster.nodes[1]
        .snapshot()
        .counters
        .decided_for_peers
        .value();
    let started = cluster.nodes[0].clock().now();
    for _ in 0..100 {
        let values = [("user", &*user)];
        let together = (0..20).map(|_| cluster.check(0, &values));
        let decisions = futures_util::future::join_all(together).await;
        let admitted = decisions.iter().filter(|one| one.is_allowed()).count();
        assert!(admitted <= 2);
    }
    let elapsed = cluster.nodes[0].clock().now().saturating_sub(started);
    let reached = cluster.nodes[1]
        .snapshot()
        .counters
        .decided_for_peers
        .value()
        - before;
    // The first twenty at once, and then a probe a second.
    assert!(
        reached <= 20 + elapsed.ceil_seconds(),
        "{reached} in {elapsed:?}"
    );
}
