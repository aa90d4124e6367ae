//! The client side of the peer protocol: a [`Link`] sends requests to one peer and matches its replies.
//!
//! A link exists for as long as the peer is a member, and outlives its connections. All checks share one stream,
//! which keeps them in order and in few packets. The link is *usable* while it is connected and its circuit breaker,
//! which opens when the peer stops replying, is closed. No request waits for a link that is not usable.
//!
//! This file holds the link's state and every method that the rest of the node calls. The submodules do the work:
//!
//! | Module | Job |
//! | --- | --- |
//! | [`connection`] | Dial the peer, and replace old connections |
//! | [`session`] | Run the tasks of one connection; read the peer's replies and dispatch them |
//! | [`requests`] | Send checks and reads, and complete or time out each |
//! | [`adjustments`] | Deliver *adjustments*: later changes to a counter, such as refunds |
//! | [`late_replies`] | Undo what the peer charged for a check that had timed out |
//! | [`announcer`] | Tell the peer this node's status, overrides and switches |
//! | [`health`] | Track the peer's silence and round trips; ping it, and resend what it has missed |
//! | [`send_queue`], [`frame_id`] | Buffer outgoing frames and number their rules; give them ids |

mod adjustments;
mod announcer;
mod connection;
mod frame_id;
mod health;
mod late_replies;
mod requests;
mod send_queue;
mod session;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quinn::Connection;
use smallvec::SmallVec;
use tokio::{sync::Notify, time::timeout};
use tollgate_cluster::{Adjustment, AdjustmentEnvelope, Breaker, BreakerTransition, SwitchBoard};
use tollgate_limit::{Ask, Nanos, NodeId, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{Decider, MemberStatus},
};
use tracing::{info, warn};

pub(crate) use self::{
    adjustments::AdjustmentRejected,
    connection::{Dialler, Replicate, run},
    health::Health,
    late_replies::HandledCharges,
    requests::{AskGroup, PeerCheck, RequestId, Response, SentRequest},
    send_queue::MAX_SHAPES,
};
use self::{
    adjustments::Adjustments,
    announcer::Announcer,
    late_replies::{FinishedCheck, LateReplies},
    requests::Requests,
    send_queue::SendQueue,
};
use crate::{
    activity::Activity,
    adjustment_backlog::{AdjustmentBacklog, BacklogRoom},
    clock::{Clock as _, TokioClock},
    status::StatusBoard,
    telemetry::metrics::{Latencies, MetricCounter},
    transport::Tunnel,
};

/// A peer counts as unresponsive once a reply has been outstanding for this long.
const UNRESPONSIVE_AFTER: Nanos = Nanos::from_millis(500);
/// How much longer a node that relays a check waits for the reply after its request has timed out.
const LATE_REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// The connection, circuit breaker and outstanding requests for one peer.
#[derive(Debug)]
pub(crate) struct Link {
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
    /// A copy of [`Health::round_trip`] that checks read without the lock.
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
    pub(crate) switches: Arc<SwitchBoard>,
    pub(crate) statuses: Arc<StatusBoard>,
    pub(crate) activity: Arc<Activity>,
}

#[derive(Debug, Default)]
pub(crate) struct LinkCounters {
    /// The time from request to reply, for replies that arrived in time.
    pub(crate) latencies: Latencies,
    pub(crate) timeouts: MetricCounter,
    pub(crate) breaker_openings: MetricCounter,
    pub(crate) connects: MetricCounter,
}

/// The fingerprints of a peer's placement and policies, from its latest pong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    pub(crate) placement: u64,
    pub(crate) policies: u64,
}

impl Link {
    /// Creates a link that is not connected yet; [`run`] connects it. `boot` names the peer's current process.
    pub(crate) fn new(peer: NodeId, boot: BootId, id: u64, context: LinkContext) -> Self {
        Self {
            announcer: Announcer::new(peer.clone(), context.switches, context.statuses),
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

    /// The stream by which the peer passes packets on to third nodes, if it is connected and supports that.
    pub(crate) fn tunnel(&self) -> Option<Tunnel> {
        let mut state = self.state.lock();
        let connection = state.connection.as_ref()?;
        if state.tunnel.is_none() {
            state.tunnel = Tunnel::open(self.peer.clone(), connection.clone());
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

    /// Sends a check. Returns `None` if the link is not usable or a queue is full.
    pub(crate) fn send(&self, now: Nanos, check: PeerCheck<'_>) -> Option<SentRequest> {
        requests::send_check(self, now, check)
    }

    /// Requests the state of a counter. Returns `None` as [`send`](Self::send) does.
    pub(crate) fn read(&self, now: Nanos, deadline: Nanos, ask: &Ask) -> Option<SentRequest> {
        requests::send_read(self, now, deadline, ask)
    }

    /// Waits up to [`LATE_REPLY_TIMEOUT`] for the reply to the timed-out request `number`. A node that relays a check
    /// passes that reply on, because only the check's sender knows whether the charge must be rolled back.
    pub(crate) async fn await_late_reply(
        &self,
        number: u64,
    ) -> Option<(Option<Decider>, SmallVec<[Verdict; 1]>)> {
        let receiver = self.state.lock().late_replies.subscribe(number)?;
        let received = timeout(LATE_REPLY_TIMEOUT, receiver).await.ok()?;
        let reply = received.ok()?;
        Some((reply.decider, reply.verdicts))
    }

    /// Records that a check has finished without the reply to its timed-out request `number`. If that reply has arrived
    /// or arrives later, the link rolls back its charge. [`FinishedCheck`] describes `id` and `charges`.
    pub(crate) fn roll_back_late_reply(
        &self,
        number: u64,
        id: RequestId,
        charges: Arc<HandledCharges>,
    ) {
        let check = FinishedCheck { id, charges };
        let unused = self
            .state
            .lock()
            .late_replies
            .handle_check_finished(number, check);
        let now = self.clock.now();
        if let Some(unused) = unused {
            late_replies::roll_back_unused(self, now, unused);
        }
    }

    /// Queues the rollback of a charge that the peer made at most `age` ago. `charged_by` is the peer's process that
    /// made the charge, by default the current one. If the queue is full, the charge stays as an over-count.
    pub(crate) fn roll_back(
        &self,
        now: Nanos,
        age: Nanos,
        rollback: Adjustment,
        charged_by: Option<BootId>,
    ) {
        adjustments::queue_rollback(self, now, age, rollback, charged_by);
    }

    /// Queues an adjustment and returns its sequence number. The link resends it until the peer acknowledges it or it
    /// expires. `reservation` is room in the node-wide backlog, in case the adjustment has to move there.
    ///
    /// # Errors
    /// [`AdjustmentRejected`]: nothing is sent.
    pub(crate) fn queue_adjustment(
        &self,
        now: Nanos,
        envelope: AdjustmentEnvelope,
        reservation: Option<BacklogRoom>,
    ) -> Result<u64, AdjustmentRejected> {
        adjustments::queue(self, now, envelope, reservation)
    }

    /// Whether this adjustment was acknowledged, expired or moved to the backlog.
    pub(crate) fn has_left_queue(&self, sequence: u64) -> bool {
        !self.state.lock().adjustments.contains(sequence)
    }

    pub(crate) fn has_pending_adjustments(&self) -> bool {
        !self.state.lock().adjustments.is_empty()
    }

    /// Announces this node's overrides and switches.
    pub(crate) fn send_operator_state(&self) {
        self.announcer.send_operator_state(&self.send_queue);
    }

    /// Announces this node's release, zone and other facts that gossip omits.
    pub(crate) fn send_status(&self, status: &MemberStatus) {
        self.announcer.send_status(&self.send_queue, status);
    }

    /// Does the link's periodic work, and returns whether another tick is needed. `slack` is how much longer this node
    /// waits for replies because it is overloaded.
    pub(crate) fn tick(&self, now: Nanos, slack: Nanos) -> bool {
        health::tick(self, now, slack)
    }

    /// Pings the peer. A pong closes the breaker.
    pub(crate) fn ping(&self, now: Nanos) {
        health::ping(self, now);
    }

    /// Pings a peer whose health is in doubt, unless it was pinged a moment ago.
    pub(crate) fn ping_if_due(&self, now: Nanos) {
        health::ping_if_due(self, now);
    }

    /// Records that the peer is running but did not serve this node, and so may still be serving others.
    fn mark_unreliable(&self, now: Nanos) {
        self.state.lock().health.handle_unreliable(now);
    }

    fn set_round_trip(&self, round_trip: Nanos) {
        self.round_trip
            .store(round_trip.as_nanos(), Ordering::Relaxed);
    }

    fn handle_breaker_change(&self, state: &State, transition: BreakerTransition) {
        let peer = &self.peer;
        match transition {
            BreakerTransition::Opened(opening) => {
                self.counters.breaker_openings.increment();
                self.usable.store(false, Ordering::Release);
                warn!(%peer, ?opening, "breaker opened: checks of this peer fall back");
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
