//! A key's size does not depend on how often its nodes have restarted.

use std::{
    env,
    io::{self, Write as _},
    time::Duration,
};

use tokio::{task::JoinSet, time::sleep};
use tollgate_limit::{AlgorithmSpec, LimitSpec, Nanos};
use tollgate_node::Timeouts;
use tollgate_sim::{
    Simulation,
    rig::{
        Launch, Rig, Seat, Settings,
        ask::{every_algorithm, every_saved_algorithm},
    },
};
use tollgate_store::StoreStats;

use crate::asking::{acquire, refund};

const LONG: Nanos = Nanos::from_millis(3_000 * 86_400_000);
const PATIENCE: Duration = Duration::from_secs(60);
/// Long enough for changes to be replicated and saved, and for a sweep of the whole store.
const REST: Duration = Duration::from_secs(12);
/// After this long, a cluster presumes that a lost node has stopped.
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
            let rig = self.boot(simulation).await;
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

    async fn boot(&self, simulation: &Simulation) -> Rig {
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
        rig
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
                sleep(REST).await;
                size.memory = size.memory.max(self::size(rig).memory);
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
        .map(|(_, it)| it.snapshot().store)
        .collect();
    for stats in &stats {
        assert_eq!(stats.evicted + stats.evicted_at_limit + stats.refused, 0);
    }
    Size {
        cells: stats
            .iter()
            .map(|it| it.keys + it.remote + it.tombstones)
            .sum(),
        memory: stats.iter().map(|it| it.bytes).sum(),
        disk: 0,
    }
}

impl Way {
    /// The limits whose counters outlast these restarts.
    fn kept_limits(self) -> Vec<LimitSpec> {
        match self {
            Self::OneNode => every_saved_algorithm(100, LONG),
            Self::SameIds | Self::NewIds => every_algorithm(100, LONG),
        }
    }
}

/// Each key has one cell on its owner and one on its standby, however the nodes stopped.
fn keeps_one_series(way: Way, has_crashes: bool) {
    let limits = way.kept_limits();
    let keys = limits.len() as u64 * 12;
    let scenario = Scenario {
        way,
        limits,
        keys: 12,
        restarts: 5,
        has_crashes,
    };
    let copies = if way == Way::OneNode { 1 } else { 2 };
    let cells: Vec<_> = scenario.run().iter().map(|size| size.cells).collect();
    assert_eq!(cells, [keys * copies; 6]);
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

/// Both sides charge every key before and after the hour at which the majority presumes that the third node
/// has stopped.
#[test]
#[ignore = "long tier"]
fn a_partition_of_over_an_hour_keeps_the_counts_of_both_sides_and_is_reported() {
    let scenario = Scenario {
        way: Way::SameIds,
        limits: every_algorithm(100, LONG),
        keys: 12,
        restarts: 0,
        has_crashes: false,
    };
    let finished = Simulation::run_for(1, 2 * HOUR, async |simulation| {
        let rig = scenario.boot(simulation).await;
        scenario.charge(&rig, 1).await;
        sleep(REST).await;
        for seat in [Seat(1), Seat(2)] {
            rig.network().block_both(seat.address(), Seat(3).address());
        }
        for pause in [3 * REST, HOUR + 10 * REST] {
            sleep(pause).await;
            for seat in [Seat(1), Seat(3)] {
                let entry = rig.node(seat).unwrap();
                for key in 0..scenario.keys {
                    for limit in &scenario.limits {
                        acquire(&entry, &[(&limit.name, &key.to_string())]).await;
                    }
                }
            }
        }
        rig.network().heal_all();
        rig.settle(5 * PATIENCE).await.unwrap();
        sleep(10 * REST).await;
        scenario.charge(&rig, 6).await;
        sleep(REST).await;
        assert_eq!(size(&rig).cells, 6 * 12 * 2);
        rig.node(Seat(1)).unwrap().status().problems
    });
    let warnings = finished.unwrap().output.join("\n");
    let expected = "1 members came back after they were taken for stopped, and 0 counters";
    assert!(warnings.contains(expected), "{warnings}");
}

/// Charges 60,000 keys of each algorithm between 30 restarts, and prints the largest sizes in percent of the first.
/// `TOLLGATE_RESTART_KEYS` sets another number of keys, and `TOLLGATE_RESTART_LIMIT` selects one limit.
#[expect(clippy::disallowed_methods, reason = "settings of the test run")]
fn keys_keep_their_size(way: Way, has_crashes: bool) {
    let keys = env::var("TOLLGATE_RESTART_KEYS").map_or(60_000, |it| it.parse().unwrap());
    let mut limits = way.kept_limits();
    if let Ok(name) = env::var("TOLLGATE_RESTART_LIMIT") {
        let known = every_algorithm(1, LONG);
        assert!(
            known.iter().any(|it| it.name == name),
            "no limit has that name"
        );
        limits.retain(|it| it.name == name);
    }
    for limit in limits {
        let what = format!("{way:?}, {}, crashes: {has_crashes}", limit.name);
        let grows = has_entries(&limit);
        let scenario = Scenario {
            way,
            limits: vec![limit],
            keys,
            restarts: 30,
            has_crashes,
        };
        let sizes = scenario.run();
        let peak = |of: fn(&Size) -> u64| {
            let first = |round: u64| (of(&sizes[0]) * if grows { round } else { 1 }).max(1);
            let percents = (1..).zip(&sizes);
            let percents = percents.map(|(round, it)| (of(it) * 100).div_ceil(first(round)));
            percents.max().unwrap()
        };
        let (memory, disk) = (peak(|it| it.memory), peak(|it| it.disk));
        let first = sizes[0].memory;
        let mut output = io::stdout();
        writeln!(output, "{what}: memory {memory}% of {first}, disk {disk}%").unwrap();
        let most = if has_crashes { 200 } else { 130 };
        assert!(memory.max(disk) <= most, "{what}: {sizes:?}");
        let has_same_cells = sizes.iter().all(|it| it.cells == sizes[0].cells);
        assert!(has_same_cells, "{what}: {sizes:?}");
    }
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_restarts_of_one_node() {
    keys_keep_their_size(Way::OneNode, false);
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_restarts_of_one_node_and_crashes() {
    keys_keep_their_size(Way::OneNode, true);
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_rolling_restarts() {
    keys_keep_their_size(Way::SameIds, false);
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_rolling_restarts_and_crashes() {
    keys_keep_their_size(Way::SameIds, true);
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_rollouts_with_new_ids() {
    keys_keep_their_size(Way::NewIds, false);
}

#[test]
#[ignore = "long tier"]
fn keys_keep_their_size_through_thirty_rollouts_with_new_ids_and_crashes() {
    keys_keep_their_size(Way::NewIds, true);
}
