//! The connection task: dials the nodes in turn, then reads, writes and times out calls.
//!
//! A node asks the client to reconnect before it closes an old connection, so the two connections overlap.
//! They also overlap when the client leaves an unresponsive node, whose checks it then withdraws.
//! When a connection is lost, all its calls fail. Every failed dial is followed by a jittered wait.

mod reader;
mod thread;
mod writer;

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quinn::{Connection, Endpoint, RecvStream, SendStream, VarInt, crypto::rustls::HandshakeData};
use rand::{Rng as _, rngs::StdRng};
use tokio::{sync::Notify, task::JoinSet, time};
use tollgate_wire::{
    client::{CLOSE_WITHDRAWN, WITHDRAWAL_VERSION},
    version::{CLIENT, Protocol},
};

pub(crate) use self::thread::LinkThread;
use crate::{
    backoff::Steps,
    clock,
    shared::{Expiry, Shared},
};

/// The manual documents this prefix.
const LOG_TARGET: &str = "tollgate_client::link";

const UNRESPONSIVE: &str = "the node stopped responding";

const DIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The bounds of the wait before the next dial.
const FIRST_WAIT: Duration = Duration::from_millis(20);
const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// Close codes, for the node's log.
const CLOSE_DONE: VarInt = VarInt::from_u32(0);
const CLOSE_MALFORMED: VarInt = VarInt::from_u32(1);
const CLOSE_SILENT: VarInt = VarInt::from_u32(2);

#[derive(Debug)]
pub(crate) struct Dialler {
    /// A socket is bound only for the address families that the servers use.
    v4: Option<Endpoint>,
    v6: Option<Endpoint>,
    config: quinn::ClientConfig,
    servers: Vec<SocketAddr>,
    server_name: String,
    next: usize,
}

/// Why a connection ended.
#[derive(Debug)]
struct Lost {
    code: VarInt,
    cause: Arc<str>,
}

impl Lost {
    fn network_error(error: &dyn std::error::Error) -> Self {
        Self {
            code: CLOSE_DONE,
            cause: describe(error),
        }
    }

    fn protocol_error(what: &str) -> Self {
        Self {
            code: CLOSE_MALFORMED,
            cause: format!("the node sent {what}").into(),
        }
    }
}

/// Why a connection that still works is replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Replacement {
    /// The node asked for it, and answers the calls that it has.
    Requested,
    /// The node is unresponsive.
    Failover,
}

impl Dialler {
    pub(crate) fn new(
        config: quinn::ClientConfig,
        servers: Vec<SocketAddr>,
        server_name: String,
    ) -> io::Result<Self> {
        let bind = |wanted: bool, address: SocketAddr| {
            wanted.then(|| Endpoint::client(address)).transpose()
        };
        Ok(Self {
            v4: bind(
                servers.iter().any(SocketAddr::is_ipv4),
                (Ipv4Addr::UNSPECIFIED, 0).into(),
            )?,
            v6: bind(
                servers.iter().any(SocketAddr::is_ipv6),
                (Ipv6Addr::UNSPECIFIED, 0).into(),
            )?,
            config,
            servers,
            server_name,
            next: 0,
        })
    }

    /// Waits until the connection must be replaced, then dials. The old connection serves calls meanwhile.
    async fn next_after(
        &mut self,
        last: &Connection,
        shared: &Shared,
        random: &mut StdRng,
    ) -> (Connection, Replacement) {
        let replacement = tokio::select! {
            // After an error the connection is closed, which the reader reports.
            Ok(_) = last.accept_uni() => Replacement::Requested,
            () = shared.failover_needed() => Replacement::Failover,
        };
        let mut steps = Steps::new(FIRST_WAIT, LONGEST_WAIT);
        loop {
            match self.dial().await {
                Ok(connection) => return (connection, replacement),
                Err(cause) => {
                    tracing::debug!(target: LOG_TARGET, %cause, "no other connection to a node");
                }
            }
            time::sleep(steps.next(random.next_u64())).await;
        }
    }

    /// Dials the next server in the list.
    async fn dial(&mut self) -> Result<Connection, Arc<str>> {
        let Some(&server) = self.servers.get(self.next) else {
            self.next = 0;
            return Err("no server is configured".into());
        };
        self.next = self.next.saturating_add(1) % self.servers.len().max(1);
        let endpoint = if server.is_ipv4() { &self.v4 } else { &self.v6 };
        let endpoint = endpoint.as_ref().ok_or("no socket")?;
        let dialled = endpoint.connect_with(self.config.clone(), server, &self.server_name);
        let connecting = dialled.map_err(|error| describe(&error))?;
        match time::timeout(DIAL_TIMEOUT, connecting).await {
            Ok(connected) => connected.map_err(|error| describe(&error)),
            Err(_elapsed) => Err(format!("connection to {server} timed out").into()),
        }
    }
}

/// Connects and reconnects until the future is dropped.
async fn run(shared: Arc<Shared>, dialler: &mut Dialler, mut random: StdRng) {
    let ended = DownWhenDropped(shared);
    let shared = &ended.0;
    let mut steps = Steps::new(FIRST_WAIT, LONGEST_WAIT);
    loop {
        match dialler.dial().await {
            Ok(connection) => {
                let mut has_responded = false;
                let lost =
                    serve(connection, shared, &mut has_responded, dialler, &mut random).await;
                // Reset the backoff only if a node responded on this connection.
                if has_responded {
                    steps.reset();
                }
                tracing::info!(target: LOG_TARGET, cause = %lost.cause, "connection to a node lost");
                let has_candidate = lost.code != CLOSE_SILENT || dialler.servers.len() > 1;
                shared.disconnect(&lost.cause, has_responded && has_candidate);
            }
            Err(cause) => {
                tracing::debug!(target: LOG_TARGET, %cause, "no connection to a node");
                shared.down(&cause);
            }
        }
        time::sleep(steps.next(random.next_u64())).await;
    }
}

/// Serves calls on a connection and its replacements, until one is lost.
async fn serve(
    mut connection: Connection,
    shared: &Arc<Shared>,
    has_responded: &mut bool,
    dialler: &mut Dialler,
    random: &mut StdRng,
) -> Lost {
    // Dropping the set aborts the tasks that drain replaced connections.
    let mut ending = JoinSet::new();
    loop {
        let streams = match connection.open_bi().await {
            Ok(streams) => streams,
            Err(error) => return Lost::network_error(&error),
        };
        let Some(protocol) = negotiated(&connection) else {
            return Lost::protocol_error("no supported protocol version");
        };
        let version = protocol.newest();
        tracing::debug!(target: LOG_TARGET, node = %connection.remote_address(), version, "connected to a node");
        let can_withdraw = version >= WITHDRAWAL_VERSION;
        shared.up(version);
        let replaced = Arc::<Notify>::default();
        let responses = Arc::<AtomicU64>::default();
        let mut exchange = Box::pin(exchange(
            streams,
            protocol,
            Arc::clone(shared),
            Arc::clone(&responses),
            Arc::clone(&replaced),
        ));
        let next = tokio::select! {
            biased;
            lost = &mut exchange => Err(lost),
            lost = expire(shared) => Err(lost),
            next = dialler.next_after(&connection, shared, random) => Ok(next),
        };
        let responses = responses.load(Ordering::Relaxed);
        *has_responded |= responses > 0;
        match next {
            Ok((next, Replacement::Requested)) => {
                replaced.notify_one();
                let last = std::mem::replace(&mut connection, next);
                while ending.try_join_next().is_some() {}
                ending.spawn(end(last, exchange, Arc::clone(shared)));
            }
            Ok((next, Replacement::Failover)) => {
                tracing::warn!(
                    target: LOG_TARGET,
                    node = %connection.remote_address(),
                    next = %next.remote_address(),
                    "a node is unresponsive, so calls go to another"
                );
                withdraw(&std::mem::replace(&mut connection, next), responses);
                shared.disconnect(&UNRESPONSIVE.into(), true);
            }
            Err(lost) if lost.code == CLOSE_SILENT && can_withdraw => {
                withdraw(&connection, responses);
                return lost;
            }
            Err(lost) => {
                connection.close(lost.code, lost.cause.as_bytes());
                return lost;
            }
        }
    }
}

/// Closes a connection, and has its node roll back the patient calls whose responses are unread.
fn withdraw(connection: &Connection, responses: u64) {
    connection.close(CLOSE_WITHDRAWN.into(), responses.to_string().as_bytes());
}

/// The versions that the handshake agreed on.
fn negotiated(connection: &Connection) -> Option<Protocol> {
    let data = connection.handshake_data()?;
    CLIENT.negotiated(&data.downcast::<HandshakeData>().ok()?.protocol?)
}

async fn exchange(
    (send, receive): (SendStream, RecvStream),
    protocol: Protocol,
    shared: Arc<Shared>,
    responses: Arc<AtomicU64>,
    replaced: Arc<Notify>,
) -> Lost {
    tokio::select! {
        biased;
        lost = reader::read(receive, protocol, &shared, &responses) => lost,
        lost = writer::write(send, &shared, &replaced) => lost,
    }
}

/// Reads the outstanding responses of a replaced connection, then closes it.
async fn end(connection: Connection, exchange: impl Future<Output = Lost>, shared: Arc<Shared>) {
    let replaced = clock::now();
    let mut exchange = pin!(exchange);
    // Ordinary calls that get no response time out by themselves.
    while time::timeout(shared.deadline(), &mut exchange)
        .await
        .is_err()
        && shared.has_patient_call_from(replaced)
    {}
    shared.lose_patient_calls_from(replaced);
    connection.close(CLOSE_DONE, b"replaced");
}

/// Times out the calls in flight. Returns when the node has been silent for too long.
async fn expire(shared: &Shared) -> Lost {
    loop {
        match shared.expire(clock::now()) {
            Expiry::At(due) => drop(time::timeout_at(due, shared.called()).await),
            Expiry::Idle => shared.called().await,
            Expiry::Silent => {
                return Lost {
                    code: CLOSE_SILENT,
                    cause: UNRESPONSIVE.into(),
                };
            }
        }
    }
}

/// Fails all calls when the task ends, even if it is aborted.
#[derive(Debug)]
struct DownWhenDropped(Arc<Shared>);

impl Drop for DownWhenDropped {
    fn drop(&mut self) {
        self.0.down(&"the client has shut down".into());
    }
}

/// Formats an error and its sources on one line.
fn describe(error: &dyn std::error::Error) -> Arc<str> {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let more = error.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        source = error.source();
    }
    text.into()
}
