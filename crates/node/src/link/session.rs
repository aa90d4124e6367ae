//! One connection of a link to a peer, and the three tasks that use it.
//!
//! The writer sends the link's queued frames, the reader handles the replies, and the replication task copies the
//! peer's counters over a stream of its own.
//!
//! Starting a session directs the link's new requests to its connection. Ending one opens the link's circuit breaker
//! and fails all requests in flight. The next session pings the peer at once, and the pong closes the breaker.

use std::{sync::Arc, time::Duration};

use quinn::{Connection, RecvStream, SendStream};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
};
use tollgate_cluster::Failure;
use tollgate_limit::Nanos;
use tollgate_wire::{
    frame,
    identity::Identity,
    peer::{Hello, Request, put_request},
};
use tracing::{debug, info};

use super::{Dialler, Link, frame_id::FrameId, replies, send_queue::StreamHandle};
use crate::{
    clock::Clock as _,
    transport::{close::CloseCode, peer_protocol},
};

/// A new connection with its stream for requests and replies.
#[derive(Debug)]
pub(super) struct Connected {
    connection: Connection,
    send: SendStream,
    receive: RecvStream,
}

impl Connected {
    /// Opens the stream and sends `hello`. Returns `None` if the connection ended right after the handshake.
    pub(super) async fn open_stream(connection: Connection, hello: &Hello) -> Option<Self> {
        let mut bytes = Vec::new();
        let (id, hello) = (FrameId::NO_REPLY.to_wire(), Request::Hello(hello.clone()));
        frame::put(&mut bytes, id, |body| put_request(body, &hello)).ok()?;
        let (mut send, receive) = connection.open_bi().await.ok()?;
        send.write_all(&bytes).await.ok()?;
        Some(Self {
            connection,
            send,
            receive,
        })
    }
}

/// Why a link lost its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disconnect {
    /// The peer is no longer a member.
    Removed,
    /// The peer's address has changed.
    NewAddress,
    /// The connection broke.
    Lost,
    /// The peer is shutting down, or this node closed the connection.
    Planned,
}

/// Dropping a session aborts its tasks.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) connection: Connection,
    /// If any of them ends by itself, the connection is of no further use.
    pub(super) tasks: JoinSet<()>,
    replication: AbortHandle,
}

impl Session {
    pub(super) fn start(
        link: &Arc<Link>,
        dialler: &Dialler,
        connected: Connected,
        identity_updates: &watch::Receiver<Identity>,
    ) -> Self {
        let Connected {
            connection,
            send,
            receive,
        } = connected;
        let stream = attach(link, &connection);
        let mut tasks = JoinSet::new();
        let workers = &dialler.transport.workers;
        tasks.spawn_on(write_frames(Arc::clone(link), stream, send), workers);
        tasks.spawn_on(replies::run(Arc::clone(link), receive), workers);
        let replication = tasks.spawn(Arc::clone(&dialler.follower).follow(
            connection.clone(),
            dialler.hello.clone(),
            identity_updates.clone(),
        ));
        Self {
            connection,
            tasks,
            replication,
        }
    }

    /// Call this before starting a replacement: two replication streams would each get only part of the updates.
    pub(super) fn stop_replicating(&self) {
        self.replication.abort();
    }

    /// Ends a session that has been replaced. The connection stays open for `drain_timeout`, unless the peer closes it
    /// first, so that outstanding replies can arrive.
    pub(super) async fn drain(self, drain_timeout: Duration) {
        drop(tokio::time::timeout(drain_timeout, self.connection.closed()).await);
        CloseCode::Replaced.close(&self.connection);
    }

    /// Ends a session that has no replacement, which leaves the link disconnected.
    pub(super) fn end(&self, link: &Link, disconnect: Disconnect) {
        detach(link, disconnect);
        CloseCode::NORMAL.close(&self.connection);
    }
}

/// Moves the link to a new connection, and queues a ping and this node's announcements for it.
fn attach(link: &Link, connection: &Connection) -> Arc<StreamHandle> {
    let version = peer_protocol(connection).map(|protocol| protocol.newest());
    let stream = link.send_queue.start_stream(version.unwrap_or(0));
    let now = link.clock.now();
    link.counters.connects.increment();
    let mut state = link.state.lock();
    state.connection = Some(connection.clone());
    state.connected_at = now;
    // The tunnel, a stream that carries packets for third nodes, belonged to the old connection.
    state.tunnel = None;
    state.logged_unsupported = false;
    let handshake_round_trip = Nanos::from(connection.rtt());
    link.set_round_trip(state.health.round_trip().unwrap_or(handshake_round_trip));
    link.update_usable(&state);
    drop(state);
    if link.is_usable() {
        info!(peer = %link.peer, version, "peer connected");
    }
    link.ping(now);
    link.announcer.send_all(&link.send_queue, now);
    stream
}

/// Takes the connection from the link, opens its breaker and fails its requests.
fn detach(link: &Link, disconnect: Disconnect) {
    let mut state = link.state.lock();
    state.connection = None;
    state.tunnel = None;
    state.health.expect_response(link.clock.now());
    link.activity.wake();
    let transition = state.breaker.handle_lost();
    link.update_usable(&state);
    state.requests.fail_all(Failure::ConnectionLost);
    // Only an unplanned opening of the breaker is counted and warned about.
    match transition {
        Some(opened) if disconnect == Disconnect::Lost => {
            link.handle_breaker_change(&state, opened);
        }
        Some(_) | None => {
            debug!(peer = %link.peer, end = ?disconnect, "peer connection ended as planned");
        }
    }
}

async fn write_frames(link: Arc<Link>, stream: Arc<StreamHandle>, mut send: SendStream) {
    let mut bytes = Vec::new();
    loop {
        link.send_queue
            .take(&stream, || link.clock.now(), &mut bytes)
            .await;
        if send.write_all(&bytes).await.is_err() {
            return;
        }
    }
}
