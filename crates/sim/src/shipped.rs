//! Whole runs of shipped nodes: real QUIC and real gossip, faults by seed, and the checker's word on what
//! came of them.
//!
//! A run forms a cluster, lets clients ask while the plan of the seed strikes, then lets all faults stop and
//! waits for one placement. Safety is looked at over the whole run, liveness after the last fault: within
//! [`SETTLE`] all nodes go by one placement, a second later nothing is answered degraded, and every node
//! tells the same count of each key.

mod injector;
mod kill;
mod load;
mod owner_sampler;
mod plan;
mod record;
mod restarts;
mod scheduler;

use std::time::Duration;

use clap::ValueEnum as _;
use tokio::time::{sleep, timeout};
use tollgate_limit::Nanos;
use tollgate_node::Timeouts;

use self::{
    injector::{Done, Striker},
    owner_sampler::Holders,
    plan::Plan,
};
pub use self::{
    kill::{Killed, Progress, agreement_bound, kill},
    plan::Profile,
};
use crate::{
    Simulation, check,
    history::{End, Fault, History, MemberChange, Terms},
    load::{Answered, Load, LoadSpec},
    report::Report,
    rig::{Rig, RigError, Settings},
    worst,
};

/// In virtual time, after the last fault: one placement again.
pub const SETTLE: Duration = Duration::from_secs(20);
/// How long a cluster may take to form.
const FORM: Duration = Duration::from_secs(30);
/// From one placement to where nothing is degraded any more.
const CALM: Duration = Duration::from_secs(1);
/// Longer than a suspicion: who is settled for so long stays so.
const STEADY: Duration = Duration::from_secs(4);
/// How often it is looked whether they are.
const GLANCE: Duration = Duration::from_millis(50);
/// How long it is looked whether anything is.
const LOOK: Duration = Duration::from_secs(2);
/// The longest that a run takes.
const LONGEST: Duration = Duration::from_secs(180);
/// How long after a fault copies may be incomplete: detection, grace, and copying anew.
const RECOVERY: Nanos = Nanos::from_millis(8_000);
/// The longest that a datagram travels on a link that is not said to be cut.
const LONGEST_DELAY: Nanos = Nanos::from_millis(10);

/// What the clients of a run and its watchers saw.
struct Seen {
    history: History,
    done: Done,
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
        return run_scenario(seed, command, restarts::scenario);
    }
    if profile == Profile::Scheduler {
        return run_scenario(seed, command, scheduler::scenario);
    }
    let run = Simulation::run_for(seed, LONGEST, async |simulation| {
        scenario(simulation, &plan).await
    });
    let (finished, hash) = match run {
        Ok(finished) => (
            finished.output.map_err(|error| error.to_string()),
            finished.trace.hash(),
        ),
        Err(error) => (Err(error.to_string()), 0),
    };
    match finished {
        Ok(seen) => Report {
            seed,
            command,
            faults: seen.done.kinds,
            checks: count(seen.answers.len()),
            degraded: count(seen.answers.iter().filter(|it| it.is_degraded()).count()),
            violations: check(&seen.history),
            trouble: seen.trouble,
            settled: seen.settled,
            worst: worst(&seen.history),
            hash,
            history: Some(seen.history),
        },
        Err(trouble) => Report::failed((seed, command), vec![trouble]),
    }
}

/// Runs a profile that has its own load and checks, and fills in a blank report.
fn run_scenario(
    seed: u64,
    command: String,
    scenario: impl AsyncFnOnce(&Simulation, Report) -> Result<Report, RigError>,
) -> Report {
    let blank = Report::failed((seed, command), Vec::new());
    let finished = Simulation::run(seed, async |simulation| {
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

async fn scenario(simulation: &Simulation, plan: &Plan) -> Result<Seen, RigError> {
    let settings = Settings {
        limits: load::limits(simulation.seed_of_part(0)),
        timeouts: Timeouts::adaptive(),
        spans: None,
    };
    let rig = Rig::new(simulation, settings)?;
    rig.start_all(plan.nodes)?;
    rig.settle(FORM).await?;

    let specs = load::specs();
    let counters = load::counters(&specs);
    let keys = counters.iter().filter_map(|(limit, value)| {
        let (key, _rule) = rig.counter(limit, value)?;
        Some((record::name(limit, value), key.slot()))
    });
    let holders = Holders::watch(&rig, keys.collect());
    let start =
        |(number, spec): (u64, LoadSpec)| Load::start(&rig, simulation.seed(), number, spec);
    let loads: Vec<Load> = (0..).zip(specs.clone()).map(start).collect();
    let striker = Striker::new(&rig, plan);
    striker.run(plan).await;

    let mut trouble = Vec::new();
    let settled = settle(&rig).await;
    if settled.is_none() {
        trouble.push(format!("not at rest {SETTLE:?} after the last fault"));
    }
    sleep(CALM).await;
    let calm_from = rig.network().now();
    sleep(LOOK).await;
    let mut history = History::new(terms(&rig));
    let mut answers: Vec<Answered> = Vec::new();
    loads.iter().for_each(Load::signal_stop);
    for (load, spec) in loads.into_iter().zip(&specs) {
        let of_load = load.stop().await;
        record::write(&mut history, spec, &of_load);
        answers.extend(of_load);
    }
    let done = striker.done();
    let late = answers
        .iter()
        .filter(|it| it.asked >= calm_from && it.is_degraded());
    match late.count() {
        0 => {}
        _ if has_lost_slots(&rig, &done.faults) => {}
        late => trouble.push(format!("{late} checks are degraded after the calm")),
    }
    sleep(CALM).await;

    record::rules(&mut history, &rig, &counters);
    history.ends = ends(&rig, &counters, &mut trouble).await;
    (history.holds, history.copies) = holders.stop();
    history.slowdowns.clone_from(&done.slowdowns);
    history.faults.clone_from(&done.faults);
    let start = MemberChange {
        node: None,
        at: Nanos::ZERO,
    };
    history.changes = std::iter::once(start)
        .chain(done.changes.iter().cloned())
        .collect();
    trouble.extend(done.trouble.iter().cloned());
    Ok(Seen {
        history,
        done,
        answers,
        settled,
        trouble,
    })
}

/// Waits until the nodes are settled and stay so; how long it took until then. What was suspected while there
/// were faults is given up up to a suspicion's length later.
async fn settle(rig: &Rig) -> Option<Duration> {
    let begun = rig.network().now();
    let passed = || rig.network().now().saturating_sub(begun);
    while let Some(left) = SETTLE.checked_sub(passed()) {
        rig.settle(left).await.ok()?;
        let settled = passed();
        let steady = async {
            while rig.is_converged() {
                sleep(GLANCE).await;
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
            let state = node.connectivity();
            !state.minority
                && state
                    .warnings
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

/// What is counted of the keys of which nothing has expired; all nodes must tell the same.
async fn ends(rig: &Rig, counters: &[(String, String)], trouble: &mut Vec<String>) -> Vec<End> {
    let mut ends = Vec::new();
    for (limit, value) in counters.iter().filter(|it| it.0.starts_with(load::LASTING)) {
        let mut told = Vec::new();
        for seat in rig.entries() {
            let used = rig
                .read(seat, limit, value)
                .await
                .map(|verdict| verdict.used);
            told.extend(used.map_err(|error| trouble.push(format!("{seat}: {error}"))));
        }
        let key = record::name(limit, value);
        if let Some(counted) = told.first().copied() {
            if told.iter().any(|other| *other != counted) {
                trouble.push(format!("{key}: nodes tell different counts: {told:?}"));
            }
            ends.push(End { key, counted });
        }
    }
    ends
}

fn count(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}
