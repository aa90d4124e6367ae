//! Draws the faults of a run from its seed.

use std::time::Duration;

use clap::ValueEnum;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::rig::Seat;

/// When faults may begin, after the cluster has formed.
pub(super) const FAULTS_FROM: Duration = Duration::from_secs(3);
/// Every fault except a long partition has ended by this time.
pub(super) const FAULTS_UNTIL: Duration = Duration::from_secs(20);
/// The most faults of one run, apart from host pauses.
const MAX_STEPS: u64 = 4;
/// The interval between the starts of planned changes, in milliseconds.
const PLANNED_GAP_MS: u64 = 12_000;
/// Seats that are empty at first, for nodes that join.
pub(super) const SPARE_SEATS: u8 = 2;
/// No fault begins within this time of [`FAULTS_UNTIL`].
const END_MARGIN: Duration = Duration::from_secs(1);
/// The longest that an ordinary fault lasts, in milliseconds.
const MAX_FAULT_MS: u64 = 6_000;
/// Length of a long partition in milliseconds.
const LONG_PARTITION_MS: std::ops::Range<u64> = 22_000..35_000;
/// Length of an isolation in milliseconds: from being suspected to well after being declared down.
const ISOLATION_MS: std::ops::Range<u64> = 1_500..10_000;
/// Consecutive seeds cycle through the profiles with this period.
const CYCLE: u64 = 12;
/// The number of host pauses in a run that has them.
const HOST_PAUSES: usize = 8;
/// Length of a host pause in milliseconds: around a check's deadline, and shorter than the suspicion timeout.
const HOST_PAUSE_MS: std::ops::Range<u64> = 20..200;

/// The rolling restarts in a run of [`Profile::Rollouts`].
pub(super) const ROLLOUTS: usize = 60;

/// A run's nodes and faults.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    /// The initial number of nodes.
    pub(super) nodes: u8,
    /// Unordered, and possibly overlapping.
    pub(super) steps: Vec<Step>,
}

/// One fault or membership change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// The start, relative to the forming of the cluster.
    pub(super) at: Duration,
    /// The end, on the same scale.
    pub(super) until: Duration,
    pub(super) kind: StepKind,
}

/// The kinds of faults and membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepKind {
    /// Datagrams are reordered.
    Reorder,
    /// Datagrams are duplicated.
    Duplicate,
    /// Every link loses this many datagrams per thousand.
    Lose(u16),
    /// One link gets this delay, in milliseconds.
    Slow(Seat, Seat, u64),
    /// One direction of one link is cut.
    CutOneWay(Seat, Seat),
    /// A link is cut.
    Cut(Seat, Seat),
    /// The seats up to this one are cut off from the rest.
    Partition(Seat),
    /// Like `Partition`, but only datagrams from the lower seats are lost.
    PartitionOneWay(Seat),
    /// Every packet that a node sends is lost.
    DropOutbound(Seat),
    /// Every packet sent to a node is lost.
    DropInbound(Seat),
    /// Every packet to or from a node is lost.
    Isolate(Seat),
    /// A node crashes, and restarts when the step ends.
    Crash(Seat),
    /// A node is suspended.
    Suspend(Seat),
    /// A node leaves gracefully, and restarts when the step ends.
    Restart(Seat),
    /// A node leaves permanently.
    Leave(Seat),
    /// A new node joins.
    Join(Seat),
    /// All nodes restart gracefully, one at a time.
    RollingRestart,
    /// [`ROLLOUTS`] rolling restarts, some followed by a partition. They are drawn from this seed.
    Rollouts(u64),
    /// The host of all nodes pauses.
    HostPause,
}

impl StepKind {
    /// The name of its kind in summaries.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Reorder => "reordering",
            Self::Duplicate => "duplication",
            Self::Lose(_) => "loss",
            Self::Slow(..) => "slow link",
            Self::CutOneWay(..) => "link cut one way",
            Self::Cut(..) => "link cut",
            Self::Partition(_) => "partition",
            Self::PartitionOneWay(_) => "partition one way",
            Self::DropOutbound(_) | Self::DropInbound(_) => "isolation one way",
            Self::Isolate(_) => "isolation",
            Self::Crash(_) => "crash",
            Self::Suspend(_) => "suspension",
            Self::Restart(_) => "restart",
            Self::Leave(_) => "leave",
            Self::Join(_) => "join",
            Self::RollingRestart => "rolling restart",
            Self::Rollouts(_) => "series of rollouts",
            Self::HostPause => "host pause",
        }
    }
}

/// The kind of faults that a run injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Profile {
    /// No faults.
    Calm,
    /// Joins, graceful leaves and restarts, one at a time.
    Planned,
    /// One crash and nothing else, for which the bound is tight.
    Crash,
    /// Several crashes, which may overlap.
    Crashes,
    /// Loss, duplication, reordering, slow links and short partitions.
    Network,
    /// Suspended nodes and pauses of the whole host.
    Pauses,
    /// Running nodes are isolated until their peers suspect them or declare them down.
    FalseSuspicion,
    /// A partition or a broken link that lasts 22 to 35 s.
    LongPartition,
    /// Planned changes, crashes and network faults together.
    Mixed,
    /// Nodes with persistence all stop or crash, and lose writes. No seed has it by default.
    FullRestart,
    /// Rollouts, scaling and lost pods, with new ids and lagging DNS. No seed has it by default.
    Scheduler,
    /// Sixty rolling restarts within one window, with partitions in between. No seed has it by default.
    Rollouts,
    /// Fifty faults on keys with large usage, with full isolation and stale disks. No seed has it by default.
    Storm,
}

impl Profile {
    /// The default profile of a seed.
    pub(super) const fn of(seed: u64) -> Self {
        match seed % CYCLE {
            0 => Self::Calm,
            1 | 7 => Self::Planned,
            2 => Self::Crash,
            3 | 9 => Self::Network,
            4 | 5 => Self::Mixed,
            6 => Self::Pauses,
            8 => Self::Crashes,
            10 => Self::FalseSuspicion,
            _ => Self::LongPartition,
        }
    }
}

impl Plan {
    /// The plan of a seed.
    pub(super) fn of(seed: u64, profile: Profile) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = random.random_range(3..=6);
        let mut at = |from: Duration| {
            let last = FAULTS_UNTIL.saturating_sub(END_MARGIN);
            random.random_range(millis(from)..=millis(last))
        };
        let begins = match profile {
            Profile::Calm | Profile::FullRestart | Profile::Scheduler | Profile::Storm => {
                Vec::new()
            }
            Profile::Rollouts => return Self::rollouts(seed),
            Profile::Planned => vec![millis(FAULTS_FROM), millis(FAULTS_FROM) + PLANNED_GAP_MS],
            Profile::Crash => vec![at(FAULTS_FROM)],
            Profile::LongPartition => vec![millis(FAULTS_FROM)],
            Profile::Crashes => (0..MAX_STEPS).map(|_| at(FAULTS_FROM)).collect(),
            Profile::Network | Profile::Pauses | Profile::FalseSuspicion | Profile::Mixed => {
                let steps = 1 + at(Duration::ZERO) % MAX_STEPS;
                (0..steps).map(|_| at(FAULTS_FROM)).collect()
            }
        };
        let mut steps: Vec<_> = begins
            .into_iter()
            .map(|at| step(&mut random, profile, nodes, at))
            .collect();
        if profile == Profile::Pauses || seed / CYCLE % 5 == 4 {
            steps.extend((0..HOST_PAUSES).map(|_| host_pause(&mut random)));
        }
        Self { nodes, steps }
    }

    fn rollouts(seed: u64) -> Self {
        let step = Step {
            at: FAULTS_FROM,
            until: FAULTS_FROM,
            kind: StepKind::Rollouts(seed),
        };
        Self {
            nodes: 3,
            steps: vec![step],
        }
    }
}

/// Draws a short host pause.
fn host_pause(random: &mut StdRng) -> Step {
    let latest = FAULTS_UNTIL.saturating_sub(END_MARGIN);
    let at = Duration::from_millis(random.random_range(millis(FAULTS_FROM)..=millis(latest)));
    let length = Duration::from_millis(random.random_range(HOST_PAUSE_MS));
    Step {
        at,
        until: at.saturating_add(length),
        kind: StepKind::HostPause,
    }
}

fn step(random: &mut StdRng, profile: Profile, nodes: u8, at: u64) -> Step {
    let latest = millis(FAULTS_UNTIL);
    let until = if profile == Profile::LongPartition {
        at + random.random_range(LONG_PARTITION_MS)
    } else if profile == Profile::FalseSuspicion {
        (at + random.random_range(ISOLATION_MS)).min(latest)
    } else {
        (at + random.random_range(200..MAX_FAULT_MS)).min(latest)
    };
    Step {
        at: Duration::from_millis(at),
        until: Duration::from_millis(until),
        kind: draw_kind(random, profile, nodes),
    }
}

fn draw_kind(random: &mut StdRng, profile: Profile, nodes: u8) -> StepKind {
    let one = random.random_range(1..=nodes);
    let other = (one + random.random_range(1..nodes) - 1) % nodes + 1;
    let (one, other) = (Seat(one), Seat(other));
    let kind = match profile {
        Profile::Calm
        | Profile::FullRestart
        | Profile::Scheduler
        | Profile::Rollouts
        | Profile::Storm
        | Profile::Mixed => random.random_range(0..14),
        Profile::Network => random.random_range(0..9),
        Profile::LongPartition => random.random_range(4..8),
        Profile::Pauses => 8,
        Profile::Crash | Profile::Crashes => 9,
        Profile::FalseSuspicion => random.random_range(14..17),
        Profile::Planned => random.random_range(10..14),
    };
    match kind {
        0 => StepKind::Reorder,
        1 => StepKind::Duplicate,
        2 => StepKind::Lose(random.random_range(5..100)),
        3 => StepKind::Slow(one, other, random.random_range(3..200)),
        4 => StepKind::CutOneWay(one, other),
        5 => StepKind::Cut(one, other),
        6 => StepKind::Partition(Seat(random.random_range(1..nodes))),
        7 => StepKind::PartitionOneWay(Seat(random.random_range(1..nodes))),
        8 => StepKind::Suspend(one),
        9 => StepKind::Crash(one),
        10 => StepKind::Restart(one),
        11 => StepKind::Leave(one),
        12 => StepKind::Join(Seat(nodes + random.random_range(1..=SPARE_SEATS))),
        13 => StepKind::RollingRestart,
        14 => StepKind::DropOutbound(one),
        15 => StepKind::DropInbound(one),
        _ => StepKind::Isolate(one),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
