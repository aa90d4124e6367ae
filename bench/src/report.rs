//! Prints the measurements and their ratios.

use std::{
    collections::BTreeSet,
    fmt::{self, Write as _},
    io::{Write as _, stderr, stdout},
};

use serde::Serialize;

use crate::paired::{
    Figure::{self, Cpu, Latency},
    Measurement, Subject,
};

/// Ten clock ticks. Shorter CPU times are too coarse to compare.
const MIN_CPU_S: f64 = 0.1;

/// The pairs of subjects that a run compares.
pub(crate) const COMPARISONS: [Ratio; 9] = {
    use Subject::{
        BaselineHttp, BaselineQuic, CheckHttp, CheckQuic, Copied, ForwardedOfTwo, LocalOfTwo,
        LoneBaseline, LoneForwarded, LoneLocal, Uncopied,
    };
    [
        Ratio::new(CheckHttp, BaselineHttp, Cpu),
        Ratio::new(CheckQuic, BaselineQuic, Cpu),
        Ratio::new(CheckQuic, CheckHttp, Cpu),
        Ratio::new(ForwardedOfTwo, LocalOfTwo, Cpu),
        Ratio::new(Copied, Uncopied, Cpu),
        Ratio::new(BaselineQuic, BaselineHttp, Cpu),
        Ratio::new(LoneLocal, LoneBaseline, Latency),
        Ratio::new(LoneForwarded, LoneLocal, Latency),
        Ratio::new(LoneForwarded, LoneBaseline, Latency),
    ]
};

#[derive(Debug, Serialize)]
pub(crate) struct Findings {
    /// Whether server and load had a core each.
    cores_apart: bool,
    measurements: Vec<Measurement>,
    ratios: Vec<Ratio>,
}

/// The cost of one subject relative to another.
#[derive(Debug, Serialize)]
pub(crate) struct Ratio {
    pub(crate) of: Subject,
    pub(crate) to: Subject,
    pub(crate) figure: Figure,
    /// The median over rounds; absent if the rounds were too short to measure.
    median: Option<f64>,
    by_round: Vec<f64>,
}

impl Findings {
    pub(crate) const fn new(cores_apart: bool) -> Self {
        Self {
            cores_apart,
            measurements: Vec::new(),
            ratios: Vec::new(),
        }
    }

    pub(crate) fn add(&mut self, mut ratio: Ratio, rounds: Vec<[Measurement; 2]>) {
        let by_round = rounds.iter().filter_map(|[of, to]| match ratio.figure {
            Cpu if of.cpu_s < MIN_CPU_S || to.cpu_s < MIN_CPU_S => None,
            Cpu => Some(of.cpu_s_per_million / to.cpu_s_per_million),
            Latency => Some(of.latency.p50_us / to.latency.p50_us),
        });
        ratio.by_round = by_round.collect();
        ratio.median = median(ratio.by_round.iter().copied());
        self.ratios.push(ratio);
        for measurement in rounds.into_iter().flatten() {
            self.add_measurement(measurement);
        }
    }

    pub(crate) fn add_measurement(&mut self, measurement: Measurement) {
        self.measurements.push(measurement);
        self.measurements
            .sort_by_key(|one| (one.round, one.subject));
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

    fn subjects(&self) -> BTreeSet<Subject> {
        self.measurements.iter().map(|one| one.subject).collect()
    }

    fn put_row(&self, table: &mut String, subject: Subject) -> fmt::Result {
        let rounds = || {
            self.measurements
                .iter()
                .filter(|one| one.subject == subject)
        };
        let median =
            |figure: fn(&Measurement) -> f64| median(rounds().map(figure)).unwrap_or_default();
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

impl Ratio {
    const fn new(of: Subject, to: Subject, figure: Figure) -> Self {
        Self {
            of,
            to,
            figure,
            median: None,
            by_round: Vec::new(),
        }
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figure = match self.figure {
            Cpu => "CPU",
            Latency => "p50",
        };
        let name = format!("{figure} of {} / {}", self.of.name(), self.to.name());
        let Some(median) = self.median else {
            return write!(f, "{name:<44} too short to tell");
        };
        write!(f, "{name:<44}{median:>7.2}  {:.2?}", self.by_round)
    }
}

/// The upper median.
fn median(figures: impl Iterator<Item = f64>) -> Option<f64> {
    let mut figures: Vec<f64> = figures.collect();
    figures.sort_by(f64::total_cmp);
    figures.get(figures.len() / 2).copied()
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

#[cfg(test)]
mod tests {
    use tollgate::load::LatencySummary;

    use super::*;

    fn ratio_of(rounds: &[[f64; 2]]) -> Ratio {
        let measurement = |cpu_s| Measurement {
            subject: Subject::CheckHttp,
            round: 1,
            answered: 1_000_000,
            inspected: 0,
            refused: 0,
            degraded: 0,
            per_second: 1.0,
            cpu_s,
            cpu_s_per_million: cpu_s,
            latency: LatencySummary::default(),
        };
        let [http, ..] = COMPARISONS;
        let mut findings = Findings::new(true);
        findings.add(
            http,
            rounds.iter().map(|pair| pair.map(measurement)).collect(),
        );
        findings.ratios.remove(0)
    }

    #[test]
    fn a_ratio_is_the_median_of_per_round_ratios() {
        let ratio = ratio_of(&[[11.0, 10.0], [300.0, 100.0], [1.5, 1.0]]);
        assert_eq!(ratio.by_round, [1.1, 3.0, 1.5]);
        assert_eq!(ratio.median, Some(1.5));
        assert!(ratio.to_string().ends_with("1.50  [1.10, 3.00, 1.50]"));
    }

    #[test]
    fn too_little_cpu_time_gives_no_ratio() {
        assert_eq!(ratio_of(&[[0.02, 0.01]]).median, None);
    }
}
