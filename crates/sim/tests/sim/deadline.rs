//! P3 to the millisecond: a check that waits as long as it can still meets its deadline.

use std::time::Duration;

use tokio::time::advance;
use tollgate_limit::DecidedBy;
use tollgate_node::{PeerTimeout, Timeouts};
use tollgate_sim::Simulation;

use crate::cluster::{Cluster, check};

const ENTRY: usize = 0;
const OWNER: usize = 1;
const DEADLINE: Duration = Duration::from_millis(50);
/// Puts the deadline between two ticks. Timers round up to the next millisecond.
const BETWEEN_TICKS: Duration = Duration::from_micros(300);

#[test]
fn a_check_without_a_reply_from_its_owner_meets_its_deadline() {
    let run = Simulation::run(11, async |simulation| {
        let network = simulation.network();
        let timeouts = Timeouts {
            check_deadline: DEADLINE,
            forward: PeerTimeout::Fixed(DEADLINE),
            standby: PeerTimeout::Fixed(DEADLINE),
            ..Timeouts::default()
        };
        let cluster = Cluster::start(simulation, 3, timeouts).await;
        let key = cluster.key_of(OWNER).await;
        network.block(cluster.address(OWNER), cluster.address(ENTRY));
        advance(BETWEEN_TICKS).await;
        let entry = &cluster.nodes[ENTRY];
        let asked = entry.now();
        let decision = check(entry, &key).await;
        let took = Duration::from(entry.now().saturating_sub(asked));
        assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
        assert!(took > DEADLINE * 9 / 10, "the check did not wait: {took:?}");
        assert!(took <= DEADLINE, "{took:?}");
    });
    run.unwrap();
}
