//! Keeps the link to a peer connected: dials with backoff, follows address changes, and replaces old connections.
//!
//! Each node dials the connection for its own requests, so two nodes have two connections. A [`Session`] runs the
//! tasks of one connection. Losing the connection fails all requests in flight. A connection that reaches its maximum
//! age is replaced without failures: the new one opens first, and the old one stays open for the outstanding replies.

use std::{fmt::Debug, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use quinn::{Connection, ConnectionError};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::{task::JoinSet, time::sleep};
use tollgate_wire::{
    identity::Identity,
    peer::{Hello, Request},
};
use tracing::debug;

use super::{
    Link, open_stream, requests,
    session::{Connected, Disconnect, Session},
};
use crate::{
    clock::Clock as _,
    gossip::Introductions,
    transport::{
        DialError, Transport, close::CloseCode, dial_pacing::Pacer, max_connection_age, may_heal,
    },
    watch,
};

const FIRST_BACKOFF: Duration = Duration::from_millis(20);
const LONGEST_BACKOFF: Duration = Duration::from_secs(1);
/// Mixed into the random seed, so that connection ages are independent of the backoff jitter.
const AGE_SALT: u64 = 0x6167_6573;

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
    pub(crate) follower: Arc<dyn Replicate>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) gossip: Introductions,
    /// Limits how many links dial at once.
    pub(crate) pacer: Arc<Pacer>,
    /// The first message on each stream.
    pub(crate) hello: Hello,
    /// Seeds the random jitter of backoffs and connection ages.
    pub(crate) rng_seed: u64,
    /// How long a replaced connection stays open for outstanding replies.
    pub(crate) drain_timeout: Duration,
}

/// Keeps `link` connected. `identity_updates` holds the peer's current address and boot, and closes when the peer is no
/// longer a member.
pub(crate) async fn run(
    link: Arc<Link>,
    dialler: Dialler,
    identity_updates: watch::Receiver<Identity>,
) {
    let connector = Connector {
        link: &link,
        dialler: &dialler,
        identity_updates,
    };
    connector.run().await;
    link.handle_peer_left();
}

#[derive(Debug)]
struct Connector<'a> {
    link: &'a Arc<Link>,
    dialler: &'a Dialler,
    identity_updates: watch::Receiver<Identity>,
}

/// When to dial again after a connection or an attempt has ended.
#[derive(Clone, Copy, Debug)]
enum Redial {
    Never,
    AtOnce,
    AfterFirstBackoff,
    AfterNextBackoff,
}

impl Connector<'_> {
    /// Dials, serves the connection, waits and repeats, until the peer is no longer a member.
    async fn run(mut self) {
        let (link, dialler) = (self.link, self.dialler);
        // Dropping a `JoinSet` aborts its tasks.
        let mut timeout_task = JoinSet::new();
        let timeouts = requests::run_timeouts(Arc::clone(link));
        timeout_task.spawn_on(
            link.activity
                .tasks
                .watch_for_panic("peer timeouts", timeouts),
            &dialler.transport.workers,
        );
        let mut backoff = Backoff::new(dialler.rng_seed);
        loop {
            let peer = self.identity_updates.borrow_and_update().clone();
            link.set_peer_boot(peer.boot);
            let dial = dialler.pacer.run(async {
                link.state.lock().health.expect_response(link.clock.now());
                connect(dialler, &peer).await
            });
            // A change of phase does not interrupt the handshake.
            let is_other_process =
                |it: &Identity| it.boot != peer.boot || it.address() != peer.address();
            let dialled = tokio::select! {
                biased;
                changed = self.identity_updates.wait_for(is_other_process) => match changed {
                    Ok(_identity) => continue,
                    Err(_peer_removed) => return,
                },
                dialled = dial => dialled,
            };
            let redial = match dialled {
                Ok(connected) => self.serve(connected, &peer).await,
                Err(ConnectError::Rejected) => {
                    link.mark_unreliable(link.clock.now());
                    Redial::AfterNextBackoff
                }
                Err(ConnectError::Other) => Redial::AfterNextBackoff,
            };
            match redial {
                Redial::Never => return,
                Redial::AtOnce => {
                    backoff.reset();
                    continue;
                }
                Redial::AfterFirstBackoff => backoff.reset(),
                Redial::AfterNextBackoff => {}
            }
            let wait = backoff.next_wait();
            tokio::select! {
                biased;
                changed = self.identity_updates.changed() => match changed {
                    Ok(()) => backoff.reset(),
                    Err(_peer_removed) => return,
                },
                () = sleep(wait) => {}
            }
        }
    }

    /// Serves the link on one connection and its replacements, until one fails or the peer moves or leaves.
    async fn serve(&mut self, connected: Connected, peer: &Identity) -> Redial {
        let (link, dialler) = (self.link, self.dialler);
        let mut age_jitter = StdRng::seed_from_u64(dialler.rng_seed ^ AGE_SALT ^ link.id());
        let mut session = Session::start(link, dialler, connected, &self.identity_updates);
        let mut replacement = dial_replacement(dialler, &session, peer, &mut age_jitter);
        let mut draining = JoinSet::new();
        let disconnect = loop {
            tokio::select! {
                biased;
                changed = self.identity_updates.changed() => {
                    if changed.is_err() {
                        break Disconnect::Removed;
                    }
                    if let Some(disconnect) = self.handle_new_identity(peer) {
                        break disconnect;
                    }
                }
                reason = session.connection.closed() => break self.handle_closed(&reason),
                _ended = session.tasks.join_next() => break Disconnect::Lost,
                connected = &mut replacement => {
                    debug!(peer = %peer.node, "replacing an old peer connection");
                    session.stop_replicating();
                    let new_session = Session::start(link, dialler, connected, &self.identity_updates);
                    let old_session = std::mem::replace(&mut session, new_session);
                    replacement = dial_replacement(dialler, &session, peer, &mut age_jitter);
                    // Forget the sessions that have finished draining.
                    while draining.try_join_next().is_some() {}
                    let extension = link.activity.deadline_extension(link.clock.now());
                    draining.spawn(old_session.drain(dialler.drain_timeout.saturating_add(extension.into())));
                }
            }
        };
        let was_usable = link.is_usable();
        session.end(link, disconnect);
        match disconnect {
            Disconnect::Removed => Redial::Never,
            Disconnect::NewAddress => Redial::AtOnce,
            // The peer checks this node's certificate only after the handshake. A refusal therefore appears as a
            // connection that ends before its first reply.
            Disconnect::Lost if !was_usable => Redial::AfterNextBackoff,
            Disconnect::Lost | Disconnect::Planned => Redial::AfterFirstBackoff,
        }
    }

    /// Records the peer's newest boot. Returns a reason to disconnect if the peer is no longer where it was `dialled`.
    ///
    /// A new boot at the same address needs no redial: the restart breaks the old connection, and the current one may
    /// already lead to the new process.
    fn handle_new_identity(&mut self, dialled: &Identity) -> Option<Disconnect> {
        let newest = self.identity_updates.borrow_and_update();
        self.link.set_peer_boot(newest.boot);
        let (address, dialled_address) = (newest.address(), dialled.address());
        (address != dialled_address).then_some(Disconnect::NewAddress)
    }

    fn handle_closed(&self, reason: &ConnectionError) -> Disconnect {
        let link = self.link;
        debug!(peer = %link.peer, %reason, "peer connection closed");
        if !may_heal(reason) {
            // One side has rejected the other's certificate or settings. So the peer is running, and may still be
            // serving other nodes, which is what "unreliable" records.
            link.mark_unreliable(link.clock.now());
        }
        let is_planned = matches!(reason, ConnectionError::LocallyClosed)
            || CloseCode::of(reason) == Some(CloseCode::Leaving);
        match is_planned {
            true => Disconnect::Planned,
            false => Disconnect::Lost,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum ConnectError {
    /// One side rejected the other's certificate or settings, which shows that the peer is running.
    Rejected,
    Other,
}

async fn connect(dialler: &Dialler, peer: &Identity) -> Result<Connected, ConnectError> {
    let connection = match dialler.transport.connect_peer(peer).await {
        Ok(connection) => connection,
        Err(DialError::Handshake(error)) if !may_heal(&error) => {
            return Err(ConnectError::Rejected);
        }
        Err(_) => return Err(ConnectError::Other),
    };
    let stream = open_stream(&connection, &[Request::Hello(dialler.hello.clone())]).await;
    let (send, receive) = stream.ok_or(ConnectError::Other)?;
    Ok(Connected {
        connection,
        send,
        receive,
    })
}

/// Returns a future that waits until the connection of `session` is due for replacement, and then dials a new one.
fn dial_replacement<'a>(
    dialler: &'a Dialler,
    session: &Session,
    peer: &'a Identity,
    age_jitter: &mut StdRng,
) -> Pin<Box<impl Future<Output = Connected> + use<'a>>> {
    let age = max_connection_age::for_dialled(dialler.transport.connection_age(), age_jitter);
    let old_connection = session.connection.clone();
    Box::pin(async move {
        max_connection_age::replacement_due(&old_connection, age).await;
        loop {
            if let Ok(connected) = connect(dialler, peer).await {
                return connected;
            }
            // The old connection remains usable until the peer closes it.
            sleep(LONGEST_BACKOFF).await;
        }
    })
}

/// Exponential backoff with jitter, from [`FIRST_BACKOFF`] to [`LONGEST_BACKOFF`].
#[derive(Debug)]
struct Backoff {
    max_wait: Duration,
    jitter: StdRng,
}

impl Backoff {
    fn new(rng_seed: u64) -> Self {
        Self {
            max_wait: FIRST_BACKOFF,
            jitter: StdRng::seed_from_u64(rng_seed),
        }
    }

    const fn reset(&mut self) {
        self.max_wait = FIRST_BACKOFF;
    }

    fn next_wait(&mut self) -> Duration {
        let wait = self.max_wait.mul_f64(self.jitter.random_range(0.5..1.0));
        self.max_wait = (self.max_wait * 2).min(LONGEST_BACKOFF);
        wait
    }
}
