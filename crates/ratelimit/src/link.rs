//! The connection task of one node: dials it, then reads, writes and times out calls.
//!
//! A node asks the client to reconnect before it closes an old connection, so the two connections overlap.
//! When a connection is lost, all its calls fail. Every failed dial is followed by a jittered wait.

mod dialler;
mod reader;
mod thread;
mod writer;

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use quinn::{Connection, RecvStream, SendStream, VarInt, crypto::rustls::HandshakeData};
use rand::{Rng as _, rngs::StdRng};
use tokio::{sync::Notify, task::JoinSet, time};
use tollgate_wire::{
    client::CLOSE_WITHDRAWN,
    version::{CLIENT, Protocol},
};

use self::dialler::Dialler;
pub(crate) use self::thread::LinkThread;
use crate::{
    backoff::Steps,
    clock,
    shared::{Expiry, Shared},
};

/// The manual documents this prefix.
const LOG_TARGET: &str = "tollgate_client::link";

const UNRESPONSIVE: &str = "the node stopped responding";

/// The bounds of the wait before the next dial.
const FIRST_WAIT: Duration = Duration::from_millis(20);
const LONGEST_WAIT: Duration = Duration::from_secs(2);

/// Close codes, for the node's log.
const CLOSE_DONE: VarInt = VarInt::from_u32(0);
const CLOSE_MALFORMED: VarInt = VarInt::from_u32(1);
const CLOSE_SILENT: VarInt = VarInt::from_u32(2);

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

/// Connects and reconnects until the future is dropped.
async fn run(shared: Arc<Shared>, mut dialler: Dialler, mut random: StdRng) {
    let ended = DownWhenDropped(shared);
    let shared = &ended.0;
    let mut steps = Steps::new(FIRST_WAIT, LONGEST_WAIT);
    loop {
        match dialler.dial().await {
            Ok(connection) => match serve(connection, shared, &mut dialler, &mut random).await {
                true => steps.reset(),
                false => dialler.is_stale = true,
            },
            Err(cause) => {
                tracing::debug!(target: LOG_TARGET, %cause, "no connection to a node");
                shared.disconnect(&cause);
            }
        }
        time::sleep(steps.next(random.next_u64())).await;
    }
}

/// Serves calls on a connection and its replacements, until one is lost. Returns whether the node has responded.
async fn serve(
    mut connection: Connection,
    shared: &Arc<Shared>,
    dialler: &mut Dialler,
    random: &mut StdRng,
) -> bool {
    // Dropping the set aborts the tasks that drain replaced connections.
    let mut ending = JoinSet::new();
    let mut has_responded = false;
    let lost = loop {
        let streams = match connection.open_bi().await {
            Ok(streams) => streams,
            Err(error) => break Lost::network_error(&error),
        };
        let Some(protocol) = negotiated(&connection) else {
            break Lost::protocol_error("no supported protocol version");
        };
        let (node, version) = (connection.remote_address(), protocol.newest());
        tracing::debug!(target: LOG_TARGET, %node, version, "connected to a node");
        shared.connect(version);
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
            next = replacement(&connection, dialler, random) => Ok(next),
        };
        let responses = responses.load(Ordering::Relaxed);
        has_responded |= responses > 0;
        match next {
            Ok(next) => {
                replaced.notify_one();
                let last = std::mem::replace(&mut connection, next);
                while ending.try_join_next().is_some() {}
                ending.spawn(end(last, exchange, Arc::clone(shared)));
            }
            Err(lost) => {
                if lost.code == CLOSE_SILENT {
                    tracing::warn!(target: LOG_TARGET, %node, "a node is unresponsive");
                }
                match lost.code == CLOSE_SILENT {
                    true => withdraw(&connection, responses),
                    // A second close would hide the node's reason.
                    false if connection.close_reason().is_some() => {}
                    false => connection.close(lost.code, lost.cause.as_bytes()),
                }
                break lost;
            }
        }
    };
    if let Some(error) = connection.close_reason() {
        dialler.log_rejection(&error);
    }
    tracing::info!(target: LOG_TARGET, cause = %lost.cause, "connection to a node lost");
    shared.disconnect(&lost.cause);
    has_responded
}

/// Waits until the node asks for a new connection, then dials. The old connection serves calls meanwhile.
async fn replacement(last: &Connection, dialler: &mut Dialler, random: &mut StdRng) -> Connection {
    // After an error the connection is closed, which the reader reports.
    if last.accept_uni().await.is_err() {
        return std::future::pending().await;
    }
    let mut steps = Steps::new(FIRST_WAIT, LONGEST_WAIT);
    loop {
        match dialler.dial().await {
            Ok(connection) => return connection,
            Err(cause) => {
                tracing::debug!(target: LOG_TARGET, %cause, "no other connection to a node");
            }
        }
        time::sleep(steps.next(random.next_u64())).await;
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
        self.0.disconnect(&"the client has shut down".into());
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
