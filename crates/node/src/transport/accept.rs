//! Accepting: handshakes, then each connection to the queue of its protocol, or out.
//!
//! Invariants: at most [`MAX_UNVALIDATED`] handshakes with addresses that may be forged and
//! [`MAX_HANDSHAKES`] in all are under way; a full queue closes the connection instead of waiting.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quinn::{Connection, ConnectionError, Endpoint, Incoming, TransportErrorCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::NodeId;
use tollgate_wire::{
    ALPN_GOSSIP,
    version::{CLIENT, PEER},
};

use super::{
    ClientConnection, NodeConnection,
    clients::Http3Queue,
    close::CloseCode,
    max_age,
    refusal::{Refusal, RefusalLog, protocol_of, role_of_connection},
    tls::ALPN_HTTP3,
};
use crate::{activity::Activity, config::Clients, credentials::chain::RoleError};

/// Handshakes with addresses that were not validated; above it the other side must prove its address.
pub(super) const MAX_UNVALIDATED: usize = 256;
/// Handshakes at a time; above it attempts are turned away.
pub(super) const MAX_HANDSHAKES: usize = 4_096;
/// How long a handshake may take, unless this node is running late.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Decides who comes in.
#[derive(Debug)]
pub(super) struct Gate {
    pub(super) activity: Arc<Activity>,
    pub(super) cluster: ClusterName,
    pub(super) node: NodeId,
    /// The port of the own socket.
    pub(super) port: u16,
    pub(super) clients: Clients,
    pub(super) connection_age: Duration,
    /// Connections that were let in.
    pub(super) accepted: AtomicU64,
    pub(super) peers: mpsc::Sender<NodeConnection>,
    pub(super) gossip: mpsc::Sender<NodeConnection>,
    pub(super) client_connections: mpsc::Sender<ClientConnection>,
    pub(super) http3: Arc<Http3Queue>,
    pub(super) log: RefusalLog,
}

/// What a connection may be used for.
#[derive(Debug, PartialEq, Eq)]
enum Admitted {
    Peer(NodeId),
    Gossip(NodeId),
    Client(Option<String>),
    Http3,
}

/// Accepts until the endpoint is closed.
pub(super) async fn run(endpoint: Endpoint, gate: Arc<Gate>) {
    let all = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let unvalidated = Arc::new(Semaphore::new(MAX_UNVALIDATED));
    while let Some(incoming) = endpoint.accept().await {
        let Ok(place) = all.clone().try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        let mut places = vec![place];
        if !incoming.remote_address_validated() {
            let Ok(place) = unvalidated.clone().try_acquire_owned() else {
                if let Err(error) = incoming.retry() {
                    tracing::debug!(%error, "cannot ask for a proof of address");
                }
                continue;
            };
            places.push(place);
        }
        tokio::spawn(shake_hands(incoming, gate.clone(), places));
    }
}

async fn shake_hands(incoming: Incoming, gate: Arc<Gate>, places: Vec<OwnedSemaphorePermit>) {
    let remote = incoming.remote_address();
    let shaken = match incoming.accept() {
        Ok(connecting) => gate.activity.timeout(HANDSHAKE_TIMEOUT, connecting).await,
        // A late copy of a packet from a finished handshake looks like a first packet that does not decrypt.
        Err(ConnectionError::TransportError(error))
            if error.code == TransportErrorCode::PROTOCOL_VIOLATION =>
        {
            return tracing::debug!(%remote, %error, "ignored an invalid first packet");
        }
        Err(error) => Ok(Err(error)),
    };
    drop(places);
    match shaken {
        Ok(Ok(connection)) => gate.let_in(connection),
        Ok(Err(error)) => match Refusal::of_handshake(&error) {
            Some(refusal) => gate.log.tell(remote, &refusal),
            None => tracing::debug!(%remote, %error, "a handshake came to nothing"),
        },
        Err(_elapsed) => tracing::debug!(%remote, "a handshake took too long"),
    }
}

impl Gate {
    fn let_in(&self, connection: Connection) {
        let protocol = protocol_of(&connection);
        let role = role_of_connection(&connection);
        match self.admit(protocol.as_deref(), role) {
            Ok(Admitted::Peer(node)) => {
                self.limit_age(&connection);
                queue(&self.peers, NodeConnection { connection, node });
            }
            Ok(Admitted::Gossip(node)) => queue(&self.gossip, NodeConnection { connection, node }),
            Ok(Admitted::Client(name)) => {
                self.limit_age(&connection);
                queue(
                    &self.client_connections,
                    ClientConnection { connection, name },
                );
            }
            Ok(Admitted::Http3) => self.http3.push(connection, self.next_age()),
            // Its own address is among a node's seeds more often than not.
            Err(Refusal::OwnName(_)) if self.is_own(&connection) => {
                CloseCode::Replaced.close(&connection);
            }
            Err(refusal) => {
                self.log.tell(connection.remote_address(), &refusal);
                CloseCode::Refused.close_saying(&connection, refusal.words());
            }
        }
    }

    /// Gossip connections are not limited here: who keeps them replaces them.
    fn limit_age(&self, connection: &Connection) {
        tokio::spawn(max_age::limit(connection.clone(), self.next_age()));
    }

    fn next_age(&self) -> Duration {
        let number = self.accepted.fetch_add(1, Ordering::Relaxed);
        max_age::of_accepted(self.connection_age, number)
    }

    /// Whether this endpoint dialled itself.
    fn is_own(&self, connection: &Connection) -> bool {
        let remote = connection.remote_address();
        let is_here = connection
            .local_ip()
            .is_none_or(|ip| ip.to_canonical() == remote.ip().to_canonical());
        is_here && remote.port() == self.port
    }

    fn admit(
        &self,
        protocol: Option<&[u8]>,
        role: Result<(ClusterName, Role), RoleError>,
    ) -> Result<Admitted, Refusal> {
        match protocol {
            Some(id) if PEER.negotiated(id).is_some() => self.node_of(role).map(Admitted::Peer),
            Some(ALPN_GOSSIP) => self.node_of(role).map(Admitted::Gossip),
            Some(id) if CLIENT.negotiated(id).is_some() => {
                self.client_of(role).map(Admitted::Client)
            }
            Some(ALPN_HTTP3) => self.client_of(role).map(|_name| Admitted::Http3),
            Some(_) | None => Err(Refusal::UnknownProtocol),
        }
    }

    fn node_of(&self, role: Result<(ClusterName, Role), RoleError>) -> Result<NodeId, Refusal> {
        let (cluster, role) = role.map_err(Refusal::NoRole)?;
        if cluster != self.cluster {
            return Err(Refusal::OtherCluster(cluster));
        }
        match role {
            Role::Node(node) if node == self.node => Err(Refusal::OwnName(node)),
            Role::Node(node) => Ok(node),
            Role::Client(name) => Err(Refusal::ClientAsPeer(name)),
        }
    }

    fn client_of(
        &self,
        role: Result<(ClusterName, Role), RoleError>,
    ) -> Result<Option<String>, Refusal> {
        let open = match self.clients {
            Clients::Off => return Err(Refusal::ClientsOff),
            Clients::Certificate => false,
            Clients::Open => true,
        };
        match role {
            Ok((cluster, _role)) if cluster != self.cluster => Err(Refusal::OtherCluster(cluster)),
            Ok((_cluster, Role::Client(name))) => Ok(Some(name)),
            Ok((_cluster, Role::Node(node))) => Ok(Some(node.as_str().to_owned())),
            Err(RoleError::NoCertificate) if open => Ok(None),
            Err(error) => Err(Refusal::NoRole(error)),
        }
    }
}

fn queue<T: HasConnection>(queue: &mpsc::Sender<T>, accepted: T) {
    if let Err(error) = queue.try_send(accepted) {
        let refused = error.into_inner();
        tracing::debug!(remote = %refused.connection().remote_address(), "a queue of connections is full");
        CloseCode::Busy.close(refused.connection());
    }
}

trait HasConnection {
    fn connection(&self) -> &Connection;
}

impl HasConnection for NodeConnection {
    fn connection(&self) -> &Connection {
        &self.connection
    }
}

impl HasConnection for ClientConnection {
    fn connection(&self) -> &Connection {
        &self.connection
    }
}
