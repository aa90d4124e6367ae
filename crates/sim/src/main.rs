//! Runs the simulator over many seeds; fails if a promise was broken.
//!
//! Each failure is told with the one command that repeats it.

use std::{
    io::{self, Write},
    num::NonZeroUsize,
    process::ExitCode,
    thread,
};

use clap::{ArgAction, Parser};
use tollgate_limit::Nanos;
use tollgate_sim::{
    Report,
    history::History,
    seeds::{self, Summary},
    shipped::{self, Profile, Progress},
};

/// Violations that are told of one run.
const TOLD: usize = 3;

/// How far it is is told after so many seeds.
const TOLD_EVERY: u64 = 100;

/// Whole clusters in virtual time, with faults by seed.
#[derive(Clone, Debug, Parser)]
#[command(name = "tollgate-sim")]
struct Arguments {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 24)]
    seeds: u64,
    /// The name of `--seeds` in 0.1.0; takes precedence.
    #[arg(long, hide = true)]
    quinn_seeds: Option<u64>,
    /// Flags of 0.1.0 without effect: every run uses real nodes and checks safety and liveness.
    #[arg(long = "quinn", aliases = ["pure", "liveness"], hide = true, action = ArgAction::Count)]
    _level: u8,
    /// Use this fault profile for every seed.
    #[arg(long)]
    profile: Option<Profile>,
    /// The first seed, where a long run is done in parts.
    #[arg(long, default_value_t = 0, conflicts_with = "seed")]
    first: u64,
    /// Run just this seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Tell all that was said of this key (with `--seed`).
    #[arg(long, requires = "seed")]
    key: Option<String>,
    /// Threads; each runs one seed at a time. All cores unless told.
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Instead: start so many nodes, and kill a part of them at once.
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..=200))]
    nodes: Option<u8>,
    /// How many of a hundred are killed.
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
        // Whoever read has seen enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(ExitCode::FAILURE),
        Err(error) => Err(error),
    }
}

/// Runs the seeds and prints a summary. Returns whether all of them passed.
fn run_seeds(out: &mut impl Write, arguments: &Arguments) -> io::Result<bool> {
    let seeds = arguments.quinn_seeds.unwrap_or(arguments.seeds);
    let run = |seed: u64| match arguments.profile {
        Some(profile) => shipped::run_profile(seed, profile),
        None => shipped::run(seed),
    };
    let threads = arguments.threads;
    let threads = threads.or_else(|| thread::available_parallelism().ok());
    let threads = threads.unwrap_or(NonZeroUsize::MIN);
    let range = arguments
        .seed
        .map_or((arguments.first, seeds), |seed| (seed, 1));
    let mut told = Ok(());
    let (mut done, mut failed) = (0_u64, 0_u64);
    let summary = seeds::run(range, threads, run, |report| {
        done += 1;
        failed += u64::from(!report.is_good());
        if done.is_multiple_of(TOLD_EVERY) {
            // When standard error is closed, nobody wants to know.
            drop(writeln!(
                io::stderr(),
                "{done} of {seeds} seeds, {failed} broke a promise"
            ));
        }
        if told.is_ok() && !report.is_good() {
            told = failure(out, report);
        }
        if let (Ok(()), Some(key), Some(history)) = (&told, &arguments.key, &report.history) {
            told = tell_key(out, key, history);
        }
    });
    told?;
    summarize(out, &summary)?;
    Ok(summary.failed.is_empty())
}

/// What a run broke, and how to see it again.
fn failure(out: &mut impl Write, report: &Report) -> io::Result<()> {
    let seed = report.seed;
    writeln!(out, "seed {seed} FAILED with faults {:?}", report.faults)?;
    for trouble in report.trouble.iter().take(TOLD) {
        writeln!(out, "  {trouble}")?;
    }
    for violation in report.violations.iter().take(TOLD) {
        writeln!(out, "  {violation}")?;
    }
    writeln!(out, "  repeat: {}", report.command)
}

/// All that a history has of a key, in order.
fn tell_key(out: &mut impl Write, key: &str, history: &History) -> io::Result<()> {
    let mut lines = Vec::new();
    for it in history.answers.iter().filter(|it| it.key == key) {
        let at = it.answered.unwrap_or(it.asked);
        let (check, said, cost, by) = (it.check, it.said, it.cost, it.by.as_str());
        let degraded = if it.degraded { " degraded" } else { "" };
        let (asked, entry, node) = (millis(it.asked), &it.entry, &it.node);
        let boot = it.boot.0 % 0x1000;
        lines.push((at, format!("{said:?} {cost}, check {check} asked at {asked} of {entry}, by {by} {node}/{boot:03x}{degraded}")));
    }
    for it in history.amends.iter().filter(|it| it.key == key) {
        lines.push((
            it.asked,
            format!("{:?}, acknowledged {:?}", it.what, it.answered.map(millis)),
        ));
    }
    for it in history.holds.iter().filter(|it| it.key == key) {
        let boot = it.boot.0 % 0x1000;
        lines.push((
            it.since,
            format!("held by {}/{boot:03x} until {}", it.node, millis(it.until)),
        ));
    }
    for it in history.copies.iter().filter(|it| it.key == key) {
        let until = millis(it.until);
        let line = format!("{} copies it to {} until {until}", it.from, it.to);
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
        writeln!(out, "in the end {} are counted", end.counted)?;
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
        "  longest from the last fault to one placement: {slowest:?}"
    )?;
    if let Some(worst) = worst {
        writeln!(out, "  worst over-admission: {worst}")?;
    }
    writeln!(out, "  seeds that broke a promise: {}", failed.len())
}

fn kill(out: &mut impl Write, nodes: u8, arguments: &Arguments) -> io::Result<bool> {
    let bound = shipped::agreement_bound(nodes);
    let told = |progress: Progress| {
        let Progress { at, nodes, agree } = progress;
        // When standard error is closed, nobody wants to know.
        drop(writeln!(
            io::stderr(),
            "virtual time {at:?}: {agree} of {nodes} nodes know just each other"
        ));
    };
    match shipped::kill(arguments.seed.unwrap_or(0), nodes, arguments.kill, told) {
        Ok(killed) => {
            writeln!(
                out,
                "{nodes} nodes formed a cluster within {:?}; {} died at once; the others agreed on \
                 who is left {:?} later (bound: {bound:?}); {} datagrams",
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
