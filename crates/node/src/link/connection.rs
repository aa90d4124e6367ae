//! The connection under a link: dialled, kept, and dialled again when it is gone.
//!
//! The caller dials, so each pair of nodes has two connections. A lost connection opens the breaker
//! and tells all in flight; a new one is pinged at once, and the answer closes the breaker. A connection that is too
//! old is replaced without that: the next one is up before it goes, and what was asked on it is still heard.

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
use tollgate_cluster::{Failure, Returned};
use tollgate_limit::Nanos;
use tollgate_wire::{
    frame,
    identity::{BootId, Identity},
    peer::{Hello, Request, put_request},
};
use tracing::{debug, info, warn};

use super::{Link, Response, State, send_queue::Outlet, timer};
use crate::{
    adjustment_queue::Reservation,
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
/// The longest wait before dialling again.
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);
/// Sets the randomness of ages apart from that of waits.
const AGES: u64 = 0x6167_6573;

/// Runs the replication stream, which shares a link's connection.
pub(crate) trait Replicate: Debug + Send + Sync {
    /// Replicates from the peer until the connection breaks.
    fn follow(
        self: Arc<Self>,
        connection: Connection,
        hello: Hello,
        peer: watch::Receiver<Identity>,
    ) -> BoxFuture<'static, ()>;
}

/// What a link needs to make connections.
#[derive(Clone, Debug)]
pub(crate) struct Dialler {
    pub(crate) replica: Arc<dyn Replicate>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) pacer: Arc<Pacer>,
    pub(crate) hello: Hello,
    pub(crate) seed: u64,
    /// What was asked is answered within this, or not at all.
    pub(crate) answered_within: Duration,
}

/// Keeps `link` connected to the peer that `identity` tells, until its sender is dropped.
pub(crate) async fn run(link: Arc<Link>, dialler: Dialler, identity: watch::Receiver<Identity>) {
    keep(&link, &dialler, identity).await;
    link.retire();
}

async fn keep(link: &Arc<Link>, dialler: &Dialler, mut identity: watch::Receiver<Identity>) {
    let mut tasks = JoinSet::new();
    tasks.spawn_on(timer::run(Arc::clone(link)), &dialler.transport.workers);
    let mut random = StdRng::seed_from_u64(dialler.seed);
    let mut backoff = FIRST_BACKOFF;
    loop {
        let peer = identity.borrow_and_update().clone();
        link.handle_owner(peer.boot);
        let dial = dialler.pacer.run(async {
            link.state.lock().health.expect(link.clock.now());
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
            match converse(link, dialler, connected, (&mut identity, &peer)).await {
                End::Gone => return,
                End::NewAddress => {
                    backoff = FIRST_BACKOFF;
                    continue;
                }
                End::Lost | End::Leaving => backoff = FIRST_BACKOFF,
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

/// Why a conversation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The peer is no member any more.
    Gone,
    /// The peer is reached elsewhere now.
    NewAddress,
    /// The connection broke.
    Lost,
    /// The peer leaves the cluster, or this node does.
    Leaving,
    /// The connection ended before the peer had answered anything: it looks at a certificate only when its own side
    /// of the connection stands.
    Refused,
}

type Streams = (SendStream, RecvStream);

/// A connection on which nothing was asked yet.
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

/// The connection that takes the place of `last` when that one is too old.
async fn next(dialler: Dialler, last: Connection, age: Duration, peer: Identity) -> Connected {
    max_age::outlived(&last, age).await;
    loop {
        if let Ok(Some(connected)) = connect(&dialler, &peer).await {
            return connected;
        }
        // The old one is good until the other side ends it.
        tokio::time::sleep(LONGEST_BACKOFF).await;
    }
}

/// Speaks to the peer for as long as it can be reached there, on one connection after the other.
async fn converse(
    link: &Arc<Link>,
    dialler: &Dialler,
    connected: Connected,
    (identity, peer): (&mut watch::Receiver<Identity>, &Identity),
) -> End {
    let mut random = StdRng::seed_from_u64(dialler.seed ^ AGES ^ link.number());
    let mut follow_up = |last: &Connection| {
        let age = max_age::of_dialler(dialler.transport.connection_age(), &mut random);
        Box::pin(next(dialler.clone(), last.clone(), age, peer.clone()))
    };
    let mut talk = Talk::start(link, dialler, connected, identity);
    let mut next = follow_up(&talk.connection);
    // Aborted when it is dropped.
    let mut ending = JoinSet::new();
    let end = loop {
        tokio::select! {
            biased;
            changed = identity.changed() => match changed {
                Err(_gone) => break End::Gone,
                Ok(()) => {
                    let newest = identity.borrow_and_update();
                    // A restarted process at the same address breaks the old connection by itself,
                    // and a connection that stands may be the new process's already.
                    link.handle_owner(newest.boot);
                    if newest.peer != peer.peer {
                        break End::NewAddress;
                    }
                }
            },
            reason = talk.connection.closed() => {
                debug!(peer = %peer.node, %reason, "peer connection closed");
                if !may_heal(&reason) {
                    link.handle_rejected();
                }
                break end_of(&reason);
            }
            _ended = talk.tasks.join_next() => break End::Lost,
            connected = &mut next => {
                debug!(peer = %peer.node, "another peer connection takes the place of an old one");
                // Two replica streams would each tell a part.
                talk.follower.abort();
                let last = std::mem::replace(&mut talk, Talk::start(link, dialler, connected, identity));
                next = follow_up(&talk.connection);
                while ending.try_join_next().is_some() {}
                ending.spawn(last.end(dialler.answered_within));
            }
        }
    };
    let has_answered = link.is_usable();
    link.handle_lost(end);
    CloseCode::Replaced.close(&talk.connection);
    if end == End::Lost && !has_answered {
        return End::Refused;
    }
    end
}

/// What is said on one connection.
#[derive(Debug)]
struct Talk {
    connection: Connection,
    /// Aborted when it is dropped.
    tasks: JoinSet<()>,
    follower: AbortHandle,
}

impl Talk {
    /// All that is asked from now on is asked here.
    fn start(
        link: &Arc<Link>,
        dialler: &Dialler,
        (connection, (send, receive)): Connected,
        identity: &watch::Receiver<Identity>,
    ) -> Self {
        let outlet = link.handle_connected(&connection);
        let mut tasks = JoinSet::new();
        let workers = &dialler.transport.workers;
        tasks.spawn_on(write(Arc::clone(link), outlet, send), workers);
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

    /// Hears what was asked here, then closes the connection.
    async fn end(self, answered_within: Duration) {
        drop(tokio::time::timeout(answered_within, self.connection.closed()).await);
        CloseCode::Replaced.close(&self.connection);
    }
}

fn end_of(reason: &ConnectionError) -> End {
    let is_planned = matches!(reason, ConnectionError::LocallyClosed)
        || CloseCode::of(reason) == Some(CloseCode::Leaving);
    if is_planned { End::Leaving } else { End::Lost }
}

async fn write(link: Arc<Link>, outlet: Arc<Outlet>, mut send: SendStream) {
    let mut bytes = Vec::new();
    loop {
        link.lane
            .take(&outlet, || link.clock.now(), &mut bytes)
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
    /// The peer is this boot of it.
    fn handle_owner(&self, boot: BootId) {
        let returned = self.state.lock().amendments.handle_owner(boot);
        self.hand_back(returned);
    }

    /// One side rejected the other's certificate or settings.
    fn handle_rejected(&self) {
        self.state.lock().health.handle_unreliable(self.clock.now());
    }

    /// The peer is no member any more: nothing is taken from here on.
    fn retire(&self) {
        let mut state = self.state.lock();
        state.is_retired = true;
        let returned = state.amendments.drain();
        drop(state);
        self.hand_back(returned);
    }

    fn hand_back(&self, returned: Vec<(Returned, Option<Reservation>)>) {
        let now = self.clock.now();
        self.adjustments.hand_back(now, &self.peer, returned);
    }

    /// All that is asked from now on leaves by the stream of this connection.
    fn handle_connected(&self, connection: &Connection) -> Arc<Outlet> {
        let outlet = self.lane.connect();
        let version = peer_protocol(connection).map(|protocol| protocol.newest());
        self.version.store(version.unwrap_or(0), Ordering::Relaxed);
        let now = self.clock.now();
        self.counters.connects.increment();
        let mut state = self.state.lock();
        state.connection = Some(connection.clone());
        state.connected_at = now;
        state.tunnel = None;
        state.logged_unsupported = false;
        let handshake = Nanos::from(connection.rtt());
        let round_trip = state.health.round_trip().unwrap_or(handshake);
        self.round_trip
            .store(round_trip.as_nanos(), Ordering::Relaxed);
        self.refresh(&state);
        drop(state);
        if self.is_usable() {
            info!(peer = %self.peer, version, "peer connected");
        }
        self.ping(now);
        self.send_switches();
        self.send_status(&self.statuses.with_all_losses(now));
        outlet
    }

    fn handle_lost(&self, end: End) {
        let mut state = self.state.lock();
        state.connection = None;
        state.tunnel = None;
        state.health.expect(self.clock.now());
        self.activity.wake();
        let turn = state.breaker.handle_lost();
        self.refresh(&state);
        let State { in_flight, .. } = &mut *state;
        in_flight.drain(|_number, pending| {
            // The asker may have gone away: then nobody needs to know.
            drop(
                pending
                    .payload
                    .tell
                    .send(Response::Failed(Failure::ConnectionLost)),
            );
        });
        match turn {
            Some(turn) if end == End::Lost => self.turn(&state, turn),
            Some(_) | None => debug!(peer = %self.peer, ?end, "peer connection ended as planned"),
        }
    }
}
