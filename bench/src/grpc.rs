//! Compares the CPU time per `ShouldRateLimit` call of one node with that of a bare tonic server, by the paired method.

pub(crate) mod baseline;
mod load;

use std::{
    env,
    ffi::OsString,
    fs,
    io::{Write as _, stdout},
    net::SocketAddr,
};

use serde::Deserialize;

use crate::{
    arguments::BenchOptions,
    cpu::{Cores, cpu_seconds},
    server::Server,
};

/// A limit that the load never reaches, so that every call is counted.
const LIMITS: &str = "domain: bench
descriptors:
  - key: remote_address
    rate_limit: { unit: hour, requests_per_unit: 1000000000 }
";

#[derive(Deserialize)]
struct Cluster {
    nodes: [Target; 1],
}

/// A server, as it announces itself.
#[derive(Deserialize)]
struct Target {
    pid: u32,
    grpc: SocketAddr,
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run(options: &BenchOptions) -> anyhow::Result<()> {
    let (cores, this) = (Cores::divide()?, env::current_exe()?);
    let program = options
        .program
        .clone()
        .unwrap_or_else(|| this.with_file_name("tollgate"));
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("bench.yaml"), LIMITS)?;
    let arguments = "dev --nodes 1 --base-port 0 --json --envoy-config"
        .split(' ')
        .map(OsString::from);
    let arguments: Vec<_> = arguments.chain([folder.path().into()]).collect();
    let (_dev, line) = Server::start(&cores, &program, &arguments)?;
    let Cluster { nodes: [node] } = serde_json::from_str(&line)?;
    let (_baseline, line) = Server::start(&cores, &this, &["baseline-grpc".into()])?;
    let baseline = serde_json::from_str(&line)?;
    for streams in [1, 16] {
        let mut rounds = Vec::new();
        for _ in 0..options.rounds() {
            let (tonic, tollgate) = tokio::try_join!(
                measure(&baseline, streams, options),
                measure(&node, streams, options)
            )?;
            rounds.push((tollgate / tonic, tollgate, tonic));
        }
        rounds.sort_by(|a, b| a.0.total_cmp(&b.0));
        let (ratio, tollgate, tonic) = rounds[rounds.len() / 2];
        let (lowest, highest) = (rounds[0].0, rounds[rounds.len() - 1].0);
        if options.json {
            let row = serde_json::json!({"connections": load::CONNECTIONS, "streams": streams, "tollgate_us": tollgate, "tonic_us": tonic, "ratio": ratio});
            writeln!(stdout(), "{row}")?;
            continue;
        }
        writeln!(
            stdout(),
            "{} connections with {streams} in flight each: Tollgate {tollgate:.1} µs, tonic {tonic:.1} µs, \
             ratio {ratio:.2} ({lowest:.2} to {highest:.2})",
            load::CONNECTIONS
        )?;
    }
    Ok(())
}

/// Returns microseconds of server CPU time per call.
async fn measure(target: &Target, streams: u32, options: &BenchOptions) -> anyhow::Result<f64> {
    load::run(target.grpc, streams, options.warm_up()).await?;
    let before = cpu_seconds(&[target.pid])?;
    let calls = load::run(target.grpc, streams, options.volume()).await?;
    Ok((cpu_seconds(&[target.pid])? - before) * 1e6 / f64::from(calls))
}
