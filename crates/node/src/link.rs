//! The client side of the peer protocol: a [`Link`] sends requests to one peer and matches its replies.
//!
//! A link exists for as long as the peer is a member, and outlives its connections. All checks share one stream,
//! which keeps them in order and in few packets. The link is *usable* while it is connected and its circuit breaker,
//! which opens when the peer stops replying, is closed. No request waits for a link that is not usable.
//!
//! This file holds the link's state. Each submodule has one job, and the methods of [`Link`] that belong to it:
//!
//! | Module | Job |
//! | --- | --- |
//! | [`connection`] | Dial the peer, and replace old connections |
//! | [`session`] | Run the tasks of one connection; read the peer's replies and dispatch them |
//! | [`requests`] | Send checks and reads, and complete or time out each |
//! | [`send_adjustments`] | Deliver adjustments |
//! | [`late_replies`] | Undo what the peer charged for a check that had timed out |
//! | [`announcer`] | Tell the peer this node's status, overrides and switches |
//! | [`health`] | Track the peer's silence; ping it, and resend what it has missed |
//! | [`round_trip_estimate`] | Estimate the round trip from the latest pings |
//! | [`send_queue`] | Buffer outgoing frames and number their rules |

mod announcer;
mod connection;
mod health;
mod late_replies;
mod requests;
mod round_trip_estimate;
mod send_adjustments;
mod send_queue;
mod session;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use quinn::Connection;
use tokio::sync::Notify;
use tollgate_cluster::{Breaker, BreakerTransition, snapshot::Counter};
use tollgate_limit::{Nanos, NodeId};
use tollgate_telemetry::Latencies;
use tollgate_wire::identity::BootId;
use tracing::{info, warn};

use self::{
    announcer::Announcer, late_replies::LateReplies, requests::Requests,
    send_adjustments::Adjustments, send_queue::SendQueue,
};
pub(crate) use self::{
    connection::{Dialler, Replicate, run},
    health::Health,
    late_replies::HandledCharges,
    requests::{Attempt, RequestGroup, RequestId, Response, SentRequest},
    send_adjustments::AdjustmentRejected,
    send_queue::{MAX_SHAPES, Shape},
    session::open_stream,
};
use crate::{
    activity::Activity, adjustments::backlog::AdjustmentBacklog, clock::TokioClock,
    status::StatusBoard, transport::Tunnel,
};

/// A peer counts as unresponsive once a reply has been outstanding for this long.
const UNRESPONSIVE_AFTER: Nanos = Nanos::from_millis(500);
/// The connection, circuit breaker and outstanding requests for one peer.
#[derive(Debug)]
pub(crate) struct Link {
    /// Bounds the operator queries to this peer, so that a hung peer delays those to no other.
    pub(crate) inspections: tokio::sync::Semaphore,
    peer: NodeId,
    /// Unique among this node's links; see [`Hello`](tollgate_wire::peer::Hello).
    id: u64,
    clock: TokioClock,
    /// The node-wide queue that takes over the adjustments that this peer cannot apply.
    backlog: Arc<AdjustmentBacklog>,
    /// Measures this node's overload, and wakes the task that calls [`Link::tick`].
    activity: Arc<Activity>,
    announcer: Announcer,
    send_queue: SendQueue,
    state: Mutex<State>,
    /// A copy of "connected, and the breaker is closed" that checks read without the lock.
    usable: AtomicBool,
    /// A copy of `RoundTrips::shortest` that checks read without the lock.
    round_trip: AtomicU64,
    became_usable: Notify,
    /// Wakes the timeout task when the earliest deadline of the requests changes.
    deadline_changed: Notify,
    pub(crate) counters: LinkCounters,
}

#[derive(Debug)]
struct State {
    connection: Option<Connection>,
    connected_at: Nanos,
    /// A stream of the current connection, opened on first use.
    tunnel: Option<Tunnel>,
    /// Whether it was logged for this connection that the peer does not support a request.
    logged_unsupported: bool,
    breaker: Breaker,
    health: Health,
    fingerprints: Option<Fingerprints>,
    requests: Requests,
    late_replies: LateReplies,
    adjustments: Adjustments,
}

/// The parts of the node that all its links share.
pub(crate) struct LinkContext {
    pub(crate) clock: TokioClock,
    pub(crate) adjustments: Arc<AdjustmentBacklog>,
    pub(crate) statuses: Arc<StatusBoard>,
    pub(crate) activity: Arc<Activity>,
}

#[derive(Debug, Default)]
pub(crate) struct LinkCounters {
    /// The time from request to reply, for replies that arrived in time.
    pub(crate) latencies: Latencies,
    pub(crate) timeouts: Counter,
    pub(crate) breaker_openings: Counter,
    pub(crate) connects: Counter,
}

/// The fingerprints of a peer's placement and policies, from its latest pong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    pub(crate) placement: u64,
    pub(crate) policies: u64,
}

impl Link {
    /// A peer allows 16 streams, and checks and replication need some of them.
    const MAX_INSPECTIONS: usize = 4;

    /// Creates a link that is not connected yet; [`run`] connects it. `boot` names the peer's current process.
    pub(crate) fn new(peer: NodeId, boot: BootId, id: u64, context: LinkContext) -> Self {
        Self {
            inspections: tokio::sync::Semaphore::new(Self::MAX_INSPECTIONS),
            announcer: Announcer::new(context.statuses),
            peer,
            id,
            clock: context.clock,
            backlog: context.adjustments,
            activity: context.activity,
            send_queue: SendQueue::default(),
            state: Mutex::new(State {
                connection: None,
                connected_at: Nanos::ZERO,
                tunnel: None,
                logged_unsupported: false,
                breaker: Breaker::new(),
                health: Health::default(),
                fingerprints: None,
                requests: Requests::new(),
                late_replies: LateReplies::default(),
                adjustments: Adjustments::new(boot),
            }),
            usable: AtomicBool::new(false),
            round_trip: AtomicU64::new(0),
            became_usable: Notify::new(),
            deadline_changed: Notify::new(),
            counters: LinkCounters::default(),
        }
    }

    pub(crate) const fn peer(&self) -> &NodeId {
        &self.peer
    }

    pub(crate) const fn request_id(&self, number: u64) -> RequestId {
        RequestId {
            link: self.id,
            number,
        }
    }

    pub(crate) const fn id(&self) -> u64 {
        self.id
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.usable.load(Ordering::Acquire)
    }

    /// Whether the link is usable and has not awaited a reply for longer than [`UNRESPONSIVE_AFTER`].
    pub(crate) fn is_responsive(&self, now: Nanos) -> bool {
        self.is_usable() && self.health().silence(now) <= UNRESPONSIVE_AFTER
    }

    pub(crate) fn health(&self) -> Health {
        self.state.lock().health
    }

    /// The measured round trip; zero before the first connection.
    pub(crate) fn round_trip(&self) -> Nanos {
        Nanos::new(self.round_trip.load(Ordering::Relaxed))
    }

    /// QUIC's estimate of the round trip. Unlike the first pings, it excludes connection setup.
    pub(crate) fn path_round_trip(&self) -> Nanos {
        let state = self.state.lock();
        let connection = state.connection.as_ref();
        connection.map_or(Nanos::ZERO, |it| it.rtt().into())
    }

    /// The stream by which the peer passes packets on to third nodes, if it is connected.
    pub(crate) fn tunnel(&self) -> Option<Tunnel> {
        let mut state = self.state.lock();
        let connection = state.connection.as_ref()?;
        if state.tunnel.is_none() {
            state.tunnel = Some(Tunnel::open(self.peer.clone(), connection.clone()));
        }
        state.tunnel.clone()
    }

    /// The current connection, for a stream of the caller's own.
    pub(crate) fn connection(&self) -> Option<Connection> {
        self.state.lock().connection.clone()
    }

    pub(crate) fn fingerprints(&self) -> Option<Fingerprints> {
        self.state.lock().fingerprints
    }

    /// Waits until the link is usable. Cancel safe.
    pub(crate) async fn wait_until_usable(&self) {
        loop {
            let became_usable = self.became_usable.notified();
            if self.is_usable() {
                return;
            }
            became_usable.await;
        }
    }

    /// Records that the peer is running but did not serve this node, and so may still be serving others.
    fn mark_unreliable(&self, now: Nanos) {
        self.state.lock().health.handle_unreliable(now);
    }

    fn set_round_trip(&self, round_trip: Nanos) {
        self.round_trip
            .store(round_trip.as_nanos(), Ordering::Relaxed);
        self.activity.distance.handle_round_trip(round_trip);
    }

    fn handle_breaker_change(&self, state: &State, transition: BreakerTransition) {
        let peer = &self.peer;
        match transition {
            BreakerTransition::Opened(opening) => {
                self.counters.breaker_openings.increment();
                self.usable.store(false, Ordering::Release);
                warn!(
                    %peer,
                    ?opening,
                    "breaker opened: checks of this peer fall back; they go to the standby first, \
                     so check the peer's process and network"
                );
            }
            BreakerTransition::Closed => {
                info!(%peer, "breaker closed: the peer answers");
                self.update_usable(state);
            }
        }
    }

    fn update_usable(&self, state: &State) {
        let is_usable = state.connection.is_some() && !state.breaker.is_open();
        self.usable.store(is_usable, Ordering::Release);
        if is_usable {
            self.became_usable.notify_waiters();
        }
    }
}
