//! A key's size does not depend on how often its nodes have restarted.

use std::time::Duration;

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{AlgorithmSpec, LimitSpec, Nanos, StoreStats};
use tollgate_node::Timeouts;
use tollgate_sim::{
    Simulation,
    rig::{Launch, Rig, Seat, Settings, ask::every_algorithm},
};

use crate::asking::{acquire, refund};

const LONG: Nanos = Nanos::from_millis(3_000 * 86_400_000);
const PATIENCE: Duration = Duration::from_secs(60);
/// Long enough for changes to be replicated and saved, and for a sweep of the whole store.
const REST: Duration = Duration::from_secs(12);
/// After this long, a cluster takes a lost node for stopped.
const HOUR: Duration = Duration::from_secs(3_600);
const IN_FLIGHT: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    OneNode,
    SameIds,
    NewIds,
}

struct Scenario {
    way: Way,
    limits: Vec<LimitSpec>,
    keys: usize,
    restarts: u64,
    has_crashes: bool,
}

/// What the cluster holds after a round of charges.
#[derive(Clone, Copy, Debug)]
struct Size {
    cells: u64,
    memory: u64,
    /// After a clean stop; zero without persistence.
    disk: u64,
}

impl Scenario {
    /// Charges every key once before each restart and after the last. Returns the sizes after each round.
    fn run(&self) -> Vec<Size> {
        let finished = Simulation::run_for(1, 100 * HOUR, async |simulation| {
            let settings = Settings {
                limits: self.limits.clone(),
                timeouts: Timeouts::adaptive(),
                spans: None,
            };
            let rig = Rig::new(simulation, settings).unwrap();
            if self.way == Way::OneNode {
                rig.enable_persistence();
            }
            for seat in 1..=if self.way == Way::OneNode { 1 } else { 3 } {
                self.start(&rig, Seat(seat)).await;
            }
            sleep(REST).await;
            let mut sizes = Vec::new();
            for round in 1..=self.restarts + 1 {
                self.charge(&rig, round).await;
                sleep(REST).await;
                let mut size = size(&rig);
                self.restart(&rig, round, &mut size).await;
                sizes.push(size);
            }
            sizes
        });
        finished.unwrap().output
    }

    async fn start(&self, rig: &Rig, seat: Seat) {
        // Three times what the keys take, at 240 bytes for the largest fixed-size counter.
        let has_rings = self.limits.iter().any(has_entries);
        let launch = Launch {
            max_memory_bytes: (!has_rings).then_some(3 * 240 * self.keys as u64),
            ..Launch::default()
        };
        rig.start_with(seat, launch).unwrap();
        rig.settle(PATIENCE).await.unwrap();
    }

    /// Restarts every node. In every fifth round, the first of them crashes if the scenario has crashes.
    async fn restart(&self, rig: &Rig, round: u64, size: &mut Size) {
        let seats = rig.entries();
        for (at, seat) in seats.iter().copied().enumerate() {
            let is_crash = self.has_crashes && round.is_multiple_of(5) && at == 0;
            if is_crash {
                drop(rig.crash(seat));
                sleep(Duration::from_secs(8)).await;
            } else {
                rig.leave(seat).await;
                size.disk = rig.disk(seat).contents().concat().len() as u64;
            }
            let is_new = self.way == Way::NewIds;
            self.start(rig, Seat(seat.0 + if is_new { 3 } else { 0 }))
                .await;
            if is_crash && is_new {
                // The keys are charged while the lost node may be alive, and compacted once it cannot be.
                self.charge_and_refund(rig).await;
                sleep(HOUR + 5 * REST).await;
            } else if is_crash {
                sleep(REST).await;
            }
        }
    }

    /// Charges each key of each limit, which must then have `expected` units.
    async fn charge(&self, rig: &Rig, expected: u64) {
        let (_, entry) = rig.nodes().remove(0);
        for first in (0..self.keys).step_by(IN_FLIGHT) {
            let mut checks = JoinSet::new();
            for key in first..self.keys.min(first + IN_FLIGHT) {
                for name in self.limits.iter().map(|it| it.name.clone()) {
                    let entry = entry.clone();
                    checks.spawn(async move {
                        let decision = acquire(&entry, &[(&name, &key.to_string())]).await;
                        let result = (decision.limits[0].verdict.used, decision.is_degraded());
                        assert_eq!(result, (expected, false), "{name}/{key}");
                    });
                }
            }
            checks.join_all().await;
        }
    }

    /// Gives every key a series of its current owner, without changing its count.
    async fn charge_and_refund(&self, rig: &Rig) {
        let (_, entry) = rig.nodes().remove(0);
        let names = self
            .limits
            .iter()
            .filter(|it| matches!(it.name.as_str(), "sliding" | "fixed" | "log"));
        for (name, key) in
            names.flat_map(|it| (0..self.keys).map(|key| (&it.name, key.to_string())))
        {
            acquire(&entry, &[(name, &key)]).await;
            refund(&entry, &[(name, &key)], 1).await.unwrap();
        }
    }
}

const fn has_entries(limit: &LimitSpec) -> bool {
    matches!(
        limit.algorithm,
        AlgorithmSpec::SlidingLog { .. } | AlgorithmSpec::Concurrency { .. }
    )
}

fn size(rig: &Rig) -> Size {
    let stats: Vec<StoreStats> = rig
        .nodes()
        .iter()
        .map(|(_, it)| it.report().store)
        .collect();
    for stats in &stats {
        assert_eq!(stats.evicted + stats.evicted_at_limit + stats.refused, 0);
    }
    Size {
        cells: stats.iter().map(|it| it.keys + it.foreign + it.voids).sum(),
        memory: stats.iter().map(|it| it.bytes).sum(),
        disk: 0,
    }
}

/// Each key has one cell on its owner and one on its standby, however the nodes stopped.
fn keeps_one_series(way: Way, has_crashes: bool) {
    let scenario = Scenario {
        way,
        limits: every_algorithm(100, LONG),
        keys: 12,
        restarts: 5,
        has_crashes,
    };
    let copies = if way == Way::OneNode { 1 } else { 2 };
    let cells: Vec<_> = scenario.run().iter().map(|size| size.cells).collect();
    assert_eq!(cells, [6 * 12 * copies; 6]);
}

#[test]
fn restarts_and_a_crash_of_one_node_add_no_series() {
    keeps_one_series(Way::OneNode, true);
}

#[test]
fn rolling_restarts_and_a_crash_add_no_series() {
    keeps_one_series(Way::SameIds, true);
}

#[test]
fn rollouts_with_new_ids_add_no_series() {
    keeps_one_series(Way::NewIds, false);
}

#[test]
#[ignore = "long tier"]
fn the_series_of_a_node_that_never_returns_is_compacted_after_an_hour() {
    keeps_one_series(Way::NewIds, true);
}

#[test]
fn a_clean_stop_leaves_each_counter_on_disk_once() {
    let mut limits = every_algorithm(100, LONG);
    limits.retain(|it| !has_entries(it));
    let scenario = Scenario {
        way: Way::OneNode,
        limits,
        keys: 50,
        restarts: 3,
        has_crashes: false,
    };
    let sizes = scenario.run();
    let is_small = |size: &Size| size.disk * 10 <= sizes[0].disk * 13;
    assert!(sizes[0].disk > 0 && sizes.iter().all(is_small), "{sizes:?}");
}

#[test]
#[ignore = "long tier"]
fn sixty_thousand_keys_keep_their_size_through_thirty_restarts() {
    for way in [Way::OneNode, Way::SameIds, Way::NewIds] {
        for (has_crashes, max_tenths) in [(false, 13), (true, 20)] {
            for limit in every_algorithm(100, LONG) {
                let what = format!("{way:?}, {}, crashes: {has_crashes}", limit.name);
                let grows = has_entries(&limit);
                let scenario = Scenario {
                    way,
                    limits: vec![limit],
                    keys: 60_000,
                    restarts: 30,
                    has_crashes,
                };
                let sizes = scenario.run();
                for (round, size) in (1..).zip(&sizes) {
                    let most = |first: u64| first * if grows { round } else { 1 } * max_tenths / 10;
                    assert_eq!(size.cells, sizes[0].cells, "{what}, round {round}");
                    assert!(size.memory <= most(sizes[0].memory), "{what}: {sizes:?}");
                    assert!(size.disk <= most(sizes[0].disk), "{what}: {sizes:?}");
                }
            }
        }
    }
}
