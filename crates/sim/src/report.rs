//! The result of running one seed.

use std::{collections::BTreeMap, time::Duration};

use crate::{Over, Violation, history::History};

/// The result of one run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Its seed.
    pub seed: u64,
    /// The command that repeats it.
    pub command: String,
    /// The number of injected faults and membership changes, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The number of checks.
    pub checks: u64,
    /// The number of degraded responses.
    pub degraded: u64,
    /// The violations that the checker found.
    pub violations: Vec<Violation>,
    /// Other failures, such as a cluster that did not settle or a run that did not finish.
    pub trouble: Vec<String>,
    /// Virtual time from the last fault until all nodes used one placement, if they did.
    pub settled: Option<Duration>,
    /// The window that exceeded its algorithm's limit by the most, if any did.
    pub worst: Option<Over>,
    /// How far the counts of a storm were from the exact ones.
    pub miscount: Miscount,
    /// The hash of the packet trace.
    pub hash: u64,
    /// The history, if the run finished and recorded one.
    pub history: Option<History>,
}

/// The most units by which one counter of a settled cluster has differed from what its callers were admitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Miscount {
    /// Units too many.
    pub excess: u64,
    /// Units too few. Permits are left out, because a crash of all nodes loses them.
    pub loss: u64,
}

impl Miscount {
    /// Keeps the worse of each.
    pub fn include(&mut self, other: Self) {
        self.excess = self.excess.max(other.excess);
        self.loss = self.loss.max(other.loss);
    }
}

impl Report {
    /// The report of a run that did not finish.
    #[must_use]
    pub fn failed((seed, command): (u64, String), trouble: Vec<String>) -> Self {
        Self {
            seed,
            command,
            faults: BTreeMap::new(),
            checks: 0,
            degraded: 0,
            violations: Vec::new(),
            trouble,
            settled: None,
            worst: None,
            miscount: Miscount::default(),
            hash: 0,
            history: None,
        }
    }

    /// Whether the run passed.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.violations.is_empty() && self.trouble.is_empty()
    }
}
