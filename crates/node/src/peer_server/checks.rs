//! Handles the checks that arrive on one peer's stream.
//!
//! A check is decided at once if this node has the counters of its keys. Otherwise it is *deferred* to a task that
//! waits for the counters, or *relays* the check to the node that has them.
//!
//! One check can arrive twice. Say node A sends it to B, and B relays it here. A times out, and fails over to this node
//! as B's standby. Both copies have the same [`Origin`]: A's link to B, and the check's number on that link. The second
//! copy finds the verdicts of the first in the history of that link, and is not charged.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::SlotState;
use tollgate_limit::{Ask, DecidedBy, Nanos, NodeId, TraceContext, Verdict};
use tollgate_wire::{
    CodecError, frame,
    peer::{CheckHead, Decider, PENDING_VERSION, Reply, Route, put_pending, put_verdicts},
    version::Protocol,
};

use super::{
    PeerServer,
    callers::{Caller, CallerHistory, Origin},
    dedup::Undecided,
    deferred::DeferredCheck,
    outbox::Outbox,
    stream::{Batch, write_reply},
};
use crate::{link::AskGroup, telemetry::spans::OpenSpan, transport::frames::StreamError};

/// One check from the stream.
#[derive(Clone, Copy)]
pub(super) struct IncomingCheck<'a> {
    /// The id that the response must carry.
    pub(super) frame_id: u64,
    pub(super) head: &'a CheckHead,
    pub(super) asks: &'a [Ask],
}

#[derive(Debug)]
pub(super) struct CheckHandler {
    peer: NodeId,
    protocol: Protocol,
    histories: Histories,
    next_trace: NextTrace,
    /// Queues the responses to deferred checks. Created when the first check is deferred.
    pub(super) outbox: Option<Arc<Outbox>>,
    /// A buffer that is reused for each check.
    verdicts: SmallVec<[Verdict; 4]>,
}

/// What [`CheckHandler::decide_now`] could do with a check.
enum Handling {
    /// Respond with the verdicts in the buffer. `None` stands for an ordinary decision by this node as owner.
    Verdicts(Option<Decider>),
    Reject(Reply),
    Defer,
}

impl CheckHandler {
    /// `caller` is the link at the other end of the stream, and `history` is its history.
    pub(super) fn new(
        peer: NodeId,
        protocol: Protocol,
        caller: Caller,
        history: Arc<CallerHistory>,
    ) -> Self {
        Self {
            peer,
            protocol,
            histories: Histories {
                own_caller: caller,
                own: history,
                last_other: None,
            },
            next_trace: NextTrace::default(),
            outbox: None,
            verdicts: SmallVec::new(),
        }
    }

    /// The node at the other end of the stream.
    pub(super) const fn peer(&self) -> &NodeId {
        &self.peer
    }

    /// The history of the link at the other end of the stream.
    pub(super) fn own_history(&self) -> &CallerHistory {
        &self.histories.own
    }

    /// Notes that the next check is part of a trace, if it has this frame id.
    pub(super) const fn trace_next(&mut self, frame_id: u64, context: TraceContext) {
        self.next_trace = NextTrace {
            frame_id,
            context: Some(context),
        };
    }

    /// Appends the response to `out`, or defers the check.
    pub(super) fn handle(
        &mut self,
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let origin = origin_of(check, self.histories.own_caller);
        match self.decide_now(batch, check, origin) {
            Handling::Verdicts(decider) => {
                let put = |body: &mut Vec<u8>| put_verdicts(body, decider.as_ref(), &self.verdicts);
                Ok(frame::put(out, check.frame_id, put)?)
            }
            Handling::Reject(reply) => write_reply(out, check.frame_id, &reply),
            Handling::Defer => self.defer(batch, check, origin, out),
        }
    }

    #[inline]
    fn decide_now(
        &mut self,
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        origin: Origin,
    ) -> Handling {
        let (server, local) = (batch.server, &*batch.server.local);
        let history = &self.histories.get(server, origin.caller).checks;
        let verdicts = &mut self.verdicts;
        verdicts.clear();
        let is_relayed = matches!(check.head.way, Route::Relayed { .. });
        match local.slot_state(check.asks) {
            // This node has the counters, or has stopped waiting for them and decides on its replica.
            SlotState::Held | SlotState::Overdue => {
                let group = AskGroup {
                    asks: check.asks,
                    mode: check.head.mode,
                    is_provisional: check.head.is_provisional,
                };
                match history.decide_as_owner(local, batch.arrival(origin.number), group, verdicts)
                {
                    Ok(decider) => {
                        self.record_span(batch, check.frame_id, decider.as_ref());
                        Handling::Verdicts(decider)
                    }
                    Err(Undecided::TooLate) => Handling::Reject(Reply::TooLate),
                    Err(Undecided::SlotClosed) => Handling::Defer,
                }
            }
            // A relayed check is never relayed again. Repeat its earlier verdicts, or else reject it.
            SlotState::NotHeld if is_relayed => {
                if let Some(decider) =
                    history.replay(local, origin.number, DecidedBy::Owner, verdicts)
                {
                    return Handling::Verdicts(Some(decider));
                }
                local.metrics.not_owner.increment();
                Handling::Reject(server.not_owner())
            }
            SlotState::NotHeld | SlotState::Awaiting | SlotState::HandedOff(_) => Handling::Defer,
        }
    }

    /// Records the decision in the check's trace, unless it only repeats an earlier one.
    #[inline]
    fn record_span(&mut self, batch: Batch<'_>, frame_id: u64, decider: Option<&Decider>) {
        let is_duplicate = decider.is_some_and(|it| it.repeated);
        if !is_duplicate && let Some(span) = self.next_trace.begin_span(batch, frame_id) {
            let is_relayed = false;
            batch.server.spans.decided(span, is_relayed, &self.verdicts);
        }
    }

    /// Hands a check to a task of its own, which responds through the outbox.
    ///
    /// If the outbox is full, the reply is `TooLate`, which tells the peer that nothing was charged, and to fail over
    /// at once. Otherwise a peer that asked this node as owner is first told to wait longer.
    fn defer(
        &mut self,
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        origin: Origin,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let (
            server,
            IncomingCheck {
                frame_id,
                head,
                asks,
            },
        ) = (batch.server, check);
        let budget = Nanos::new(u64::from(head.budget_micros) * 1000);
        let deferred = DeferredCheck {
            server: Arc::clone(server),
            sender: self.peer.clone(),
            asks: asks.into(),
            mode: head.mode,
            is_provisional: head.is_provisional,
            route: head.way,
            origin,
            history: Arc::clone(self.histories.get(server, origin.caller)),
            deadline: batch.now.saturating_add(budget),
            span: self.next_trace.begin_span(batch, frame_id),
        };
        let outbox = self.outbox.get_or_insert_with(|| Arc::new(Outbox::new()));
        let Some(ticket) = outbox.reserve() else {
            let history = &deferred.history.checks;
            history.reject(&server.local, batch.now, origin.number);
            return write_reply(out, frame_id, &Reply::TooLate);
        };
        if head.way == Route::Owner && self.protocol.supports(PENDING_VERSION) {
            frame::put_versioned(out, PENDING_VERSION, frame_id, |body| {
                put_pending(body);
                Ok::<(), CodecError>(())
            })?;
        }
        // `main_runtime` has a single thread, so tasks start in the order of their checks.
        let task = deferred.respond(Arc::clone(outbox), ticket, frame_id);
        server.main_runtime.spawn(task);
        Ok(())
    }
}

/// Where a check that arrived from `sender` was first sent.
const fn origin_of(check: IncomingCheck<'_>, sender: Caller) -> Origin {
    let (caller, number) = match check.head.way {
        // Number 0 means that the sender failed over without sending a request to the owner.
        Route::Owner | Route::Standby { number: 0, .. } => (sender, check.frame_id),
        // A failover names the sender's earlier request to the owner.
        Route::Standby { link, number } => (Caller { link, ..sender }, number),
        Route::Relayed { boot, link, number } => (Caller { boot, link }, number),
    };
    Origin { caller, number }
}

/// The histories that a stream has used last, which saves a lookup in the server's table for most checks.
#[derive(Debug)]
struct Histories {
    own_caller: Caller,
    own: Arc<CallerHistory>,
    /// The origin of the last relayed or failed-over check.
    last_other: Option<(Caller, Arc<CallerHistory>)>,
}

impl Histories {
    #[inline]
    fn get(&mut self, server: &PeerServer, caller: Caller) -> &Arc<CallerHistory> {
        if caller == self.own_caller {
            return &self.own;
        }
        let (_caller, history) = match self.last_other.take() {
            Some(last) if last.0 == caller => self.last_other.insert(last),
            Some(_) | None => self
                .last_other
                .insert((caller, server.callers.history(caller))),
        };
        history
    }
}

/// The trace that the peer has announced for its next check.
#[derive(Debug, Default)]
struct NextTrace {
    frame_id: u64,
    context: Option<TraceContext>,
}

impl NextTrace {
    /// Uses up the announcement, and begins a span if it was for this frame.
    fn begin_span(&mut self, batch: Batch<'_>, frame_id: u64) -> Option<OpenSpan> {
        let context = self.context.take().filter(|_| self.frame_id == frame_id)?;
        batch.server.spans.begin(context, batch.now)
    }
}
