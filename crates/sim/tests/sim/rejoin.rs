//! A member is cut off, declared down, and rejoins as the same process. Its deduplication records from before must not
//! answer new requests.

use tollgate_limit::DecidedBy;
use tollgate_node::Timeouts;
use tollgate_sim::Simulation;

use crate::cluster::{Cluster, check, wait_until};

const NODES: u8 = 3;
const ENTRY: usize = 0;
const OWNER: usize = 1;
/// The number of checks before and after the partition, so that the later ones reuse the earlier request numbers.
const CHECKS: u64 = 200;

#[test]
fn a_rejoined_owner_does_not_mistake_new_checks_for_duplicates() {
    let run = Simulation::run(8, async |simulation| {
        let network = simulation.network();
        let cluster = Cluster::start(simulation, NODES, Timeouts::default()).await;
        let hot = cluster.key_of(OWNER).await;
        let entry = &cluster.nodes[ENTRY];
        for asked in 1..=CHECKS {
            let decision = check(entry, &hot).await;
            assert_eq!(decision.limits[0].verdict.used, asked);
        }

        for other in [ENTRY, 2] {
            network.block_both(cluster.address(OWNER), cluster.address(other));
        }
        wait_until("the others declare it down", || {
            [ENTRY, 2]
                .iter()
                .all(|node| cluster.nodes[*node].status().members.len() == 2)
        })
        .await;
        network.heal_all();
        cluster.settle().await;

        let owner = cluster.nodes[OWNER].config().node.clone();
        let (mut fresh, mut number) = (0, 1_000_000);
        while fresh < CHECKS {
            let key = format!("k{number}");
            number += 1;
            if cluster.counter(OWNER, &key).await.owner != owner {
                continue;
            }
            let decision = check(entry, &key).await;
            let [limit] = &*decision.limits else {
                panic!("{decision:?}")
            };
            assert_eq!(limit.decider.reported(), DecidedBy::Owner, "{decision:?}");
            assert_eq!(limit.verdict.used, 1, "check {fresh} of {key}");
            assert_eq!(cluster.counter(OWNER, &key).await.verdict.used, 1);
            fresh += 1;
        }
    });
    run.unwrap();
}
