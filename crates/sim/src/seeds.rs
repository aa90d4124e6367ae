//! Runs many seeds on a pool of threads and sums up their reports.

use std::{
    collections::BTreeMap,
    num::NonZeroUsize,
    sync::{
        atomic::{AtomicU64, Ordering},
        mpsc,
    },
    thread,
    time::Duration,
};

use crate::{Miscount, Over, Report};

/// The totals of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The number of runs.
    pub seeds: u64,
    /// The number of injected faults and membership changes, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of checks.
    pub checks: u64,
    /// The number of degraded responses.
    pub degraded: u64,
    /// The seeds that failed, in ascending order.
    pub failed: Vec<u64>,
    /// The longest time from the last fault to one placement.
    pub slowest: Duration,
    /// The window of all runs that exceeded its algorithm's limit by the most, if any did.
    pub worst: Option<Over>,
    /// The worst miscount of all storms.
    pub miscount: Miscount,
}

impl Summary {
    /// Adds a run.
    pub fn add(&mut self, report: &Report) {
        self.seeds += 1;
        for (kind, count) in &report.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        self.checks += report.checks;
        self.degraded += report.degraded;
        if !report.is_good() {
            self.failed.push(report.seed);
            self.failed.sort_unstable();
        }
        let worst = self.worst.take().into_iter().chain(report.worst.clone());
        self.worst = worst.max_by_key(Over::units);
        self.miscount.include(report.miscount);
        self.slowest = self.slowest.max(report.settled.unwrap_or_default());
    }
}

/// Runs `count` seeds from `first` on a pool of threads. Calls `on_report` as each run ends.
pub fn run(
    (first, count): (u64, u64),
    threads: NonZeroUsize,
    run: impl Fn(u64) -> Report + Sync,
    mut on_report: impl FnMut(&Report),
) -> Summary {
    let next = AtomicU64::new(0);
    let (sender, reports) = mpsc::channel();
    let mut summary = Summary::default();
    thread::scope(|scope| {
        for _ in 0..threads.get() {
            let (sender, next, run) = (sender.clone(), &next, &run);
            scope.spawn(move || {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= count || sender.send(run(first.wrapping_add(number))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        for report in reports {
            summary.add(&report);
            on_report(&report);
        }
    });
    summary
}
