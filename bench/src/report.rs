//! Prints the measurements and their ratios.

mod ratio;

use std::{
    fmt::Write as _,
    io::{Write as _, stderr, stdout},
};

use serde::Serialize;

use self::ratio::Ratio;
use crate::rounds::{Measurement, Subject};

#[derive(Debug, Serialize)]
pub(crate) struct Findings {
    /// Whether server and load had a core each.
    pub(crate) cores_apart: bool,
    measurements: Vec<Measurement>,
    ratios: Vec<Ratio>,
}

impl Findings {
    pub(crate) fn new(cores_apart: bool, measurements: Vec<Measurement>) -> Self {
        let ratios = ratio::all(&measurements);
        Self {
            cores_apart,
            measurements,
            ratios,
        }
    }

    pub(crate) fn print_json(&self) -> anyhow::Result<()> {
        let mut stdout = stdout();
        serde_json::to_writer(&mut stdout, self)?;
        Ok(writeln!(stdout)?)
    }

    /// Prints the medians over all rounds.
    pub(crate) fn print_table(&self) -> anyhow::Result<()> {
        let mut table = String::new();
        if !self.cores_apart {
            writeln!(
                table,
                "Server and load share a core: the figures mean little."
            )?;
        }
        writeln!(
            table,
            "{:<18}{:>11}{:>11}{:>9}{:>9}{:>9}{:>9}{:>10}{:>9}{:>9}",
            "",
            "per second",
            "CPU s/1M",
            "p50 us",
            "p90",
            "p99",
            "p99.9",
            "max",
            "refused",
            "degraded"
        )?;
        for subject in self.subjects() {
            self.put_row(&mut table, subject)?;
        }
        writeln!(table)?;
        for ratio in &self.ratios {
            writeln!(table, "{ratio}")?;
        }
        Ok(stdout().write_all(table.as_bytes())?)
    }

    fn subjects(&self) -> impl Iterator<Item = Subject> {
        let first_round = self.measurements.iter().filter(|one| one.round == 1);
        first_round.map(|one| one.subject)
    }

    fn put_row(&self, table: &mut String, subject: Subject) -> std::fmt::Result {
        let rounds = || {
            self.measurements
                .iter()
                .filter(|one| one.subject == subject)
        };
        let median = |figure: fn(&Measurement) -> f64| ratio::median(rounds().map(figure));
        writeln!(
            table,
            "{:<18}{:>11.0}{:>11.2}{:>9.0}{:>9.0}{:>9.0}{:>9.0}{:>10.0}{:>9}{:>9}",
            subject.name(),
            median(|one| one.per_second),
            median(|one| one.cpu_s_per_million),
            median(|one| one.latency.p50_us),
            median(|one| one.latency.p90_us),
            median(|one| one.latency.p99_us),
            median(|one| one.latency.p99_9_us),
            median(|one| one.latency.max_us),
            rounds().map(|one| one.refused).sum::<u64>(),
            rounds().map(|one| one.degraded).sum::<u64>(),
        )
    }
}

impl Subject {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::BaselineHttp => "bare hyper",
            Self::CheckHttp => "HTTP check",
            Self::BaselineQuic => "bare quinn echo",
            Self::CheckQuic => "QUIC check",
            Self::LocalOfTwo => "local, of 2 nodes",
            Self::ForwardedOfTwo => "forwarded",
            Self::Copied => "with a standby",
            Self::Uncopied => "without",
            Self::LoneBaseline => "lone echo",
            Self::LoneLocal => "lone local",
            Self::LoneForwarded => "lone forwarded",
        }
    }
}

pub(crate) fn progress(round: u8, rounds: u8, subject: Subject) {
    print_note(&format!("round {round} of {rounds}: {}", subject.name()));
}

pub(crate) fn print_error(error: &anyhow::Error) {
    print_note(&format!("tollgate-bench: {error:#}"));
}

/// Prints to standard error, and ignores write errors.
pub(crate) fn print_note(line: &str) {
    drop(writeln!(stderr(), "{line}"));
}
