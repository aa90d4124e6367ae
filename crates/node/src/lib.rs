//! Runs the decisions: QUIC, TLS, tasks and timers around the state machines of `cluster`.
//!
//! Clock, randomness, socket and name look-up are handed in ([`Surroundings`]), so that the same code runs in
//! production and in the simulator. Must not know HTTP: accepted client streams are handed out as plain
//! byte streams.
//!
//! Two planes. *Control* (`gossip`): one task, on its own thread in production, owns foca, the
//! membership and the joining phase, and publishes a [`View`]. *Data* (`link`, `serve`, `check`): only
//! reads the published view; membership touches it in no other way.
//!
//! Imports run one way. From the top: `node` wires the parts together; `actions` and `direct`; `check`, `adjuster`
//! and `serve`; `replica` and `persistence`; `owner`; `routes`, `rebalancer` and `shares`; `link` and `saved`;
//! `transport`.

mod activity;
mod adjustment_queue;
mod adjustments;
pub mod certificates;
mod check;
mod clock;
mod config;
pub mod credentials;
mod degradation;
mod direct_counters;
mod fallback;
pub mod gossip;
mod link;
mod lost_slots;
mod node;
mod owner;
mod peer_server;
mod persistence;
mod persistence_state;
mod replication;
mod routes;
pub mod seeds;
mod status;
mod telemetry;
#[cfg(test)]
mod tests;
pub mod transport;
mod view;

pub use self::{
    adjustments::{CounterReading, CounterUnreachable},
    check::Checked,
    clock::{Clock, TokioClock},
    config::{
        Clients, ControlHost, InlineLimits, NodeConfig, NodeOptions, Seed, Surroundings, Timeouts,
        timeouts::TimeoutAdvice,
    },
    credentials::chain::RoleError,
    direct_counters::Counting,
    node::{
        Connectivity, ForgetError, MemberDetails, MemberReport, Node, NodeReport, PeerPath,
        PeerReport, StartError,
    },
    owner::{FollowerReport, ReplicaReport},
    persistence::{Persistence, PersistenceReport, Replay, Storage},
    telemetry::{
        hot_keys::{HotKey, HotReport},
        metrics::{LATENCY_BOUNDS_MICROS, LatencyReading},
        spans::{Did, MAX_SPANS, Span},
    },
    transport::{
        clients::{AuthorizedStream, ClientStream},
        tls::TlsError,
    },
    view::View,
};
