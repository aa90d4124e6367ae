//! Runs the simulator over many seeds, and fails if a guarantee is violated.
//!
//! Each failure prints the command that repeats it.

use std::{
    io::{self, Write},
    num::NonZeroUsize,
    process::ExitCode,
    thread,
};

use clap::Parser;
use tollgate_limit::Nanos;
use tollgate_sim::{
    Miscount, Report,
    history::History,
    seeds::{self, Summary},
    shipped::{self, Profile, Progress},
};

/// The most violations that are printed for one run.
const MAX_PRINTED: usize = 3;

/// Progress is printed after this many seeds.
const PROGRESS_INTERVAL: u64 = 100;

/// Runs whole clusters in virtual time, with faults drawn from a seed.
#[derive(Clone, Debug, Parser)]
#[command(name = "tollgate-sim")]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 24)]
    seeds: u64,
    /// Use this fault profile for every seed.
    #[arg(long)]
    profile: Option<Profile>,
    /// The first seed, for splitting a long run into parts.
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    first: u64,
    /// Run only this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Run each seed twice, and fail it if the packets differ.
    #[arg(long)]
    twice: bool,
    /// Print the timeline of this key (requires `--seed`).
    #[arg(long, requires = "seed")]
    key: Option<String>,
    /// Number of seeds to run in parallel. Defaults to the number of cores.
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Instead of running seeds, start this many nodes and crash a share of them at once.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=200))]
    nodes: Option<u8>,
    /// Percentage of `--nodes` to crash.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=90))]
    kill: u8,
}

fn main() -> io::Result<ExitCode> {
    let arguments = Arguments::parse();
    let mut out = io::stdout();
    let is_good = match arguments.nodes {
        Some(nodes) => kill(&mut out, nodes, &arguments),
        None => run_seeds(&mut out, &arguments),
    };
    match is_good {
        Ok(true) => Ok(ExitCode::SUCCESS),
        Ok(false) => Ok(ExitCode::FAILURE),
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(ExitCode::FAILURE),
        Err(error) => Err(error),
    }
}

/// Runs the seeds and prints a summary. Returns whether all of them passed.
fn run_seeds(out: &mut impl Write, arguments: &Arguments) -> io::Result<bool> {
    let seeds = arguments.seeds;
    let run_once = |seed: u64| match arguments.profile {
        Some(profile) => shipped::run_profile(seed, profile),
        None => shipped::run(seed),
    };
    let run = |seed: u64| match arguments.twice {
        true => shipped::run_twice(|| run_once(seed)),
        false => run_once(seed),
    };
    let threads = arguments.threads;
    let threads = threads.or_else(|| thread::available_parallelism().ok());
    let threads = threads.unwrap_or(NonZeroUsize::MIN);
    let range = arguments
        .seed
        .map_or((arguments.first, seeds), |seed| (seed, 1));
    let mut printed = Ok(());
    let (mut done, mut failed) = (0_u64, 0_u64);
    let summary = seeds::run(range, threads, run, |report| {
        done += 1;
        failed += u64::from(!report.is_good());
        if done.is_multiple_of(PROGRESS_INTERVAL) {
            // Progress is optional, so a closed standard error is ignored.
            drop(writeln!(
                io::stderr(),
                "{done} of {seeds} seeds, {failed} failed"
            ));
        }
        if printed.is_ok() && !report.is_good() {
            printed = print_failure(out, report);
        }
        if let (Ok(()), Some(key), Some(history)) = (&printed, &arguments.key, &report.history) {
            printed = print_timeline(out, key, history);
        }
    });
    printed?;
    summarize(out, &summary)?;
    Ok(summary.failed.is_empty())
}

/// Prints a run's violations and the command that repeats it.
fn print_failure(out: &mut impl Write, report: &Report) -> io::Result<()> {
    let seed = report.seed;
    writeln!(out, "seed {seed} FAILED with faults {:?}", report.faults)?;
    for trouble in report.trouble.iter().take(MAX_PRINTED) {
        writeln!(out, "  {trouble}")?;
    }
    for violation in report.violations.iter().take(MAX_PRINTED) {
        writeln!(out, "  {violation}")?;
    }
    writeln!(out, "  repeat: {}", report.command)
}

/// Prints the events of a key in chronological order.
fn print_timeline(out: &mut impl Write, key: &str, history: &History) -> io::Result<()> {
    let mut lines = Vec::new();
    for it in history.answers.iter().filter(|it| it.key == key) {
        let at = it.answered.unwrap_or(it.asked);
        let (check, response, cost, by) = (it.check, it.response, it.cost, it.by.as_str());
        let degraded = if it.degraded { " degraded" } else { "" };
        let (asked, entry, node) = (millis(it.asked), &it.entry, &it.node);
        let boot = it.boot.0 % 0x1000;
        lines.push((at, format!("{response:?} {cost}, check {check} sent at {asked} to {entry}, by {by} {node}/{boot:03x}{degraded}")));
    }
    for it in history.adjustments.iter().filter(|it| it.key == key) {
        lines.push((
            it.asked,
            format!("{:?}, acknowledged {:?}", it.what, it.answered.map(millis)),
        ));
    }
    for it in history.rollbacks.iter().filter(|it| it.key == key) {
        lines.push((it.at, format!("late charge of {} rolled back", it.units)));
    }
    for it in history.holds.iter().filter(|it| it.key == key) {
        let boot = it.boot.0 % 0x1000;
        lines.push((
            it.since,
            format!("owned by {}/{boot:03x} until {}", it.node, millis(it.until)),
        ));
    }
    for it in history.copies.iter().filter(|it| it.key == key) {
        let until = millis(it.until);
        let line = format!("{} replicates to {} until {until}", it.from, it.to);
        lines.push((it.since, line));
    }
    for fault in &history.faults {
        lines.push((fault.since(), format!("{fault:?}")));
    }
    for change in &history.changes {
        lines.push((change.at, format!("{change:?}")));
    }
    lines.sort_by_key(|(at, _)| *at);
    for (at, line) in lines {
        writeln!(out, "{:>8} {line}", millis(at))?;
    }
    for end in history.ends.iter().filter(|it| it.key == key) {
        writeln!(out, "final count: {}", end.counted)?;
    }
    Ok(())
}

const fn millis(at: Nanos) -> u64 {
    at.as_nanos() / 1_000_000
}

fn summarize(out: &mut impl Write, summary: &Summary) -> io::Result<()> {
    let Summary {
        seeds,
        faults,
        checks,
        degraded,
        failed,
        slowest,
        worst,
        miscount,
    } = summary;
    writeln!(
        out,
        "shipped nodes: {seeds} seeds, {checks} checks, {degraded} answered degraded"
    )?;
    writeln!(out, "  faults and changes:")?;
    for (kind, count) in faults {
        writeln!(out, "    {count:>6} {kind}")?;
    }
    writeln!(
        out,
        "  longest time to settle after the last fault: {slowest:?}"
    )?;
    if let Some(worst) = worst {
        writeln!(out, "  worst over-admission: {worst}")?;
    }
    if *miscount != Miscount::default() {
        let Miscount { excess, loss } = miscount;
        writeln!(
            out,
            "  worst counter: {excess} units too many, {loss} too few"
        )?;
    }
    writeln!(out, "  failed seeds: {}", failed.len())
}

fn kill(out: &mut impl Write, nodes: u8, arguments: &Arguments) -> io::Result<bool> {
    let bound = shipped::agreement_bound(nodes) + shipped::backoff_bound(nodes, arguments.kill);
    let on_progress = |progress: Progress| {
        let Progress { at, nodes, agree } = progress;
        // Progress is optional, so a closed standard error is ignored.
        drop(writeln!(
            io::stderr(),
            "virtual time {at:?}: {agree} of {nodes} nodes agree on the membership"
        ));
    };
    match shipped::kill(
        arguments.seed.unwrap_or(0),
        nodes,
        arguments.kill,
        on_progress,
    ) {
        Ok(killed) => {
            writeln!(
                out,
                "{nodes} nodes formed a cluster within {:?}; {} crashed at once; the others agreed on \
                 the membership {:?} later (bound: {bound:?}); {} datagrams",
                killed.formed, killed.killed, killed.agreed, killed.datagrams
            )?;
            Ok(killed.agreed <= bound)
        }
        Err(trouble) => {
            writeln!(out, "{trouble}")?;
            Ok(false)
        }
    }
}
