//! The load from which `deploy/train` makes a profile: `tollgate-train BINARY`.
//!
//! The compiler optimises code that this load never runs for size, so every protocol and algorithm belongs here. The
//! requests of the benchmarks do not, because that would flatter their figures.

mod backtest;
mod cluster;
mod protocols;
mod traffic;
mod web;

use std::{env, path::PathBuf};

use anyhow::{Context as _, Result};
use futures_util::future::try_join_all;

use crate::{
    cluster::{Cluster, Node},
    traffic::Traffic,
    web::{Sender, Version},
};

/// The requests of one round on each connection.
const REQUESTS: u64 = 1000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let binary = env::args_os().nth(1);
    let binary = PathBuf::from(binary.context("usage: tollgate-train BINARY")?);
    let traffic = Traffic::default();

    let mut alone = Cluster::start(&binary, 1).await?;
    load(&alone, &traffic, 4).await?;
    alone.stop(0).await?;
    alone.require_tls(0)?;
    // The restart restores the saved counters.
    alone.restart(0).await?;
    load(&alone, &traffic, 1).await?;
    alone.stop_all().await?;

    let mut three = Cluster::start(&binary, 3).await?;
    load(&three, &traffic, 4).await?;
    let entry = three.node(0)?.clone();
    let hand_off = async {
        three.stop(2).await?;
        three.restart(2).await
    };
    tokio::try_join!(load_http(&entry, &traffic), hand_off)?;
    load(&three, &traffic, 1).await?;
    three.stop_all().await?;

    traffic.require_all_outcomes()?;
    backtest::run(&binary).await
}

/// Loads the first node with one protocol at a time.
async fn load(cluster: &Cluster, traffic: &Traffic, rounds: u32) -> Result<()> {
    let node = cluster.node(0)?;
    for _ in 0..rounds {
        load_http(node, traffic).await?;
        for version in [Version::Http2, Version::Http3] {
            let sender = Sender::connect(node, version).await?;
            let streams = (0..8).filter_map(|_| sender.try_clone());
            try_join_all(streams.map(|stream| web::load(stream, traffic, REQUESTS / 4))).await?;
        }
        protocols::load_quic(node, traffic, 12 * REQUESTS).await?;
        protocols::load_grpc(node, traffic, 4 * REQUESTS).await?;
        protocols::load_redis(node, traffic, 12 * REQUESTS).await?;
    }
    Ok(())
}

async fn load_http(node: &Node, traffic: &Traffic) -> Result<()> {
    let connections = (0..24).map(|_| async {
        let sender = Sender::connect(node, Version::Http1).await?;
        web::load(sender, traffic, REQUESTS).await
    });
    try_join_all(connections).await.map(drop)
}
