//! The command line.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};

use tollgate::load::Volume;

/// Measures Tollgate beside a bare hyper server and a bare quinn echo.
#[derive(Debug, Parser)]
#[command(version)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) bench: BenchOptions,
    #[command(subcommand)]
    pub(crate) role: Option<Role>,
}

/// How to measure.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchOptions {
    /// Path of the `tollgate` binary; by default, the one next to this program
    #[arg(long)]
    pub(crate) program: Option<PathBuf>,
    /// What to measure
    #[arg(long, value_enum, default_value_t = Scope::All)]
    pub(crate) scope: Scope,
    /// Number of rounds; each measures every server once, and the report shows medians
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub(crate) rounds: u8,
    /// Seconds of load on each server in each round
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=60))]
    pub(crate) seconds: u8,
    /// Run one short round to verify the setup
    #[arg(long)]
    pub(crate) smoke: bool,
    /// Print the report as JSON
    #[arg(long)]
    pub(crate) json: bool,
}

/// What to measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scope {
    /// Tollgate and the baseline servers
    All,
    /// Only the baseline servers
    #[value(name = "yardsticks")]
    Baselines,
}

/// The subcommands. Without one, the program runs the main benchmark.
#[derive(Debug, Subcommand)]
pub(crate) enum Role {
    /// Compare Envoy's rate limit service on one node with a bare tonic server
    Grpc,
    /// A bare tonic server that admits every request
    BaselineGrpc,
    /// A bare hyper server that reads the body and sends a fixed response
    #[command(name = "yardstick-http")]
    BaselineHttp(BaselineHttpOptions),
    /// A bare quinn server that answers each frame with one of fixed length
    #[command(name = "yardstick-quic")]
    BaselineQuic(BaselineQuicOptions),
}

/// The response of the HTTP baseline.
#[derive(Debug, Args)]
pub(crate) struct BaselineHttpOptions {
    /// A file with the head and body of the response
    #[arg(long)]
    pub(crate) answer: PathBuf,
}

/// The response of the QUIC baseline.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct BaselineQuicOptions {
    /// Size of the response body in bytes
    #[arg(long, value_parser = clap::value_parser!(u16))]
    pub(crate) answer_bytes: u16,
}

impl BenchOptions {
    pub(crate) fn rounds(&self) -> u8 {
        if self.smoke { 1 } else { self.rounds }
    }

    /// Load on each server in each round.
    pub(crate) fn volume(&self) -> Volume {
        if self.smoke {
            Volume::Requests(3000)
        } else {
            Volume::For(Duration::from_secs(self.seconds.into()))
        }
    }

    /// The unmeasured load that precedes each measurement.
    pub(crate) fn warm_up(&self) -> Volume {
        if self.smoke {
            Volume::Requests(500)
        } else {
            Volume::For(Duration::from_millis(300))
        }
    }
}
