//! Handles the checks that arrive on one peer's stream.
//!
//! A check is decided at once if this node has the live counters of its keys. Any other check is *deferred* to a task,
//! [`DeferredCheck`]. That task waits for the counters, relays the check to the node that has them, or decides on this
//! node's replica.
//!
//! One check can arrive twice, and must be charged only once. Say that node A sends a check to B, and B relays it here.
//! A times out, and sends the check here itself. The two copies arrive on different streams.
//!
//! So every copy names its [`Origin`]: the *caller* that first sent the check, and that caller's number for it. A
//! [`Caller`] is one node's channel to one peer, in this case A's channel to B. It consists of the id of A's process
//! (`boot`) and the channel's number (`link`). This node keeps a *history* of recent verdicts for each caller. The
//! second copy finds the verdicts of the first in that history, and is not charged.

use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tollgate_cluster::SlotState;
use tollgate_limit::{CounterRequest, DecidedBy, NodeId, Tenant, TraceContext, Verdict};
use tollgate_wire::{
    CodecError, frame,
    peer::{Attribution, CheckHead, PENDING_VERSION, Reply, Route, put_pending, put_verdicts},
};

use super::{
    PeerServer,
    check_dedup::{Caller, CallerHistory, Origin, Undecided},
    deferred::DeferredCheck,
    stream::{Batch, write_reply},
};
use crate::{link::RequestGroup, spans::OpenSpan, transport::frames::StreamError};

/// The most deferred checks of one stream.
const MAX_DEFERRED: usize = 4_096;

#[derive(Clone, Copy)]
pub(super) struct IncomingCheck<'a> {
    /// The id that the response must carry.
    pub(super) frame_id: u64,
    pub(super) head: &'a CheckHead,
    pub(super) requests: &'a [CounterRequest],
    pub(super) tenants: &'a [Option<Tenant>],
}

#[derive(Debug)]
pub(super) struct CheckHandler {
    /// The node at the other end of the stream.
    pub(super) peer: NodeId,
    histories: Histories,
    /// The trace that the peer has announced for its next check, with that check's frame id.
    pub(super) next_trace: Option<(u64, TraceContext)>,
    /// Queues the responses to deferred checks. Created when the first check is deferred.
    pub(super) outbox: Option<Arc<Outbox>>,
    /// A buffer that is reused for each check.
    verdicts: SmallVec<Verdict, 4>,
}

/// What [`CheckHandler::decide_now`] could do with a check.
enum Handling {
    /// Respond with the verdicts in the buffer. `None` stands for an ordinary decision by this node as owner.
    Verdicts(Option<Attribution>),
    Reject(Reply),
    Defer,
}

impl CheckHandler {
    /// `caller` is the peer's channel to this node, and `history` is that caller's history.
    pub(super) fn new(peer: NodeId, caller: Caller, history: Arc<CallerHistory>) -> Self {
        Self {
            peer,
            histories: Histories {
                peer_caller: caller,
                peer_history: history,
                last_other: None,
            },
            next_trace: None,
            outbox: None,
            verdicts: SmallVec::new(),
        }
    }

    /// The history of the peer's channel to this node.
    pub(super) fn peer_history(&self) -> &CallerHistory {
        &self.histories.peer_history
    }

    /// Appends the response to `out`, or defers the check.
    pub(super) fn handle(
        &mut self,
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let origin = origin_of(check, self.histories.peer_caller);
        match self.decide_now(batch, check, origin) {
            Handling::Verdicts(decider) => {
                let put = |body: &mut Vec<u8>| put_verdicts(body, decider.as_ref(), &self.verdicts);
                Ok(frame::put(out, check.frame_id, put)?)
            }
            Handling::Reject(reply) => write_reply(out, check.frame_id, &reply),
            Handling::Defer => self.defer(batch, check, origin, out),
        }
    }

    /// Decides the check if this node has its counters.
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
        let is_relayed = matches!(check.head.route, Route::Relayed { .. });
        match local.slot_state(check.requests) {
            // This node owns the keys. It has their counters, or has given up waiting for them.
            SlotState::Held | SlotState::Overdue => {
                let group = RequestGroup {
                    requests: check.requests,
                    tenants: check.tenants,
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
                    // The counters have just begun to move to another node.
                    Err(Undecided::SlotClosed) => Handling::Defer,
                }
            }
            // A task could only relay this check, and no check is relayed twice. So answer now: repeat its earlier
            // verdicts, or else reject it.
            SlotState::NotHeld if is_relayed => {
                if let Some(decider) =
                    history.replay(local, origin.number, DecidedBy::Owner, verdicts)
                {
                    return Handling::Verdicts(Some(decider));
                }
                local.metrics.not_owner.increment();
                Handling::Reject(server.not_owner())
            }
            // The counters are on another node, are on their way here, or have just left. The task sorts these out.
            SlotState::NotHeld | SlotState::Awaiting | SlotState::HandedOff(_) => Handling::Defer,
        }
    }

    /// Uses up the announced trace, and begins a span if it was for this frame.
    fn begin_span(&mut self, batch: Batch<'_>, frame_id: u64) -> Option<OpenSpan> {
        let (_, context) = self.next_trace.take().filter(|(id, _)| *id == frame_id)?;
        batch.server.spans.begin(context, batch.now)
    }

    /// Records the decision in the check's trace, unless it only repeats an earlier one.
    #[inline]
    fn record_span(&mut self, batch: Batch<'_>, frame_id: u64, decider: Option<&Attribution>) {
        let is_duplicate = decider.is_some_and(|it| it.repeated);
        if !is_duplicate && let Some(span) = self.begin_span(batch, frame_id) {
            let is_relayed = false;
            batch.server.spans.decided(span, is_relayed, &self.verdicts);
        }
    }

    /// Hands a check to a task of its own, which responds through the outbox.
    fn defer(
        &mut self,
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        origin: Origin,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let (server, frame_id, head) = (batch.server, check.frame_id, check.head);
        let history = Arc::clone(self.histories.get(server, origin.caller));
        let span = self.begin_span(batch, frame_id);
        let outbox = self.outbox.get_or_insert_with(|| Arc::new(Outbox::new()));
        let Some(ticket) = outbox.reserve() else {
            // Too many checks are deferred. `TooLate` is the reply that means "not charged, so ask another node".
            history
                .checks
                .reject(&server.local, batch.now, origin.number);
            return write_reply(out, frame_id, &Reply::TooLate);
        };
        // A peer that asked this node as the owner would soon time out and request another node. Tell it to wait longer.
        if head.route == Route::Owner {
            frame::put_versioned(out, PENDING_VERSION, frame_id, |body| {
                put_pending(body);
                Ok::<(), CodecError>(())
            })?;
        }
        let deferred = DeferredCheck::new(batch, check, self.peer.clone(), origin, history, span);
        // `main_runtime` has a single thread, so tasks start in the order of their checks.
        let task = deferred.respond(Arc::clone(outbox), ticket, frame_id);
        server.main_runtime.spawn(task);
        Ok(())
    }
}

/// The origin of a check that arrived on the channel `peer`.
const fn origin_of(check: IncomingCheck<'_>, peer: Caller) -> Origin {
    let (caller, number) = match check.head.route {
        // This is the first copy. `Standby` with number 0 means that the peer skipped the unreachable owner.
        Route::Owner | Route::Standby { number: 0, .. } => (peer, check.frame_id),
        // The peer first sent the check to the owner, on another of its channels.
        Route::Standby { link, number } => (Caller { link, ..peer }, number),
        // The peer got the check from a third node.
        Route::Relayed { boot, link, number } => (Caller { boot, link }, number),
    };
    Origin { caller, number }
}

/// The histories that a stream has used last, which saves a lookup in the server's table for most checks.
#[derive(Debug)]
struct Histories {
    peer_caller: Caller,
    peer_history: Arc<CallerHistory>,
    /// The caller of the last check that had another origin.
    last_other: Option<(Caller, Arc<CallerHistory>)>,
}

impl Histories {
    #[inline]
    fn get(&mut self, server: &PeerServer, caller: Caller) -> &Arc<CallerHistory> {
        if caller == self.peer_caller {
            return &self.peer_history;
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

/// The responses to one stream's deferred checks, which wait for a handoff or a relay. The checks' tasks add them,
/// and the stream's task writes them. A check reserves a [`Ticket`], capacity for one response, and holds it until the
/// response is taken for writing. If no ticket is left, the check gets the reply `TooLate`, which tells the peer that
/// nothing was charged and that it should fail over.
#[derive(Debug)]
pub(super) struct Outbox {
    unwritten: Mutex<Unwritten>,
    ready: Notify,
    capacity: Arc<Semaphore>,
}

#[derive(Debug, Default)]
struct Unwritten {
    bytes: Vec<u8>,
    /// The tickets of those responses, merged into one.
    tickets: Option<Ticket>,
}

#[derive(Debug)]
pub(super) struct Ticket(OwnedSemaphorePermit);

impl Outbox {
    fn new() -> Self {
        Self {
            unwritten: Mutex::default(),
            ready: Notify::new(),
            capacity: Arc::new(Semaphore::new(MAX_DEFERRED)),
        }
    }

    pub(super) fn reserve(&self) -> Option<Ticket> {
        Arc::clone(&self.capacity)
            .try_acquire_owned()
            .ok()
            .map(Ticket)
    }

    pub(super) fn put(
        &self,
        ticket: Ticket,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), CodecError>,
    ) -> Result<(), CodecError> {
        let mut unwritten = self.unwritten.lock();
        let Unwritten { bytes, tickets } = &mut *unwritten;
        write(bytes)?;
        match tickets {
            Some(tickets) => tickets.0.merge(ticket.0),
            None => *tickets = Some(ticket),
        }
        drop(unwritten);
        self.ready.notify_one();
        Ok(())
    }

    /// Waits for responses and replaces the contents of `out` with them. Cancel safe.
    pub(super) async fn take(&self, out: &mut Vec<u8>) {
        loop {
            self.ready.notified().await;
            let mut unwritten = self.unwritten.lock();
            if unwritten.bytes.is_empty() {
                continue;
            }
            out.clear();
            std::mem::swap(&mut unwritten.bytes, out);
            // Dropping the tickets frees their capacity.
            unwritten.tickets = None;
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MAX_DEFERRED, Outbox};

    #[tokio::test]
    async fn tickets_are_bounded_and_released_when_responses_are_written() {
        let outbox = Outbox::new();
        let tickets: Vec<_> = (0..MAX_DEFERRED).filter_map(|_| outbox.reserve()).collect();
        assert_eq!(tickets.len(), MAX_DEFERRED);
        assert!(outbox.reserve().is_none());
        for ticket in tickets {
            let put = outbox.put(ticket, |bytes| {
                bytes.push(7);
                Ok(())
            });
            assert_eq!(put, Ok(()));
        }
        assert!(outbox.reserve().is_none(), "nothing is written yet");
        let mut out = Vec::new();
        outbox.take(&mut out).await;
        assert_eq!(out, vec![7; MAX_DEFERRED]);
        assert!(outbox.reserve().is_some());
    }
}
