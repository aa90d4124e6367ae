//! The `scheduler` profile: pods with new ids are rolled out, scaled and lost behind lagging DNS.
//!
//! No limit is reached and nothing expires. Every response must count all admissions before it, and
//! none may be degraded. Only a lost pod suspends these rules, until it has been replaced. The first pods
//! also mark their responses until their roll calls end.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::sleep;
use tollgate_limit::{Cost, DecidedBy, Nanos, SLOT_COUNT};
use tollgate_node::{Node, Timeouts};

use super::{SETTLE, count};
use crate::{
    LinkConditions, Report, Simulation,
    rig::{Deployment, Rig, RigError, Settings, ask},
};

const STEPS: usize = 3;
/// The sizes of a deployment. Small ones have the most to lose, and are the cheapest to simulate.
const REPLICAS: [usize; 12] = [1, 1, 2, 2, 2, 3, 3, 3, 4, 4, 5, 8];
const LIMIT: &str = "user";
const KEYS: usize = 48;
const WINDOW: Nanos = Nanos::from_millis(300 * 86_400_000);
/// The time between two checks.
const PACE: Duration = Duration::from_millis(10);
/// A lost pod may take the admissions of this long with it: a second until an update, and its transit.
const REPLICATION_LAG: Duration = Duration::from_millis(1_050);
/// From a ready replacement to the last degraded response.
const RECOVERY: Duration = Duration::from_secs(45);
/// From the readiness of the first pods until all slots have tokens. A rollout that begins first restarts the roll calls.
const FIRST_ROLL_CALLS: Duration = Duration::from_secs(10);

struct Run {
    rig: Rig,
    deployment: Deployment,
    keys: RefCell<Vec<Key>>,
    report: RefCell<Report>,
    is_recovering: Cell<bool>,
    is_loaded: Cell<bool>,
    unmarked_from: Cell<Duration>,
}

#[derive(Clone, Default)]
struct Key {
    /// When each admission that must be counted was answered.
    owed: Vec<Duration>,
    /// The most that may be counted. A check that fails over may be counted twice.
    ceiling: u64,
}

pub(super) async fn scenario(simulation: &Simulation, report: Report) -> Result<Report, RigError> {
    let [mut steps, mut load] =
        [0, 1].map(|part| StdRng::seed_from_u64(simulation.seed_of_part(part)));
    let mut timeouts = Timeouts::adaptive();
    let is_distant = steps.random_ratio(1, 5);
    if is_distant {
        timeouts.check_deadline = Duration::from_millis(250);
        simulation.network().set_conditions(LinkConditions {
            delay: Duration::from_millis(14),
            ..LinkConditions::default()
        });
    }
    let settings = Settings {
        limits: vec![ask::limit(LIMIT, 1_000_000, ask::window(WINDOW))],
        timeouts,
        spans: None,
    };
    let rig = Rig::new(simulation, settings)?;
    let run = Run {
        deployment: Deployment::new(&rig, steps.random_range(1..=3)),
        rig,
        keys: vec![Key::default(); KEYS].into(),
        report: report.into(),
        is_recovering: Cell::default(),
        is_loaded: Cell::new(true),
        unmarked_from: Cell::new(Duration::MAX),
    };
    if is_distant {
        run.note("30 ms round trip");
    }
    let schedule = async {
        let result = run.schedule(&mut steps).await;
        run.is_loaded.set(false);
        result
    };
    tokio::join!(schedule, run.load(&mut load)).0?;
    run.verify().await;
    Ok(run.report.into_inner())
}

fn size(random: &mut StdRng) -> usize {
    REPLICAS[random.random_range(0..REPLICAS.len())]
}

impl Run {
    async fn schedule(&self, random: &mut StdRng) -> Result<(), RigError> {
        let deployment = &self.deployment;
        deployment.scale(size(random)).await?;
        self.unmarked_from
            .set(self.rig.network().now() + FIRST_ROLL_CALLS);
        for _ in 0..STEPS {
            let longest_pause = [1, 1_000, 8_000][random.random_range(0..3)];
            sleep(Duration::from_millis(random.random_range(0..longest_pause))).await;
            let replicas = deployment.pods().len();
            match random.random_range(0..8) {
                0 => {
                    self.note("blue/green");
                    deployment.roll(replicas, 0).await?;
                }
                1 if replicas > 1 => {
                    self.note("rollout without surge");
                    deployment.roll(0, 1).await?;
                }
                2 | 3 => {
                    self.note("scaling");
                    let replicas = size(random);
                    deployment.scale(replicas).await?;
                }
                4 if replicas > 1 => self.lose_pod(random).await?,
                _ => {
                    self.note("rollout");
                    deployment.roll_by_quarters().await?;
                }
            }
        }
        let settled = self.rig.settle(SETTLE).await?;
        self.report.borrow_mut().settled = Some(settled);
        Ok(())
    }

    async fn lose_pod(&self, random: &mut StdRng) -> Result<(), RigError> {
        self.note("lost pod");
        // A second fault during a change is the subject of other profiles.
        self.rig.settle(SETTLE).await?;
        sleep(Duration::from_secs(2)).await;
        let pods = self.deployment.pods();
        self.deployment
            .kill(pods[random.random_range(0..pods.len())]);
        self.is_recovering.set(true);
        let replicated_until = self.rig.network().now().saturating_sub(REPLICATION_LAG);
        for key in &mut *self.keys.borrow_mut() {
            key.owed.retain(|answered| *answered < replicated_until);
        }
        sleep(Duration::from_millis(random.random_range(0..3_000))).await;
        self.deployment.scale(pods.len()).await?;
        sleep(RECOVERY).await;
        self.is_recovering.set(false);
        Ok(())
    }

    async fn load(&self, random: &mut StdRng) {
        while self.is_loaded.get() {
            sleep(PACE).await;
            // Pods that become active together can lose a grant, and then need one more roll call.
            let soon = self.rig.network().now() + Duration::from_secs(1);
            if soon < self.unmarked_from.get() && self.token_count() == SLOT_COUNT {
                self.unmarked_from.set(soon);
            }
            let entry = self.rig.entries().choose(random).copied();
            if let Some(node) = entry.and_then(|seat| self.rig.node(seat)) {
                self.check(&node, random.random_range(0..KEYS)).await;
            }
        }
    }

    fn token_count(&self) -> usize {
        let nodes = self.rig.nodes();
        nodes.iter().map(|(_, node)| node.slot_tokens().len()).sum()
    }

    async fn check(&self, node: &Arc<Node>, index: usize) {
        let Ok(decision) = ask::ask(node, &[(LIMIT, &index.to_string())], Cost::ONE).await else {
            return self.complain(index, "invalid check");
        };
        let (key, limit) = (&mut self.keys.borrow_mut()[index], &decision.limits[0]);
        let (used, owed) = (limit.verdict.used, count(key.owed.len()));
        let (entry, decider) = (&node.config().node, limit.decider.reported());
        if decision.is_degraded() {
            self.report.borrow_mut().degraded += 1;
            if !self.is_recovering.get() && self.rig.network().now() >= self.unmarked_from.get() {
                self.complain(index, &format!("degraded at {entry}, by {decider:?}"));
            }
        } else if used <= owed {
            self.complain(
                index,
                &format!("{used} used after {owed} admissions at {entry}, by {decider:?}"),
            );
        }
        self.report.borrow_mut().checks += 1;
        key.ceiling += 1 + u64::from(decider != DecidedBy::Owner);
        if !self.is_recovering.get() {
            key.owed.push(self.rig.network().now());
        }
    }

    async fn verify(&self) {
        let keys = self.keys.take();
        for (index, (key, reader)) in keys
            .iter()
            .zip(self.rig.entries().iter().cycle())
            .enumerate()
        {
            let read = self.rig.read(*reader, LIMIT, &index.to_string()).await;
            let (used, bounds) = (read.map(|it| it.used), count(key.owed.len())..=key.ceiling);
            if !used.as_ref().is_ok_and(|used| bounds.contains(used)) {
                self.complain(index, &format!("{used:?} used, expected {bounds:?}"));
            }
        }
    }

    fn note(&self, step: &'static str) {
        *self.report.borrow_mut().faults.entry(step).or_default() += 1;
    }

    fn complain(&self, index: usize, problem: &str) {
        let at = self.rig.network().now();
        let trouble = &mut self.report.borrow_mut().trouble;
        trouble.push(format!("{LIMIT}/{index} at {at:?}: {problem}"));
    }
}
