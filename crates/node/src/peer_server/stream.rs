//! Decodes and dispatches the requests on one peer's stream.
//!
//! Frames that arrive together are handled as a batch, with one clock reading and one write. An unknown request gets a
//! fault and the stream continues; a malformed one ends the stream.

use std::sync::{Arc, atomic::Ordering};

use tollgate_cluster::{Adjustment, SlotState};
use tollgate_limit::{CounterRequest, KeyHash, LimitId, Nanos, NodeId, Tenant};
use tollgate_wire::{
    CodecError, frame,
    frame::Frame,
    identity::Phase,
    limit_ids,
    peer::{
        CheckHead, Hello, PeerAdjustment, PeerRequest, Reply, Request, StateMessage,
        is_unknown_request, put_reply, read_peer_request, read_request, shape_number,
    },
    version::Protocol,
};

use super::{
    PeerServer,
    check_dedup::{Arrival, Caller},
    checks::{CheckHandler, IncomingCheck},
};
use crate::{
    clock::Clock as _,
    link::{MAX_SHAPES, Shape},
    transport::frames::{FrameReader, FramesError, StreamError},
};

#[derive(Debug)]
pub(super) struct Stream {
    /// The link at the other end of this stream.
    pub(super) caller: Caller,
    pub(super) checks: CheckHandler,
    /// Whether the last batch may have changed a counter.
    pub(super) has_counted: bool,
    protocol: Protocol,
    /// When the stream opened, or last had a batch that had not waited through a long pause.
    fresh_at: Nanos,
    shapes: Shapes,
    /// The limits of the current check. The buffer is reused.
    requests: Vec<CounterRequest>,
}

/// What the stream carries from here on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// Further requests: the stream carries on as before.
    Requests,
    Replication,
    /// The operator state that the peer lacks, given a digest of each part of it.
    Pull(Vec<u64>),
}

/// Why a request was not served.
enum RequestError {
    /// The caller runs another release. Nothing was done, and the stream continues.
    Unsupported(&'static str),
    Fatal(StreamError),
}

impl<E: Into<StreamError>> From<E> for RequestError {
    fn from(error: E) -> Self {
        Self::Fatal(error.into())
    }
}

/// What the frames that arrived together have in common.
#[derive(Clone, Copy)]
pub(super) struct Batch<'a> {
    pub(super) server: &'a Arc<PeerServer>,
    pub(super) now: Nanos,
    /// Whether the batch may have waited through a pause of this process. The peer may have failed over since, so new
    /// checks and adjustments are then rejected.
    is_late: bool,
    /// Whether that pause was so long that the peer may have declared this node down.
    pub(super) has_outlived_link: bool,
}

impl Batch<'_> {
    pub(super) const fn arrival(self, number: u64) -> Arrival {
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
        now: Nanos,
        peer: NodeId,
        hello: &Hello,
        protocol: Protocol,
    ) -> Self {
        let Hello { boot, link, .. } = *hello;
        let caller = Caller { boot, link };
        Self {
            caller,
            checks: CheckHandler::new(peer, caller, server.callers.history(caller)),
            protocol,
            has_counted: false,
            fresh_at: now,
            shapes: Shapes::default(),
            requests: Vec::new(),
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
        let batch = self.begin_batch(server, now);
        while let Some(mut frame) = frames.next().map_err(FramesError::from)? {
            let mut limit = LimitId::UNKNOWN;
            if frame.version == limit_ids::VERSION && self.protocol.supports(frame.version) {
                limit = limit_ids::take(frame.version, &mut frame.body)?
                    .pop()
                    .unwrap_or(limit);
            }
            match self.handle_frame(batch, frame, limit, out) {
                Ok(StreamKind::Requests) => {}
                Ok(kind @ (StreamKind::Replication | StreamKind::Pull(_))) => return Ok(kind),
                Err(RequestError::Fatal(error)) => return Err(error),
                Err(RequestError::Unsupported(what)) => {
                    // If the frame defined a shape, clear that number: its old rule must not decide
                    // later requests.
                    if let Some(number) = shape_number(frame.body) {
                        self.shapes.define(number, None)?;
                    }
                    write_reply(out, frame.id, &Reply::Fault(format!("unsupported {what}")))?;
                }
            }
        }
        Ok(StreamKind::Requests)
    }

    pub(super) fn begin_batch<'a>(&mut self, server: &'a Arc<PeerServer>, now: Nanos) -> Batch<'a> {
        let mut is_late = server.local.stalls.is_late(now);
        if is_late {
            server.local.detect_throttling(now, &server.routes);
            is_late = server.local.stalls.is_late(now);
        }
        let has_outlived_link = self.has_outlived_link(server, now);
        if !has_outlived_link {
            self.fresh_at = now;
        }
        Batch {
            server,
            now,
            is_late: is_late || has_outlived_link,
            has_outlived_link,
        }
    }

    /// A node that resumes with a queue of its own clients' checks can take any time to read the old datagrams. It has read
    /// them once it has rejoined, because the replies that a join needs arrive behind them on the same socket. A leaving
    /// node never gets that proof.
    fn has_outlived_link(&self, server: &PeerServer, now: Nanos) -> bool {
        let stalls = &server.local.stalls;
        let is_back =
            || server.view.load().phase() == Phase::Active && !server.local.may_be_replaced(now);
        stalls.may_be_replaced(now) || (stalls.may_be_replaced(self.fresh_at) && !is_back())
    }

    fn handle_frame(
        &mut self,
        batch: Batch<'_>,
        frame: Frame<'_>,
        limit: LimitId,
        out: &mut Vec<u8>,
    ) -> Result<StreamKind, RequestError> {
        let Frame { id, mut body, .. } = frame;
        let Batch { server, now, .. } = batch;
        if !self.protocol.supports(frame.version) {
            return Err(RequestError::Unsupported("version"));
        }
        let request = match read_request(&mut body) {
            Err(_) if is_unknown_request(frame.body) => {
                return Err(RequestError::Unsupported("request"));
            }
            request => request?,
        };
        match request {
            Request::Check(head) => {
                self.handle_check(batch, Frame { body, ..frame }, &head, &[], out)?;
            }
            Request::Tenants(tenants) => {
                self.handle_tenants(batch, Frame { body, ..frame }, &tenants, out)?;
            }
            Request::Shape { number, rule } => {
                self.shapes.define(number, Some(Shape { rule, limit }))?;
            }
            Request::Adjust(peer_adjustment) => {
                let reply = self.handle_adjustment(batch, &peer_adjustment)?;
                self.has_counted |= matches!(reply, Reply::Done);
                write_reply(out, id, &reply)?;
            }
            Request::Read(request) => {
                let reply = read_counter(batch, self.shapes.resolve(&request)?);
                write_reply(out, id, &reply)?;
            }
            Request::Ping => write_reply(out, id, &pong(server))?,
            Request::Trace(trace) => self.checks.next_trace = Some((id, trace)),
            Request::Follow => return Ok(StreamKind::Replication),
            Request::CorrectUse(correction) => server.local.store.correct_use(now, &correction),
            Request::Pause { key, length } => write_reply(out, id, &pause(batch, key, length))?,
            Request::Reset(key) => {
                if let Some(checks) = server.checks.upgrade() {
                    checks.handle_reset(key);
                }
            }
            Request::Throttled => server.local.activity.throttling.handle_throttled(now),
            Request::Status(status) => server.handle_status(now, &self.checks.peer, *status)?,
            Request::OperatorState(StateMessage::Digest(digest)) => {
                server
                    .operator_state
                    .handle_digest(now, &self.checks.peer, digest);
            }
            Request::OperatorState(StateMessage::Pull(digests)) => {
                return Ok(StreamKind::Pull(digests));
            }
            Request::OperatorState(StateMessage::Entries(_) | StateMessage::End) => {
                return Err(malformed("a response to no pull"));
            }
            Request::Query(query) => {
                let (store, unix_ms) = (&server.local.store, server.local.clock.unix_millis(now));
                let reply = server.traffic.respond(now, unix_ms, store, &query);
                frame::put_versioned(out, frame.version, id, |body| reply.put(body))?;
            }
            Request::Hello(_) => return Err(malformed("a second hello")),
        }
        Ok(StreamKind::Requests)
    }

    /// The body of `frame` starts at the requests.
    #[inline]
    fn handle_check(
        &mut self,
        batch: Batch<'_>,
        frame: Frame<'_>,
        head: &CheckHead,
        tenants: &[Option<Tenant>],
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        self.has_counted |= !batch.is_late;
        self.read_peer_requests(head.requests, frame.body)?;
        let check = IncomingCheck {
            frame_id: frame.id,
            head,
            requests: &self.requests,
            tenants,
        };
        Ok(self.checks.handle(batch, check, out)?)
    }

    /// The body of `frame` starts at the check that the `tenants` belong to.
    fn handle_tenants(
        &mut self,
        batch: Batch<'_>,
        mut frame: Frame<'_>,
        tenants: &[Option<Tenant>],
        out: &mut Vec<u8>,
    ) -> Result<(), RequestError> {
        if let Request::Check(head) = read_request(&mut frame.body)?
            && usize::from(head.requests) == tenants.len()
        {
            return self.handle_check(batch, frame, &head, tenants, out);
        }
        Err(CodecError::Malformed.into())
    }

    fn read_peer_requests(&mut self, count: u8, mut body: &[u8]) -> Result<(), RequestError> {
        self.requests.clear();
        for _ in 0..count {
            let request = read_peer_request(&mut body)?;
            let request = self.shapes.resolve(&request)?;
            self.requests.push(request);
        }
        if body.is_empty() {
            Ok(())
        } else {
            Err(CodecError::TrailingBytes.into())
        }
    }

    /// Applies a refund, rollback or other later change to a counter.
    fn handle_adjustment(
        &self,
        batch: Batch<'_>,
        peer_adjustment: &PeerAdjustment,
    ) -> Result<Reply, RequestError> {
        let adjustment = Adjustment {
            request: self.shapes.resolve(&peer_adjustment.request)?,
            change: peer_adjustment.change,
        };
        let arrival = batch.arrival(peer_adjustment.sequence);
        // Adjustments are never relayed, so they always belong to the history of this stream's own caller.
        let history = &self.checks.peer_history().adjustments;
        Ok(history.apply_once(batch.server, arrival, &adjustment))
    }
}

/// The rules that the peer has defined on this stream. It sends each rule once, as a numbered *shape*, and its requests
/// then refer to the number.
#[derive(Debug, Default)]
struct Shapes {
    /// Indexed by number; `None` for a rule that this node does not support.
    rules: Vec<Option<Shape>>,
}

impl Shapes {
    /// The number must be the next unused one, or replace an earlier shape.
    fn define(&mut self, number: u16, rule: Option<Shape>) -> Result<(), StreamError> {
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

    fn resolve(&self, request: &PeerRequest) -> Result<CounterRequest, RequestError> {
        let rule = self.rules.get(usize::from(request.shape));
        let rule =
            *rule.ok_or_else(|| StreamError::Malformed(format!("no shape {}", request.shape)))?;
        let Shape { rule, limit } = rule.ok_or(RequestError::Unsupported("rule"))?;
        Ok(CounterRequest {
            key: request.key().with_limit(limit),
            rule,
            cost: request.cost()?,
        })
    }
}

fn read_counter(Batch { server, now, .. }: Batch<'_>, request: CounterRequest) -> Reply {
    match server.local.slot_state(&[request]) {
        SlotState::Held | SlotState::Overdue => {
            Reply::Counter(server.local.store.read(now, request.key, &request.rule))
        }
        SlotState::Awaiting | SlotState::HandedOff(_) | SlotState::NotHeld => server.not_owner(),
    }
}

fn pause(batch: Batch<'_>, key: KeyHash, length: Nanos) -> Reply {
    // A request that has waited would end its pause too late.
    if batch.is_late && length > Nanos::ZERO {
        return Reply::TooLate;
    }
    match batch.server.local.try_pause(batch.now, key, length) {
        verdict @ Some(_) => Reply::Counter(verdict),
        None => batch.server.not_owner(),
    }
}

fn malformed(problem: &str) -> RequestError {
    StreamError::Malformed(problem.to_owned()).into()
}

/// The response to a ping. Its fingerprints let the peer notice that the two nodes differ.
fn pong(server: &PeerServer) -> Reply {
    Reply::Pong {
        placement: server.view.load().placement.fingerprint(),
        policies: server.policies_fingerprint.load(Ordering::Relaxed),
    }
}

pub(super) fn write_reply(out: &mut Vec<u8>, id: u64, reply: &Reply) -> Result<(), StreamError> {
    frame::put(out, id, |body| put_reply(body, reply)).map_err(StreamError::from)
}
