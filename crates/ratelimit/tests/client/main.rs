//! Tests of the client against mock nodes on loopback, with real QUIC and certificates.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test that cannot go on must fail"
)]

mod authority;
mod calls;
mod environment;
mod link;
mod log;
mod node;
mod retry;
mod shed;
mod tower;
mod trust;

use std::time::Duration;

use tokio::time::Instant;
use tollgate_ratelimit::{Check, Client, ClientConfig, Pairs, Subject};

use crate::{authority::Authority, node::Node};

const CLUSTER: &str = "test";
/// A timeout that only a failing test reaches.
const LONG: Duration = Duration::from_secs(20);

/// The mock node echoes the cost, which identifies the response.
fn check(cost: u64) -> Check<'static> {
    Check {
        subject: Subject::Policy {
            name: "default".into(),
            attributes: Pairs::from_iter([("ip", "203.0.113.7")]),
        },
        cost,
        peek: false,
    }
}

/// A configuration for these nodes, with a deadline that is never reached.
fn config(authority: &Authority, nodes: &[&Node]) -> ClientConfig {
    let servers = nodes.iter().map(|node| node.address()).collect();
    let mut config = ClientConfig::new(CLUSTER, servers, authority.trust());
    config.deadline = LONG;
    config.seed = Some(7);
    config
}

async fn connected(config: ClientConfig) -> Client {
    let client = Client::start(config).unwrap();
    client.connected(LONG).await.unwrap();
    client
}

#[expect(clippy::disallowed_methods, reason = "tests measure real time")]
fn now() -> Instant {
    Instant::now()
}
