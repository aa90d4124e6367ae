//! Seeded runs of production nodes, with real QUIC and gossip, judged by the checker.
//!
//! A run forms a cluster, injects the seed's faults under load, and then waits for the cluster to settle. Safety is
//! checked over the whole run. Liveness is checked after the last fault: all nodes use one placement within [`SETTLE`],
//! no response is degraded a second later, and all nodes report the same count for each key.

mod injector;
mod kill;
mod load;
mod owner_sampler;
mod plan;
mod record;
mod restarts;
mod scheduler;
mod storm;

use std::time::Duration;

use clap::ValueEnum as _;
use tokio::time::{sleep, timeout};
use tollgate_limit::Nanos;
use tollgate_node::Timeouts;

use self::{
    injector::{FaultLog, Injector},
    owner_sampler::OwnerSampler,
    plan::Plan,
};
pub use self::{
    kill::{Killed, Progress, agreement_bound, backoff_bound, kill},
    plan::Profile,
};
use crate::{
    MAX_VIRTUAL_TIME, Simulation,
    checker::{Evidence, check_with, worst_with},
    history::{End, Fault, History, MemberChange, Terms},
    load::{Answered, Load, LoadSpec},
    report::{Miscount, Report},
    rig::{Rig, RigError, Settings},
};

/// The virtual time after the last fault within which all nodes must use one placement.
pub const SETTLE: Duration = Duration::from_secs(20);
/// How long a cluster may take to form.
const FORM_TIMEOUT: Duration = Duration::from_secs(30);
/// How long responses may stay degraded after the cluster has settled.
const CALM: Duration = Duration::from_secs(1);
/// How long a cluster must stay converged to count as settled. Longer than the suspicion timeout.
const STEADY: Duration = Duration::from_secs(4);
/// How often convergence is polled during [`STEADY`].
const CONVERGENCE_POLL: Duration = Duration::from_millis(50);
/// How long the load continues after [`CALM`], to show that no response is degraded.
const LIVENESS_LOAD: Duration = Duration::from_secs(2);
/// The most virtual time that a run may take.
const RUN_TIMEOUT: Duration = Duration::from_secs(180);
/// The same for the profiles with many faults. It is less than the shortest window of the lasting limits.
const LONG_RUN_TIMEOUT: Duration = Duration::from_secs(3_000);
/// How long replicas may be incomplete after a fault: failure detection, grace period and replication.
const RECOVERY: Nanos = Nanos::from_millis(8_000);
/// The longest delay on a link that the history does not record as cut.
const LONGEST_DELAY: Nanos = Nanos::from_millis(10);

/// The observations of one run.
struct Observations {
    history: History,
    evidence: Evidence,
    log: FaultLog,
    answers: Vec<Answered>,
    settled: Option<Duration>,
    trouble: Vec<String>,
}

/// Runs a seed with its default fault profile.
#[must_use]
pub fn run(seed: u64) -> Report {
    run_profile(seed, Profile::of(seed))
}

/// Runs a seed with a fault profile.
#[must_use]
pub fn run_profile(seed: u64, profile: Profile) -> Report {
    let plan = Plan::of(seed, profile);
    let name = profile.to_possible_value().unwrap_or_default();
    let name = name.get_name();
    let command = format!("cargo run -p tollgate-sim --release -- --seed {seed} --profile {name}");
    if profile == Profile::FullRestart {
        return run_scenario(seed, command, MAX_VIRTUAL_TIME, restarts::scenario);
    }
    if profile == Profile::Scheduler {
        return run_scenario(seed, command, MAX_VIRTUAL_TIME, scheduler::scenario);
    }
    if profile == Profile::Storm {
        return run_scenario(seed, command, LONG_RUN_TIMEOUT, storm::scenario);
    }
    let (patience, specs) = match profile == Profile::Rollouts {
        true => (LONG_RUN_TIMEOUT, load::lasting_specs()),
        false => (RUN_TIMEOUT, load::specs()),
    };
    let run = Simulation::run_for(seed, patience, async |simulation| {
        scenario(simulation, &plan, specs).await
    });
    let (finished, hash) = match run {
        Ok(finished) => (
            finished.output.map_err(|error| error.to_string()),
            finished.trace.hash(),
        ),
        Err(error) => (Err(error.to_string()), 0),
    };
    match finished {
        Ok(observed) => Report {
            seed,
            command,
            faults: observed.log.kinds,
            checks: count(observed.answers.len()),
            degraded: count(
                observed
                    .answers
                    .iter()
                    .filter(|it| it.is_degraded())
                    .count(),
            ),
            violations: check_with(&observed.history, &observed.evidence),
            trouble: observed.trouble,
            settled: observed.settled,
            worst: worst_with(&observed.history, &observed.evidence),
            miscount: Miscount::default(),
            hash,
            history: Some(observed.history),
        },
        Err(trouble) => Report::failed((seed, command), vec![trouble]),
    }
}

/// Calls `run` twice, and adds it to the first report's trouble if the traces differ.
pub fn run_twice(run: impl Fn() -> Report) -> Report {
    let (mut first, second) = (run(), run());
    if first.hash != second.hash {
        first
            .trouble
            .push("a second run sent other packets".to_owned());
    }
    first
}

/// Runs a profile that has its own load and checks, and fills in a blank report.
fn run_scenario(
    seed: u64,
    command: String,
    patience: Duration,
    scenario: impl AsyncFnOnce(&Simulation, Report) -> Result<Report, RigError>,
) -> Report {
    let blank = Report::failed((seed, command), Vec::new());
    let finished = Simulation::run_for(seed, patience, async |simulation| {
        scenario(simulation, blank.clone()).await
    });
    let failed = |error: String| Report {
        trouble: vec![error],
        ..blank.clone()
    };
    match finished.map(|it| (it.output, it.trace.hash())) {
        Ok((Ok(report), hash)) => Report { hash, ..report },
        Ok((Err(error), _)) => failed(error.to_string()),
        Err(error) => failed(error.to_string()),
    }
}

fn start_nodes(simulation: &Simulation, plan: &Plan) -> Result<Rig, RigError> {
    let settings = Settings {
        limits: load::limits(simulation.seed_of_part(0)),
        timeouts: Timeouts::adaptive(),
        spans: None,
    };
    let rig = Rig::new(simulation, settings)?;
    for limit in load::TOLERANT {
        rig.set_tolerance(limit, load::TOLERANCE);
    }
    rig.start_all(plan.nodes)?;
    Ok(rig)
}

async fn scenario(
    simulation: &Simulation,
    plan: &Plan,
    specs: Vec<LoadSpec>,
) -> Result<Observations, RigError> {
    let rig = start_nodes(simulation, plan)?;
    rig.settle(FORM_TIMEOUT).await?;

    let counters = load::counters(&specs);
    let keys = counters.iter().filter_map(|(limit, value)| {
        let (key, _rule) = rig.counter(limit, value)?;
        Some((record::name(limit, value), key.slot()))
    });
    let sampler = OwnerSampler::watch(&rig, keys.collect());
    let start =
        |(number, spec): (u64, LoadSpec)| Load::start(&rig, simulation.seed(), number, spec);
    let loads: Vec<Load> = (0..).zip(specs.clone()).map(start).collect();
    let injector = Injector::new(&rig, plan);
    injector.run(plan).await;

    let mut trouble = Vec::new();
    let settled = settle(&rig).await;
    if settled.is_none() {
        trouble.push(format!("not settled {SETTLE:?} after the last fault"));
    }
    sleep(CALM).await;
    let calm_from = rig.network().now();
    sleep(LIVENESS_LOAD).await;
    let mut history = History::new(terms(&rig));
    let mut answers: Vec<Answered> = Vec::new();
    loads.iter().for_each(Load::signal_stop);
    for (load, spec) in loads.into_iter().zip(&specs) {
        let of_load = load.stop().await;
        record::write(&mut history, spec, &of_load);
        answers.extend(of_load);
    }
    let log = injector.take_log();
    let late = answers
        .iter()
        .filter(|it| it.asked >= calm_from && it.is_degraded());
    match late.count() {
        0 => {}
        _ if has_lost_slots(&rig, &log.faults) => {}
        late => trouble.push(format!(
            "{late} checks were degraded after the cluster settled"
        )),
    }
    if !trouble.is_empty() {
        trouble.extend(warnings(&rig));
    }
    sleep(CALM).await;

    record::rules(&mut history, &rig, &counters);
    history.ends = final_counts(&rig, &counters, &mut trouble).await;
    let evidence = record::evidence(&rig, &counters, sampler.stop(&mut history));
    history.slowdowns.clone_from(&log.slowdowns);
    history.faults.clone_from(&log.faults);
    let start = MemberChange {
        node: None,
        at: Nanos::ZERO,
    };
    history.changes = std::iter::once(start)
        .chain(log.changes.iter().cloned())
        .collect();
    trouble.extend(log.trouble.iter().cloned());
    record::attribute_credit(&mut history);
    Ok(Observations {
        evidence,
        history,
        log,
        answers,
        settled,
        trouble,
    })
}

fn warnings(rig: &Rig) -> impl Iterator<Item = String> {
    rig.nodes().into_iter().flat_map(|(seat, node)| {
        let causes = node.degraded_causes().into_iter();
        let causes = causes.map(|cause| format!("degraded by {}", cause.name()));
        let warnings = node.status().problems.into_iter().chain(causes);
        warnings.map(move |warning| format!("{seat} warns: {warning}"))
    })
}

/// Waits until the cluster settles and stays settled, and returns the time until it settled. A node that was suspected
/// during a fault can still be declared down one suspicion timeout later.
async fn settle(rig: &Rig) -> Option<Duration> {
    let begun = rig.network().now();
    let passed = || rig.network().now().saturating_sub(begun);
    while let Some(left) = SETTLE.checked_sub(passed()) {
        rig.settle(left).await.ok()?;
        let settled = passed();
        let steady = async {
            while rig.is_converged() {
                sleep(CONVERGENCE_POLL).await;
            }
        };
        if timeout(STEADY, steady).await.is_err() && rig.is_settled() {
            return Some(settled);
        }
    }
    None
}

/// Whether overlapping crashes took both copies of some slots, whose keys then stay degraded.
fn has_lost_slots(rig: &Rig, faults: &[Fault]) -> bool {
    let crashes = faults.iter().filter(|it| matches!(it, Fault::Crash { .. }));
    let mut times: Vec<_> = crashes.map(Fault::since).collect();
    times.sort_unstable();
    let mut gaps = times.windows(2).map(|it| it[1].saturating_sub(it[0]));
    gaps.any(|gap| gap < RECOVERY)
        && rig.nodes().iter().all(|(_, node)| {
            let state = node.status();
            !state.minority
                && state
                    .problems
                    .iter()
                    .any(|it| it.contains("lost every copy"))
        })
}

fn terms(rig: &Rig) -> Terms {
    Terms {
        deadline: rig.settings().timeouts.check_deadline.into(),
        slack: Nanos::ZERO,
        longest_delay: LONGEST_DELAY,
        recovery: RECOVERY,
        unix_origin: Rig::unix_origin(),
    }
}

/// Reads the final counts of the keys that never expire. All nodes must report the same.
async fn final_counts(
    rig: &Rig,
    counters: &[(String, String)],
    trouble: &mut Vec<String>,
) -> Vec<End> {
    let mut final_counts = Vec::new();
    for (limit, value) in counters.iter().filter(|it| it.0.starts_with(load::LASTING)) {
        let mut counts = Vec::new();
        for seat in rig.entries() {
            let used = rig
                .read(seat, limit, value)
                .await
                .map(|verdict| verdict.used);
            counts.extend(used.map_err(|error| trouble.push(format!("{seat}: {error}"))));
        }
        let key = record::name(limit, value);
        if let Some(counted) = counts.first().copied() {
            if counts.iter().any(|other| *other != counted) {
                trouble.push(format!("{key}: nodes report different counts: {counts:?}"));
            }
            final_counts.push(End { key, counted });
        }
    }
    final_counts
}

fn count(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}
