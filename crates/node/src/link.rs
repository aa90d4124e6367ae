//! The way to one peer: what this node asks it, and what it hears.
//!
//! A [`Link`] lives as long as the peer is a member. Its connection comes and goes; the rules of when
//! to ask, when to give up and when to ask again are `cluster`'s. All requests share one stream,
//! which keeps them in order and in few packets, and one timer.
//!
//! Invariants: an ask that was taken is told exactly one [`Response`]; nothing waits for a peer whose
//! breaker is open; numbers are dense and never used twice for different checks; an amendment that was
//! taken is sent while the peer answers, repeated until the peer has it or its time is over, and goes back to
//! the adjustments if the peer does not own the slot, has restarted or is no member any more (there a give-back
//! becomes a refund: the slice that it names was the other owner's).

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
use tollgate_cluster::{AmendQueue, Breaker, Failure, InFlight, SwitchBoard};
use tollgate_limit::{Ask, Mode, Nanos, NodeId, TraceContext, Verdict};
use tollgate_wire::{
    identity::BootId,
    peer::{CheckHead, PENDING_VERSION, PeerAsk, Request, Said, Way, put_check, put_request},
};

pub(crate) use self::{
    connection::{Dialler, Replicate, run},
    health::Health,
    late_replies::{Charges, RequestId},
    send_queue::MAX_SHAPES,
};
use self::{
    late_replies::LateReplies,
    send_queue::{Lane, LaneFull},
};
use crate::{
    activity::Activity,
    adjustment_queue::{AdjustmentQueue, Reservation},
    clock::TokioClock,
    status::StatusBoard,
    telemetry::metrics::{Counter, Latencies},
    transport::Tunnel,
};

/// Amendments are numbered apart from asks: their ids have this bit.
const AMEND: u64 = 1 << 63;
/// The id of a ping is this bit and the instant at which it was sent.
const PING: u64 = 1 << 62;
/// The id of what is told of switches.
const SWITCHES: u64 = AMEND - 2;

/// The id of a status.
const STATUS: u64 = AMEND - 3;

/// A peer that has owed a response for this long may not be receiving either.
const SILENT_AFTER: Nanos = Nanos::from_millis(500);

/// The way to one peer.
#[derive(Debug)]
pub(crate) struct Link {
    peer: NodeId,
    /// Its number: see [`Hello`](tollgate_wire::peer::Hello).
    number: u64,
    clock: TokioClock,
    adjustments: Arc<AdjustmentQueue>,
    switches: Arc<SwitchBoard>,
    /// Whether the peer has yet to be told how they stand, since the stream took nothing.
    owes_switches: AtomicBool,
    statuses: Arc<StatusBoard>,
    /// The same for this node's status.
    owes_status: AtomicBool,
    /// The protocol version of the latest connection.
    version: AtomicU8,
    lane: Lane,
    state: Mutex<State>,
    /// Mirrors the breaker and the connection, for those who only want to know.
    usable: AtomicBool,
    became_usable: Notify,
    timer: Notify,
    activity: Arc<Activity>,
    /// Mirrors [`Health::round_trip`] for the path of a check.
    round_trip: AtomicU64,
    pub(crate) counters: LinkCounters,
}

/// What all links of a node share.
pub(crate) struct LinkContext {
    pub(crate) clock: TokioClock,
    pub(crate) adjustments: Arc<AdjustmentQueue>,
    pub(crate) switches: Arc<SwitchBoard>,
    pub(crate) statuses: Arc<StatusBoard>,
    pub(crate) activity: Arc<Activity>,
}

/// What one link counts.
#[derive(Debug, Default)]
pub(crate) struct LinkCounters {
    /// From asking to hearing, of those that were heard.
    pub(crate) latencies: Latencies,
    /// Asks that nobody answered in time.
    pub(crate) timeouts: Counter,
    /// Times that the breaker opened.
    pub(crate) openings: Counter,
    /// Connections made.
    pub(crate) connects: Counter,
}

#[derive(Debug)]
struct State {
    connection: Option<Connection>,
    in_flight: InFlight<Waiter>,
    breaker: Breaker,
    next_number: u64,
    /// Each with its room among the adjustments, if it has some: free again when the peer has it.
    amendments: AmendQueue<Option<Reservation>>,
    /// Whether the peer is no member any more: then nothing is taken.
    is_retired: bool,
    /// Whether an "unsupported" response was logged for this connection.
    logged_unsupported: bool,
    /// A dropped rollback is not logged again before then.
    quiet_until: Nanos,
    late: LateReplies,
    health: Health,
    connected_at: Nanos,
    /// Opened when it is first needed.
    tunnel: Option<Tunnel>,
    fingerprints: Option<Fingerprints>,
}

/// What a peer goes by, as it told last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    pub(crate) placement: u64,
    pub(crate) policies: u64,
}

#[derive(Debug)]
struct Waiter {
    tell: oneshot::Sender<Response>,
    /// The deadline after an interim response.
    extended_deadline: Nanos,
}

/// Limits of one check that a peer is asked to decide in one step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Group<'a> {
    pub(crate) asks: &'a [Ask],
    pub(crate) mode: Mode,
    /// Whether others decide the rest of the check: then what is charged may go back.
    pub(crate) is_provisional: bool,
}

/// A group of limits as it is sent to a peer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerCheck<'a> {
    pub(crate) group: Group<'a>,
    pub(crate) deadline: Nanos,
    /// Replaces `deadline` if the peer responds that the check is waiting for a handoff or a relay.
    pub(crate) extended_deadline: Option<Nanos>,
    pub(crate) way: Way,
    /// The number of an earlier attempt, by which the peer deduplicates this one.
    pub(crate) repeats: Option<u64>,
    pub(crate) trace: Option<TraceContext>,
}

/// What became of a request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    /// It was decided, by the peer as owner or by who is named; heard at this instant.
    Verdicts(Nanos, Option<Said>, SmallVec<[Verdict; 1]>),
    /// The owner told the state of a counter.
    Counter(Option<Verdict>),
    /// It did not.
    Failed(Failure),
}

/// An ask that was taken.
#[derive(Debug)]
pub(crate) struct SentRequest {
    /// Its number: the same check is asked again by it.
    pub(crate) number: u64,
    /// The boot of the peer that it was for. A reply to a boot that is gone by then is no other's: the
    /// error is to give nothing back.
    pub(crate) boot: BootId,
    /// Tells what became of it.
    pub(crate) response: oneshot::Receiver<Response>,
}

/// A link did not take a change of a counter: too much is outstanding, or the peer is no member any more.
/// Its room is given back.
#[derive(Debug)]
pub(crate) struct AdjustmentRejected(pub(crate) Option<Reservation>);

impl Link {
    /// The way to this boot of a peer; what the peer does not take goes to the adjustments.
    pub(crate) fn new(peer: NodeId, boot: BootId, number: u64, context: LinkContext) -> Self {
        let LinkContext {
            clock,
            adjustments,
            switches,
            statuses,
            activity,
        } = context;
        Self {
            peer,
            number,
            clock,
            adjustments,
            switches,
            owes_switches: AtomicBool::new(false),
            statuses,
            owes_status: AtomicBool::new(false),
            version: AtomicU8::new(0),
            lane: Lane::default(),
            state: Mutex::new(State {
                connection: None,
                in_flight: InFlight::new(),
                breaker: Breaker::new(),
                next_number: 1,
                amendments: AmendQueue::new(boot),
                is_retired: false,
                logged_unsupported: false,
                quiet_until: Nanos::ZERO,
                late: LateReplies::default(),
                health: Health::default(),
                connected_at: Nanos::ZERO,
                tunnel: None,
                fingerprints: None,
            }),
            usable: AtomicBool::new(false),
            became_usable: Notify::new(),
            timer: Notify::new(),
            activity,
            round_trip: AtomicU64::new(0),
            counters: LinkCounters::default(),
        }
    }

    /// The peer.
    pub(crate) const fn peer(&self) -> &NodeId {
        &self.peer
    }

    /// The id of the request with this number.
    pub(crate) const fn request_id(&self, number: u64) -> RequestId {
        RequestId {
            link: self.number,
            number,
        }
    }

    /// Its number among this node's links.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    fn supports(&self, version: u8) -> bool {
        self.version.load(Ordering::Relaxed) >= version
    }

    /// Whether an ask would be sent now.
    pub(crate) fn is_usable(&self) -> bool {
        self.usable.load(Ordering::Acquire)
    }

    /// Whether the peer would receive what is sent now, as far as its responses show.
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

    /// The tunnel for relayed packets, if the peer is connected and supports it.
    pub(crate) fn tunnel(&self) -> Option<Tunnel> {
        let mut state = self.state.lock();
        let connection = state.connection.as_ref()?;
        if state.tunnel.is_none() {
            state.tunnel = Tunnel::open(self.peer.clone(), connection.clone());
        }
        state.tunnel.clone()
    }

    /// What the peer goes by, as it told last.
    pub(crate) fn fingerprints(&self) -> Option<Fingerprints> {
        self.state.lock().fingerprints
    }

    /// Waits until an ask would be sent. Cancel safe.
    pub(crate) async fn usable(&self) {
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
        let PeerCheck {
            group,
            deadline,
            extended_deadline,
            way,
            repeats,
            trace,
        } = check;
        let Group {
            asks,
            mode,
            is_provisional,
        } = group;
        let extended_deadline = extended_deadline
            .filter(|_| self.supports(PENDING_VERSION))
            .unwrap_or(deadline);
        let (asked, was_first) = self.enter(now, deadline, extended_deadline, repeats)?;
        let head = CheckHead {
            budget_micros: budget_micros(now, extended_deadline),
            mode,
            is_provisional,
            asks: u8::try_from(asks.len()).ok()?,
            way,
        };
        let put = self.lane.put(|writer| {
            let mut shaped = SmallVec::<[PeerAsk; 2]>::new();
            for ask in asks {
                let shape = writer.shape(&ask.rule)?;
                shaped.push(PeerAsk::new(shape, ask.key, ask.cost));
            }
            if let Some(trace) = trace {
                let request = Request::Trace(trace);
                writer.frame(asked.number, deadline, |body| put_request(body, &request))?;
            }
            writer.frame(asked.number, deadline, |body| {
                put_check(body, &head, shaped)
            })
        });
        self.entered(asked, was_first, put)
    }

    /// Asks the peer for the state of a counter.
    pub(crate) fn read(&self, now: Nanos, deadline: Nanos, ask: &Ask) -> Option<SentRequest> {
        let (asked, was_first) = self.enter(now, deadline, deadline, None)?;
        let put = self.lane.put(|writer| {
            let shape = writer.shape(&ask.rule)?;
            let request = Request::Read(PeerAsk::new(shape, ask.key, ask.cost));
            writer.frame(asked.number, deadline, |body| put_request(body, &request))
        });
        self.entered(asked, was_first, put)
    }

    /// Takes an ask into those in flight, with whether the timer must be set anew.
    fn enter(
        &self,
        now: Nanos,
        deadline: Nanos,
        extended_deadline: Nanos,
        number: Option<u64>,
    ) -> Option<(SentRequest, bool)> {
        let (tell, response) = oneshot::channel();
        let mut state = self.state.lock();
        if !self.is_usable() {
            return None;
        }
        let timer = state.in_flight.next_deadline();
        let number = number.unwrap_or_else(|| {
            let number = state.next_number;
            state.next_number += 1;
            number
        });
        state
            .in_flight
            .insert(
                number,
                now,
                deadline,
                Waiter {
                    tell,
                    extended_deadline,
                },
            )
            .ok()?;
        state.health.expect(now);
        let is_first = timer.is_none_or(|timer| deadline < timer);
        let asked = SentRequest {
            number,
            boot: state.amendments.owner(),
            response,
        };
        Some((asked, is_first))
    }

    fn entered(
        &self,
        asked: SentRequest,
        was_first: bool,
        put: Result<(), LaneFull>,
    ) -> Option<SentRequest> {
        if put.is_err() {
            self.state.lock().in_flight.take(asked.number);
            return None;
        }
        if was_first {
            self.timer.notify_one();
        }
        Some(asked)
    }
}

fn budget_micros(now: Nanos, deadline: Nanos) -> u32 {
    u32::try_from(deadline.saturating_sub(now).as_nanos() / 1000).unwrap_or(u32::MAX)
}
