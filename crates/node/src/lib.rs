//! The runtime of a Tollgate node: runs the state machines of `tollgate_cluster` with QUIC, TLS and timers.
//!
//! `docs/guide/concepts.md` defines terms such as key and owner, and `docs/internals/architecture.md` slot and series.
//!
//! The caller supplies the clock, randomness, socket and DNS resolver ([`Surroundings`]), so the same code runs
//! in production and in the simulator. Front ends such as HTTP live elsewhere and use a [`Node`].
//!
//! The control plane (`gossip`) is one task. It owns the membership and
//! publishes a [`View`]. Checks run in the data plane, which reads that view and never waits for the task.
//!
//! Each module imports only from the layers below it:
//!
//! 1. `node`
//! 2. `direct_counters`
//! 3. `adjustments` apart from its three modules below, `peer_server`
//! 4. `check`, then `operator_state`, then `persistence` and `replication`
//! 5. `adjustments::router`, then `owner`, then `adjustments::waiting`, then `degraded_responses`
//! 6. `routes`
//! 7. `gossip`, `link`
//! 8. `transport`
//! 9. `config`, `status`
//! 10. `absences`, `lost_slots`, `persistence_state`, `spans`
//! 11. `activity`, `adjustments::backlog`, `certificates`, `clock`, `credentials`,
//!     `fallback_counters`, `seeds`, `view`
//! 12. `throttling`
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

mod absences;
mod activity;
mod adjustments;
pub mod certificates;
mod check;
mod clock;
mod config;
mod congestion;
pub mod credentials;
mod degraded_responses;
mod direct_counters;
mod distance;
mod down_members;
mod fallback_counters;
pub mod gossip;
mod link;
mod lost_slots;
mod node;
mod operator_state;
mod owner;
mod peer_server;
mod persistence;
mod persistence_state;
mod replication;
mod routes;
pub mod seeds;
mod spans;
mod status;
mod task;
mod throttling;
pub mod transport;
mod view;
pub mod watch;

pub use tollgate_telemetry::{History, LimitActivity};

pub use self::{
    adjustments::{Actions, CorrectionObserver, CounterReading, CounterUnreachable},
    clock::{Clock, ClockExcursion, TokioClock},
    config::{
        BlockingHost, Clients, InlineLimits, NodeConfig, PeerTimeout, Seed, Surroundings, Timeouts,
    },
    credentials::RoleError,
    direct_counters::DirectCounters,
    down_members::DownMembers,
    node::{InspectionError, Node, NodeSetup, StartError},
    operator_state::OperatorState,
    owner::{FORMER_PEERS_WAIT, id_of_address},
    persistence::{Persistence, Replay, SavedOperatorState, Storage},
    spans::{MAX_SPANS, Span, SpanOperation},
    task::{EssentialTasks, TaskFailure, spawn_boxed},
    throttling::CpuLimit,
    transport::{
        client_queues::{AuthorizedStream, ClientStream},
        tls_config::TlsError,
    },
    view::View,
};
