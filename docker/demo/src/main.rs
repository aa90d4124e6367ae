//! A minimal service that wraps its router in the client's `tower` layer. It fails open if the
//! node is down.
//!
//! `docker/compose.sidecar.yml` runs three replicas that share one limit.

use std::{fs, net::SocketAddr, path::PathBuf};

use axum::{Router, routing::get};
use clap::Parser;
use tokio::{net::TcpListener, signal::unix};
use tollgate_ratelimit::{Client, ClientConfig, Credentials, Trust, tower::RateLimitLayer};

#[derive(Debug, Parser)]
struct Arguments {
    /// Replica name to show in responses
    #[arg(long)]
    name: String,
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:8080")]
    listen: SocketAddr,
    /// QUIC address of the Tollgate node
    #[arg(long, default_value = "127.0.0.1:7601")]
    node: SocketAddr,
    /// Directory containing authority.pem, client.pem and client.key
    #[arg(long)]
    certificates: PathBuf,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments = Arguments::parse();
    let read = |name| fs::read(arguments.certificates.join(name));
    let trust = Trust::from_pem(&read("authority.pem")?)?;
    let credentials = Credentials::from_pem(&read("client.pem")?, &read("client.key")?)?;
    let mut config = ClientConfig::new("demo", vec![arguments.node], trust);
    config.credentials = Some(credentials);
    let limits = RateLimitLayer::new(Client::start(config)?, "default");

    let greeting = format!("served by {}\n", arguments.name);
    let router = Router::new()
        .route("/", get(|| async { greeting }))
        .layer(limits)
        // Outside the layer, as a baseline for the cost of a check.
        .route("/unchecked", get(|| async { "served without a check\n" }));
    let mut terminated = unix::signal(unix::SignalKind::terminate())?;
    let listener = TcpListener::bind(arguments.listen).await?;
    axum::serve(
        listener,
        router.into_make_service_with_connect_info::<SocketAddr>(),
    )
    .with_graceful_shutdown(async move { terminated.recv().await.unwrap_or_default() })
    .await?;
    Ok(())
}
