//! Replies that arrive after their check has failed over.
//!
//! The owner's charge is rolled back, because the failover admission is reported to the owner separately. It is kept if
//! the check was answered with that same decision, relayed by the standby.

use std::time::Duration;

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{DecidedBy, Decision, Fallback};
use tollgate_node::Timeouts;
use tollgate_sim::{LinkConditions, Simulation, rig::Seat};

use crate::{
    asking::ask,
    cluster::{Cluster, LIMIT_UNITS, check, wait_until},
    fleet::{self, PATIENCE},
};

const NODES: u8 = 3;
const ENTRY: usize = 0;
const OWNER: usize = 1;
const STANDBY: usize = 2;
/// A delay well above the forward timeout, and below the connection's idle timeout.
const LATE: Duration = Duration::from_millis(200);

/// The nodes that receive the owner's replies late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LateAt {
    /// The entry node.
    Entry,
    /// The entry node and the standby.
    Standby,
    /// Both, and the entry node cannot reach the standby.
    All,
}

/// Sends a check while the owner's replies are late. Returns the deciding role, whether the check was admitted, and the
/// owner's final count.
fn ask_while_replies_are_late(
    late_at: LateAt,
    fallback: Fallback,
    used_before: u64,
) -> (DecidedBy, bool, u64) {
    let run = Simulation::run(9, async move |simulation| {
        let network = simulation.network();
        let timeouts = Timeouts::default();
        let cluster = Cluster::start_with(simulation, NODES, timeouts, fallback).await;
        let key = key_with_remote_standby(&cluster).await;
        let (entry, owner) = (&cluster.nodes[ENTRY], &cluster.nodes[OWNER]);
        for _ in 0..used_before {
            assert!(check(owner, &key).await.is_allowed());
        }
        // Wait for replication.
        sleep(Duration::from_secs(1)).await;
        let (entry_address, standby_address) = (cluster.address(ENTRY), cluster.address(STANDBY));
        let slow = LinkConditions {
            delay: LATE,
            ..LinkConditions::default()
        };
        network.set_link(cluster.address(OWNER), entry_address, slow);
        if late_at != LateAt::Entry {
            network.set_link(cluster.address(OWNER), standby_address, slow);
        }
        if late_at == LateAt::All {
            network.block_both(entry_address, standby_address);
        }

        let decided = owner.snapshot().counters.decided_for_peers.value();
        let rollbacks = owner.snapshot().counters.rollbacks.value();
        let decision = check(entry, &key).await;
        network.heal_all();
        wait_until("the owner decides", || {
            owner.snapshot().counters.decided_for_peers.value() > decided
        })
        .await;
        sleep(Duration::from_secs(4)).await;
        let [limit] = &*decision.limits else {
            panic!("{decision:?}")
        };
        let rollbacks = owner.snapshot().counters.rollbacks.value() - rollbacks;
        let has_charged = used_before < LIMIT_UNITS && limit.decider.reported() != DecidedBy::Owner;
        assert_eq!(rollbacks, u64::from(has_charged), "rolled back once");
        let used = cluster.counter(OWNER, &key).await.verdict.used;
        (limit.decider.reported(), decision.is_allowed(), used)
    });
    run.unwrap().output
}

/// A key whose standby is not the entry node.
async fn key_with_remote_standby(cluster: &Cluster) -> String {
    let of = |node: usize| &cluster.nodes[node].config().node;
    for number in 0.. {
        let key = format!("k{number}");
        let counter = cluster.counter(OWNER, &key).await;
        if counter.owner == *of(OWNER) && counter.standby.as_ref() == Some(of(STANDBY)) {
            return key;
        }
    }
    unreachable!("a sixth of all keys have these roles")
}

#[test]
fn a_charge_relayed_by_the_standby_is_kept_when_the_direct_reply_is_late() {
    let outcome = ask_while_replies_are_late(LateAt::Entry, Fallback::Deny, 3);
    assert_eq!(outcome, (DecidedBy::Owner, true, 4));
}

#[test]
fn a_late_charge_is_rolled_back_and_the_standbys_admission_counts() {
    let outcome = ask_while_replies_are_late(LateAt::Standby, Fallback::Deny, 3);
    assert_eq!(outcome, (DecidedBy::Standby, true, 4));
}

#[test]
fn a_late_charge_of_a_refused_check_is_rolled_back() {
    let outcome = ask_while_replies_are_late(LateAt::All, Fallback::Deny, 3);
    assert_eq!(outcome, (DecidedBy::Fallback, false, 3));
}

#[test]
fn a_fallback_admission_counts_once_at_the_owner() {
    for fallback in [Fallback::Allow, Fallback::LocalFull] {
        let outcome = ask_while_replies_are_late(LateAt::All, fallback, 3);
        assert_eq!(outcome, (DecidedBy::Fallback, true, 4), "{fallback:?}");
    }
}

#[test]
fn a_late_refusal_rolls_nothing_back() {
    let outcome = ask_while_replies_are_late(LateAt::Standby, Fallback::LocalFull, LIMIT_UNITS);
    assert_eq!(outcome, (DecidedBy::Standby, false, LIMIT_UNITS));
}

/// Node 1 has not heard yet that node 4 is leaving, so node 4 relays its checks to the new owners. Their replies take
/// `delay_ms`.
fn assert_relayed_checks_count_once(delay_ms: u64) {
    fleet::run(4, Timeouts::adaptive(), async |rig| {
        let delay = |from: u8, to: u8, ms: u64| {
            let slow = LinkConditions {
                delay: Duration::from_millis(ms),
                ..LinkConditions::default()
            };
            rig.network()
                .set_link(Seat(from).address(), Seat(to).address(), slow);
        };
        let check_all = async || {
            let checks = (0..100).map(|key| {
                let entry = rig.node(Seat(1)).unwrap();
                async move { ask(&entry, &[("user", &key.to_string())], 1).await }
            });
            checks.collect::<JoinSet<_>>().join_all().await
        };
        (2..=4).for_each(|from| delay(from, 1, 200));
        let checks = async {
            sleep(Duration::from_millis(100)).await;
            (2..=3).for_each(|from| delay(from, 4, delay_ms));
            assert!(check_all().await.iter().all(Decision::is_allowed));
            sleep(Duration::from_millis(delay_ms)).await;
            rig.network().reset_links();
        };
        tokio::join!(rig.leave(Seat(4)), checks);
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(4)).await;
        let counts = check_all().await.into_iter();
        let counts: Vec<_> = counts.map(|it| it.limits[0].verdict.used).collect();
        assert_eq!(counts, [2; 100], "{delay_ms} ms late");
    });
}

#[test]
fn a_previous_owner_passes_on_a_reply_that_is_very_late() {
    for delay_ms in [100, 400] {
        assert_relayed_checks_count_once(delay_ms);
    }
}
