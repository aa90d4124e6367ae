//! The QUIC endpoint, which dials and accepts connections for all protocols: peer data, gossip, client and HTTP/3.
//!
//! It identifies the remote side by the *role* in its certificate (a named node or client), never by its address.
//!
//! Invariants: every connection that is handed out has passed mutual TLS (optional for clients with
//! [`Clients::Open`]) and uses a protocol that its role permits; a refused connection gets a close code and
//! one log line; every queue and wait is bounded.

mod authentication;
pub(crate) mod client_queues;
pub mod close;
mod detour;
pub(crate) mod dial_pacing;
pub(crate) mod frames;
pub(crate) mod max_connection_age;
mod quic_settings;
mod refusal_log;
mod retry_token;
mod socket;
pub(crate) mod tls_config;

#[cfg(test)]
mod tests;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quinn::{Connection, ConnectionError, Endpoint, TransportErrorCode};
use thiserror::Error;
use tokio::{runtime::Handle, sync::mpsc, time::timeout};
use tollgate_cluster::ClusterName;
use tollgate_limit::{HashKey, KeyHasher, NodeId};
use tollgate_wire::{
    identity::Identity,
    version::{PEER, Protocol},
};

use self::{
    close::CloseCode,
    tls_config::{TlsConfigs, TlsError},
};
use crate::{
    activity::Activity,
    clock::TokioClock,
    config::{Clients, Surroundings},
    credentials::Credentials,
};

pub(crate) use self::detour::{DetourSocket, Tunnel};
pub use self::{
    client_queues::Http3Connection,
    socket::{BindError, SOCKET_BUFFER_BYTES, bind},
};

/// How long dialling may take. An overloaded node waits longer.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for close frames to be delivered.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The capacity of each queue of accepted connections. When a queue is full, new connections are closed.
pub const ACCEPT_QUEUE: usize = 256;

/// A connection to a node that is authenticated by its certificate.
#[derive(Clone, Debug)]
pub struct NodeConnection {
    /// The connection.
    pub connection: Connection,
    /// The node id in the remote certificate.
    pub node: NodeId,
}

/// A connection of a client.
#[derive(Clone, Debug)]
pub struct ClientConnection {
    /// The connection.
    pub connection: Connection,
    /// The name in its certificate; `None` without a certificate.
    pub name: Option<String>,
}

/// Connections that were accepted, by protocol; each queue holds [`ACCEPT_QUEUE`].
#[derive(Debug)]
pub struct Accepted {
    /// Data connections of peers.
    pub peers: mpsc::Receiver<NodeConnection>,
    /// Gossip connections of peers.
    pub gossip: mpsc::Receiver<NodeConnection>,
    /// Connections of clients.
    pub clients: mpsc::Receiver<ClientConnection>,
}

/// A QUIC endpoint. Dropping it closes no connections; call [`Transport::close`].
#[derive(Debug)]
pub struct Transport {
    endpoint: Endpoint,
    /// The runtime that drives the connections, and the tasks that carry checks over them.
    pub(crate) workers: Handle,
    /// Measures this node's overload. Its *slack*, normally zero, is added to timeouts.
    pub(crate) activity: Arc<Activity>,
    /// The UDP socket, which can also reach a peer through a third node.
    pub(crate) socket: Arc<DetourSocket>,
    tls: TlsConfigs,
    max_connection_age: Duration,
    cluster: ClusterName,
    node: NodeId,
    /// The server name in each dial. No certificate has it: it is unique to this process, which recognises itself by it.
    dial_name: String,
}

impl Transport {
    /// Starts the endpoint on the socket of `surroundings`, and accepts connections on the current runtime.
    /// `client_policy` says which clients may connect. Connections are replaced when they reach `max_connection_age`.
    ///
    /// # Errors
    /// [`TransportError`]: nothing was started.
    pub fn start(
        credentials: &Credentials,
        (client_policy, max_connection_age): (Clients, Duration),
        surroundings: &Surroundings,
    ) -> Result<(Arc<Self>, Accepted), TransportError> {
        let clock = &surroundings.clock;
        let rng_seed = surroundings.seed;
        let tls = TlsConfigs::new(credentials, client_policy, clock)?;
        let server_config = tls.server_config(credentials)?;
        let socket = Arc::new(DetourSocket::new(
            surroundings.socket.clone(),
            clock.clone(),
        )?);
        let endpoint = Endpoint::new_with_abstract_socket(
            quic_settings::endpoint(credentials, rng_seed),
            Some(server_config),
            socket.clone(),
            Arc::new(socket::PinnedRuntime::new(surroundings.runtime.clone())),
        )?;
        let transport = Arc::new(Self {
            endpoint,
            workers: Handle::current(),
            activity: Arc::default(),
            socket,
            tls,
            max_connection_age,
            cluster: credentials.cluster().clone(),
            node: credentials.node().clone(),
            dial_name: dial_name(rng_seed),
        });
        let accepted =
            authentication::spawn_acceptor(&transport, client_policy, credentials, clock);
        Ok((transport, accepted))
    }

    /// Uses new credentials of the same node for future connections. Existing connections keep the old ones
    /// until they reach their maximum age.
    ///
    /// # Errors
    /// [`TlsError`]: nothing was changed.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        debug_assert_eq!(credentials.node(), &self.node, "another node's credentials");
        self.tls.replace(&self.endpoint, credentials)
    }

    /// Adds `h3` to the ALPN ids of future handshakes, and returns the queue of HTTP/3 connections.
    pub(crate) fn offer_http3(
        &self,
        credentials: &Credentials,
    ) -> Result<mpsc::Receiver<Http3Connection>, TlsError> {
        let connections = self.tls.http3.open(ACCEPT_QUEUE);
        self.replace_credentials(credentials)?;
        Ok(connections)
    }

    /// Whether this node's own certificate has expired.
    pub(crate) fn is_expired(&self, clock: &TokioClock) -> bool {
        self.tls.client_configs().expires_unix_seconds < clock.calendar_seconds()
    }

    /// The age at which connections are replaced.
    pub(crate) const fn connection_age(&self) -> Duration {
        self.max_connection_age
    }

    /// Dials a peer's data connection and verifies its node id.
    ///
    /// # Errors
    /// [`DialError`], within [`CONNECT_TIMEOUT`].
    pub async fn connect_peer(&self, peer: &Identity) -> Result<Connection, DialError> {
        let config =
            quic_settings::peer_client(self.tls.client_configs().peer.clone(), self.dial_slack());
        let dialled = self.dial(config, peer.address(), Some(&peer.node)).await?;
        Ok(dialled.connection)
    }

    /// Dials a gossip connection. Without `expected`, any other node of the cluster is accepted.
    ///
    /// # Errors
    /// [`DialError`], within [`CONNECT_TIMEOUT`].
    pub async fn connect_gossip(
        &self,
        address: SocketAddr,
        expected: Option<&NodeId>,
    ) -> Result<NodeConnection, DialError> {
        self.connect_gossip_with_slack(address, expected, Duration::ZERO)
            .await
    }

    /// As [`connect_gossip`](Self::connect_gossip). More `slack` means fewer repeats of the first packet.
    pub(crate) async fn connect_gossip_with_slack(
        &self,
        address: SocketAddr,
        expected: Option<&NodeId>,
        slack: Duration,
    ) -> Result<NodeConnection, DialError> {
        let config = quic_settings::gossip_client(
            self.tls.client_configs().gossip.clone(),
            self.dial_slack() + slack,
        );
        self.dial(config, address, expected).await
    }

    /// The address that the socket is bound to.
    ///
    /// # Errors
    /// The socket's error.
    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Closes all connections with `code` and stops accepting. Waits up to [`CLOSE_TIMEOUT`] for the close
    /// frames to be delivered.
    pub async fn close(&self, code: CloseCode) {
        self.endpoint.close(code.code(), code.reason());
        if timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle())
            .await
            .is_err()
        {
            tracing::debug!("timed out while closing connections");
        }
    }

    fn dial_slack(&self) -> Duration {
        let backoff = self.activity.congestion().task_backoff();
        self.activity.slack().saturating_add(backoff).into()
    }

    /// Dials, and authenticates the node that answers.
    async fn dial(
        &self,
        config: quinn::ClientConfig,
        address: SocketAddr,
        expected: Option<&NodeId>,
    ) -> Result<NodeConnection, DialError> {
        let connecting = self
            .endpoint
            .connect_with(config, address, &self.dial_name)?;
        let handshake = self.activity.patient_timeout(CONNECT_TIMEOUT, connecting);
        let connection = handshake.await.map_err(|_elapsed| DialError::TimedOut)??;
        authentication::identify_dialled(connection, &self.node, expected).await
    }
}

/// The name travels unencrypted, so it has only a hash of the seed.
fn dial_name(seed: u64) -> String {
    let mut hasher = KeyHasher::new(&HashKey::new(*b"a process's name"));
    hasher.part(&seed.to_le_bytes());
    format!("{:08x}.tollgate", hasher.finish().low() >> 32)
}

/// The protocol versions that ALPN negotiated on a peer data connection; `None` for other kinds of connection.
pub(crate) fn peer_protocol(connection: &Connection) -> Option<Protocol> {
    PEER.negotiated(&refusal_log::protocol_of(connection)?)
}

/// The endpoint could not be started.
#[derive(Debug, Error)]
pub enum TransportError {
    /// TLS cannot be configured.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket does not work.
    #[error("the UDP socket does not work")]
    Socket(#[from] std::io::Error),
}

/// A dial failed. It has no side effects, so a retry is safe, although some causes are permanent.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DialError {
    /// The address cannot be dialled from this socket, or the endpoint is closed.
    #[error("cannot dial: {0}")]
    Cannot(#[from] quinn::ConnectError),
    /// There was no response within [`CONNECT_TIMEOUT`].
    #[error("the connection attempt timed out")]
    TimedOut,
    /// The handshake failed: the CA or cluster differs, or the remote side refused this node.
    #[error("the handshake failed: {0}")]
    Handshake(#[from] ConnectionError),
    /// Another node is at that address.
    #[error("the node '{found}' answered")]
    OtherNode {
        /// The id in its certificate.
        found: NodeId,
    },
    /// This node is at that address.
    #[error("this node itself answered")]
    Itself,
    /// Another process with this node's id is at that address, which is a configuration error.
    #[error("another node with this node's name answered")]
    SameName,
}

impl DialError {
    /// Whether the error may be transient, as after a network fault, a restart or an overload.
    #[must_use]
    pub fn may_heal(&self) -> bool {
        match self {
            Self::TimedOut | Self::Cannot(_) => true,
            Self::Handshake(error) => may_heal(error),
            Self::OtherNode { .. } | Self::Itself | Self::SameName => false,
        }
    }
}

/// Whether the cause of a closed connection may be transient.
pub(crate) fn may_heal(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::TimedOut
        | ConnectionError::Reset
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => true,
        ConnectionError::ApplicationClosed(_) => {
            let code = CloseCode::of(error);
            code != Some(CloseCode::Refused) && code != Some(CloseCode::Malformed)
        }
        ConnectionError::ConnectionClosed(closed) => TRANSIENT_CODES.contains(&closed.error_code),
        ConnectionError::TransportError(_) | ConnectionError::VersionMismatch => false,
    }
}

/// The codes with which an overloaded or stopping peer aborts a handshake.
const TRANSIENT_CODES: [TransportErrorCode; 4] = [
    TransportErrorCode::NO_ERROR,
    TransportErrorCode::INTERNAL_ERROR,
    TransportErrorCode::CONNECTION_REFUSED,
    TransportErrorCode::APPLICATION_ERROR,
];
