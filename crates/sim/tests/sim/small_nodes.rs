//! P7 on nodes with little memory: neither new keys nor settlements reset a quota, and no receipt works twice.

use std::{assert_matches, ops::Range, sync::Arc, time::Duration};

use tokio::{
    task::JoinSet,
    time::{interval, sleep},
};
use tollgate_limit::{ActionError, AlgorithmSpec, Nanos, Receipt};
use tollgate_node::{Node, Timeouts};
use tollgate_sim::{
    Simulation,
    rig::{Launch, Rig, Seat, Settings},
};
use tollgate_wire::peer::health::WarningKind;

use crate::asking::{HOUR, act, ask, limit, receipt, settling, window};

const QUOTAS: u64 = 200;
const PATIENCE: Duration = Duration::from_secs(60);
const CALLS_AT_ONCE: usize = 200;

struct SmallCluster {
    rig: Rig,
    seats: Vec<Seat>,
    launch: Launch,
    /// Each quota has been settled this often, at 2 units.
    rounds: u64,
    /// One used receipt of each round.
    used: Vec<Receipt>,
}

impl SmallCluster {
    async fn start(simulation: &Simulation, nodes: u8, memory_mb: u64, has_disks: bool) -> Self {
        let month = AlgorithmSpec::FixedWindow {
            window: Nanos::from_millis(30 * 86_400_000),
        };
        let large = AlgorithmSpec::SlidingWindow {
            window: HOUR,
            slices: 60,
        };
        let settings = Settings {
            limits: vec![
                limit("quota", 1_000_000, month),
                limit("address", 20, window(Nanos::from_millis(600_000))),
                limit("login", 3, window(HOUR)),
                limit("large", 3, large),
            ],
            timeouts: Timeouts::adaptive(),
            spans: None,
        };
        let rig = Rig::new(simulation, settings).unwrap();
        if has_disks {
            rig.enable_persistence();
        }
        let mut cluster = Self {
            rig,
            seats: (1..=nodes).map(Seat).collect(),
            launch: Launch {
                max_memory_bytes: Some(memory_mb << 20),
                ..Launch::default()
            },
            rounds: 0,
            used: Vec::new(),
        };
        cluster.start_seats(&cluster.seats).await;
        cluster.settle_every_quota().await;
        cluster
    }

    async fn start_seats(&self, seats: &[Seat]) {
        for seat in seats {
            self.rig.start_with(*seat, self.launch.clone()).unwrap();
        }
        let is_restored = || self.rig.nodes().iter().all(|(_, node)| node.is_restored());
        self.rig
            .wait_until("the restore", PATIENCE, is_restored)
            .await
            .unwrap();
        self.rig.settle(PATIENCE).await.unwrap();
        sleep(Duration::from_secs(5)).await;
    }

    fn entries(&self) -> impl Iterator<Item = Arc<Node>> + use<> {
        self.rig.nodes().into_iter().map(|(_, node)| node).cycle()
    }

    async fn settle_every_quota(&mut self) {
        let calls = (0..QUOTAS).zip(self.entries()).map(async |(quota, node)| {
            let reserved = receipt(
                &node,
                &ask(&node, &[("quota", &quota.to_string())], 5).await,
            );
            act(&node, &reserved, settling(2)).await.unwrap();
            reserved
        });
        self.used
            .extend(JoinSet::from_iter(calls).join_all().await.pop());
        self.rounds += 1;
    }

    async fn flood(&self, limit: &'static str, keys: Range<u64>) {
        for first in keys.step_by(CALLS_AT_ONCE) {
            let calls = (first..).take(CALLS_AT_ONCE).zip(self.entries());
            let calls = calls.map(|(key, node)| async move {
                assert!(
                    ask(&node, &[(limit, &key.to_string())], 1)
                        .await
                        .is_allowed()
                );
            });
            JoinSet::from_iter(calls).join_all().await;
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn assert_exact(&self, when: &str) {
        for (used, node) in self.used.iter().zip(self.entries()) {
            let again = act(&node, used, settling(100)).await;
            assert_matches!(
                again,
                Err(ActionError::Used | ActionError::Unknown),
                "{when}: {again:?}"
            );
        }
        let reader = self.rig.entries()[0];
        for quota in 0..QUOTAS {
            let verdict = self.rig.read(reader, "quota", &quota.to_string()).await;
            assert_eq!(verdict.unwrap().used, 2 * self.rounds, "{when}: {quota}");
        }
        for (_, node) in self.rig.nodes() {
            for ((_, limit), memory) in node.limit_memory() {
                assert_ne!(limit, "unknown", "{when}");
                assert!(limit != "quota" || memory.evicted == 0, "{when}");
            }
        }
    }

    async fn assert_exact_through_restarts(&self) {
        self.assert_exact("after the load").await;
        for seat in &self.seats {
            self.rig.leave(*seat).await;
            self.start_seats(&[*seat]).await;
        }
        self.assert_exact("after a rolling restart").await;
        self.rig.crash(Seat(1));
        if self.seats.len() > 1 {
            sleep(Duration::from_secs(15)).await;
            self.assert_exact("after a kill").await;
        }
        self.start_seats(&[Seat(1)]).await;
        self.assert_exact("after a kill and a restart").await;
        self.rig.leave_all().await;
        self.start_seats(&self.seats).await;
        self.assert_exact("after a full restart").await;
    }
}

/// Floods `limits` with `keys` each, and makes `settlements` at 2,000 a second.
fn load_and_restart(nodes: u8, limits: &'static [&'static str], keys: u64, settlements: u64) {
    Simulation::run(1, async move |simulation| {
        let mut cluster = SmallCluster::start(simulation, nodes, 16, true).await;
        for limit in limits {
            cluster.flood(limit, 0..keys).await;
        }
        for _ in 0..settlements / QUOTAS {
            cluster.settle_every_quota().await;
            sleep(Duration::from_millis(100)).await;
        }
        sleep(Duration::from_secs(30)).await;
        for (_, node) in cluster.rig.nodes() {
            let findings = node.findings().into_iter();
            let evictions = findings.filter(|finding| finding.kind == WarningKind::Evictions);
            let texts: Vec<_> = evictions.map(|finding| finding.text).collect();
            let warnings = texts.join("\n");
            let last = limits.last().unwrap();
            assert!(
                warnings.contains(&format!("counters of default/{}", limits[0])),
                "{warnings}"
            );
            assert!(
                warnings.contains(&format!("while default/{last} grew")),
                "{warnings}"
            );
        }
        cluster.assert_exact_through_restarts().await;
    })
    .unwrap();
}

#[test]
fn quotas_and_used_receipts_survive_a_flood_and_restarts() {
    load_and_restart(2, &["large"], 30_000, 4_000);
}

#[test]
#[ignore = "long tier"]
fn quotas_survive_300_000_addresses_logins_and_settlements() {
    for nodes in [1, 3] {
        load_and_restart(nodes, &["address", "login"], 300_000, 300_000);
    }
}

#[test]
#[ignore = "long tier"]
fn past_the_budget_the_oldest_receipts_are_rejected_with_a_warning() {
    Simulation::run(2, async |simulation| {
        let mut cluster = SmallCluster::start(simulation, 2, 16, true).await;
        for _ in 0..2_000 {
            cluster.settle_every_quota().await;
            sleep(Duration::from_millis(100)).await;
        }
        let node = cluster.entries().next().unwrap();
        for _ in 0..2 {
            assert_eq!(
                act(&node, &cluster.used[0], settling(9)).await,
                Err(ActionError::Unknown)
            );
            sleep(Duration::from_secs(1)).await;
        }
        let warnings = node.status().problems.join("\n");
        assert!(
            warnings.contains("memory for used decision IDs is full"),
            "{warnings}"
        );
        drop(node);
        cluster.assert_exact_through_restarts().await;
    })
    .unwrap();
}

/// `SETTLEMENT_HOURS` shortens the day, to no less than four hours: memory is level from the third.
#[test]
#[ignore = "long tier"]
#[expect(clippy::print_stdout, reason = "the long tier shows its figures")]
#[expect(clippy::disallowed_methods, reason = "a setting of the test run")]
fn a_day_of_settlements_and_hourly_floods_is_exact_in_level_memory() {
    let hours = std::env::var("SETTLEMENT_HOURS").map_or(24, |hours| hours.parse().unwrap());
    assert!((4..=24).contains(&hours), "SETTLEMENT_HOURS is {hours}");
    Simulation::run_for(3, Duration::from_secs(25 * 3600), async |simulation| {
        let mut cluster = SmallCluster::start(simulation, 3, 32, false).await;
        let mut receipt_bytes = Vec::new();
        let mut seconds = interval(Duration::from_secs(1));
        for hour in 0..hours {
            cluster
                .flood("large", hour * 100_000..(hour + 1) * 100_000)
                .await;
            for _ in 0..3600 {
                seconds.tick().await;
                cluster.settle_every_quota().await;
            }
            cluster.assert_exact(&format!("hour {hour}")).await;
            cluster.used.clear();
            let mut bytes = 0;
            for (_, node) in cluster.rig.nodes() {
                let store = node.snapshot().store;
                assert!(
                    store.evicted > 0 && store.bytes <= store.max_bytes,
                    "{store:?}"
                );
                assert_eq!(node.snapshot().receipts.forgotten, 0);
                bytes += node.snapshot().receipts.bytes;
            }
            println!("hour {hour}: {bytes} bytes of used receipts");
            receipt_bytes.push(bytes);
        }
        // Each receipt has two copies for 61 minutes.
        assert!(
            receipt_bytes
                .iter()
                .all(|bytes| *bytes < 8 * 2 * 200 * 3660)
        );
        assert!(*receipt_bytes.last().unwrap() < receipt_bytes[2] / 50 * 51);
    })
    .unwrap();
}
