//! What a node is told at its start, checked and typed. Files and arguments are the program's affair.

pub(crate) mod timeouts;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::mpsc;
use tollgate_cluster::{ClusterName, Zone};
use tollgate_limit::{HashKey, NodeId};

pub use self::timeouts::Timeouts;
use crate::{clock::TokioClock, seeds::Resolve, telemetry::spans::Span};

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The cluster's secret for hashing keys.
    pub hash_key: HashKey,
    /// This node's name, stable over restarts.
    pub node: NodeId,
    /// Its share of slots relative to the others', at least 1.
    pub weight: u8,
    /// Where peers reach this node (what gossip tells; the socket is handed in).
    pub peer_address: SocketAddr,
    /// Where this node's HTTP interface listens (what gossip tells).
    pub api_address: SocketAddr,
    /// Where other members may be found. Empty: this node is the cluster's first.
    pub seeds: Vec<Seed>,
    /// The largest generation that this node is known to have had; 0 if none is known.
    pub last_generation: u64,
    /// The counters' memory, in bytes.
    pub max_memory_bytes: u64,
    /// Whether checks may bring their own limit.
    pub inline_limits: InlineLimits,
    /// Who may use the client protocol over QUIC.
    pub clients: Clients,
    /// How long things may take.
    pub timeouts: Timeouts,
}

/// Optional settings of a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NodeOptions {
    /// The node's failure domain. A slot's standby is placed outside its owner's zone.
    pub zone: Option<Zone>,
    /// How old a DNS answer for the seeds may be. Set it only if their names list every node. A new
    /// node that meets no peer then stays in the joining phase until it has a fresh answer.
    pub dns_ttl: Option<Duration>,
}

/// Where another member may be found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seed {
    /// An address.
    Address(SocketAddr),
    /// A name that is looked up every few seconds.
    Name {
        /// The host name.
        host: String,
        /// The port.
        port: u16,
    },
}

/// Whether checks may bring their own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InlineLimits {
    /// They may.
    Allow,
    /// They are refused.
    Refuse,
}

/// Who may use the client protocol over QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// Nobody.
    Off,
    /// Holders of a client certificate of this cluster.
    Certificate,
    /// Anyone who reaches the port.
    Open,
}

/// What a node gets from outside: everything that differs between production and simulation.
#[derive(Debug)]
pub struct Surroundings {
    /// What time it is.
    pub clock: TokioClock,
    /// The UDP socket, bound.
    pub socket: Arc<dyn quinn::AsyncUdpSocket>,
    /// Timers and tasks of quinn.
    pub runtime: Arc<dyn quinn::Runtime>,
    /// All randomness of the node comes from this; logged at start.
    pub seed: u64,
    /// Where control runs.
    pub control: ControlHost,
    /// Looks up the names of seeds.
    pub resolver: Arc<dyn Resolve>,
    /// Takes the spans of checks that are part of recorded traces; without it none are made.
    pub spans: Option<mpsc::Sender<Span>>,
}

/// Where control (gossip, membership) runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlHost {
    /// On a thread of its own: it must not wait behind checks.
    OwnThread,
    /// On the runtime that the node is started on: the simulator's.
    Shared,
}
