//! Decodes and dispatches the requests on one peer's stream.
//!
//! Frames that arrive together are handled as a batch, with one clock reading and one write. A peer sends each rule
//! once, as a numbered *shape*, and then refers to the number. An unknown request gets a fault and the stream
//! continues; a malformed one ends the stream.
//!
//! A check is decided at once if this node holds the *slots* (partitions) of its keys. Otherwise it is *deferred* to a
//! task that waits for the slots or *relays* the check to their holder. [`SlotState`] is a slot's state here: held (`Held`),
//! on its way (`Awaiting`), no longer waited for (`Overdue`), handed off (`HandedOff`), or another node's (`NotHeld`).
//!
//! One check can arrive twice. Say node A sends it to B, and B relays it here. A times out, and fails over to this
//! node as B's *standby* (backup). Both copies name the original *caller*, A's link to B, and the check's number on
//! that link. The second copy finds the verdicts of the first in the caller's *history*, and is not charged.

use std::sync::{Arc, atomic::Ordering};

use smallvec::SmallVec;
use tollgate_cluster::{Adjustment, SlotState};
use tollgate_limit::{Ask, DecidedBy, Nanos, NodeId, Rule, TraceContext, Verdict};
use tollgate_wire::{
    CodecError, frame,
    frame::Frame,
    peer::{
        Amend, CheckHead, Decider, Hello, Inspection, MemberStatus, PENDING_VERSION, PeerAsk,
        Reply, Request, Route, StateMessage, is_unknown_request, put_pending, put_reply,
        put_verdicts, read_ask, read_request, shape_number,
    },
    version::Protocol,
};

use super::{
    PeerServer,
    dedup::{Arrival, Caller, CallerHistory, Undecided},
    deferred::{Answer, DeferredCheck},
    outbox::Outbox,
};
use crate::{
    link::{AskGroup, MAX_SHAPES},
    telemetry::spans::OpenSpan,
    transport::frames::{FrameReader, FramesError, StreamError},
};

#[derive(Debug)]
pub(super) struct Stream {
    peer: NodeId,
    /// The link at the other end of this stream.
    pub(super) caller: Caller,
    history: Arc<CallerHistory>,
    /// The original caller of the last relayed or failed-over check, and its history. Saves a lookup.
    other_caller: Option<(Caller, Arc<CallerHistory>)>,
    /// Queues the responses to deferred checks. Created when the first check is deferred.
    pub(super) outbox: Option<Arc<Outbox>>,
    protocol: Protocol,
    /// Interned rules by number; `None` for an unsupported one.
    rules: Vec<Option<Rule>>,
    /// The frame id and trace context of the next check, if it is traced.
    traced: Option<(u64, TraceContext)>,
    /// The limits of the current check. This buffer and the next are reused.
    asks: Vec<Ask>,
    verdicts: SmallVec<[Verdict; 4]>,
}

/// What the rest of a stream carries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    Requests,
    Replication,
    /// The *operator state* (what operators set at run time) that the peer lacks, given a digest of each part of it.
    Pull(Vec<u64>),
}

/// Why a request was not served.
enum RequestError {
    /// The caller is newer than this node. Nothing was done, and the stream continues.
    Unsupported(&'static str),
    Fatal(StreamError),
}

impl<E: Into<StreamError>> From<E> for RequestError {
    fn from(error: E) -> Self {
        Self::Fatal(error.into())
    }
}

#[derive(Clone, Copy)]
struct Batch<'a> {
    server: &'a Arc<PeerServer>,
    now: Nanos,
    /// Whether the batch may have waited through a pause of this process. The peer may have failed over since, so new
    /// checks and adjustments are then rejected.
    is_late: bool,
}

impl Batch<'_> {
    const fn arrival(self, number: u64) -> Arrival {
        Arrival {
            now: self.now,
            number,
            is_late: self.is_late,
        }
    }
}

impl Stream {
    pub(super) fn new(
        server: &PeerServer,
        peer: NodeId,
        hello: &Hello,
        protocol: Protocol,
    ) -> Self {
        let Hello { boot, link, .. } = *hello;
        let caller = Caller { boot, link };
        Self {
            peer,
            protocol,
            caller,
            history: server.callers.history(caller),
            other_caller: None,
            outbox: None,
            rules: Vec::new(),
            traced: None,
            asks: Vec::new(),
            verdicts: SmallVec::new(),
        }
    }

    /// Handles all complete frames that were read, and appends the responses to `out`.
    pub(super) fn handle_batch(
        &mut self,
        server: &Arc<PeerServer>,
        now: Nanos,
        frames: &mut FrameReader,
        out: &mut Vec<u8>,
    ) -> Result<StreamKind, StreamError> {
        let batch = Batch {
            server,
            now,
            is_late: server.local.pause.was_recently_paused(now),
        };
        while let Some(frame) = frames.next().map_err(FramesError::from)? {
            match self.handle_frame(batch, frame, out) {
                Ok(StreamKind::Requests) => {}
                Ok(kind @ (StreamKind::Replication | StreamKind::Pull(_))) => return Ok(kind),
                Err(RequestError::Fatal(error)) => return Err(error),
                Err(RequestError::Unsupported(what)) => {
                    // If the frame defined a shape, clear that number: its old rule must not decide
                    // later requests.
                    if let Some(number) = shape_number(frame.body) {
                        self.intern_rule(number, None)?;
                    }
                    write_reply(out, frame.id, &Reply::Fault(format!("unsupported {what}")))?;
                }
            }
        }
        Ok(StreamKind::Requests)
    }

    fn handle_frame(
        &mut self,
        batch: Batch<'_>,
        frame: Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<StreamKind, RequestError> {
        let (Frame { id, mut body, .. }, server) = (frame, batch.server);
        if !self.protocol.supports(frame.version) {
            return Err(RequestError::Unsupported("version"));
        }
        // All control messages share this frame version.
        if frame.version == MemberStatus::VERSION
            && let Some(kind) = self.handle_control_message(batch, frame, out)?
        {
            return Ok(kind);
        }
        let request = match read_request(&mut body) {
            Err(_) if is_unknown_request(frame.body) => {
                return Err(RequestError::Unsupported("request"));
            }
            request => request?,
        };
        match request {
            Request::Check(head) => {
                self.read_asks(head.asks, body)?;
                self.handle_check(batch, id, head, out)?;
            }
            Request::Shape { number, rule } => self.intern_rule(number, Some(rule))?,
            Request::Amend(amend) => {
                let reply = self.handle_adjustment(batch, &amend)?;
                write_reply(out, id, &reply)?;
            }
            Request::Read(ask) => {
                let (ask, local) = (self.resolve(&ask)?, &server.local);
                let reply = match local.slot_state(&[ask]) {
                    SlotState::Held | SlotState::Overdue => {
                        Reply::Counter(local.store.read(batch.now, ask.key, &ask.rule))
                    }
                    SlotState::Awaiting | SlotState::HandedOff(_) | SlotState::NotHeld => {
                        server.not_owner()
                    }
                };
                write_reply(out, id, &reply)?;
            }
            Request::Ping => {
                let placement = server.view.load().placement.fingerprint();
                let policies = server.policies_fingerprint.load(Ordering::Relaxed);
                let pong = Reply::Pong {
                    placement,
                    policies,
                };
                write_reply(out, id, &pong)?;
            }
            Request::Switches(switches) => {
                server.state.merge_switches(switches);
                write_reply(out, id, &Reply::Done)?;
            }
            Request::Trace(trace) => self.traced = Some((id, trace)),
            Request::Follow => return Ok(StreamKind::Replication),
            Request::Hello(_) => {
                return Err(StreamError::Malformed("a second hello".to_owned()).into());
            }
        }
        Ok(StreamKind::Requests)
    }

    /// Handles operator queries, member statuses and operator state. Returns `None` for any other request.
    fn handle_control_message(
        &self,
        Batch { server, now, .. }: Batch<'_>,
        Frame { id, body, .. }: Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Option<StreamKind>, StreamError> {
        if let Some(request) = Inspection::read(body)? {
            let unexpected = || StreamError::Malformed("a response to no question".to_owned());
            let response = server
                .traffic
                .respond(now, &request)
                .ok_or_else(unexpected)?;
            frame::put_versioned(out, Inspection::VERSION, id, |it| response.put(it))?;
            return Ok(Some(StreamKind::Requests));
        }
        if let Some(status) = MemberStatus::read(body)? {
            server.handle_status(now, &self.peer, status)?;
            return Ok(Some(StreamKind::Requests));
        }
        match StateMessage::read(body)? {
            Some(StateMessage::Digest(digest)) => {
                server.state.handle_digest(now, &self.peer, digest);
                Ok(Some(StreamKind::Requests))
            }
            Some(StateMessage::Pull(digests)) => Ok(Some(StreamKind::Pull(digests))),
            Some(_) => Err(StreamError::Malformed("a response to no pull".to_owned())),
            None => Ok(None),
        }
    }

    /// Responds to a check at once if it can. Every case that does not return early defers the check.
    fn handle_check(
        &mut self,
        batch: Batch<'_>,
        id: u64,
        head: CheckHead,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let server = batch.server;
        let (caller, number) = self.dedup_key(id, head.way);
        // The caller's history is this stream's own, the cached one, or else is looked up and cached.
        let history = match &mut self.other_caller {
            _ if caller == self.caller => &self.history,
            Some((last, history)) if *last == caller => &*history,
            cached => &cached.insert((caller, server.callers.history(caller))).1,
        };
        let (local, verdicts) = (&*server.local, &mut self.verdicts);
        verdicts.clear();
        match local.slot_state(&self.asks) {
            SlotState::Held | SlotState::Overdue => {
                let group = AskGroup {
                    asks: &self.asks,
                    mode: head.mode,
                    is_provisional: head.is_provisional,
                };
                match history.decide_as_owner(local, batch.arrival(number), group, verdicts) {
                    Ok(decider) => {
                        if !decider.as_ref().is_some_and(|it| it.repeated)
                            && let Some(span) = begin_span(&mut self.traced, server, id, batch.now)
                        {
                            let is_relayed = false;
                            server.spans.decided(span, is_relayed, verdicts);
                        }
                        return write_verdicts(out, id, decider.as_ref(), verdicts);
                    }
                    Err(Undecided::TooLate) => return write_reply(out, id, &Reply::TooLate),
                    // A handoff has just taken a slot away: defer.
                    Err(Undecided::SlotClosed) => {}
                }
            }
            // A relayed check is never relayed again. Repeat its earlier verdicts, or else reject it.
            SlotState::NotHeld if matches!(head.way, Route::Relayed { .. }) => {
                if let Some(decider) = history.repeat(local, number, DecidedBy::Owner, verdicts) {
                    return write_verdicts(out, id, Some(&decider), verdicts);
                }
                local.metrics.not_owner.increment();
                return write_reply(out, id, &server.not_owner());
            }
            // Defer. The task waits, relays or rejects, and also never relays a check twice.
            SlotState::NotHeld | SlotState::Awaiting | SlotState::HandedOff(_) => {}
        }
        let budget = Nanos::new(u64::from(head.budget_micros) * 1000);
        let check = DeferredCheck {
            server: Arc::clone(server),
            peer: self.peer.clone(),
            asks: self.asks.as_slice().into(),
            mode: head.mode,
            is_provisional: head.is_provisional,
            route: head.way,
            history: Arc::clone(history),
            caller,
            number,
            deadline: batch.now.saturating_add(budget),
            span: begin_span(&mut self.traced, server, id, batch.now),
        };
        self.defer(id, batch.now, check, out)
    }

    /// The caller and number under which a check was first sent, and under which its verdicts are recorded.
    const fn dedup_key(&self, id: u64, route: Route) -> (Caller, u64) {
        let boot = self.caller.boot;
        match route {
            // Number 0 means that the caller failed over without sending a request to the owner.
            Route::Owner | Route::Standby { number: 0, .. } => (self.caller, id),
            // A failover, as in the example above: `link` and `number` name the peer's earlier request to the owner.
            Route::Standby { link, number } => (Caller { boot, link }, number),
            Route::Relayed { boot, link, number } => (Caller { boot, link }, number),
        }
    }

    fn read_asks(&mut self, count: u8, mut body: &[u8]) -> Result<(), RequestError> {
        self.asks.clear();
        for _ in 0..count {
            let ask = read_ask(&mut body)?;
            let ask = self.resolve(&ask)?;
            self.asks.push(ask);
        }
        if body.is_empty() {
            Ok(())
        } else {
            Err(CodecError::TrailingBytes.into())
        }
    }

    /// Hands a check to a task of its own. The check gets up to three replies, in this order:
    ///
    /// 1. "Pending", if this node was asked as owner. It tells the peer to wait longer.
    /// 2. `NoAnswer`, if the check was relayed and that request timed out.
    /// 3. The final response, unless the task gives up.
    ///
    /// The last two go through the outbox, where each needs a ticket. If there is no ticket for the final response,
    /// the only reply is `TooLate`, which tells the peer that nothing was charged, and to fail over at once.
    fn defer(
        &mut self,
        id: u64,
        now: Nanos,
        check: DeferredCheck,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let outbox = self.outbox.get_or_insert_with(|| Arc::new(Outbox::new()));
        let Some(ticket) = outbox.reserve() else {
            check.history.reject(&check.server.local, now, check.number);
            return write_reply(out, id, &Reply::TooLate);
        };
        if check.route == Route::Owner && self.protocol.supports(PENDING_VERSION) {
            frame::put_versioned(out, PENDING_VERSION, id, |body| {
                put_pending(body);
                Ok::<(), CodecError>(())
            })?;
        }
        let outbox = Arc::clone(outbox);
        // `main` is a single-threaded runtime, so tasks start in the order of their checks.
        check.server.main.clone().spawn(async move {
            let send_no_answer = || {
                // If the outbox is full, the caller times out instead.
                let ticket = outbox.reserve()?;
                let put = |body: &mut Vec<u8>| put_reply(body, &Reply::NoAnswer);
                outbox.put(ticket, |out| frame::put(out, id, put)).ok()
            };
            let Some(answer) = check.respond(send_no_answer).await else {
                return;
            };
            let written = outbox.put(ticket, |out| {
                frame::put(out, id, |body| match &answer {
                    Answer::Verdicts(decider, verdicts) => {
                        put_verdicts(body, decider.as_ref(), verdicts)
                    }
                    Answer::Other(reply) => put_reply(body, reply),
                })
            });
            if let Err(error) = written {
                tracing::debug!(%error, "cannot encode a deferred response");
            }
        });
        Ok(())
    }

    /// Applies a refund, rollback or other later change to a counter. The wire calls such an adjustment `Amend`.
    fn handle_adjustment(&self, batch: Batch<'_>, amend: &Amend) -> Result<Reply, RequestError> {
        let adjustment = Adjustment {
            ask: self.resolve(&amend.ask)?,
            change: amend.change,
        };
        let arrival = batch.arrival(amend.sequence);
        Ok(self.history.adjust_once(batch.server, arrival, &adjustment))
    }

    /// Defines the rule with this number, which must be the next unused one or replace an earlier rule.
    fn intern_rule(&mut self, number: u16, rule: Option<Rule>) -> Result<(), StreamError> {
        let index = usize::from(number);
        if index == self.rules.len() && number < MAX_SHAPES {
            self.rules.push(rule);
            return Ok(());
        }
        match self.rules.get_mut(index) {
            Some(known) => *known = rule,
            None => return Err(StreamError::Malformed(format!("shape number {number}"))),
        }
        Ok(())
    }

    fn resolve(&self, ask: &PeerAsk) -> Result<Ask, RequestError> {
        let rule = self.rules.get(usize::from(ask.shape));
        let rule =
            *rule.ok_or_else(|| StreamError::Malformed(format!("no shape {}", ask.shape)))?;
        Ok(Ask {
            key: ask.key(),
            rule: rule.ok_or(RequestError::Unsupported("rule"))?,
            cost: ask.cost()?,
        })
    }
}

/// Begins the span of a check, if it is part of a recorded trace.
fn begin_span(
    traced: &mut Option<(u64, TraceContext)>,
    server: &PeerServer,
    id: u64,
    now: Nanos,
) -> Option<OpenSpan> {
    let (traced_id, trace) = traced.take()?;
    (traced_id == id).then(|| server.spans.begin(trace, now))?
}

fn write_verdicts(
    out: &mut Vec<u8>,
    id: u64,
    decider: Option<&Decider>,
    verdicts: &[Verdict],
) -> Result<(), StreamError> {
    frame::put(out, id, |body| put_verdicts(body, decider, verdicts)).map_err(StreamError::from)
}

fn write_reply(out: &mut Vec<u8>, id: u64, reply: &Reply) -> Result<(), StreamError> {
    frame::put(out, id, |body| put_reply(body, reply)).map_err(StreamError::from)
}
