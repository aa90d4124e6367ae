//! P1 over slow links: an unset deadline follows the round trip, up to 400 ms.

use std::{sync::Arc, time::Duration};

use tokio::{task::JoinSet, time::sleep};
use tollgate_cluster::snapshot::TimeoutAdvice;
use tollgate_limit::{CallerTimeout, DecidedBy, Decision};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{LinkConditions, Simulation, rig::Seat};

use crate::cluster::{Cluster, LIMIT_UNITS, check, check_with, wait_until};

const USUAL_DEADLINE: Duration = Duration::from_millis(50);
const MAX_DEADLINE: Duration = Duration::from_millis(400);
/// The timeout of a client that cannot wait for an extended deadline.
const SHORT_TIMEOUT: Duration = Duration::from_millis(100);
const KEYS: u64 = 6;

/// What a load of twice the limit on each key got.
struct Tally {
    admitted: u64,
    /// The admissions that were not marked `degraded`.
    unmarked: u64,
    /// The decisions that were marked, or not the owner's.
    inexact: usize,
    slowest: Duration,
}

impl Tally {
    async fn of_load(cluster: &Cluster, timeout: CallerTimeout) -> Self {
        let mut checks = JoinSet::new();
        for node in cluster
            .nodes
            .iter()
            .cycle()
            .take(2 * usize::try_from(LIMIT_UNITS).unwrap())
        {
            for number in 0..KEYS {
                let node = Arc::clone(node);
                checks
                    .spawn(async move { timed_check(&node, &format!("k{number}"), timeout).await });
            }
            sleep(Duration::from_millis(5)).await;
        }
        let results = checks.join_all().await;
        let decisions = || results.iter().map(|(decision, _)| decision);
        let admitted = || decisions().filter(|decision| decision.is_allowed());
        let has_failed_over = |decision: &Decision| {
            !matches!(
                decision.limits[0].decider.reported(),
                DecidedBy::Owner | DecidedBy::Cached
            )
        };
        Self {
            admitted: admitted().count() as u64,
            unmarked: admitted()
                .filter(|decision| !decision.is_degraded())
                .count() as u64,
            inexact: decisions()
                .filter(|decision| decision.is_degraded() || has_failed_over(decision))
                .count(),
            slowest: results.iter().map(|(_, took)| *took).max().unwrap(),
        }
    }
}

async fn timed_check(node: &Arc<Node>, key: &str, timeout: CallerTimeout) -> (Decision, Duration) {
    let start = node.now();
    let decision = check_with(node, key, timeout).await;
    (decision, node.now().saturating_sub(start).into())
}

/// Checks keys of every owner at once.
async fn check_many_keys(node: &Arc<Node>) -> Vec<Decision> {
    let checks = (0..50).map(|number| {
        let node = Arc::clone(node);
        async move { check(&node, &format!("k{number}")).await }
    });
    JoinSet::from_iter(checks).join_all().await
}

fn set_round_trip(simulation: &Simulation, millis: u64) {
    simulation.network().set_conditions(LinkConditions {
        delay: Duration::from_millis(millis / 2),
        ..LinkConditions::default()
    });
}

/// Runs a test on three nodes with default settings, whose links have this round trip from the start.
fn run(round_trip_ms: u64, test: impl AsyncFnOnce(&Simulation, Cluster)) {
    let run = Simulation::run(149, async |simulation| {
        set_round_trip(simulation, round_trip_ms);
        let cluster = Cluster::start(simulation, 3, Timeouts::adaptive()).await;
        test(simulation, cluster).await;
    });
    run.unwrap();
}

fn advice(cluster: &Cluster) -> Vec<TimeoutAdvice> {
    let members = cluster.nodes.iter().flat_map(|node| node.status().members);
    members
        .filter_map(|member| member.link.short_timeout)
        .collect()
}

#[test]
fn round_trips_of_50_and_80_ms_admit_exactly_the_limit_unmarked() {
    for round_trip in [50, 80] {
        for timeout in [CallerTimeout::Patient, CallerTimeout::Short] {
            run(round_trip, async |_, cluster| {
                let tally = Tally::of_load(&cluster, timeout).await;
                assert_eq!(
                    (tally.admitted, tally.inexact),
                    (KEYS * LIMIT_UNITS, 0),
                    "{round_trip} ms, {timeout:?}"
                );
                assert_eq!(advice(&cluster), []);
            });
        }
    }
}

#[test]
fn from_300_ms_any_excess_is_marked_and_the_setting_is_named() {
    for round_trip in [300, 450] {
        run(round_trip, async |_, cluster| {
            let tally = Tally::of_load(&cluster, CallerTimeout::Patient).await;
            assert!(tally.admitted >= KEYS * LIMIT_UNITS, "{round_trip} ms");
            assert!(tally.unmarked <= KEYS * LIMIT_UNITS, "{round_trip} ms");
            assert!(tally.slowest <= MAX_DEADLINE, "{:?}", tally.slowest);
            let named = advice(&cluster)
                .into_iter()
                .map(|advice| (advice.setting, advice.current));
            assert_eq!(
                Vec::from_iter(named),
                [("check_deadline_ms", MAX_DEADLINE); 6]
            );
        });
    }
}

#[test]
fn a_new_member_is_exact_from_its_first_check() {
    run(80, async |_, cluster| {
        let newcomer = cluster.rig.start(Seat(4)).unwrap();
        newcomer.owners_reached().await;
        for decision in check_many_keys(&newcomer).await {
            assert_eq!(decision.limits[0].decider.reported(), DecidedBy::Owner);
            assert!(!decision.is_degraded(), "{decision:?}");
        }
    });
}

#[test]
fn an_explicit_deadline_stays_as_set_and_is_named() {
    let run = Simulation::run(149, async |simulation| {
        set_round_trip(simulation, 80);
        let cluster = Cluster::start_with_explicit_deadline(simulation, Timeouts::adaptive()).await;
        let tally = Tally::of_load(&cluster, CallerTimeout::Patient).await;
        assert!(tally.slowest <= USUAL_DEADLINE, "{:?}", tally.slowest);
        assert_eq!(advice(&cluster)[0].current, USUAL_DEADLINE);
    });
    run.unwrap();
}

#[test]
fn a_caller_with_a_short_timeout_gets_its_response_in_time() {
    run(150, async |_, cluster| {
        let tally = Tally::of_load(&cluster, CallerTimeout::Short).await;
        assert!(tally.slowest < SHORT_TIMEOUT, "{:?}", tally.slowest);
    });
}

#[test]
fn a_distant_standby_decides_for_a_dead_owner() {
    run(80, async |_, cluster| {
        cluster.rig.crash(Seat(2));
        for decision in check_many_keys(&cluster.nodes[0]).await {
            assert_ne!(decision.limits[0].decider.reported(), DecidedBy::Fallback);
        }
    });
}

#[test]
fn failover_is_quick_again_once_the_links_are_fast() {
    run(80, async |simulation, cluster| {
        let (entry, key) = (&cluster.nodes[0], cluster.key_of(1).await);
        set_round_trip(simulation, 2);
        wait_until("short round trips", || {
            entry.status().links().all(|(_, link)| {
                link.round_trip
                    .is_some_and(|round_trip| round_trip.as_millis() < 5)
            })
        })
        .await;
        // The deadline falls when the node next examines its links.
        sleep(Duration::from_secs(1)).await;
        cluster.rig.crash(Seat(2));
        cluster.rig.crash(Seat(3));
        let (_, took) = timed_check(entry, &key, CallerTimeout::Patient).await;
        assert!(took <= USUAL_DEADLINE, "{took:?}");
    });
}
