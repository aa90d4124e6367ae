//! Decides which connections are allowed, by the cluster and *role* (a named node or client) in the remote certificate.
//!
//! An accepted connection is queued by its protocol. Only other nodes of this cluster may use the peer and gossip
//! protocols; [`Clients`] says which clients may use the others. A dialled connection must lead to the expected node.
//!
//! Invariants: at most [`MAX_HANDSHAKES`] handshakes run at once, of which at most [`MAX_UNVALIDATED`] have
//! an unvalidated source address; a full queue closes the connection instead of waiting.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quinn::{
    Connection, ConnectionError, Endpoint, Incoming, TransportErrorCode,
    crypto::rustls::HandshakeData,
};
use quinn_proto::{ConnectionIdGenerator as _, HashedConnectionIdGenerator};
use rustls::pki_types::CertificateDer;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::timeout,
};
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::{CallerProblem, NodeId};
use tollgate_wire::{
    ALPN_GOSSIP,
    version::{CLIENT, PEER},
};

use super::{
    ACCEPT_QUEUE, Accepted, CLOSE_TIMEOUT, ClientConnection, DialError, NodeConnection, Transport,
    client_queues::Http3Queue,
    close::CloseCode,
    max_connection_age, quic_settings,
    refusal_log::{Refusal, RefusalLog, handshake_of, protocol_of},
    tls_config::ALPN_HTTP3,
};
use crate::{
    activity::Activity,
    clock::TokioClock,
    config::Clients,
    credentials::{Credentials, RoleError, role_of},
};

/// The most concurrent handshakes with unvalidated addresses. Further attempts get a QUIC Retry.
///
/// A Retry is cheap, and only a dialler that still waits responds to it. So a node with a backlog of packets spends no
/// signatures on abandoned attempts, which would keep it from ever catching up.
pub(super) const MAX_UNVALIDATED: usize = 16;
/// A failed handshake counts towards that limit for this long, because a backlog has many more like it.
const FAILURE_COUNTS_FOR: Duration = Duration::from_secs(30);
/// The most concurrent handshakes. Further attempts are refused.
pub(super) const MAX_HANDSHAKES: usize = 4_096;
/// How long a handshake may take. An overloaded node waits longer.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Acceptor {
    activity: Arc<Activity>,
    cluster: ClusterName,
    node: NodeId,
    /// The server name in this process's own dials.
    dial_name: String,
    /// Recognises the connection ids that this node has issued.
    connection_id_key: u64,
    client_policy: Clients,
    max_connection_age: Duration,
    /// Counts connections, to spread their maximum ages.
    accepted: AtomicU64,
    peers: mpsc::Sender<NodeConnection>,
    gossip: mpsc::Sender<NodeConnection>,
    clients: mpsc::Sender<ClientConnection>,
    http3: Arc<Http3Queue>,
    log: RefusalLog,
}

/// What a connection may be used for.
#[derive(Debug, PartialEq, Eq)]
enum Admitted {
    Peer(NodeId),
    Gossip(NodeId),
    Client(Option<String>),
    Http3,
}

/// Accepts connections on the current runtime, and returns their queues.
pub(super) fn spawn_acceptor(
    transport: &Transport,
    client_policy: Clients,
    credentials: &Credentials,
    clock: &TokioClock,
) -> Accepted {
    let (peers_tx, peers) = mpsc::channel(ACCEPT_QUEUE);
    let (gossip_tx, gossip) = mpsc::channel(ACCEPT_QUEUE);
    let (clients_tx, clients) = mpsc::channel(ACCEPT_QUEUE);
    let acceptor = Acceptor {
        activity: Arc::clone(&transport.activity),
        cluster: transport.cluster.clone(),
        node: transport.node.clone(),
        dial_name: transport.dial_name.clone(),
        connection_id_key: quic_settings::connection_id_key(credentials),
        client_policy,
        max_connection_age: transport.max_connection_age,
        accepted: AtomicU64::new(0),
        peers: peers_tx,
        gossip: gossip_tx,
        clients: clients_tx,
        http3: Arc::clone(&transport.tls.http3),
        log: RefusalLog::new(clock.clone()),
    };
    let accepting = run(transport.endpoint.clone(), Arc::new(acceptor));
    tokio::spawn(transport.activity.tasks.watch("QUIC listener", accepting));
    Accepted {
        peers,
        gossip,
        clients,
    }
}

/// Accepts until the endpoint is closed.
async fn run(endpoint: Endpoint, acceptor: Arc<Acceptor>) {
    let all = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let unvalidated = Arc::new(Semaphore::new(MAX_UNVALIDATED));
    let issued = HashedConnectionIdGenerator::from_key(acceptor.connection_id_key);
    while let Some(incoming) = endpoint.accept().await {
        // This is a late packet of a handshake that has ended. quinn cannot decrypt it, but passes it on by chance.
        if issued.validate(&incoming.orig_dst_cid()).is_ok() {
            incoming.ignore();
            continue;
        }
        let Ok(permit) = all.clone().try_acquire_owned() else {
            incoming.refuse();
            continue;
        };
        let mut unvalidated_permit = None;
        if !incoming.remote_address_validated() {
            let Ok(permit) = unvalidated.clone().try_acquire_owned() else {
                if let Err(error) = incoming.retry() {
                    tracing::debug!(%error, "cannot send a QUIC Retry");
                }
                continue;
            };
            unvalidated_permit = Some(permit);
        }
        crate::task::spawn_boxed(handshake(
            incoming,
            acceptor.clone(),
            permit,
            unvalidated_permit,
        ));
    }
}

async fn handshake(
    incoming: Incoming,
    acceptor: Arc<Acceptor>,
    permit: OwnedSemaphorePermit,
    unvalidated: Option<OwnedSemaphorePermit>,
) {
    let remote = incoming.remote_address();
    let mut protocol = None;
    let result = match incoming.accept() {
        Ok(mut connecting) => {
            let handshake = async {
                // After a failure, only this tells a client from a node.
                let data = connecting.handshake_data().await.ok();
                protocol = data.and_then(|it| it.downcast::<HandshakeData>().ok()?.protocol);
                connecting.await
            };
            acceptor
                .activity
                .patient_timeout(HANDSHAKE_TIMEOUT, handshake)
                .await
        }
        Err(error) => Ok(Err(error)),
    };
    match result {
        Ok(Ok(connection)) => return acceptor.dispatch(connection),
        // A late packet of an earlier handshake, such as a copy or a Retry, looks like a protocol violation.
        Ok(Err(ConnectionError::TransportError(error)))
            if error.code == TransportErrorCode::PROTOCOL_VIOLATION =>
        {
            tracing::debug!(%remote, %error, "ignored an invalid handshake packet");
        }
        Ok(Err(error)) => match Refusal::of_handshake(&error) {
            Some(refusal) => acceptor.record_refusal(remote, protocol.as_deref(), &refusal),
            None => tracing::debug!(%remote, %error, "handshake failed"),
        },
        Err(_elapsed) => tracing::debug!(%remote, "handshake timed out"),
    }
    drop((permit, acceptor));
    if unvalidated.is_some() {
        tokio::time::sleep(FAILURE_COUNTS_FOR).await;
    }
}

impl Acceptor {
    fn dispatch(&self, connection: Connection) {
        let protocol = protocol_of(&connection);
        let role = role_of_connection(&connection);
        let handle = connection.clone();
        match self.admit(protocol.as_deref(), role) {
            Ok(Admitted::Peer(node)) => {
                self.limit_age(&connection);
                queue(&self.peers, &handle, NodeConnection { connection, node });
            }
            Ok(Admitted::Gossip(node)) => {
                queue(&self.gossip, &handle, NodeConnection { connection, node });
            }
            Ok(Admitted::Client(name)) => {
                self.limit_age(&connection);
                queue(
                    &self.clients,
                    &handle,
                    ClientConnection { connection, name },
                );
            }
            Ok(Admitted::Http3) => self.http3.push(connection, self.next_age()),
            // A node's seeds usually include its own address, so this is not logged. The close code lets the
            // dialling side distinguish this case from a duplicate node id.
            Err(Refusal::OwnName(_)) if self.is_own(&connection) => {
                CloseCode::NORMAL.close(&connection);
            }
            Err(refusal) => {
                self.record_refusal(connection.remote_address(), protocol.as_deref(), &refusal);
                CloseCode::Refused.close_saying(&connection, refusal.close_reason());
            }
        }
    }

    /// Logs a refusal, and adds that of a client to the warnings.
    fn record_refusal(&self, remote: SocketAddr, protocol: Option<&[u8]>, refusal: &Refusal) {
        self.log.record(remote, refusal);
        let problem = match protocol {
            Some(id) if CLIENT.negotiated(id).is_some() => CallerProblem::Rejected,
            Some(_) if *refusal == Refusal::OldClient => CallerProblem::Rejected,
            Some(ALPN_HTTP3) => CallerProblem::NotConnected,
            Some(_) | None => return,
        };
        let cause = format!("its QUIC connections fail, because {}", refusal.name());
        let problems = &self.activity.caller_problems;
        problems.record(self.log.now(), problem, Some(remote.ip()), &cause);
    }

    /// Enforces the maximum age. Gossip connections are exempt, because the gossip connection pool renews them itself.
    fn limit_age(&self, connection: &Connection) {
        crate::task::spawn_boxed(max_connection_age::enforce(
            connection.clone(),
            self.next_age(),
        ));
    }

    fn next_age(&self) -> Duration {
        let number = self.accepted.fetch_add(1, Ordering::Relaxed);
        max_connection_age::for_accepted(self.max_connection_age, number)
    }

    /// Whether this endpoint dialled itself. Addresses cannot tell: a dial of 127.0.1.1 comes from 127.0.0.1.
    fn is_own(&self, connection: &Connection) -> bool {
        let name = handshake_of(connection).and_then(|it| it.server_name);
        name.is_some_and(|name| name == self.dial_name)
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
            Some(id)
                if CLIENT
                    .retired_alpn_ids()
                    .iter()
                    .any(|retired| retired == id) =>
            {
                Err(Refusal::OldClient)
            }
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

    /// Authorizes a client, and returns the name in its certificate, if any. A node may also act as a client.
    fn client_of(
        &self,
        role: Result<(ClusterName, Role), RoleError>,
    ) -> Result<Option<String>, Refusal> {
        let open = match self.client_policy {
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

fn queue<T>(queue: &mpsc::Sender<T>, connection: &Connection, accepted: T) {
    if queue.try_send(accepted).is_err() {
        tracing::debug!(remote = %connection.remote_address(), "a queue of connections is full");
        CloseCode::Busy.close(connection);
    }
}

/// Checks that the node that answered a dial is not this one, `own`, and is the `expected` one if that is given.
pub(super) async fn identify_dialled(
    connection: Connection,
    own: &NodeId,
    expected: Option<&NodeId>,
) -> Result<NodeConnection, DialError> {
    let Ok((_cluster, Role::Node(node))) = role_of_connection(&connection) else {
        // Unreachable in practice: the verifier accepts only node certificates.
        CloseCode::Refused.close(&connection);
        return Err(DialError::Handshake(ConnectionError::LocallyClosed));
    };
    if node == *own {
        return Err(classify_own_id(&connection).await);
    }
    if expected.is_some_and(|expected| *expected != node) {
        // That node is authorized, and `Refused` would make it warn.
        CloseCode::NORMAL.close(&connection);
        return Err(DialError::OtherNode { found: node });
    }
    Ok(NodeConnection { connection, node })
}

/// Finds out what answered a dial with this node's own id: this node itself, or another process with the same id.
///
/// The accepting side can tell from the server name. It closes a connection from itself with [`CloseCode::NORMAL`],
/// and one from another process with [`CloseCode::Refused`].
async fn classify_own_id(connection: &Connection) -> DialError {
    let Ok(reason) = timeout(CLOSE_TIMEOUT, connection.closed()).await else {
        CloseCode::NORMAL.close(connection);
        return DialError::Itself;
    };
    if CloseCode::of(&reason) == Some(CloseCode::Refused) {
        DialError::SameName
    } else {
        DialError::Itself
    }
}

fn role_of_connection(connection: &Connection) -> Result<(ClusterName, Role), RoleError> {
    let chain = connection.peer_identity().ok_or(RoleError::NoCertificate)?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>();
    let chain = chain.map_err(|_other| RoleError::NoCertificate)?;
    role_of(&chain)
}
