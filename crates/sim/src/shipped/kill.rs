//! Mass failure: measures how long the survivors take to agree on the membership after many nodes crash at once.

use std::{sync::Arc, time::Duration};

use tollgate_node::{Node, Timeouts};

use crate::{
    Simulation,
    rig::{Rig, RigError, Seat, Settings},
};

/// How long a large cluster may take to form.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for agreement. Well above [`agreement_bound`], so that a miss is still measured.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(400);
/// The most virtual time that a run may take.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);
/// How often progress is reported, in virtual time.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a mass failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Killed {
    /// Nodes that were killed.
    pub killed: u8,
    /// Virtual time that the cluster took to form.
    pub formed: Duration,
    /// Virtual time from the crash until every survivor's placement held only the survivors.
    pub agreed: Duration,
    /// Datagrams of the run.
    pub datagrams: u64,
}

/// The state of a run, reported every virtual second because a large run takes minutes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Virtual time since the start.
    pub at: Duration,
    /// The number of running nodes.
    pub nodes: usize,
    /// The number of running nodes whose placement has that many members.
    pub agree: usize,
}

/// The time within which the survivors of a mass failure agree on the membership.
///
/// Each dead node must be probed (a rest and twelve periods of 0.5 s for the last of many, in random order),
/// the probe must fail (one period), the suspicion must time out (2 s · log10 N, at least 2 s), the news must spread (1
/// s for a hundred nodes), and the grace period of 0.3 s must pass.
#[must_use]
pub fn agreement_bound(nodes: u8) -> Duration {
    let decades = f64::from(nodes).log10().max(1.0);
    Duration::from_millis(500 + 12 * 500 + 500 + 1_000 + 300)
        + Duration::from_secs(2).mul_f64(decades)
}

/// The time that the survivors' backoff may add to [`agreement_bound`] when `percent` percent of the nodes crash.
///
/// Each member beyond eight adds 5 ms to about twenty timers, and 50 ms of patience. Each dead one beyond four adds 30 ms
/// to those timers, 500 ms of patience and 125 ms of grace.
#[must_use]
pub fn backoff_bound(nodes: u8, percent: u8) -> Duration {
    let killed = (u64::from(nodes) * u64::from(percent)).div_ceil(100);
    Duration::from_millis(
        150 * u64::from(nodes.saturating_sub(8)) + 1_225 * killed.saturating_sub(4),
    )
}

/// Starts `nodes` nodes and crashes `percent` percent of them.
///
/// # Errors
/// A message if the nodes did not form a cluster, or did not agree in time.
pub fn kill(
    seed: u64,
    nodes: u8,
    percent: u8,
    on_progress: impl Fn(Progress),
) -> Result<Killed, String> {
    let run = Simulation::run_for(seed, RUN_TIMEOUT, async |simulation| {
        scenario(simulation, (nodes, percent), &on_progress).await
    });
    let finished = run.map_err(|error| error.to_string())?;
    let killed = finished.output.map_err(|error| error.to_string())?;
    Ok(Killed {
        datagrams: finished.trace.sent(),
        ..killed
    })
}

async fn scenario(
    simulation: &Simulation,
    (nodes, percent): (u8, u8),
    on_progress: &impl Fn(Progress),
) -> Result<Killed, RigError> {
    let settings = Settings {
        limits: Vec::new(),
        timeouts: Timeouts::default(),
        spans: None,
    };
    let rig = Rig::new(simulation, settings)?;
    tokio::select! {
        biased;
        killed = crash_and_wait(simulation, &rig, (nodes, percent)) => killed,
        never = report_progress(&rig, on_progress) => match never {},
    }
}

async fn report_progress(rig: &Rig, on_progress: &impl Fn(Progress)) -> ! {
    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let nodes = rig.nodes();
        let agree = nodes
            .iter()
            .filter(|(_, node)| has_members(node, nodes.len()));
        on_progress(Progress {
            at: rig.network().now(),
            nodes: nodes.len(),
            agree: agree.count(),
        });
    }
}

async fn crash_and_wait(
    simulation: &Simulation,
    rig: &Rig,
    (nodes, percent): (u8, u8),
) -> Result<Killed, RigError> {
    rig.start_all(nodes)?;
    let formed = rig.settle(FORM_TIMEOUT).await?;
    let killed = u16::from(nodes) * u16::from(percent.min(99)) / 100;
    let killed = u8::try_from(killed).unwrap_or(u8::MAX);
    for seat in victims(simulation, nodes, killed) {
        let _dead = rig.crash(seat);
    }
    let begun = rig.network().now();
    let survivors = rig.nodes();
    let agree = || {
        survivors
            .iter()
            .all(|(_, node)| has_members(node, survivors.len()))
    };
    rig.wait_until("one placement of the survivors", AGREEMENT_TIMEOUT, agree)
        .await?;
    Ok(Killed {
        killed,
        formed,
        agreed: rig.network().now().saturating_sub(begun),
        datagrams: 0,
    })
}

/// Picks the nodes to crash. The first node is spared because it is the others' seed.
fn victims(simulation: &Simulation, nodes: u8, killed: u8) -> Vec<Seat> {
    let mut seats: Vec<u8> = (2..=nodes).collect();
    seats.sort_by_key(|seat| simulation.seed_of_part(u64::from(*seat) | 1 << 40));
    seats.truncate(usize::from(killed));
    seats.into_iter().map(Seat).collect()
}

/// Whether a node's placement has this many members. No node joins, so they are the survivors.
fn has_members(node: &Arc<Node>, members: usize) -> bool {
    node.view().placement.members().len() == members
}
