//! Keeps the link to a peer connected: dials with backoff, runs the stream's reader and writer, and replaces old
//! connections. The link's circuit *breaker* stops requests to the peer while it is open.
//!
//! Each node dials the connection for its own requests, so two nodes have two connections. Losing a
//! connection opens the breaker and fails all requests in flight. A new connection is pinged at once, and the
//! pong closes the breaker. A connection that reaches its maximum age is replaced without failures: the new
//! one opens first, and the old one stays open for the outstanding replies.

use std::{
    fmt::Debug,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
};
use tollgate_cluster::Failure;
use tollgate_limit::Nanos;
use tollgate_wire::{
    frame,
    identity::{BootId, Identity},
    peer::{Hello, Request, put_request},
};
use tracing::{debug, info, warn};

use super::{Link, Response, send_queue::StreamHandle, timer};
use crate::{
    clock::Clock as _,
    transport::{
        DialError, Transport,
        close::CloseCode,
        frames::{Filled, FrameReader},
        max_age, may_heal,
        pacer::Pacer,
        peer_protocol,
    },
};

/// The first wait before dialling again; doubled each time, with jitter.
const FIRST_BACKOFF: Duration = Duration::from_millis(20);
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);
/// Mixed into the seed, so that connection ages are independent of the backoff jitter.
const AGE_SEED: u64 = 0x6167_6573;

/// Runs the replication stream on a link's connection. As a trait, it keeps `link` from importing `owner`.
pub(crate) trait Replicate: Debug + Send + Sync {
    /// Replicates from the peer until the connection breaks.
    fn follow(
        self: Arc<Self>,
        connection: Connection,
        hello: Hello,
        peer: watch::Receiver<Identity>,
    ) -> BoxFuture<'static, ()>;
}

/// The settings and services with which a link dials its peer.
#[derive(Clone, Debug)]
pub(crate) struct Dialler {
    pub(crate) replica: Arc<dyn Replicate>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) hello: Hello,
    pub(crate) seed: u64,
    /// How long a replaced connection stays open for outstanding replies.
    pub(crate) drain_timeout: Duration,
}

/// Keeps `link` connected to the peer's current address, until the sender of `identity` is dropped.
pub(crate) async fn run(link: Arc<Link>, dialler: Dialler, identity: watch::Receiver<Identity>) {
    reconnect_loop(&link, &dialler, identity).await;
    link.retire();
}

async fn reconnect_loop(
    link: &Arc<Link>,
    dialler: &Dialler,
    mut identity: watch::Receiver<Identity>,
) {
    let mut tasks = JoinSet::new();
    tasks.spawn_on(timer::run(Arc::clone(link)), &dialler.transport.workers);
    let mut random = StdRng::seed_from_u64(dialler.seed);
    let mut backoff = FIRST_BACKOFF;
    loop {
        let peer = identity.borrow_and_update().clone();
        link.handle_boot(peer.boot);
        let dial = dialler.pacer.run(async {
            link.state.lock().health.expect_response(link.clock.now());
            connect(dialler, &peer).await
        });
        let connected = tokio::select! {
            biased;
            changed = identity.changed() => match changed {
                Ok(()) => continue,
                Err(_gone) => return,
            },
            connected = dial => connected,
        };
        if matches!(&connected, Err(DialError::Handshake(error)) if !may_heal(error)) {
            link.handle_rejected();
        }
        if let Ok(Some(connected)) = connected {
            match run_sessions(link, dialler, connected, (&mut identity, &peer)).await {
                End::Removed => return,
                End::NewAddress => {
                    backoff = FIRST_BACKOFF;
                    continue;
                }
                End::Lost | End::Planned => backoff = FIRST_BACKOFF,
                End::Refused => {}
            }
        }
        let wait = backoff.mul_f64(random.random_range(0.5..1.0));
        backoff = (backoff * 2).min(LONGEST_BACKOFF);
        tokio::select! {
            biased;
            changed = identity.changed() => match changed {
                Ok(()) => backoff = FIRST_BACKOFF,
                Err(_gone) => return,
            },
            () = tokio::time::sleep(wait) => {}
        }
    }
}

/// Why a link lost its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The peer is no longer a member.
    Removed,
    /// The peer's address has changed.
    NewAddress,
    /// The connection broke.
    Lost,
    /// The peer is shutting down, or this node closed the connection.
    Planned,
    /// The connection ended before the first reply. The peer checks this node's certificate only after the
    /// handshake, so this is how a refusal appears.
    Refused,
}

type Streams = (SendStream, RecvStream);

type Connected = (Connection, Streams);

/// Returns `None` if the connection ended right after the handshake.
async fn connect(dialler: &Dialler, peer: &Identity) -> Result<Option<Connected>, DialError> {
    let connection = dialler.transport.connect_peer(peer).await?;
    let streams = open_streams(&connection, &dialler.hello).await;
    Ok(streams.map(|streams| (connection, streams)))
}

async fn open_streams(connection: &Connection, hello: &Hello) -> Option<Streams> {
    let mut bytes = Vec::new();
    let hello = Request::Hello(hello.clone());
    frame::put(&mut bytes, 0, |body| put_request(body, &hello)).ok()?;
    let (mut send, receive) = connection.open_bi().await.ok()?;
    send.write_all(&bytes).await.ok()?;
    Some((send, receive))
}

/// Waits until `last` is due for replacement, then dials a new connection.
async fn dial_replacement(
    dialler: Dialler,
    last: Connection,
    age: Duration,
    peer: Identity,
) -> Connected {
    max_age::replacement_due(&last, age).await;
    loop {
        if let Ok(Some(connected)) = connect(&dialler, &peer).await {
            return connected;
        }
        // The old connection remains usable until the peer closes it.
        tokio::time::sleep(LONGEST_BACKOFF).await;
    }
}

/// Serves the link on one connection and its replacements, until one fails or the peer moves or leaves.
async fn run_sessions(
    link: &Arc<Link>,
    dialler: &Dialler,
    connected: Connected,
    (identity, peer): (&mut watch::Receiver<Identity>, &Identity),
) -> End {
    let mut random = StdRng::seed_from_u64(dialler.seed ^ AGE_SEED ^ link.id());
    let mut schedule_replacement = |last: &Connection| {
        let age = max_age::for_dialled(dialler.transport.connection_age(), &mut random);
        Box::pin(dial_replacement(
            dialler.clone(),
            last.clone(),
            age,
            peer.clone(),
        ))
    };
    let mut session = Session::start(link, dialler, connected, identity);
    let mut next = schedule_replacement(&session.connection);
    // Dropping the set aborts its tasks.
    let mut draining = JoinSet::new();
    let end = loop {
        tokio::select! {
            biased;
            changed = identity.changed() => match changed {
                Err(_gone) => break End::Removed,
                Ok(()) => {
                    let newest = identity.borrow_and_update();
                    // A new boot at the same address needs no redial: the restart breaks the old connection,
                    // and the current one may already lead to the new process.
                    link.handle_boot(newest.boot);
                    let (address, dialled_address) = (newest.peer, peer.peer);
                    if address != dialled_address {
                        break End::NewAddress;
                    }
                }
            },
            reason = session.connection.closed() => {
                debug!(peer = %peer.node, %reason, "peer connection closed");
                if !may_heal(&reason) {
                    link.handle_rejected();
                }
                break classify_close(&reason);
            }
            _ended = session.tasks.join_next() => break End::Lost,
            connected = &mut next => {
                debug!(peer = %peer.node, "replacing an old peer connection");
                // Two replication streams would each receive only part of the updates.
                session.follower.abort();
                let last = std::mem::replace(&mut session, Session::start(link, dialler, connected, identity));
                next = schedule_replacement(&session.connection);
                while draining.try_join_next().is_some() {}
                draining.spawn(last.drain(dialler.drain_timeout));
            }
        }
    };
    let has_answered = link.is_usable();
    link.handle_lost(end);
    CloseCode::Replaced.close(&session.connection);
    if end == End::Lost && !has_answered {
        return End::Refused;
    }
    end
}

/// One connection with its reader, writer and replication tasks.
#[derive(Debug)]
struct Session {
    connection: Connection,
    tasks: JoinSet<()>,
    follower: AbortHandle,
}

impl Session {
    /// Starts the tasks, and directs all new requests to this connection.
    fn start(
        link: &Arc<Link>,
        dialler: &Dialler,
        (connection, (send, receive)): Connected,
        identity: &watch::Receiver<Identity>,
    ) -> Self {
        let stream = link.handle_connected(&connection);
        let mut tasks = JoinSet::new();
        let workers = &dialler.transport.workers;
        tasks.spawn_on(write(Arc::clone(link), stream, send), workers);
        tasks.spawn_on(read(Arc::clone(link), receive), workers);
        let follower = tasks.spawn(Arc::clone(&dialler.replica).follow(
            connection.clone(),
            dialler.hello.clone(),
            identity.clone(),
        ));
        Self {
            connection,
            tasks,
            follower,
        }
    }

    /// Waits for outstanding replies, then closes the connection.
    async fn drain(self, drain_timeout: Duration) {
        drop(tokio::time::timeout(drain_timeout, self.connection.closed()).await);
        CloseCode::Replaced.close(&self.connection);
    }
}

fn classify_close(reason: &ConnectionError) -> End {
    let is_planned = matches!(reason, ConnectionError::LocallyClosed)
        || CloseCode::of(reason) == Some(CloseCode::Leaving);
    if is_planned { End::Planned } else { End::Lost }
}

async fn write(link: Arc<Link>, stream: Arc<StreamHandle>, mut send: SendStream) {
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

async fn read(link: Arc<Link>, receive: RecvStream) {
    let mut frames = FrameReader::new(receive);
    while let Ok(Filled::More) = frames.fill().await {
        let now = link.clock.now();
        link.state.lock().health.handle_response(now);
        loop {
            match frames.next() {
                Ok(None) => break,
                Ok(Some(frame)) => {
                    let handled = link.handle_reply(now, frame.id, frame.body);
                    if let Err(error) = handled {
                        warn!(peer = %link.peer, %error, "closing peer connection: malformed reply");
                        return;
                    }
                }
                Err(error) => {
                    warn!(peer = %link.peer, %error, "closing peer connection: malformed frame");
                    return;
                }
            }
        }
    }
}

impl Link {
    /// Records the peer's boot (process run). After a restart, the *adjustments* (such as refunds)
    /// that it has not acknowledged return to the node's backlog, to be sent again.
    fn handle_boot(&self, boot: BootId) {
        let returned = self.state.lock().unacked.set_target_boot(boot);
        self.move_to_backlog(self.clock.now(), returned);
    }

    /// Marks the peer as unreliable, because one side rejected the other's certificate or settings.
    fn handle_rejected(&self) {
        self.state.lock().health.handle_unreliable(self.clock.now());
    }

    /// Rejects further adjustments and returns the pending ones: the peer is no longer a member.
    fn retire(&self) {
        let mut state = self.state.lock();
        state.is_retired = true;
        let returned = state.unacked.drain();
        drop(state);
        self.move_to_backlog(self.clock.now(), returned);
    }

    /// Moves the link to a new connection, and sends a ping, the operator state, and this node's status.
    fn handle_connected(&self, connection: &Connection) -> Arc<StreamHandle> {
        let stream = self.send_queue.connect();
        let version = peer_protocol(connection).map(|protocol| protocol.newest());
        self.version.store(version.unwrap_or(0), Ordering::Relaxed);
        let now = self.clock.now();
        self.counters.connects.increment();
        let mut state = self.state.lock();
        state.connection = Some(connection.clone());
        state.connected_at = now;
        // The tunnel, a stream that carries packets for third nodes, belonged to the old connection.
        state.tunnel = None;
        state.logged_unsupported = false;
        let handshake = Nanos::from(connection.rtt());
        let round_trip = state.health.round_trip().unwrap_or(handshake);
        self.round_trip
            .store(round_trip.as_nanos(), Ordering::Relaxed);
        self.update_usable(&state);
        drop(state);
        if self.is_usable() {
            info!(peer = %self.peer, version, "peer connected");
        }
        self.ping(now);
        self.send_operator_state();
        self.send_status(&self.statuses.full_status(now));
        stream
    }

    fn handle_lost(&self, end: End) {
        let mut state = self.state.lock();
        state.connection = None;
        state.tunnel = None;
        state.health.expect_response(self.clock.now());
        self.activity.wake();
        let transition = state.breaker.handle_lost();
        self.update_usable(&state);
        state.in_flight.drain(|_number, pending| {
            pending
                .payload
                .respond(Response::Failed(Failure::ConnectionLost));
        });
        match transition {
            Some(transition) if end == End::Lost => self.handle_breaker_change(&state, transition),
            Some(_) | None => debug!(peer = %self.peer, ?end, "peer connection ended as planned"),
        }
    }
}
