//! The default window holds its limit and refuses no client that keeps to it, through restarts (P1, P9). A refusal has
//! the longest wait of all its limits, on any node (P5).

#![expect(
    clippy::disallowed_methods,
    reason = "the simulator pauses tokio's clock"
)]

use std::time::Duration;

use futures_util::future::join_all;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tollgate_limit::{AlgorithmSpec, Decision, LimitSpec, Nanos};
use tollgate_node::Timeouts;
use tollgate_sim::{
    Simulation,
    rig::{Rig, Seat, Settings, ask::every_algorithm},
};

use crate::asking::{HOUR, act, ask, limit, receipt, reserve, settling, window};

const WINDOW: Duration = Duration::from_secs(60);
const SEATS: [Seat; 3] = [Seat(1), Seat(2), Seat(3)];
const PATIENCE: Duration = Duration::from_secs(30);

fn run(seed: u64, limits: Vec<LimitSpec>, scenario: impl AsyncFnOnce(&Rig)) {
    let finished = Simulation::run_for(seed, Duration::from_secs(10_000), async |simulation| {
        let settings = Settings {
            limits,
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        rig.enable_persistence();
        rig.start_all(3).unwrap();
        rig.settle(PATIENCE).await.unwrap();
        scenario(&rig).await;
    });
    finished.unwrap();
}

/// Sends `checks` checks of `cost` at once, every `period`.
#[derive(Clone, Copy, Debug)]
struct Client {
    limit: u32,
    period: Duration,
    checks: u32,
    cost: u32,
    keeps_to_limit: bool,
}

impl Client {
    /// A poll, two jobs of the whole limit, a steady 99%, and an abuser.
    fn all_of(limit: u32) -> [Self; 5] {
        let client = |period, checks, cost| Self {
            limit,
            period,
            checks,
            cost,
            keeps_to_limit: true,
        };
        let (job, parts) = (WINDOW * 1_002 / 1_000, limit.min(20));
        let abuser = Self {
            keeps_to_limit: false,
            ..client(WINDOW / 3 / limit.min(50), 1, limit.div_ceil(50))
        };
        [
            client(job, 1, 1),
            client(job, 1, limit),
            client(job, parts, limit / parts),
            client(WINDOW * 100 / 99 / limit, 1, 1),
            abuser,
        ]
    }

    /// Skips its turn while no node is ready. Returns when it got degraded admissions, which the limit does not bound.
    async fn run(self, rig: Rig, key: String, start: Instant, end: Instant) -> Vec<Instant> {
        let name = format!("per-{}", self.limit);
        let (mut admitted, mut degraded) = (Vec::new(), Vec::new());
        let turns = (0..).map(|turn| (turn, start + self.period * turn));
        for (turn, due) in turns.take_while(|(_, due)| *due < end) {
            sleep_until(due).await;
            let entries = rig.entries();
            if entries.is_empty() || due.elapsed() > Duration::from_millis(5) {
                continue;
            }
            let node = rig.node(entries[turn as usize % entries.len()]).unwrap();
            let values = [(name.as_str(), key.as_str())];
            let checks = (0..self.checks).map(|_| ask(&node, &values, self.cost.into()));
            for decision in join_all(checks).await {
                assert!(
                    decision.is_allowed() || !self.keeps_to_limit,
                    "{self:?} at {:?}: {:?}",
                    start.elapsed(),
                    decision.limits[0].verdict
                );
                if decision.is_allowed() && decision.is_degraded() {
                    degraded.push(due);
                } else if decision.is_allowed() {
                    admitted.push((due, Instant::now()));
                }
            }
        }
        let in_window_from = |first: usize| {
            let later = admitted[first..].iter();
            let inside = later.filter(|it| it.1 < admitted[first].0 + WINDOW);
            inside.map(|_| self.cost).sum::<u32>()
        };
        let most = (0..admitted.len()).map(in_window_from).max().unwrap();
        assert!(most <= self.limit, "{most} in a window: {self:?}");
        assert!(
            self.keeps_to_limit || most == self.limit,
            "{most}: {self:?}"
        );
        degraded
    }
}

/// Runs all clients at phases that depend on the seed, while `restart` runs in the second of four windows.
/// Admissions may be degraded only for `restore` from the first such one.
fn through(seed: u32, restore: Duration, restart: impl AsyncFnOnce(&Rig)) {
    const LIMITS: [u32; 4] = [1, 5, 100, 1_000];
    let limits =
        LIMITS.map(|units| limit(&format!("per-{units}"), units.into(), window(WINDOW.into())));
    run(seed.into(), limits.into(), async |rig| {
        let (start, mut clients) = (Instant::now(), JoinSet::new());
        for (number, client) in (0_u32..).zip(LIMITS.into_iter().flat_map(Client::all_of)) {
            for key in 0..if client.period < WINDOW / 200 { 1 } else { 3 } {
                let phase =
                    Duration::from_millis(((seed + number * 3 + key) * 7_919 % 20_000).into());
                let key = format!("{number}-{key}");
                clients.spawn(client.run(rig.clone(), key, start + phase, start + WINDOW * 4));
            }
        }
        sleep(WINDOW * 3 / 2 + Duration::from_millis((seed * 1_371).into())).await;
        restart(rig).await;
        let mut degraded = clients.join_all().await.concat();
        degraded.sort();
        assert!(
            degraded.iter().all(|at| *at < degraded[0] + restore),
            "{degraded:?}"
        );
    });
}

#[test]
fn a_rolling_restart_neither_exceeds_a_limit_nor_refuses_within_it() {
    for seed in 1..=2 {
        through(seed, Duration::ZERO, async |rig| {
            for seat in SEATS {
                rig.leave(seat).await;
                rig.start(seat).unwrap();
                rig.settle(PATIENCE).await.unwrap();
            }
        });
    }
}

#[test]
fn a_restart_of_all_nodes_neither_exceeds_a_limit_unmarked_nor_refuses_within_it() {
    for seed in 1..=2 {
        // These clients do not wait for the saved counts, as those of a real node do.
        through(seed, Duration::from_millis(250), async |rig| {
            rig.leave_all().await;
            rig.start_all(3).unwrap();
            rig.settle(PATIENCE).await.unwrap();
        });
    }
}

/// Reserves and settles at random for three windows, and compares the usage with an exact log each second.
async fn settle_beside_a_log(rig: Rig, name: &'static str, seed: u64, too_long: Duration) {
    /// Handoffs date each unit later by their transit time.
    const TRANSIT: Duration = Duration::from_millis(50);
    let mut random = StdRng::seed_from_u64(seed);
    let key = seed.to_string();
    let (mut log, mut open) = (Vec::new(), Vec::new());
    for second in 0..180 {
        sleep(Duration::from_millis(random.random_range(900..1_100))).await;
        let entries = rig.entries();
        let seat = entries[random.random_range(0..entries.len())];
        let node = rig.node(seat).unwrap();
        // A later owner cannot tell apart charges that are closer than the margin of their age.
        if second % 3 == 0 && random.random_bool(0.6) {
            let (estimate, sent) = (random.random_range(1..500), Instant::now());
            let decision = reserve(&node, &[(name, &key)], estimate).await;
            assert!(decision.is_allowed() && !decision.is_degraded());
            let due = second + random.random_range(1..45);
            open.push((due, log.len(), receipt(&node, &decision)));
            log.push((sent, Instant::now(), estimate));
        }
        let ended = Vec::from_iter(open.extract_if(.., |(due, ..)| *due <= second));
        for (_, index, receipt) in ended {
            let units = &mut log[index].2;
            *units = random.random_range(0..=*units);
            act(&node, &receipt, settling(*units)).await.unwrap();
        }
        // A settlement can be pending during a handoff.
        sleep(TRANSIT).await;
        let before = Instant::now();
        let Ok(counter) = rig.read(seat, name, &key).await else {
            continue;
        };
        let after = Instant::now();
        let live = log.iter().filter(|(sent, ..)| *sent + WINDOW > after);
        let least: u64 = live.map(|(.., units)| units).sum();
        let span = WINDOW + too_long + TRANSIT;
        let recent = log
            .iter()
            .filter(|(_, decided, _)| *decided + span > before);
        let most: u64 = recent.map(|(.., units)| units).sum();
        assert!(
            (least..=most).contains(&counter.used),
            "{name}, seed {seed}, second {second}: {} is not in {least}..={most}",
            counter.used
        );
    }
}

#[test]
fn settlements_through_rolling_restarts_keep_no_unit_more_than_a_slice_too_long() {
    let log = AlgorithmSpec::SlidingLog {
        window: WINDOW.into(),
    };
    let limits = vec![
        limit("window", 10_000, window(WINDOW.into())),
        limit("log", 10_000, log),
    ];
    run(164, limits, async |rig| {
        let mut clients = JoinSet::new();
        for seed in 0..12 {
            for (name, too_long) in [("window", WINDOW / 10), ("log", Duration::ZERO)] {
                clients.spawn(settle_beside_a_log(rig.clone(), name, seed, too_long));
            }
        }
        for seat in SEATS.repeat(2) {
            sleep(Duration::from_secs(20)).await;
            rig.leave(seat).await;
            rig.start(seat).unwrap();
            rig.settle(PATIENCE).await.unwrap();
        }
        clients.join_all().await;
    });
}

fn short_and_long() -> Vec<LimitSpec> {
    let short = window(Nanos::from_millis(10_000));
    vec![limit("short", 3, short), limit("long", 3, window(HOUR))]
}

fn wait_of(decision: &Decision) -> Duration {
    assert!(!decision.is_allowed());
    decision
        .headline()
        .unwrap()
        .verdict
        .retry_after
        .unwrap()
        .into()
}

fn forwarded(rig: &Rig) -> u64 {
    let nodes = rig.nodes().into_iter();
    nodes
        .map(|(_, node)| node.snapshot().counters.decided_for_peers.value())
        .sum()
}

#[test]
fn a_refusal_has_the_longest_wait_wherever_its_limits_are() {
    run(1, short_and_long(), async |rig| {
        let mut retries = JoinSet::new();
        for case in 0..9 {
            let short = rig.value_at(SEATS[case / 3], "short", case * 100).unwrap();
            let long = rig.value_at(SEATS[case % 3], "long", case * 100).unwrap();
            let values = [("short", short.as_str()), ("long", long.as_str())];
            let nodes = SEATS.map(|seat| rig.node(seat).unwrap());
            assert!(ask(&nodes[0], &values, 3).await.is_allowed());
            let mut wait = Duration::ZERO;
            for node in &nodes {
                // This node then has the short limit's refusal in its cache, and has never heard of the other.
                assert!(!ask(node, &values[..1], 1).await.is_allowed());
                // Checks at once, and then from what they have left in the cache.
                for at_once in [8, 1] {
                    for refusal in join_all((0..at_once).map(|_| ask(node, &values, 1))).await {
                        wait = wait_of(&refusal);
                        assert!(
                            (3_599..=3_600).contains(&wait.as_secs()),
                            "{case}: {wait:?}"
                        );
                    }
                }
            }
            retries.spawn(async move {
                sleep(wait).await;
                let values = [("short", short.as_str()), ("long", long.as_str())];
                assert!(ask(&nodes[2], &values, 1).await.is_allowed(), "{case}");
            });
        }
        retries.join_all().await;
    });
}

#[test]
fn a_refusal_reports_its_other_limits_without_its_own_cost() {
    let mut limits = every_algorithm(100, HOUR);
    limits.retain(|it| it.name != "permit");
    let names = Vec::from_iter(limits.iter().map(|it| it.name.clone()));
    limits.push(limit("spent", 25, window(HOUR)));
    run(1, limits, async |rig| {
        let node = rig.node(Seat(1)).unwrap();
        let mut from = 0;
        for (name, owner) in names.iter().flat_map(|name| SEATS.map(|it| (name, it))) {
            for used in [0, 50] {
                from += 100;
                let quota = rig.value_at(owner, name, from).unwrap();
                let spent = rig.value_at(Seat(3), "spent", from).unwrap();
                let values = [(name.as_str(), quota.as_str()), ("spent", spent.as_str())];
                // Through its owner, so that the entry node has no refusal in its cache.
                ask(&rig.node(Seat(3)).unwrap(), &values[1..], 25).await;
                ask(&node, &values[..1], used).await;
                let refusal = ask(&node, &values, 25).await;
                let verdict = refusal.limits[0].verdict;
                // A leaky bucket holds one more than its queue.
                let capacity = if name == "leaky" { 101 } else { 100 };
                assert!(!refusal.is_allowed());
                assert_eq!(
                    (verdict.used, verdict.remaining),
                    (used, capacity - used),
                    "{name} at {owner:?}"
                );
                assert_eq!(verdict.reset_after == Nanos::ZERO, used == 0, "{name}");
            }
        }
    });
}

#[test]
fn a_flood_on_a_refused_key_is_not_forwarded_to_its_other_limits() {
    run(1, short_and_long(), async |rig| {
        let node = rig.node(Seat(1)).unwrap();
        let short = rig.value_at(Seat(1), "short", 0).unwrap();
        let others =
            Vec::from_iter((0..50).map(|it| rig.value_at(Seat(2), "long", it * 100).unwrap()));
        assert!(ask(&node, &[("short", &short)], 3).await.is_allowed());
        for (keys, peeks_per_second) in [(1, 1), (others.len(), 4)] {
            let (before, end) = (forwarded(rig), Instant::now() + Duration::from_secs(3));
            for long in others[..keys]
                .iter()
                .cycle()
                .take_while(|_| Instant::now() < end)
            {
                let refusal = ask(&node, &[("short", &short), ("long", long)], 1).await;
                assert!(wait_of(&refusal) <= Duration::from_secs(10));
                sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(forwarded(rig) - before, 3 * peeks_per_second);
            sleep(Duration::from_secs(1)).await;
        }
    });
}
