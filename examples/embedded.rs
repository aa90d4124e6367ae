//! A service that is its own node. `docs/guide/embedding.md` says how to run it.
#![expect(
    clippy::disallowed_methods,
    reason = "the example is configured by variables"
)]

use axum::{Router, routing::get};
use std::{env::var, net::SocketAddr};
use tokio::signal::unix::{SignalKind, signal};
use tollgate_embedded::{Builder, client::tower::RateLimitLayer};

#[rustfmt::skip]
#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    tracing_subscriber::fmt().init();
    let mut terminate = signal(SignalKind::terminate())?;
    let builder = Builder::from_file("policies.toml").secret_file("cluster.secret");
    let node = builder.listen(var("UDP")?.parse()?).seeds(var("SEEDS")?.split(',')).start().await?;
    let app = Router::new().route("/", get(async || "served\n")).layer(RateLimitLayer::new(node.client(), "default"));
    let app = app.into_make_service_with_connect_info::<SocketAddr>();
    let server = axum::serve(tokio::net::TcpListener::bind(var("HTTP")?).await?, app);
    server.with_graceful_shutdown(async move { _ = terminate.recv().await }).await?;
    node.leave().await;
    Ok(())
}
