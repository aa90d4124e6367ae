//! A node's validated settings and its injected environment. The binary parses files and arguments into these.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::sync::mpsc;
use tollgate_cluster::ClusterName;
use tollgate_limit::{HashKey, NodeId};

use crate::{clock::TokioClock, seeds::Resolve, spans::Span};

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// The secret with which every node hashes rate-limit keys.
    pub hash_key: HashKey,
    /// This node's name, stable over restarts.
    pub node: NodeId,
    /// The node's share of the slots, relative to other nodes. At least 1.
    pub weight: u8,
    /// The address that gossip advertises to peers. The socket itself is in [`Surroundings`].
    pub peer_address: SocketAddr,
    /// The address of the HTTP API that gossip advertises.
    pub api_address: SocketAddr,
    /// The addresses at which to find other members. If it is empty, this node starts a new cluster.
    pub seeds: Vec<Seed>,
    /// The highest generation (version of the gossiped identity) of this node's earlier runs, or 0 if none is known.
    pub last_generation: u64,
    /// The memory limit of the counters, in bytes.
    pub max_memory_bytes: u64,
    /// Whether checks may bring their own limit.
    pub inline_limits: InlineLimits,
    /// Who may use the client protocol over QUIC.
    pub clients: Clients,
    /// The timeouts.
    pub timeouts: Timeouts,
}

/// An address at which to find another member.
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
    /// Inline limits are accepted.
    Allow,
    /// Inline limits are rejected.
    Refuse,
}

/// Who may use the client protocol over QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// The protocol is disabled.
    Off,
    /// Holders of a client certificate of this cluster.
    Certificate,
    /// Anyone who reaches the port.
    Open,
}

/// A node's environment: everything that differs between production and the simulator.
#[derive(Debug)]
pub struct Surroundings {
    /// The clock.
    pub clock: TokioClock,
    /// The bound UDP socket.
    pub socket: Arc<dyn quinn::AsyncUdpSocket>,
    /// The runtime for quinn's timers and tasks.
    pub runtime: Arc<dyn quinn::Runtime>,
    /// The seed of the node's random number generators.
    pub seed: u64,
    /// Where work runs that would delay checks.
    pub blocking: BlockingHost,
    /// Looks up the names of seeds.
    pub resolver: Arc<dyn Resolve>,
    /// Receives the spans of traced checks. If it is `None`, no spans are created.
    pub spans: Option<mpsc::Sender<Span>>,
}

/// Where a node writes to its disk and computes placements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockingHost {
    /// On other threads, so that checks do not wait.
    OwnThread,
    /// On the runtime that starts the node, as in the simulator.
    Shared,
}

/// A node's timeouts.
///
/// A check is forwarded to its key's owner. If that times out, it goes to the standby, which has a replica. If that
/// times out too, this node decides. All of it fits in one deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// The maximum time to answer a check. With an adaptive `forward`, the default of 50 ms grows with the round trip
    /// between the members, up to 400 ms.
    pub check_deadline: Duration,
    /// How long to wait for the owner.
    pub forward: PeerTimeout,
    /// How long to wait for the standby.
    pub standby: PeerTimeout,
    /// How long a joining node looks for others.
    pub join: Duration,
    /// The maximum age of a connection. Its replacement uses the certificates that are current then.
    pub connection_age: Duration,
}

/// How long to wait for a peer's response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerTimeout {
    /// Follows each peer's measured round trip.
    Adaptive,
    Fixed(Duration),
}

impl PeerTimeout {
    pub(crate) const fn fixed(self) -> Option<Duration> {
        match self {
            Self::Adaptive => None,
            Self::Fixed(timeout) => Some(timeout),
        }
    }
}

impl Timeouts {
    /// The defaults of the `tollgate` program: as [`Default`], with adaptive timeouts.
    #[must_use]
    pub fn adaptive() -> Self {
        Self {
            forward: PeerTimeout::Adaptive,
            standby: PeerTimeout::Adaptive,
            ..Self::default()
        }
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            check_deadline: crate::distance::MIN_DEADLINE,
            forward: PeerTimeout::Fixed(Duration::from_millis(20)),
            standby: PeerTimeout::Fixed(Duration::from_millis(20)),
            join: Duration::from_secs(3),
            connection_age: Duration::from_secs(12 * 3600),
        }
    }
}
