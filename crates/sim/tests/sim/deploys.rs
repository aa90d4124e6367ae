//! A cluster under a scheduler: discovery, stale DNS, replaced members and zones.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_cluster::ForgetError;
use tollgate_limit::{Decision, NodeId};
use tollgate_node::Timeouts;
use tollgate_sim::{
    LinkConditions, Simulation,
    rig::{Deployment, Dns, Launch, Rig, Seat, Settings},
    shipped::{self, Profile},
};

use crate::{
    asking::{HOUR, ask, limit, window},
    fleet::{PATIENCE, UNITS},
};

const KEYS: usize = 90;

fn run(scenario: impl AsyncFnOnce(&Rig)) {
    let run = Simulation::run(34, async |simulation| {
        let settings = Settings {
            limits: vec![limit("user", UNITS, window(HOUR))],
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        scenario(&Rig::new(simulation, settings).unwrap()).await;
    });
    run.unwrap();
}

/// Runs a scenario on settled pods, each of whose keys has used one unit.
fn with_pods(replicas: usize, zones: u8, scenario: impl AsyncFnOnce(&Rig, Deployment)) {
    run(async |rig| {
        let deployment = Deployment::new(rig, zones);
        deployment.scale(replicas).await.unwrap();
        rig.settle(PATIENCE).await.unwrap();
        assert_counts(rig, Seat(1), 1).await;
        sleep(Duration::from_secs(2)).await;
        scenario(rig, deployment).await;
    });
}

/// One check of every key.
async fn check_all(rig: &Rig, entry: Seat) -> Vec<Decision> {
    let (node, mut decisions) = (rig.node(entry).unwrap(), Vec::new());
    for key in 0..KEYS {
        decisions.push(ask(&node, &[("user", &key.to_string())], 1).await);
    }
    decisions
}

async fn assert_counts(rig: &Rig, entry: Seat, used: u64) {
    let decisions = check_all(rig, entry).await;
    let seen = |it: &Decision| (it.limits[0].verdict.used, it.is_degraded());
    let seen: BTreeSet<_> = decisions.iter().map(seen).collect();
    assert_eq!(seen, [(used, false)].into(), "at {entry}");
}

pub(crate) fn separate(rig: &Rig, side: &[u8], other_side: &[u8]) {
    for one in side {
        for other in other_side {
            rig.network()
                .block_both(Seat(*one).address(), Seat(*other).address());
        }
    }
}

fn minority(rig: &Rig) -> Vec<u8> {
    let mut nodes = rig.nodes();
    nodes.retain(|(_, node)| node.status().minority);
    nodes.iter().map(|(seat, _)| seat.0).collect()
}

pub(crate) fn warnings(rig: &Rig, seat: Seat) -> String {
    rig.node(seat).unwrap().status().problems.join("\n")
}

fn id(seat: u8) -> NodeId {
    NodeId::new(&Seat(seat).name()).unwrap()
}

fn assert_scheduler_holds(seeds: &[u64]) {
    for seed in seeds {
        let report = shipped::run_profile(*seed, Profile::Scheduler);
        assert!(
            report.checks > 100 && report.is_good(),
            "seed {seed}: {:?}",
            report.trouble
        );
    }
}

#[test]
fn the_scheduler_profile_holds() {
    // In seed 5 a check waits on a new link. In seed 47, slots return to a node that has just handed them off.
    // In seed 296, the owner rejects a check meanwhile, and the entry node is the standby.
    assert_scheduler_holds(&[5, 47, 296]);
}

#[test]
fn pods_that_become_active_together_degrade_nothing() {
    // With the leaving pods there are over 20 members, so views are usually further apart than a check's deadline.
    assert_scheduler_holds(&[195]);
}

#[test]
fn a_crash_soon_after_a_mass_leave_loses_no_slot() {
    assert_scheduler_holds(&[290]);
}

#[test]
#[ignore = "long tier"]
fn deploys_that_exposed_a_late_handoff_degrade_nothing() {
    assert_scheduler_holds(&[6, 30, 31, 36, 44, 52, 330, 446]);
}

/// Scales out, replaces all nodes at once and then one by one, under load.
fn assert_deploys_degrade_nothing(seed: u64, delay_ms: u64, deadline_ms: u64) {
    let run = Simulation::run(seed, async |simulation| {
        simulation.network().set_conditions(LinkConditions {
            delay: Duration::from_millis(delay_ms),
            ..LinkConditions::default()
        });
        let mut timeouts = Timeouts::adaptive();
        timeouts.check_deadline = Duration::from_millis(deadline_ms);
        let settings = Settings {
            limits: vec![limit("user", 1_000_000, window(HOUR))],
            timeouts,
            spans: None,
        };
        let (rig, is_done) = (Rig::new(simulation, settings).unwrap(), Cell::new(false));
        if seed.is_multiple_of(2) {
            rig.enable_persistence();
        }
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let deploys = async {
            scale_out_blue_green_and_surge(&rig).await;
            is_done.set(true);
        };
        let load = async {
            let mut checks = JoinSet::new();
            while !is_done.get() {
                for node in rig.entries().into_iter().filter_map(|seat| rig.node(seat)) {
                    let key = (checks.len() % KEYS).to_string();
                    checks.spawn(async move { ask(&node, &[("user", &key)], 1).await });
                }
                sleep(Duration::from_millis(8)).await;
            }
            checks.join_all().await
        };
        let ((), decisions) = tokio::join!(deploys, load);
        let degraded = decisions.iter().filter(|it| it.is_degraded()).count();
        assert_eq!(degraded, 0, "of {} with seed {seed}", decisions.len());
        for (key, decision) in check_all(&rig, Seat(12)).await.iter().enumerate() {
            let admitted = (key..decisions.len()).step_by(KEYS).count() as u64;
            assert_eq!(decision.limits[0].verdict.used, admitted + 1, "seed {seed}");
        }
    });
    run.unwrap();
}

async fn scale_out_blue_green_and_surge(rig: &Rig) {
    let start = async |seats: &[u8]| {
        let start = |seat: &u8| rig.start(Seat(*seat)).unwrap();
        let nodes: Vec<_> = seats.iter().map(start).collect();
        let are_ready = || nodes.iter().all(|node| node.is_active());
        rig.wait_until("ready", PATIENCE, are_ready).await.unwrap();
    };
    let deployment = Deployment::new(rig, 1);
    sleep(Duration::from_secs(1)).await;
    start(&[4, 5, 6]).await;
    start(&[7, 8, 9]).await;
    for old in 1..=6 {
        deployment.stop(Seat(old)).await;
    }
    for old in 7..=9 {
        start(&[old + 3]).await;
        deployment.stop(Seat(old)).await;
    }
    rig.settle(PATIENCE).await.unwrap();
}

#[test]
fn scale_out_blue_green_and_surge_degrade_nothing() {
    assert_deploys_degrade_nothing(0, 1, 50);
}

#[test]
#[ignore = "long tier"]
fn scale_out_blue_green_and_surge_degrade_nothing_at_any_distance() {
    for seed in 0..10 {
        assert_deploys_degrade_nothing(seed, 1, 50);
        // A round trip of 30 ms. Simultaneous changes can pass a slot on twice, which takes eight of them.
        assert_deploys_degrade_nothing(seed, 14, 250);
    }
}

#[test]
fn a_node_that_restarts_before_it_is_declared_down_loses_no_slot() {
    let report = shipped::run_profile(62, Profile::Crash);
    assert!(report.is_good(), "{:?}", report.trouble);
}

#[test]
fn groups_that_started_apart_merge_and_add_up_their_counts() {
    let seats = [1, 2, 3, 4].map(Seat);
    let by_name = Launch {
        seeds: Some(vec![Dns::seed()]),
        ..Launch::default()
    };
    for launch in [Launch::with_seeds(&seats), by_name] {
        run(async |rig| {
            separate(rig, &[1, 2], &[3, 4]);
            seats.iter().for_each(|seat| rig.dns().list(*seat));
            for seat in seats {
                rig.start_with(seat, launch.clone()).unwrap();
            }
            sleep(Duration::from_secs(80)).await;
            for entry in [Seat(1), Seat(3)] {
                assert!(
                    check_all(rig, entry)
                        .await
                        .iter()
                        .all(Decision::is_degraded)
                );
            }
            assert!(warnings(rig, Seat(1)).contains("never responded: 10.0.0.3:7601"));
            rig.network().heal_all();
            rig.settle(Duration::from_secs(30)).await.unwrap();
            assert_counts(rig, Seat(2), 3).await;
            sleep(Duration::from_secs(6)).await;
            assert_eq!(warnings(rig, Seat(1)), "");
        });
    }
}

#[test]
fn rollouts_in_a_row_keep_every_count() {
    for replicas in [1, 2] {
        with_pods(replicas, 1, async |rig, deployment| {
            for _ in 0..3 {
                deployment.roll_by_quarters().await.unwrap();
            }
            assert_counts(rig, deployment.pods()[0], 2).await;
        });
    }
}

#[test]
fn only_a_pod_that_meets_no_peer_waits_for_dns() {
    let startup = async |rig: &Rig, seat, launch| {
        let node = rig.start_with(seat, launch).unwrap();
        let ready = rig.wait_until("ready", 2 * PATIENCE, || node.is_active());
        ready.await.unwrap()
    };
    run(async |rig| {
        rig.dns().list(Seat(1));
        assert!(startup(rig, Seat(1), Launch::pod()).await >= Dns::TTL);
        assert!(startup(rig, Seat(2), Launch::pod()).await < Duration::from_secs(1));
    });
    run(async |rig| {
        let mut launch = Launch::pod();
        launch.dns_ttl = None;
        assert!(startup(rig, Seat(1), launch).await < Duration::from_secs(6));
    });
}

#[test]
fn without_dns_ttl_a_new_node_outwaits_a_stale_answer() {
    let without_ttl = || Launch {
        dns_ttl: None,
        ..Launch::pod()
    };
    with_pods(1, 1, async |rig, _| {
        rig.dns().delist(Seat(1));
        rig.dns().list(Seat(9));
        sleep(Dns::TTL).await;
        let node = rig.start_with(Seat(2), without_ttl()).unwrap();
        sleep(Duration::from_secs(10)).await;
        assert!(!node.is_active());
        rig.dns().list(Seat(1));
        rig.wait_until("ready", PATIENCE, || node.is_active())
            .await
            .unwrap();
        assert_counts(rig, Seat(2), 2).await;
    });
    run(async |rig| {
        rig.dns().list(Seat(9));
        let node = rig.start_with(Seat(1), without_ttl()).unwrap();
        let ready = rig.wait_until("ready", 2 * PATIENCE, || node.is_active());
        assert!((30..40).contains(&ready.await.unwrap().as_secs()));
    });
}

#[test]
fn the_last_node_hands_off_to_a_newcomer() {
    with_pods(1, 1, async |rig, deployment| {
        deployment.stop(Seat(1)).await;
        sleep(Duration::from_secs(2)).await;
        deployment.scale(1).await.unwrap();
        rig.settle(PATIENCE).await.unwrap();
        assert_counts(rig, Seat(2), 2).await;
    });
}

#[test]
fn nodes_that_all_stop_together_keep_deciding_from_their_counters() {
    with_pods(3, 1, async |rig, deployment| {
        let nodes = rig.nodes();
        for (seat, _) in &nodes {
            deployment.stop(*seat).await;
        }
        for (key, (_, node)) in (0..KEYS).zip(nodes.iter().cycle()) {
            let decision = ask(node, &[("user", &key.to_string())], 1).await;
            let used = decision.limits[0].verdict.used;
            assert_eq!((used, decision.is_degraded()), (2, false), "{key}");
            sleep(Duration::from_millis(10)).await;
        }
    });
}

#[test]
fn the_replacement_of_one_pod_of_two_restores_the_majority() {
    with_pods(2, 1, async |rig, deployment| {
        deployment.kill(Seat(1));
        deployment.scale(2).await.unwrap();
        sleep(Duration::from_secs(45)).await;
        assert_counts(rig, Seat(2), 2).await;
        assert_counts(rig, Seat(3), 3).await;
    });
}

#[test]
fn keys_that_lost_both_copies_are_marked_on_every_node() {
    with_pods(3, 1, async |rig, deployment| {
        let is_lost = |key: usize| {
            let slot = rig.counter("user", &key.to_string()).unwrap().0.slot();
            ![rig.owner(Seat(1), slot), rig.standby(Seat(1), slot)].contains(&Some(Seat(1)))
        };
        let lost: Vec<_> = (0..KEYS).map(is_lost).collect();
        assert!(lost.contains(&true));
        [2, 3].into_iter().for_each(|it| deployment.kill(Seat(it)));
        deployment.scale(3).await.unwrap();
        sleep(Duration::from_secs(45)).await;
        deployment.roll_by_quarters().await.unwrap();
        for seat in deployment.pods() {
            let decisions = check_all(rig, seat).await;
            let marked: Vec<_> = decisions.iter().map(Decision::is_degraded).collect();
            assert_eq!(marked, lost, "at {seat}");
            assert!(warnings(rig, seat).contains("lost every copy"));
        }
    });
}

#[test]
fn a_failed_lookup_removes_no_voter() {
    with_pods(2, 1, async |rig, deployment| {
        rig.dns().set_down(true);
        deployment.kill(Seat(1));
        sleep(Duration::from_secs(120)).await;
        assert_eq!(minority(rig), [2]);
        rig.dns().set_down(false);
        sleep(Duration::from_secs(15)).await;
        assert_eq!(minority(rig), [0; 0]);
    });
}

/// Starts five nodes behind a name that returns three of them, and cuts `side` off until after its voters expire.
fn assert_partial_answers_remove_no_voter(dns_ttl: Option<Duration>, side: &[u8]) {
    run(async |rig| {
        let seats = [1, 2, 3, 4, 5];
        let mut launch = Launch::pod();
        launch.dns_ttl = dns_ttl;
        rig.dns().cap_answers(3, 49);
        seats.iter().for_each(|seat| rig.dns().list(Seat(*seat)));
        for seat in seats {
            rig.start_with(Seat(seat), launch.clone()).unwrap();
        }
        rig.settle(2 * PATIENCE).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        let others: Vec<_> = seats.into_iter().filter(|it| !side.contains(it)).collect();
        separate(rig, side, &others);
        sleep(Duration::from_secs(10)).await;
        for second in 10..400 {
            assert_eq!(minority(rig), side, "after {second} s");
            sleep(Duration::from_secs(1)).await;
        }
    });
}

#[test]
fn a_partial_dns_answer_removes_no_voter() {
    assert_partial_answers_remove_no_voter(None, &[1]);
}

#[test]
fn a_partial_dns_answer_removes_no_voter_although_dns_ttl_is_set() {
    assert_partial_answers_remove_no_voter(Some(Dns::TTL), &[1]);
}

#[test]
fn a_partial_dns_answer_does_not_make_the_larger_side_yield() {
    assert_partial_answers_remove_no_voter(Some(Dns::TTL), &[1, 2]);
}

#[test]
fn replacements_restore_the_majority_before_dns_has_listed_a_scale_up() {
    with_pods(1, 1, async |rig, deployment| {
        deployment.scale(3).await.unwrap();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(2)).await;
        [1, 2].into_iter().for_each(|it| deployment.kill(Seat(it)));
        deployment.scale(3).await.unwrap();
        sleep(Duration::from_secs(45)).await;
        assert_eq!(minority(rig), [0; 0]);
    });
}

#[test]
fn a_node_waits_for_a_slow_lookup_and_joins_with_its_answer() {
    for (seconds, dns_ttl) in [(5, None), (15, None), (5, Some(Dns::TTL))] {
        with_pods(1, 1, async |rig, _| {
            rig.dns().set_delay(Duration::from_secs(seconds));
            let mut launch = Launch::pod();
            launch.dns_ttl = dns_ttl;
            let node = rig.start_with(Seat(2), launch).unwrap();
            let ready = rig.wait_until("ready", PATIENCE, || node.is_active());
            assert!(ready.await.unwrap() < Duration::from_secs(seconds + 2));
            assert_counts(rig, Seat(2), 2).await;
        });
    }
}

#[test]
fn a_node_starts_alone_if_its_lookup_never_ends() {
    run(async |rig| {
        rig.dns().set_delay(Duration::from_secs(3_600));
        let mut launch = Launch::pod();
        launch.dns_ttl = None;
        let node = rig.start_with(Seat(1), launch).unwrap();
        let ready = rig.wait_until("ready", Duration::from_secs(40), || node.is_active());
        ready.await.unwrap();
        assert!(warnings(rig, Seat(1)).contains("the lookup timed out"));
    });
}

#[test]
fn a_partition_has_one_majority_although_pods_start_on_its_smaller_side() {
    with_pods(5, 1, async |rig, deployment| {
        separate(rig, &[1, 2, 6, 7, 8], &[3, 4, 5]);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(minority(rig), [1, 2]);
        deployment.scale(8).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(minority(rig), [1, 2, 6, 7, 8]);
        rig.network().heal_all();
        rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_counts(rig, Seat(6), 2).await;
    });
}

#[test]
fn an_operator_can_forget_a_member_that_is_down() {
    crate::fleet::run(4, Timeouts::adaptive(), async |rig| {
        let node = rig.node(Seat(3)).unwrap();
        assert_eq!(node.forget_member(&id(1)), Err(ForgetError::StillMember));
        for seat in [1, 2] {
            rig.crash(Seat(seat));
        }
        sleep(Duration::from_secs(20)).await;
        assert_eq!(minority(rig), [3, 4]);
        assert_eq!(node.status().missing, [id(1), id(2)]);
        assert_eq!(node.forget_member(&id(9)), Err(ForgetError::NotMissing));
        assert_eq!(node.forget_member(&id(2)), Ok(()));
        sleep(Duration::from_secs(2)).await;
        assert_eq!(minority(rig), [0; 0]);
    });
}

#[test]
fn the_loss_of_a_zone_loses_no_count() {
    with_pods(9, 3, async |rig, deployment| {
        [3, 6, 9]
            .into_iter()
            .for_each(|it| deployment.kill(Seat(it)));
        sleep(Duration::from_secs(1)).await;
        assert_counts(rig, Seat(1), 2).await;
        rig.settle(PATIENCE).await.unwrap();
        assert_counts(rig, Seat(2), 3).await;
        assert_eq!(warnings(rig, Seat(1)), "");
    });
}

#[test]
fn a_clone_is_refused_until_the_original_stops() {
    crate::fleet::run(3, Timeouts::adaptive(), async |rig| {
        assert_counts(rig, Seat(1), 1).await;
        let launch = Launch {
            clone_of: Some(Seat(3)),
            ..Launch::with_seeds(&[Seat(1)])
        };
        let clone = rig.start_with(Seat(4), launch).unwrap();
        sleep(Duration::from_secs(15)).await;
        assert!(!clone.is_active() && clone.status().is_refused);
        assert!(warnings(rig, Seat(4)).contains("10.0.0.3:7601"));
        assert!(
            check_all(rig, Seat(4))
                .await
                .iter()
                .all(Decision::is_degraded)
        );
        assert_counts(rig, Seat(3), 2).await;
        rig.leave(Seat(3)).await;
        rig.settle(PATIENCE).await.unwrap();
        assert!(clone.is_active());
    });
}
