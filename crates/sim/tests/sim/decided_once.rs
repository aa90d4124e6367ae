//! INV-DECIDED-ONCE: a check whose reply is lost is resent and counted once.

use std::time::Duration;

use tollgate_limit::DecidedBy;
use tollgate_node::{PeerTimeout, Timeouts};
use tollgate_sim::Simulation;

use crate::cluster::{Cluster, check, wait_until};

/// A third node would relay the reply.
const NODES: u8 = 2;
const ENTRY: usize = 0;
const OWNER: usize = 1;

/// Lets a check outlive its connection, which times out after two seconds of silence. The check is then resent on the
/// next connection.
const PATIENT: Timeouts = Timeouts {
    check_deadline: Duration::from_secs(20),
    forward: PeerTimeout::Fixed(Duration::from_secs(15)),
    standby: PeerTimeout::Fixed(Duration::from_secs(15)),
    join: Duration::from_secs(3),
    connection_age: Duration::from_secs(3600),
};

#[test]
fn a_check_whose_reply_is_lost_is_sent_again_and_decided_once() {
    let run = Simulation::run(6, async |simulation| {
        let network = simulation.network();
        let cluster = Cluster::start(simulation, NODES, PATIENT).await;
        let key = cluster.key_of(OWNER).await;
        let owner = &cluster.nodes[OWNER];
        let before = owner.snapshot().counters;

        network.block(cluster.address(OWNER), cluster.address(ENTRY));
        let asked = tokio::spawn({
            let (entry, key) = (cluster.nodes[ENTRY].clone(), key.clone());
            async move { check(&entry, &key).await }
        });
        wait_until("the owner decides", || {
            owner.snapshot().counters.decided_for_peers.value() > before.decided_for_peers.value()
        })
        .await;
        wait_until("the entry node closes the connection", || {
            let status = cluster.nodes[ENTRY].status();
            status
                .peers()
                .iter()
                .any(|peer| peer.identity.node == owner.config().node && !peer.is_reachable)
        })
        .await;
        assert!(!asked.is_finished(), "the reply was not lost");
        network.heal_all();

        let decision = asked.await.unwrap();
        let [limit] = &*decision.limits else {
            panic!("{decision:?}")
        };
        assert!(decision.is_allowed());
        assert_eq!(
            (limit.decider.reported(), limit.degraded),
            (DecidedBy::Owner, false)
        );
        let after = owner.snapshot().counters;
        assert_eq!(
            after.repeated.value(),
            before.repeated.value() + 1,
            "it was sent again"
        );
        assert_eq!(
            after.decided_for_peers.value(),
            before.decided_for_peers.value() + 1
        );
        assert_eq!(cluster.counter(OWNER, &key).await.verdict.used, 1);
    });
    run.unwrap();
}
