//! Injects the faults of a plan into a rig, and records them for the history.
//!
//! A step is skipped if it would leave fewer than two nodes or if its node is gone. Each step runs in its own task, so
//! a fault can interrupt a planned change.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    task::JoinSet,
    time::{advance, sleep, timeout},
};
use tollgate_limit::{Nanos, NodeId};

use super::plan::{FAULTS_UNTIL, Plan, ROLLOUTS, SPARE_SEATS, Step, StepKind};
use crate::{
    LinkConditions,
    history::{Fault, MemberChange},
    rig::{Rig, RigError, Seat},
};

/// No step takes the cluster below this size.
const MIN_NODES: usize = 2;
/// How long a rolling restart waits for the cluster to settle before it restarts the next node.
const ROLL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a series of rollouts polls for the end of a restart. Each poll reads every shard of every store.
const ROLLOUT_POLL: Duration = Duration::from_millis(100);
/// The longest one-way delay at which replies still beat the forward timeout. A slower link is recorded as cut.
const SHORT_DELAY: Duration = Duration::from_millis(8);
/// The jitter that reorders datagrams.
const REORDERING: Duration = Duration::from_millis(4);
/// Duplicated datagrams per thousand.
const DUPLICATES_PER_MILLE: u16 = 200;

/// The record of the executed steps.
#[derive(Debug, Default)]
pub(super) struct FaultLog {
    /// The number of steps, by kind.
    pub(super) kinds: BTreeMap<&'static str, u64>,
    pub(super) faults: Vec<Fault>,
    /// When a link was slowed by too little to count as cut.
    pub(super) slowdowns: Vec<RangeInclusive<Nanos>>,
    /// When planned changes began and ended.
    pub(super) changes: Vec<MemberChange>,
    /// Errors of steps that failed.
    pub(super) trouble: Vec<String>,
}

/// Executes the steps of a plan.
#[derive(Clone, Debug)]
pub(super) struct Injector {
    rig: Rig,
    last_seat: u8,
    log: Arc<Mutex<FaultLog>>,
    conditions: Arc<Mutex<LinkConditions>>,
}

impl Injector {
    pub(super) fn new(rig: &Rig, plan: &Plan) -> Self {
        Self {
            rig: rig.clone(),
            // Joining seats come after the first ones.
            last_seat: plan.nodes + SPARE_SEATS,
            log: Arc::default(),
            conditions: Arc::default(),
        }
    }

    /// Executes a plan, and returns when its last fault has ended.
    pub(super) async fn run(&self, plan: &Plan) {
        let mut steps = JoinSet::new();
        // A run without faults lasts just as long.
        steps.spawn(sleep(FAULTS_UNTIL));
        for step in plan.steps.clone() {
            let injector = self.clone();
            steps.spawn(async move { injector.step(step).await });
        }
        let _ended: Vec<()> = steps.join_all().await;
        self.rig.network().heal_all();
        self.rig.network().reset_links();
        self.rig.network().set_conditions(LinkConditions::default());
    }

    /// Takes the record of the steps so far.
    pub(super) fn take_log(&self) -> FaultLog {
        std::mem::take(&mut *self.log.lock())
    }

    async fn step(&self, step: Step) {
        sleep(step.at).await;
        if !self.is_possible(step.kind) {
            return;
        }
        *self.log.lock().kinds.entry(step.kind.name()).or_default() += 1;
        let length = step.until.saturating_sub(step.at);
        match step.kind {
            StepKind::Reorder => {
                let since = self.now();
                let usual = LinkConditions::default().jitter;
                let jitter = |is_on| if is_on { REORDERING } else { usual };
                self.with_conditions(length, |it, is_on| it.jitter = jitter(is_on))
                    .await;
                self.log.lock().slowdowns.push(since..=self.now());
            }
            StepKind::Duplicate => {
                let copies = |is_on| if is_on { DUPLICATES_PER_MILLE } else { 0 };
                self.with_conditions(length, |it, is_on| it.copies_per_mille = copies(is_on))
                    .await;
            }
            StepKind::Lose(loss) => {
                let since = self.now();
                let loss = |is_on| if is_on { loss } else { 0 };
                self.with_conditions(length, |it, is_on| it.loss_per_mille = loss(is_on))
                    .await;
                self.record_cuts(&self.links(|_, _| true), since);
            }
            StepKind::Slow(from, to, millis) => {
                self.slow((from, to), Duration::from_millis(millis), length)
                    .await;
            }
            StepKind::CutOneWay(from, to) => self.cut(vec![(from, to)], length).await,
            StepKind::Cut(one, other) => self.cut(vec![(one, other), (other, one)], length).await,
            StepKind::Partition(last) => {
                let mut pairs = self.across(last);
                pairs.extend(self.across(last).iter().map(|(from, to)| (*to, *from)));
                self.cut(pairs, length).await;
            }
            StepKind::PartitionOneWay(last) => self.cut(self.across(last), length).await,
            StepKind::DropOutbound(seat) => {
                self.cut(self.links(|from, _| from == seat), length).await;
            }
            StepKind::DropInbound(seat) => self.cut(self.links(|_, to| to == seat), length).await,
            StepKind::Isolate(seat) => self.cut(self.links_of(seat), length).await,
            StepKind::Suspend(seat) => self.suspend(seat, length).await,
            StepKind::Crash(seat) => {
                self.crash(seat);
                sleep(length).await;
                self.start(seat);
            }
            StepKind::Leave(seat) => self.leave(seat).await,
            StepKind::Join(seat) => self.start(seat),
            StepKind::Restart(seat) => {
                self.leave(seat).await;
                sleep(length).await;
                self.start(seat);
            }
            StepKind::RollingRestart => self.roll(Duration::ZERO).await,
            StepKind::Rollouts(seed) => self.rollouts(seed).await,
            StepKind::HostPause => self.host_pause(length).await,
        }
    }

    /// Whether a step can be executed in the current state of the cluster.
    fn is_possible(&self, kind: StepKind) -> bool {
        let running = self.rig.entries();
        match kind {
            StepKind::Crash(seat)
            | StepKind::Restart(seat)
            | StepKind::Leave(seat)
            | StepKind::Suspend(seat) => running.contains(&seat) && running.len() > MIN_NODES,
            StepKind::Join(seat) => self.rig.node(seat).is_none(),
            StepKind::RollingRestart | StepKind::Rollouts(_) => running.len() > MIN_NODES,
            StepKind::Reorder
            | StepKind::Duplicate
            | StepKind::Lose(_)
            | StepKind::Slow(..)
            | StepKind::CutOneWay(..)
            | StepKind::Cut(..)
            | StepKind::Partition(_)
            | StepKind::PartitionOneWay(_)
            | StepKind::DropOutbound(_)
            | StepKind::DropInbound(_)
            | StepKind::Isolate(_)
            | StepKind::HostPause => true,
        }
    }

    /// Changes the conditions of all links for a while. If steps of one kind overlap, the first to end restores the
    /// default.
    async fn with_conditions(&self, length: Duration, set: impl Fn(&mut LinkConditions, bool)) {
        self.change_conditions(|conditions| set(conditions, true));
        sleep(length).await;
        self.change_conditions(|conditions| set(conditions, false));
    }

    fn change_conditions(&self, change: impl FnOnce(&mut LinkConditions)) {
        let mut conditions = self.conditions.lock();
        change(&mut conditions);
        self.rig.network().set_conditions(*conditions);
    }

    async fn slow(&self, (from, to): (Seat, Seat), delay: Duration, length: Duration) {
        let since = self.now();
        let slow = LinkConditions {
            delay,
            ..LinkConditions::default()
        };
        let (sender, receiver) = (from.address(), to.address());
        self.rig.network().set_link(sender, receiver, slow);
        sleep(length).await;
        let quick = LinkConditions::default();
        self.rig.network().set_link(sender, receiver, quick);
        if delay > SHORT_DELAY {
            self.record_cuts(&[(from, to)], since);
        } else {
            self.log.lock().slowdowns.push(since..=self.now());
        }
    }

    async fn cut(&self, pairs: Vec<(Seat, Seat)>, length: Duration) {
        let since = self.now();
        for (from, to) in &pairs {
            self.rig.network().block(from.address(), to.address());
        }
        sleep(length).await;
        for (from, to) in &pairs {
            self.rig.network().heal(from.address(), to.address());
        }
        self.record_cuts(&pairs, since);
    }

    async fn suspend(&self, seat: Seat, length: Duration) {
        let since = self.now();
        self.rig.suspend(seat);
        sleep(length).await;
        self.rig.resume(seat);
        let until = self.now();
        self.record_cuts(&self.links_of(seat), since);
        self.record_fault(seat, |node| Fault::Pause { node, since, until });
    }

    /// Advances the clock without running any task, so nodes that are starting or leaving pause too.
    async fn host_pause(&self, length: Duration) {
        let since = self.now();
        let live = self.rig.live_nodes();
        let running: BTreeSet<_> = live.into_iter().map(|(seat, _)| seat).collect();
        advance(length).await;
        let until = self.now();
        for seat in running {
            self.record_fault(seat, |node| Fault::Pause { node, since, until });
        }
    }

    fn crash(&self, seat: Seat) {
        let at = self.now();
        if let Some(node) = self.rig.crash(seat) {
            let boot = node.view().identity.boot;
            self.record_fault(seat, |node| Fault::Crash { node, boot, at });
        }
    }

    fn start(&self, seat: Seat) {
        match self.rig.start(seat) {
            // Another step has started the node, or it is still leaving.
            Ok(_) | Err(RigError::Running(_) | RigError::Bind(_)) => {}
            Err(error) => self.log.lock().trouble.push(format!("{seat}: {error}")),
        }
        self.record_change(seat);
    }

    async fn leave(&self, seat: Seat) {
        self.record_change(seat);
        self.rig.leave(seat).await;
        self.record_change(seat);
    }

    /// Restarts each node in turn, and waits for the cluster to settle. A non-zero `poll` sets the polling interval.
    async fn roll(&self, poll: Duration) {
        for seat in self.rig.entries() {
            if !self.is_possible(StepKind::Restart(seat)) {
                continue;
            }
            self.leave(seat).await;
            self.start(seat);
            // A fault may keep the cluster from settling.
            let settled = timeout(ROLL_TIMEOUT, async {
                while !poll.is_zero() && !self.rig.is_converged() {
                    sleep(poll).await;
                }
                self.rig.settle(ROLL_TIMEOUT).await
            })
            .await;
            let _has_settled = settled.is_ok();
        }
    }

    /// Rolls out again and again. A partition follows one rollout in eight, and the next begins once it has healed.
    async fn rollouts(&self, seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        for _ in 0..ROLLOUTS {
            self.roll(ROLLOUT_POLL).await;
            *self.log.lock().kinds.entry("rollout").or_default() += 1;
            if random.random_ratio(1, 8) {
                *self.log.lock().kinds.entry("partition").or_default() += 1;
                let pairs = self.links_of(Seat(random.random_range(1..=3)));
                let length = Duration::from_millis(random.random_range(200..20_000));
                self.cut(pairs, length).await;
                if super::settle(&self.rig).await.is_none() {
                    let trouble = "not settled after a partition".to_owned();
                    self.log.lock().trouble.push(trouble);
                }
            }
            // Some pauses are long enough for compaction, and others are not.
            let longest_pause = [1, 1_000, 15_000][random.random_range(0..3)];
            sleep(Duration::from_millis(random.random_range(0..longest_pause))).await;
        }
    }

    /// The directed links from the seats up to `last` to the rest.
    fn across(&self, last: Seat) -> Vec<(Seat, Seat)> {
        self.links(|from, to| from <= last && to > last)
    }

    fn links_of(&self, seat: Seat) -> Vec<(Seat, Seat)> {
        self.links(|from, to| from == seat || to == seat)
    }

    /// The directed links that a predicate of sender and receiver selects.
    fn links(&self, select: impl Fn(Seat, Seat) -> bool) -> Vec<(Seat, Seat)> {
        let seats = || (1..=self.last_seat).map(Seat);
        let pairs = seats().flat_map(|from| seats().map(move |to| (from, to)));
        pairs
            .filter(|(from, to)| from != to && select(*from, *to))
            .collect()
    }

    fn now(&self) -> Nanos {
        self.rig.network().now().into()
    }

    fn record_change(&self, seat: Seat) {
        let (node, at) = (NodeId::new(&seat.name()), self.now());
        self.log.lock().changes.push(MemberChange { node, at });
    }

    fn record_cuts(&self, pairs: &[(Seat, Seat)], since: Nanos) {
        let until = self.now();
        for (from, to) in pairs {
            if let Some(to) = NodeId::new(&to.name()) {
                self.record_fault(*from, |from| Fault::Cut {
                    from,
                    to,
                    since,
                    until,
                });
            }
        }
    }

    fn record_fault(&self, seat: Seat, fault: impl FnOnce(NodeId) -> Fault) {
        if let Some(node) = NodeId::new(&seat.name()) {
            self.log.lock().faults.push(fault(node));
        }
    }
}
