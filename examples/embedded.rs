//! An axum service that is its own node. The documentation of `tollgate-embedded` explains the design.
//!
//! It reads three variables: `HTTP` is its own address, `UDP` is the address at which peers reach its node, and `SEEDS`
//! lists the peers to join. To try two replicas, build it with `cargo build --example embedded`, copy it to an empty
//! folder as `service`, and run there:
//!
//! ```sh
//! tollgate keygen --out cluster.secret
//! echo 'limit = [{ name = "all", limit = 5, window = "1m" }]' > policies.toml
//! export SEEDS=127.0.0.1:7601,127.0.0.1:7602
//! UDP=127.0.0.1:7601 HTTP=127.0.0.1:8001 ./service &
//! UDP=127.0.0.1:7602 HTTP=127.0.0.1:8002 ./service &
//! sleep 3
//! for port in 8001 8002 8001 8002 8001 8002; do curl "http://127.0.0.1:$port/"; done
//! ```
//!
//! The replicas share the limit, so they serve five requests and refuse the sixth. Behind a load balancer, also give
//! the layer its `trusted_proxies`.
//!
//! To add an ordinary node, give it the same secret and policies. `tollgate status`, `top`, `tap` and `overrides` then
//! reach all three members through it:
//!
//! ```sh
//! tollgate node --policies policies.toml --secret-file cluster.secret --quic 127.0.0.1:7603 --join $SEEDS
//! ```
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
