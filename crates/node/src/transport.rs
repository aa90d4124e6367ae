//! QUIC: one endpoint for all protocols, dialling and accepting.
//!
//! Hands out connections whose other side is known: by its certificate's role, not by its address. Must
//! not know what is said on them. Invariants: a connection that leaves here has passed
//! mutual TLS (clients may go without in [`Clients::Open`]) and its protocol fits its role; whoever is
//! refused costs one log line and gets a close code; every queue and every wait is bounded.

mod accept;
pub(crate) mod clients;
pub mod close;
mod detour;
pub(crate) mod frames;
pub(crate) mod max_age;
pub(crate) mod pacer;
mod refusal;
mod settings;
mod socket;
pub(crate) mod tls;

#[cfg(test)]
mod tests;

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use quinn::{Connection, Endpoint};
use thiserror::Error;
use tokio::{runtime::Handle, sync::mpsc, time::timeout};
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::NodeId;
use tollgate_wire::{
    identity::Identity,
    version::{PEER, Protocol},
};

pub(crate) use self::detour::{DetourSocket, Tunnel};
use self::{
    accept::Gate,
    refusal::role_of_connection,
    tls::{Proof, TlsError},
};
pub use self::{
    clients::Http3Connection,
    socket::{BindError, SOCKET_BUFFER_BYTES, bind},
};
use crate::{
    activity::Activity,
    clock::TokioClock,
    config::{Clients, Surroundings},
    credentials::Credentials,
};

/// How long dialling may take, unless this node is running late.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long closing connections may take to tell the other sides.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The most accepted connections of each kind that wait to be taken; above it new ones are closed.
pub const ACCEPT_QUEUE: usize = 256;

/// What is asked of a server as its name: nothing is proved by it.
const SERVER_NAME: &str = "tollgate";

/// A connection to another node, proved by its certificate.
#[derive(Clone, Debug)]
pub struct NodeConnection {
    /// The connection.
    pub connection: Connection,
    /// Who is at its other end.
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

/// An endpoint that cannot be started.
#[derive(Debug, Error)]
pub enum TransportError {
    /// TLS cannot be configured.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The socket does not work.
    #[error("the UDP socket does not work")]
    Socket(#[from] std::io::Error),
}

/// A node that was not reached. Nothing was changed; dial again, with a pause.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum DialError {
    /// The address cannot be dialled from this socket, or the endpoint is closed.
    #[error("cannot dial: {0}")]
    Cannot(#[from] quinn::ConnectError),
    /// Nobody answered within [`CONNECT_TIMEOUT`].
    #[error("nobody answered")]
    TimedOut,
    /// The handshake failed: wrong authority, wrong cluster, or the other side refused us.
    #[error("the handshake failed: {0}")]
    Handshake(#[from] quinn::ConnectionError),
    /// Another node is at that address.
    #[error("the node '{found}' answered")]
    OtherNode {
        /// Who answered.
        found: NodeId,
    },
    /// This node is at that address.
    #[error("this node itself answered")]
    Itself,
    /// Another process with this node's name is at that address: the operator's fault.
    #[error("another node with this node's name answered")]
    SameName,
}

impl DialError {
    /// Whether it may go away by itself: a network, a restart, an overload. What does not is told once.
    #[must_use]
    pub fn may_heal(&self) -> bool {
        match self {
            Self::TimedOut | Self::Cannot(_) => true,
            Self::Handshake(error) => may_heal(error),
            Self::OtherNode { .. } | Self::Itself | Self::SameName => false,
        }
    }
}

/// Whether the reason for the end of a connection may go away by itself.
pub(crate) fn may_heal(error: &quinn::ConnectionError) -> bool {
    match error {
        quinn::ConnectionError::TimedOut
        | quinn::ConnectionError::Reset
        | quinn::ConnectionError::LocallyClosed
        | quinn::ConnectionError::CidsExhausted => true,
        quinn::ConnectionError::ApplicationClosed(_) => {
            let code = close::CloseCode::of(error);
            code != Some(close::CloseCode::Refused) && code != Some(close::CloseCode::Malformed)
        }
        quinn::ConnectionError::ConnectionClosed(closed) => {
            NOBODY_REFUSES.contains(&closed.error_code)
        }
        quinn::ConnectionError::TransportError(_) | quinn::ConnectionError::VersionMismatch => {
            false
        }
    }
}

/// The versions agreed on a peer connection; `None` for other kinds of connection.
pub(crate) fn peer_protocol(connection: &Connection) -> Option<Protocol> {
    PEER.negotiated(&refusal::protocol_of(connection)?)
}

/// How the other side ends a handshake when it is overloaded or ends itself.
const NOBODY_REFUSES: [quinn::TransportErrorCode; 4] = [
    quinn::TransportErrorCode::NO_ERROR,
    quinn::TransportErrorCode::INTERNAL_ERROR,
    quinn::TransportErrorCode::CONNECTION_REFUSED,
    quinn::TransportErrorCode::APPLICATION_ERROR,
];

/// One QUIC endpoint. Cheap to share; the last one dropped ends nothing, [`Transport::close`] does.
#[derive(Debug)]
pub struct Transport {
    endpoint: Endpoint,
    /// The runtime of the connections, and of the tasks that carry checks over them.
    pub(crate) workers: Handle,
    pub(crate) activity: Arc<Activity>,
    pub(crate) socket: Arc<DetourSocket>,
    proof: Proof,
    connection_age: Duration,
    cluster: ClusterName,
    node: NodeId,
}

impl Transport {
    /// Starts the endpoint on the surroundings' socket, and accepting on the current runtime. Connections are
    /// replaced when they reach the age.
    ///
    /// # Errors
    /// [`TransportError`]: nothing was started.
    pub fn start(
        credentials: &Credentials,
        (clients, connection_age): (Clients, Duration),
        surroundings: &Surroundings,
    ) -> Result<(Arc<Self>, Accepted), TransportError> {
        let clock = &surroundings.clock;
        let (proof, server) = Proof::new(credentials, clients, clock)?;
        let socket = Arc::new(DetourSocket::new(
            surroundings.socket.clone(),
            clock.clone(),
        )?);
        let endpoint = Endpoint::new_with_abstract_socket(
            settings::endpoint(credentials, surroundings.seed),
            Some(server),
            socket.clone(),
            Arc::new(socket::Pinned::new(surroundings.runtime.clone())),
        )?;
        let transport = Arc::new(Self {
            endpoint,
            workers: Handle::current(),
            activity: Arc::default(),
            socket,
            proof,
            connection_age,
            cluster: credentials.cluster().clone(),
            node: credentials.node().clone(),
        });
        let port = transport.local_address()?.port();
        let accepted = transport.accept(port, clients, clock);
        Ok((transport, accepted))
    }

    /// Uses other credentials, of the same node, for all connections that are made from now on. Those that stand
    /// are replaced when they reach their age.
    ///
    /// # Errors
    /// [`TlsError`]: nothing was changed.
    pub fn replace_credentials(&self, credentials: &Credentials) -> Result<(), TlsError> {
        debug_assert_eq!(credentials.node(), &self.node, "another node's credentials");
        self.proof.replace(&self.endpoint, credentials)
    }

    pub(crate) fn offer_http3(
        &self,
        credentials: &Credentials,
    ) -> Result<mpsc::Receiver<Http3Connection>, TlsError> {
        let connections = self.proof.http3().open(ACCEPT_QUEUE);
        self.replace_credentials(credentials)?;
        Ok(connections)
    }

    /// Whether this node's certificate has expired.
    pub(crate) fn is_expired(&self, clock: &TokioClock) -> bool {
        self.proof.dialling().expires_unix_seconds < clock.calendar_seconds()
    }

    /// How long connections are used.
    pub(crate) const fn connection_age(&self) -> Duration {
        self.connection_age
    }

    /// Dials a peer's data connection and makes sure that it is that peer.
    ///
    /// # Errors
    /// [`DialError`], within [`CONNECT_TIMEOUT`].
    pub async fn connect_peer(&self, peer: &Identity) -> Result<Connection, DialError> {
        let config = settings::peer_client(
            self.proof.dialling().peer.clone(),
            self.activity.slack().into(),
        );
        let dialled = self.dial(config, peer.peer).await?;
        let dialled = self.expect(dialled, Some(&peer.node)).await?;
        Ok(dialled.connection)
    }

    /// Dials a gossip connection; without `expected` any node of the cluster will do but this one.
    ///
    /// # Errors
    /// [`DialError`], within [`CONNECT_TIMEOUT`].
    pub async fn connect_gossip(
        &self,
        address: SocketAddr,
        expected: Option<&NodeId>,
    ) -> Result<NodeConnection, DialError> {
        let config = settings::gossip_client(
            self.proof.dialling().gossip.clone(),
            self.activity.slack().into(),
        );
        let dialled = self.dial(config, address).await?;
        self.expect(dialled, expected).await
    }

    /// The address that the socket is bound to.
    ///
    /// # Errors
    /// What the socket says.
    pub fn local_address(&self) -> std::io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Closes all connections with a code and accepts no more; returns when all are told, at the
    /// latest after [`CLOSE_TIMEOUT`].
    pub async fn close(&self, code: close::CloseCode) {
        self.endpoint.close(code.code(), code.reason());
        if timeout(CLOSE_TIMEOUT, self.endpoint.wait_idle())
            .await
            .is_err()
        {
            tracing::debug!("not every connection could be told of the close");
        }
    }

    async fn dial(
        &self,
        config: quinn::ClientConfig,
        address: SocketAddr,
    ) -> Result<NodeConnection, DialError> {
        let connecting = self.endpoint.connect_with(config, address, SERVER_NAME)?;
        let connection = match self.activity.timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(connected) => connected?,
            Err(_elapsed) => return Err(DialError::TimedOut),
        };
        match role_of_connection(&connection) {
            Ok((_cluster, Role::Node(node))) => Ok(NodeConnection { connection, node }),
            // The verifier lets nobody through who is no node.
            Ok((_, Role::Client(_))) | Err(_) => {
                close::CloseCode::Refused.close(&connection);
                Err(DialError::Handshake(quinn::ConnectionError::LocallyClosed))
            }
        }
    }

    async fn expect(
        &self,
        dialled: NodeConnection,
        expected: Option<&NodeId>,
    ) -> Result<NodeConnection, DialError> {
        let found = dialled.node.clone();
        if found == self.node {
            return Err(own_name(&dialled.connection).await);
        }
        if expected.is_some_and(|expected| *expected != found) {
            close::CloseCode::Refused.close(&dialled.connection);
            return Err(DialError::OtherNode { found });
        }
        Ok(dialled)
    }

    fn accept(&self, port: u16, clients: Clients, clock: &TokioClock) -> Accepted {
        let (peers_in, peers) = mpsc::channel(ACCEPT_QUEUE);
        let (gossip_in, gossip) = mpsc::channel(ACCEPT_QUEUE);
        let (clients_in, clients_out) = mpsc::channel(ACCEPT_QUEUE);
        let gate = Gate {
            activity: Arc::clone(&self.activity),
            cluster: self.cluster.clone(),
            node: self.node.clone(),
            port,
            clients,
            connection_age: self.connection_age,
            accepted: AtomicU64::new(0),
            peers: peers_in,
            gossip: gossip_in,
            client_connections: clients_in,
            http3: Arc::clone(self.proof.http3()),
            log: refusal::RefusalLog::new(clock.clone()),
        };
        tokio::spawn(accept::run(self.endpoint.clone(), Arc::new(gate)));
        Accepted {
            peers,
            gossip,
            clients: clients_out,
        }
    }
}

/// Who has this node's name at the other end: it knows where the connection comes from, and says so.
async fn own_name(connection: &Connection) -> DialError {
    match timeout(CLOSE_TIMEOUT, connection.closed()).await {
        Ok(end) if close::CloseCode::of(&end) == Some(close::CloseCode::Refused) => {
            DialError::SameName
        }
        Ok(_end) => DialError::Itself,
        Err(_elapsed) => {
            close::CloseCode::Replaced.close(connection);
            DialError::Itself
        }
    }
}
