//! The client side of the peer protocol: sends requests to one peer and matches its replies.
//!
//! A [`Link`] exists for as long as the peer is a member, and outlives its connections. All requests share one timer
//! and one stream, which keeps them in order and in few packets. The link is *usable* while it is connected and its
//! circuit breaker, which opens when the peer stops replying, is closed. An *adjustment* changes a counter after its
//! check, such as a refund or the rollback of a charge. A *boot* is one run of a node's process.
//!
//! Invariants:
//! - Every request that was sent gets exactly one [`Response`].
//! - No request waits for a peer whose breaker is open.
//! - Request numbers are consecutive, and two different checks never share one.
//! - The link sends adjustments only while it is usable. It resends each until it is acknowledged or expires.
//! - If the peer restarts, leaves or does not own the key, the adjustment returns to the node's
//!   [`AdjustmentBacklog`], which sends it to the key's current owner.

mod connection;
mod health;
mod late_replies;
mod replies;
mod send_queue;
mod timer;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
};

use parking_lot::Mutex;
use quinn::Connection;
use smallvec::SmallVec;
use tokio::sync::{Notify, oneshot};
use tollgate_cluster::{AdjustmentQueue, Breaker, Failure, InFlight, SwitchBoard};
use tollgate_limit::{Ask, Mode, Nanos, NodeId, TraceContext, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{CheckHead, Decider, PENDING_VERSION, PeerAsk, Request, Route, put_check, put_request},
};

pub(crate) use self::{
    connection::{Dialler, Replicate, run},
    health::Health,
    late_replies::{HandledCharges, RequestId},
    send_queue::MAX_SHAPES,
};
use self::{
    late_replies::LateReplies,
    send_queue::{SendQueue, SendQueueFull},
};
use crate::{
    activity::Activity,
    adjustment_backlog::{AdjustmentBacklog, BacklogRoom},
    clock::TokioClock,
    status::StatusBoard,
    telemetry::metrics::{Latencies, MetricCounter},
    transport::Tunnel,
};

// A reply echoes the frame id of its request, and the id's range shows what it answers:
//   below 2^62   a check or a read; the id is its request number
//   from 2^62    a ping; the id is `PING_BIT` plus its send time. The top of this range holds the two fixed ids.
//   from 2^63    an adjustment; the id is `ADJUSTMENT_BIT` plus its sequence number
const PING_BIT: u64 = 1 << 62;
const ADJUSTMENT_BIT: u64 = 1 << 63;
/// The frame id of an announcement of the operator state (overrides and switches).
const STATE_ID: u64 = ADJUSTMENT_BIT - 2;
/// The frame id of an announcement of this node's status.
const STATUS_ID: u64 = ADJUSTMENT_BIT - 3;

/// A peer counts as unresponsive once a reply has been outstanding for this long.
const SILENT_AFTER: Nanos = Nanos::from_millis(500);

/// The connection, circuit breaker and outstanding requests for one peer.
#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    /// Unique among this node's links; see [`Hello`](tollgate_wire::peer::Hello).
    id: u64,
    clock: TokioClock,
    backlog: Arc<AdjustmentBacklog>,
    switches: Arc<SwitchBoard>,
    /// Set if an announcement of the operator state did not fit the send queue. The next tick sends it.
    state_pending: AtomicBool,
    statuses: Arc<StatusBoard>,
    /// Set if this node's status did not fit the send queue. The next tick sends it.
    status_pending: AtomicBool,
    /// The protocol version of the latest connection.
    version: AtomicU8,
    send_queue: SendQueue,
    state: Mutex<State>,
    /// A copy of "connected, and the breaker is closed" that checks read without the lock.
    usable: AtomicBool,
    became_usable: Notify,
    /// Wakes the timeout task when the earliest deadline changes.
    timer: Notify,
    activity: Arc<Activity>,
    /// A copy of [`Health::round_trip`] that checks read without the lock.
    round_trip: AtomicU64,
    pub(crate) counters: LinkCounters,
}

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

#[derive(Debug)]
struct State {
    connection: Option<Connection>,
    in_flight: InFlight<Waiter>,
    breaker: Breaker,
    next_number: u64,
    /// Unacknowledged adjustments, each with its reserved capacity in the node's [`AdjustmentBacklog`], if any.
    unacked: AdjustmentQueue<Option<BacklogRoom>>,
    /// Set when the peer has left the cluster. New adjustments are then rejected.
    is_retired: bool,
    /// Whether an "unsupported" response was logged for this connection.
    logged_unsupported: bool,
    /// Suppresses the warning about dropped rollbacks until this time.
    next_rollback_warning: Nanos,
    late_replies: LateReplies,
    health: Health,
    connected_at: Nanos,
    /// Opened on first use.
    tunnel: Option<Tunnel>,
    fingerprints: Option<Fingerprints>,
}

impl State {
    /// The run of the peer's process to which requests and adjustments now go.
    const fn peer_boot(&self) -> BootId {
        self.unacked.target_boot()
    }
}

/// The fingerprints of a peer's placement and policies, from its latest pong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    pub(crate) placement: u64,
    pub(crate) policies: u64,
}

/// The caller of a request in flight.
#[derive(Debug)]
struct Waiter {
    reply_to: oneshot::Sender<Response>,
    /// Replaces the deadline once the peer replies that the check is still pending.
    extended_deadline: Nanos,
}

impl Waiter {
    fn respond(self, response: Response) {
        // The caller may have been cancelled.
        drop(self.reply_to.send(response));
    }
}

/// The limits of one check that one peer decides atomically. Each [`Ask`] is a key, a rule and a cost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AskGroup<'a> {
    pub(crate) asks: &'a [Ask],
    pub(crate) mode: Mode,
    /// Whether other nodes decide the rest of the check, so that the charge may be rolled back.
    pub(crate) is_provisional: bool,
}

/// A group of limits as it is sent to a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerCheck<'a> {
    pub(crate) group: AskGroup<'a>,
    pub(crate) deadline: Nanos,
    /// Replaces `deadline` if the peer is waiting for the key's counters, or for another node.
    pub(crate) extended_deadline: Option<Nanos>,
    /// Whether the peer receives the check as owner, as standby, or from a relaying node.
    pub(crate) route: Route,
    /// The number of an earlier attempt, by which the peer deduplicates this one.
    pub(crate) repeats: Option<u64>,
    pub(crate) trace: Option<TraceContext>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    /// The arrival time, the node that decided (`None` if the peer did, as owner) and one verdict per limit.
    Verdicts(Nanos, Option<Decider>, SmallVec<[Verdict; 1]>),
    /// The state of a counter, in reply to [`Link::read`].
    Counter(Option<Verdict>),
    Failed(Failure),
}

#[derive(Debug)]
pub(crate) struct SentRequest {
    /// A retry of the same check reuses this number, so that the peer can deduplicate it.
    pub(crate) number: u64,
    /// The peer's boot when the request was sent. The charge is attributed to it, never to a later boot.
    pub(crate) boot: BootId,
    pub(crate) response: oneshot::Receiver<Response>,
}

/// The queue is full, the adjustment has expired, or the peer has left. Holds the caller's reservation.
#[derive(Debug)]
pub(crate) struct AdjustmentRejected(pub(crate) Option<BacklogRoom>);

impl Link {
    /// Creates a link that is not connected yet; [`run`] connects it.
    pub(crate) fn new(peer: NodeId, boot: BootId, id: u64, context: LinkContext) -> Self {
        Self {
            peer,
            id,
            clock: context.clock,
            backlog: context.adjustments,
            switches: context.switches,
            state_pending: AtomicBool::new(false),
            statuses: context.statuses,
            status_pending: AtomicBool::new(false),
            version: AtomicU8::new(0),
            send_queue: SendQueue::default(),
            state: Mutex::new(State {
                connection: None,
                in_flight: InFlight::new(),
                breaker: Breaker::new(),
                next_number: 1,
                unacked: AdjustmentQueue::new(boot),
                is_retired: false,
                logged_unsupported: false,
                next_rollback_warning: Nanos::ZERO,
                late_replies: LateReplies::default(),
                health: Health::default(),
                connected_at: Nanos::ZERO,
                tunnel: None,
                fingerprints: None,
            }),
            usable: AtomicBool::new(false),
            became_usable: Notify::new(),
            timer: Notify::new(),
            activity: context.activity,
            round_trip: AtomicU64::new(0),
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

    fn supports(&self, version: u8) -> bool {
        self.version.load(Ordering::Relaxed) >= version
    }

    pub(crate) fn is_usable(&self) -> bool {
        self.usable.load(Ordering::Acquire)
    }

    /// Whether the link is usable and has not awaited a reply for longer than [`SILENT_AFTER`].
    pub(crate) fn is_responsive(&self, now: Nanos) -> bool {
        self.is_usable() && self.health().silence(now) <= SILENT_AFTER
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

    /// The tunnel for relayed packets, if the peer is connected and supports it.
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

    /// Sends a check. Returns `None` if the breaker is open or a queue is full.
    pub(crate) fn send(&self, now: Nanos, check: PeerCheck<'_>) -> Option<SentRequest> {
        let (deadline, asks) = (check.deadline, check.group.asks);
        let extended_deadline = check
            .extended_deadline
            .filter(|_| self.supports(PENDING_VERSION))
            .unwrap_or(deadline);
        let (sent, is_earliest) = self.register(now, deadline, extended_deadline, check.repeats)?;
        let head = CheckHead {
            budget_micros: budget_micros(now, extended_deadline),
            mode: check.group.mode,
            is_provisional: check.group.is_provisional,
            asks: u8::try_from(asks.len()).ok()?,
            way: check.route,
        };
        let queued = self.send_queue.put(|writer| {
            let mut shaped = SmallVec::<[PeerAsk; 2]>::new();
            for ask in asks {
                // A rule is sent once per stream. Its *shape* is the number by which requests refer to it.
                let shape = writer.shape(&ask.rule)?;
                shaped.push(PeerAsk::new(shape, ask.key, ask.cost));
            }
            if let Some(trace) = check.trace {
                let request = Request::Trace(trace);
                writer.frame(sent.number, deadline, |body| put_request(body, &request))?;
            }
            writer.frame(sent.number, deadline, |body| put_check(body, &head, shaped))
        });
        self.finish_send(sent, is_earliest, queued)
    }

    /// Requests the state of a counter. Returns `None` as [`send`](Self::send) does.
    pub(crate) fn read(&self, now: Nanos, deadline: Nanos, ask: &Ask) -> Option<SentRequest> {
        let (sent, is_earliest) = self.register(now, deadline, deadline, None)?;
        let queued = self.send_queue.put(|writer| {
            let shape = writer.shape(&ask.rule)?;
            let request = Request::Read(PeerAsk::new(shape, ask.key, ask.cost));
            writer.frame(sent.number, deadline, |body| put_request(body, &request))
        });
        self.finish_send(sent, is_earliest, queued)
    }

    /// Registers a request in flight, under `number` or a new one. Also returns whether its deadline is the earliest.
    fn register(
        &self,
        now: Nanos,
        deadline: Nanos,
        extended_deadline: Nanos,
        number: Option<u64>,
    ) -> Option<(SentRequest, bool)> {
        let (reply_to, response) = oneshot::channel();
        let mut state = self.state.lock();
        if !self.is_usable() {
            return None;
        }
        let earliest = state.in_flight.next_deadline();
        let number = number.unwrap_or_else(|| {
            let number = state.next_number;
            state.next_number += 1;
            number
        });
        let waiter = Waiter {
            reply_to,
            extended_deadline,
        };
        state.in_flight.insert(number, now, deadline, waiter).ok()?;
        state.health.expect_response(now);
        let is_earliest = earliest.is_none_or(|earliest| deadline < earliest);
        let sent = SentRequest {
            number,
            boot: state.peer_boot(),
            response,
        };
        Some((sent, is_earliest))
    }

    /// Restarts the timer if needed, or unregisters the request if its frame was not queued.
    fn finish_send(
        &self,
        sent: SentRequest,
        is_earliest: bool,
        queued: Result<(), SendQueueFull>,
    ) -> Option<SentRequest> {
        if queued.is_err() {
            self.state.lock().in_flight.take(sent.number);
            return None;
        }
        if is_earliest {
            self.timer.notify_one();
        }
        Some(sent)
    }
}

fn budget_micros(now: Nanos, deadline: Nanos) -> u32 {
    u32::try_from(deadline.saturating_sub(now).as_nanos() / 1000).unwrap_or(u32::MAX)
}
