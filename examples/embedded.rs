//! A service that is its own node. `docs/guide/embedding.md` says how to run it.
#![expect(
    clippy::disallowed_methods,
    clippy::print_stderr,
    reason = "the example is configured by variables, and prints its errors"
)]

use std::{env, error::Error, net::SocketAddr};

use axum::{Router, routing::get};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
};
use tollgate_embedded::{Builder, client::tower::RateLimitLayer};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().init();
    let mut terminate = signal(SignalKind::terminate())?;

    let node = Builder::from_file("policies.toml")
        .secret_file("cluster.secret")
        .listen(env::var("UDP")?.parse()?)
        .seeds(env::var("SEEDS")?.split(','))
        .start()
        .await
        .inspect_err(|error| eprintln!("cannot start the rate limiter: {error}"))?;

    let app = Router::new()
        .route("/", get(async || "served\n"))
        .layer(RateLimitLayer::new(node.client(), "default"))
        .into_make_service_with_connect_info::<SocketAddr>();

    let listener = TcpListener::bind(env::var("HTTP")?).await?;
    axum::serve(listener, app)
        .with_graceful_shutdown(async move {
            terminate.recv().await;
        })
        .await?;

    // The last request has ended, so hand this node's counters to its peers.
    node.leave().await;
    Ok(())
}
