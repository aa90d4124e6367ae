//! The paired method: two servers share a core and are loaded at the same time, so the machine's speed affects both.

use serde::Serialize;
use tollgate::load::{
    HttpLoad, LatencySummary, LoadError, QuicLoad, Report, Volume, run_http, run_quic,
};

use crate::{arguments::BenchOptions, cpu::cpu_seconds};

/// A smoke run sends at most this many requests for each one in flight.
const REQUESTS_PER_PLACE: u64 = 200;

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Subject {
    /// The bare hyper server.
    #[serde(rename = "yardstick-http")]
    BaselineHttp,
    /// Checks over HTTP on one node.
    CheckHttp,
    /// The bare quinn echo.
    #[serde(rename = "yardstick-quic")]
    BaselineQuic,
    /// Checks over QUIC on one node.
    CheckQuic,
    /// Checks over QUIC on two nodes, of keys that the entry node owns.
    LocalOfTwo,
    /// Checks over QUIC on two nodes, of keys that the other node owns.
    ForwardedOfTwo,
    /// Checks of many keys that the entry node owns and replicates. Only its CPU time is measured.
    Copied,
    /// The same with windows that are too short to be replicated.
    Uncopied,
    /// The bare quinn echo, one frame at a time.
    #[serde(rename = "lone-yardstick")]
    LoneBaseline,
    /// As `LocalOfTwo`, one check at a time.
    LoneLocal,
    /// As `ForwardedOfTwo`, one check at a time.
    LoneForwarded,
}

impl Subject {
    pub(crate) const fn is_baseline(self) -> bool {
        matches!(
            self,
            Self::BaselineHttp | Self::BaselineQuic | Self::LoneBaseline
        )
    }
}

/// The quantity that is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Figure {
    /// The servers' CPU time per request.
    Cpu,
    /// The median latency.
    Latency,
}

/// One server under one load.
#[derive(Debug)]
pub(crate) struct Case {
    pub(crate) subject: Subject,
    /// The processes whose CPU time is measured.
    pub(crate) processes: Vec<u32>,
    pub(crate) load: Load,
}

#[derive(Clone, Debug)]
pub(crate) enum Load {
    Http(HttpLoad),
    Quic(QuicLoad),
}

/// The result of one case in one round.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Measurement {
    pub(crate) subject: Subject,
    pub(crate) round: u8,
    pub(crate) answered: u64,
    pub(crate) inspected: u64,
    pub(crate) refused: u64,
    pub(crate) degraded: u64,
    pub(crate) per_second: f64,
    /// CPU time that the servers used under this load, in seconds.
    pub(crate) cpu_s: f64,
    pub(crate) cpu_s_per_million: f64,
    pub(crate) latency: LatencySummary,
}

/// Measures one round. Latency is measured in turns, because each side would delay the other.
pub(crate) async fn measure(
    [of, to]: &[Case; 2],
    figure: Figure,
    round: u8,
    options: &BenchOptions,
) -> anyhow::Result<[Measurement; 2]> {
    let [of, to] = [of, to].map(|case| case.measure(round, options));
    Ok(match figure {
        Figure::Cpu => tokio::try_join!(of, to)?.into(),
        Figure::Latency => [of.await?, to.await?],
    })
}

impl Case {
    pub(crate) async fn measure(
        &self,
        round: u8,
        options: &BenchOptions,
    ) -> anyhow::Result<Measurement> {
        self.load.run(options.warm_up()).await?;
        let before = cpu_seconds(&self.processes)?;
        let report = self.load.run(options.volume()).await?;
        let cpu_s = cpu_seconds(&self.processes)? - before;
        Ok(Measurement::new(self.subject, round, cpu_s, &report))
    }
}

impl Load {
    async fn run(&self, volume: Volume) -> Result<Report, LoadError> {
        let volume = match volume {
            Volume::Requests(requests) => Volume::Requests(requests.min(self.enough())),
            Volume::For(_) => volume,
        };
        match self.clone() {
            Self::Http(load) => run_http(HttpLoad { volume, ..load }).await,
            Self::Quic(load) => run_quic(QuicLoad { volume, ..load }).await,
        }
    }

    /// The number of requests in a smoke run, which depends on the concurrency.
    fn enough(&self) -> u64 {
        let in_flight = match self {
            Self::Http(load) => usize::from(load.connections),
            Self::Quic(load) => load.connections.saturating_mul(load.in_flight),
        };
        REQUESTS_PER_PLACE.saturating_mul(u64::try_from(in_flight).unwrap_or(u64::MAX))
    }
}

impl Measurement {
    #[expect(clippy::cast_precision_loss, reason = "far below 2^52 answers")]
    fn new(subject: Subject, round: u8, cpu_s: f64, report: &Report) -> Self {
        Self {
            subject,
            round,
            answered: report.answered,
            inspected: report.inspected,
            refused: report.refused,
            degraded: report.degraded,
            per_second: report.per_second(),
            cpu_s,
            cpu_s_per_million: cpu_s * 1e6 / (report.answered.max(1) as f64),
            latency: report.latencies.summary(),
        }
    }
}
