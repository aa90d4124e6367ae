//! An unmarked decision has one owner, whatever the timing (P15).
//!
//! Each check costs a whole limit. So a second admission of a key must be marked, or the first must have been.

mod causes;
mod lifecycle;
mod random;

use std::{collections::BTreeSet, ops::Range, sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_cluster::ForgetError;
use tollgate_limit::{Action, DecidedBy, Decision, NodeId};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    LinkConditions, Process, Simulation,
    rig::{Dns, Launch, Rig, Seat, Settings},
};

use crate::{
    asking::{HOUR, acquire, act, ask, limit, permits, receipt, window},
    deploys::{separate, warnings},
    fleet::{PATIENCE, UNITS, run},
};

const SPENT: Range<u64> = 0..1_200;
const SECOND: Duration = Duration::from_secs(1);
/// The default check deadline, one between the stall that revokes tokens and the one that replaces a node, and one above both.
const DEADLINES_MS: [u64; 3] = [50, 610, 2_000];

async fn check(node: Arc<Node>, key: u64) -> Decision {
    ask(&node, &[("user", &key.to_string())], UNITS).await
}

async fn check_all(node: Arc<Node>, keys: Range<u64>) -> Vec<Decision> {
    let checks = keys.map(|key| check(Arc::clone(&node), key));
    checks.collect::<JoinSet<_>>().join_all().await
}

fn is_unmarked_admission(decision: &Decision) -> bool {
    decision.is_allowed() && !decision.is_degraded()
}

fn node(rig: &Rig, seat: u8) -> Arc<Node> {
    rig.node(Seat(seat)).unwrap()
}

async fn spend(rig: &Rig) {
    for first in SPENT.step_by(100) {
        assert!(
            check_all(node(rig, 2), first..first + 100)
                .await
                .iter()
                .all(is_unmarked_admission)
        );
    }
    sleep(SECOND / 2).await;
}

/// Tries each spent key once, spread over `span`. Returns the number of marked responses.
async fn retry_spent(node: Arc<Node>, span: Duration) -> usize {
    let mut checks = JoinSet::new();
    for first in SPENT.step_by(10) {
        checks.spawn(check_all(Arc::clone(&node), first..first + 10));
        sleep(span / 120).await;
    }
    let decisions = checks.join_all().await.concat();
    let mut wrong = decisions
        .iter()
        .filter(|decision| is_unmarked_admission(decision));
    if let Some(first) = wrong.next() {
        panic!(
            "{} spent keys were admitted unmarked: {first:?}",
            wrong.count() + 1
        );
    }
    decisions
        .iter()
        .filter(|decision| decision.is_degraded())
        .count()
}

/// Repairs the network. The marks must end, and every spent key must be refused.
async fn assert_recovers(rig: &Rig) {
    rig.network().heal_all();
    rig.network().reset_links();
    rig.settle(2 * PATIENCE).await.unwrap();
    sleep(3 * SECOND).await;
    for (seat, node) in rig.nodes() {
        assert_eq!(retry_spent(node, SECOND).await, 0, "at {seat}");
        assert!(!warnings(rig, seat).contains("degraded"));
    }
}

async fn start(rig: &Rig, seat: u8, launch: Launch) -> Arc<Node> {
    let node = rig.start_with(Seat(seat), launch).unwrap();
    rig.wait_until("ready", 2 * PATIENCE, || node.is_active())
        .await
        .unwrap();
    node
}

fn set_delay(rig: &Rig, one: Seat, other: Seat, delay: Duration) {
    let conditions = LinkConditions {
        delay,
        ..LinkConditions::default()
    };
    rig.network()
        .set_link(one.address(), other.address(), conditions);
    rig.network()
        .set_link(other.address(), one.address(), conditions);
}

fn new_rig(simulation: &Simulation) -> Rig {
    rig_with_deadline(simulation, DEADLINES_MS[0])
}

fn rig_with_deadline(simulation: &Simulation, deadline_ms: u64) -> Rig {
    let settings = Settings {
        limits: vec![
            limit("user", UNITS, window(HOUR)),
            limit("permit", 10, permits(HOUR)),
        ],
        timeouts: Timeouts {
            check_deadline: Duration::from_millis(deadline_ms),
            ..Timeouts::adaptive()
        },
        spans: None,
    };
    Rig::new(simulation, settings).unwrap()
}

fn with_spent_keys(nodes: u8, scenario: impl AsyncFnOnce(&Rig)) {
    run(nodes, Timeouts::adaptive(), async |rig| {
        spend(rig).await;
        scenario(rig).await;
        assert_recovers(rig).await;
    });
}

#[test]
fn a_node_whose_only_seed_is_down_marks_and_so_does_one_that_joins_it() {
    with_spent_keys(3, async |rig| {
        rig.leave(Seat(1)).await;
        let newcomer = start(rig, 4, Launch::with_seeds(&[Seat(1)])).await;
        let warning = warnings(rig, Seat(4));
        let next = start(rig, 5, Launch::with_seeds(&[Seat(4)])).await;
        tokio::join!(
            retry_spent(newcomer, 20 * SECOND),
            retry_spent(next, 10 * SECOND)
        );
        assert!(
            warning.contains("these seeds respond: 10.0.0.1:7601"),
            "{warning}"
        );
        start(rig, 1, Launch::with_seeds(&[Seat(2)])).await;
    });
}

#[test]
fn pods_that_reach_only_each_other_mark() {
    with_spent_keys(3, async |rig| {
        (1..=5).for_each(|seat| rig.dns().list(Seat(seat)));
        separate(rig, &[1, 2, 3], &[4, 5]);
        let (pod, _) = tokio::join!(start(rig, 4, Launch::pod()), start(rig, 5, Launch::pod()));
        retry_spent(pod, 20 * SECOND).await;
        assert!(
            warnings(rig, Seat(4))
                .contains("nodes.sim:7601 (10.0.0.1:7601, 10.0.0.2:7601, 10.0.0.3:7601)")
        );
    });
}

#[test]
fn a_failed_lookup_is_no_response() {
    with_spent_keys(3, async |rig| {
        (1..=4).for_each(|seat| rig.dns().list(Seat(seat)));
        rig.dns().set_down(true);
        let launch = Launch {
            seeds: Some(vec![Dns::seed()]),
            ..Launch::default()
        };
        let newcomer = start(rig, 4, launch).await;
        tokio::join!(retry_spent(newcomer, 12 * SECOND), async {
            sleep(7 * SECOND).await;
            rig.dns().set_down(false);
        });
    });
}

#[test]
fn a_minority_that_restarts_keeps_marking() {
    for (nodes, minority) in [(3, &[3][..]), (5, &[4, 5])] {
        run(nodes, Timeouts::adaptive(), async |rig| {
            spend(rig).await;
            separate(rig, &Vec::from_iter(1..minority[0]), minority);
            let seeds = Vec::from_iter((1..=nodes).map(Seat));
            for seat in minority {
                sleep(8 * SECOND).await;
                rig.crash(Seat(*seat));
                start(rig, *seat, Launch::with_seeds(&seeds)).await;
            }
            assert_eq!(
                retry_spent(node(rig, nodes), 20 * SECOND).await,
                SPENT.count()
            );
        });
    }
}

#[test]
fn a_distant_newcomer_marks_until_it_has_the_counts() {
    with_spent_keys(3, async |rig| {
        (1..=3).for_each(|seat| set_delay(rig, Seat(seat), Seat(4), SECOND));
        retry_spent(start(rig, 4, Launch::default()).await, 20 * SECOND).await;
    });
}

#[test]
fn a_dead_seed_is_given_up_after_five_minutes_or_when_it_is_forgotten() {
    for is_forgotten in [false, true] {
        let run = Simulation::run(1, async |simulation| {
            let rig = &new_rig(simulation);
            let launch = || Launch::with_seeds(&[Seat(1), Seat(2), Seat(3)]);
            let (first, _) = tokio::join!(start(rig, 1, launch()), start(rig, 2, launch()));
            sleep(if is_forgotten { 5 } else { 290 } * SECOND).await;
            assert!(
                check_all(node(rig, 2), 0..20)
                    .await
                    .iter()
                    .all(Decision::is_degraded)
            );
            if is_forgotten {
                assert!(warnings(rig, Seat(1)).contains("`tollgate members forget 10.0.0.3`"));
                let forget = |host| first.forget_member(&NodeId::new(host).unwrap());
                assert_eq!(forget("10.0.0.2"), Err(ForgetError::NotMissing));
                assert_eq!(forget("10.0.0.3"), Ok(()));
            }
            sleep(10 * SECOND).await;
            assert!(
                check_all(node(rig, 2), 20..40)
                    .await
                    .iter()
                    .all(is_unmarked_admission)
            );
        });
        run.unwrap();
    }
}

#[test]
fn a_dead_seed_beside_a_running_cluster_causes_no_marks() {
    with_spent_keys(3, async |rig| {
        let newcomer = start(rig, 4, Launch::with_seeds(&[Seat(9), Seat(1)])).await;
        assert_eq!(retry_spent(newcomer, SECOND).await, 0);
    });
}

#[test]
fn a_first_start_is_unmarked_within_a_second_of_readiness() {
    for pods in [1, 3] {
        let run = Simulation::run(1, async |simulation| {
            let rig = &new_rig(simulation);
            let pods = tollgate_sim::rig::Deployment::new(rig, 1).scale(pods).await;
            pods.unwrap();
            sleep(SECOND).await;
            assert!(
                check_all(node(rig, 1), 0..50)
                    .await
                    .iter()
                    .all(is_unmarked_admission)
            );
            let seedless = rig.start_with(Seat(9), Launch::with_seeds(&[])).unwrap();
            assert!(is_unmarked_admission(&check(seedless, 0).await));
        });
        run.unwrap();
    }
}

/// Gossip still flows, but no detour joins `n1` to a newcomer.
#[test]
fn a_replica_does_not_pass_for_the_handoff_of_its_holder() {
    for does_first_leave in [false, true] {
        run(3, Timeouts::adaptive(), async |rig| {
            spend(rig).await;
            separate(rig, &[1], &[3]);
            separate(rig, &[1, 2], &[4, 5]);
            sleep(2 * SECOND).await;
            start(rig, 4, Launch::with_seeds(&[Seat(3)])).await;
            let second = start(rig, 5, Launch::with_seeds(&[Seat(3)])).await;
            tokio::join!(retry_spent(second, 25 * SECOND), async {
                if does_first_leave {
                    rig.leave(Seat(4)).await;
                }
            });
            assert!(warnings(rig, Seat(5)).contains("another node may be deciding them"));
        });
    }
}

#[test]
fn a_slot_that_is_reopened_after_its_recipient_departs_is_marked() {
    run(3, Timeouts::adaptive(), async |rig| {
        let weighing = |weight| Launch {
            weight: Some(weight),
            ..Launch::with_seeds(&[Seat(3)])
        };
        separate(rig, &[1], &[3]);
        separate(rig, &[1, 2], &[5]);
        sleep(2 * SECOND).await;
        start(rig, 4, weighing(3)).await;
        sleep(SECOND / 2).await;
        separate(rig, &[1], &[4]);
        let last = start(rig, 5, weighing(6)).await;
        sleep(SECOND).await;
        let mut pairs = JoinSet::new();
        let try_fresh_keys = async {
            for key in 0..600 {
                let entries = [Arc::clone(&last), node(rig, 1)];
                pairs.spawn(async move {
                    let [one, other] = entries.map(|entry| check(entry, key));
                    [one.await, other.await]
                });
                sleep(SECOND / 100).await;
            }
        };
        tokio::join!(try_fresh_keys, rig.leave(Seat(4)), async {
            sleep(SECOND / 2).await;
            rig.leave(Seat(5)).await;
        });
        for pair in pairs.join_all().await {
            assert!(unmarked_owners(&pair).len() < 2, "{pair:?}");
        }
    });
}

/// The nodes that have admitted one of these checks unmarked, as its owner.
fn unmarked_owners(decisions: &[Decision]) -> BTreeSet<&NodeId> {
    let unmarked = decisions
        .iter()
        .filter(|decision| is_unmarked_admission(decision));
    let limits = unmarked.map(|decision| &decision.limits[0]);
    limits
        .filter(|limit| limit.decider.reported() == DecidedBy::Owner)
        .map(|limit| &limit.node)
        .collect()
}

#[test]
fn a_minority_marks_until_it_has_the_counts_of_the_majority() {
    for seconds in [1, 2, 4, 12] {
        run(5, Timeouts::adaptive(), async |rig| {
            // A cluster that splits as it forms is the guarantee's third exception.
            sleep(5 * SECOND).await;
            separate(rig, &[1, 2, 3], &[4, 5]);
            // An idle node does not notice a short partition, which is the guarantee's first exception.
            tokio::join!(
                check(node(rig, 4), SPENT.end),
                check(node(rig, 5), SPENT.end),
                sleep(seconds * SECOND)
            );
            let mut spent = Vec::new();
            let checks = Vec::from_iter(SPENT.map(|key| tokio::spawn(check(node(rig, 2), key))));
            for (key, decision) in SPENT.zip(checks) {
                spent.extend(is_unmarked_admission(&decision.await.unwrap()).then_some(key));
            }
            assert!(spent.len() > 800, "{}", spent.len());
            sleep(SECOND).await;
            assert!(node(rig, 4).status().minority, "after {seconds} s");
            rig.network().heal_all();
            let mut retries = JoinSet::new();
            for key in spent {
                retries.spawn(check(node(rig, 4), key));
                sleep(SECOND / 200).await;
            }
            for decision in retries.join_all().await {
                assert!(
                    !is_unmarked_admission(&decision),
                    "after {seconds} s: {decision:?}"
                );
            }
            assert_recovers(rig).await;
        });
    }
}

/// Runs a scenario on three nodes, of which `n3` can stall.
fn with_process(seed: u64, scenario: impl AsyncFnOnce(&Rig, &Process)) {
    with_process_and_deadline(seed, DEADLINES_MS[0], scenario);
}

fn with_process_and_deadline(
    seed: u64,
    deadline_ms: u64,
    scenario: impl AsyncFnOnce(&Rig, &Process),
) {
    let run = Simulation::run_with_process(seed, async |simulation, process| {
        let rig = rig_with_deadline(simulation, deadline_ms);
        rig.start_all(2).unwrap();
        let context = process.handle().enter();
        rig.start(Seat(3)).unwrap();
        drop(context);
        sleep(5 * SECOND).await;
        scenario(&rig, process).await;
    });
    run.unwrap();
}

#[test]
fn a_stalled_node_marks_until_it_has_the_counts_of_its_standbys() {
    let [default, medium, long] = DEADLINES_MS;
    for (millis, deadline_ms) in [
        (800, default),
        (1_800, default),
        (6_000, default),
        (500, medium),
        (800, long),
        (1_500, long),
    ] {
        with_process_and_deadline(millis, deadline_ms, async |rig, process| {
            // An idle node does not notice a stall that ends within its sleep.
            let wake = check_all(node(rig, 3), SPENT.end..SPENT.end + 20);
            process.handle().spawn(wake).await.unwrap();
            tokio::join!(process.stall(Duration::from_millis(millis)), spend(rig));
            // The first checks reached the owner late. Only the standbys have counted the last ones.
            let at_once = check_all(node(rig, 3), SPENT.end - 200..SPENT.end);
            let at_once = process.handle().spawn(at_once).await.unwrap();
            assert!(!at_once.iter().any(is_unmarked_admission), "{millis} ms");
            let retries = process
                .handle()
                .spawn(retry_spent(node(rig, 3), SECOND / 2));
            retries.await.unwrap();
            sleep(3 * SECOND).await;
            assert_eq!(retry_spent(node(rig, 1), SECOND).await, 0);
        });
    }
}

#[test]
fn a_leaving_node_that_was_removed_during_a_stall_marks() {
    with_process(1, async |rig, process| {
        let leaving = node(rig, 3);
        for other in [1, 2] {
            rig.network()
                .block(Seat(other).address(), Seat(3).address());
        }
        let stopping = Arc::clone(&leaving);
        process
            .handle()
            .spawn(async move { stopping.leave().await });
        sleep(SECOND / 10).await;
        tokio::join!(process.stall(9 * SECOND), async {
            sleep(7 * SECOND).await;
            check_all(node(rig, 2), SPENT).await;
            rig.network().heal_all();
        });
        process
            .handle()
            .spawn(retry_spent(leaving, SECOND / 2))
            .await
            .unwrap();
    });
}

/// The stall is too short for the node to rejoin unasked. Its peers have removed it, because it was cut off before.
#[test]
fn a_replaced_node_grants_no_permit_as_the_owner() {
    with_process(1, async |rig, process| {
        let value = rig.value_at(Seat(3), "permit", 0).unwrap();
        separate(rig, &[1, 2], &[3]);
        sleep(5 * SECOND / 2).await;
        process.stall(9 * SECOND / 5).await;
        sleep(SECOND / 5).await;
        let (entry, key) = (node(rig, 3), value.clone());
        let job = process.handle().spawn(async move {
            let decision = acquire(&entry, &[("permit", &key)]).await;
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
            sleep(SECOND / 5).await;
            act(&entry, &receipt(&entry, &decision), Action::Release)
                .await
                .unwrap();
        });
        sleep(SECOND / 100).await;
        rig.network().heal_all();
        job.await.unwrap();
        sleep(15 * SECOND).await;
        assert_eq!(rig.read(Seat(1), "permit", &value).await.unwrap().used, 0);
    });
}

#[test]
fn a_release_at_a_node_that_has_not_met_the_cluster_frees_its_permit() {
    let run = Simulation::run(1, async |simulation| {
        let rig = &new_rig(simulation);
        let first = rig.start(Seat(1)).unwrap();
        let permit = receipt(&first, &acquire(&first, &[("permit", "a")]).await);
        separate(rig, &[1], &[2]);
        let newcomer = start(rig, 2, Launch::default()).await;
        act(&newcomer, &permit, Action::Release).await.unwrap();
        rig.network().heal_all();
        sleep(15 * SECOND).await;
        assert_eq!(rig.read(Seat(1), "permit", "a").await.unwrap().used, 0);
    });
    run.unwrap();
}
