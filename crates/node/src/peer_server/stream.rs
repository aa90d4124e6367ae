//! One batch of a stream: what was read at once is decided by one clock reading and answered together.

use std::sync::{Arc, atomic::Ordering};

use smallvec::SmallVec;
use tollgate_cluster::{Amendment, Hold};
use tollgate_limit::{Ask, DecidedBy, Nanos, NodeId, Rule, TraceContext, Verdict};
use tollgate_wire::{
    CodecError,
    frame::{self, Frame},
    identity::BootId,
    peer::{
        Amend, CheckHead, MemberStatus, PENDING_VERSION, PeerAsk, Reply, Request, Said, Way,
        is_unknown_request, put_pending, put_reply, put_verdicts, read_ask, read_request,
        shape_number,
    },
    version::Protocol,
};

use super::{
    PeerServer,
    dedup::{Arrival, Caller, CallerHistory, Undecided},
    deferred::{Answer, Later},
    outbox::Outbox,
};
use crate::{
    frames::{FrameReader, FramesError, StreamError},
    link::{Group, MAX_SHAPES},
    spans::Begun,
};

/// What is known of one stream.
#[derive(Debug)]
pub(super) struct Stream {
    peer: NodeId,
    caller: Caller,
    history: Arc<CallerHistory>,
    /// The caller whose check was relayed last, and what is remembered of it.
    relayed: Option<(Caller, Arc<CallerHistory>)>,
    /// Made when the first answer must wait.
    outbox: Option<Arc<Outbox>>,
    protocol: Protocol,
    /// Interned rules by number; `None` for an unsupported one.
    shapes: Vec<Option<Rule>>,
    /// The trace that the next check is part of, and that one's id.
    traced: Option<(u64, TraceContext)>,
    asks: Vec<Ask>,
    verdicts: SmallVec<[Verdict; 4]>,
}

/// What a stream is from here on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    /// One of checks.
    Requests,
    /// A replica stream.
    Replication,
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

/// The circumstances of one batch.
#[derive(Clone, Copy)]
struct Batch<'a> {
    server: &'a Arc<PeerServer>,
    now: Nanos,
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
        peer: NodeId,
        caller: Caller,
        history: Arc<CallerHistory>,
        protocol: Protocol,
    ) -> Self {
        Self {
            peer,
            protocol,
            caller,
            history,
            relayed: None,
            outbox: None,
            shapes: Vec::new(),
            traced: None,
            asks: Vec::new(),
            verdicts: SmallVec::new(),
        }
    }

    /// The caller's boot.
    pub(super) const fn boot_id(&self) -> BootId {
        self.caller.boot
    }

    /// Where answers that had to wait are; `None` if none had to.
    pub(super) fn outbox(&self) -> Option<Arc<Outbox>> {
        self.outbox.clone()
    }

    /// Answers all whole frames that were read, into `out`.
    pub(super) fn answer(
        &mut self,
        server: &Arc<PeerServer>,
        now: Nanos,
        frames: &mut FrameReader,
        out: &mut Vec<u8>,
    ) -> Result<StreamKind, StreamError> {
        let batch = Batch {
            server,
            now,
            is_late: server.owner.pause.is_late(now),
        };
        while let Some(frame) = frames.next().map_err(FramesError::from)? {
            match self.answer_frame(batch, frame, out) {
                Ok(StreamKind::Requests) => {}
                Ok(StreamKind::Replication) => return Ok(StreamKind::Replication),
                Err(RequestError::Fatal(error)) => return Err(error),
                Err(RequestError::Unsupported(what)) => {
                    // Later requests must not be decided by the rule that had this number before.
                    if let Some(number) = shape_number(frame.body) {
                        self.learn(number, None)?;
                    }
                    write_reply(out, frame.id, &Reply::Fault(format!("unsupported {what}")))?;
                }
            }
        }
        Ok(StreamKind::Requests)
    }

    fn answer_frame(
        &mut self,
        batch: Batch<'_>,
        frame: Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<StreamKind, RequestError> {
        let Frame { id, mut body, .. } = frame;
        if !self.protocol.supports(frame.version) {
            return Err(RequestError::Unsupported("version"));
        }
        if frame.version == MemberStatus::VERSION
            && let Some(status) = MemberStatus::read(body)?
        {
            batch.server.handle_status(batch.now, &self.peer, status)?;
            return Ok(StreamKind::Requests);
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
                self.check(batch, id, head, out)?;
            }
            Request::Shape { number, rule } => self.learn(number, Some(rule))?,
            Request::Amend(amend) => {
                let reply = self.amend(batch, &amend)?;
                write_reply(out, id, &reply)?;
            }
            Request::Read(ask) => {
                let ask = self.resolve(&ask)?;
                let reply = match batch.server.owner.hold(&[ask]) {
                    Hold::Yes | Hold::Overdue => {
                        Reply::Counter(batch.server.owner.store.read(batch.now, ask.key, &ask.rule))
                    }
                    Hold::Awaiting | Hold::Given(_) | Hold::No => batch.server.not_owner(),
                };
                write_reply(out, id, &reply)?;
            }
            Request::Ping => {
                let placement = batch.server.view.load().placement.fingerprint();
                let policies = batch.server.policies_fingerprint.load(Ordering::Relaxed);
                write_reply(
                    out,
                    id,
                    &Reply::Pong {
                        placement,
                        policies,
                    },
                )?;
            }
            Request::Switches(switches) => {
                if batch.server.switches.merge(&switches) {
                    batch
                        .server
                        .routes
                        .load()
                        .announce_switches(&batch.server.switches);
                }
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

    fn check(
        &mut self,
        batch: Batch<'_>,
        id: u64,
        head: CheckHead,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let server = batch.server;
        let (caller, number) = self.origin(id, head.way);
        let history = match &mut self.relayed {
            _ if caller == self.caller => &self.history,
            Some((last, history)) if *last == caller => &*history,
            relayed => &relayed.insert((caller, server.callers.history(caller))).1,
        };
        let (owner, verdicts) = (&*server.owner, &mut self.verdicts);
        verdicts.clear();
        match owner.hold(&self.asks) {
            Hold::Yes | Hold::Overdue => {
                let group = Group {
                    asks: &self.asks,
                    mode: head.mode,
                    is_provisional: head.is_provisional,
                };
                match history.decide_as_owner(owner, batch.arrival(number), group, verdicts) {
                    Ok(said) => {
                        if !said.as_ref().is_some_and(|said| said.repeated)
                            && let Some(begun) = begin_span(&mut self.traced, server, id, batch.now)
                        {
                            server.spans.decided(begun, false, verdicts);
                        }
                        return write_verdicts(out, id, said.as_ref(), verdicts);
                    }
                    Err(Undecided::TooLate) => return write_reply(out, id, &Reply::TooLate),
                    Err(Undecided::SlotClosed) => {}
                }
            }
            // A check is relayed only once.
            Hold::No if matches!(head.way, Way::Relayed { .. }) => {
                if let Some(said) = history.repeat(owner, number, DecidedBy::Owner, verdicts) {
                    return write_verdicts(out, id, Some(&said), verdicts);
                }
                owner.counters.not_owner.raise();
                return write_reply(out, id, &server.not_owner());
            }
            Hold::No | Hold::Awaiting | Hold::Given(_) => {}
        }
        let budget = Nanos::new(u64::from(head.budget_micros) * 1000);
        let later = Later {
            server: Arc::clone(server),
            peer: self.peer.clone(),
            asks: self.asks.as_slice().into(),
            mode: head.mode,
            is_provisional: head.is_provisional,
            way: head.way,
            history: Arc::clone(history),
            caller,
            number,
            deadline: batch.now.saturating_add(budget),
            span: begin_span(&mut self.traced, server, id, batch.now),
        };
        self.answer_later(id, batch.now, later, out)
    }

    /// The caller and number under which a check was first sent: its deduplication key.
    const fn origin(&self, id: u64, way: Way) -> (Caller, u64) {
        match way {
            Way::Owner | Way::Standby { number: 0, .. } => (self.caller, id),
            // The first recipient may already have relayed it to this node.
            Way::Standby { link, number } => (
                Caller {
                    link,
                    ..self.caller
                },
                number,
            ),
            Way::Relayed { boot, link, number } => (Caller { boot, link }, number),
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

    fn answer_later(
        &mut self,
        id: u64,
        now: Nanos,
        later: Later,
        out: &mut Vec<u8>,
    ) -> Result<(), StreamError> {
        let outbox = self.outbox.get_or_insert_with(|| Arc::new(Outbox::new()));
        let Some(place) = outbox.reserve() else {
            later.history.reject(&later.server.owner, now, later.number);
            return write_reply(out, id, &Reply::TooLate);
        };
        if later.way == Way::Owner && self.protocol.supports(PENDING_VERSION) {
            frame::put_versioned(out, PENDING_VERSION, id, |body| {
                put_pending(body);
                Ok::<(), CodecError>(())
            })?;
        }
        let outbox = Arc::clone(outbox);
        // On one thread, tasks start in the order of their checks.
        later.server.main.clone().spawn(async move {
            let say_none = || {
                // Without a place its time ends for the caller as if nothing had been said.
                let place = outbox.reserve()?;
                let put = |body: &mut Vec<u8>| put_reply(body, &Reply::NoAnswer);
                outbox.put(place, |out| frame::put(out, id, put)).ok()
            };
            let Some(answer) = later.answer(say_none).await else {
                return;
            };
            let written = outbox.put(place, |out| {
                frame::put(out, id, |body| match &answer {
                    Answer::Verdicts(said, verdicts) => put_verdicts(body, said.as_ref(), verdicts),
                    Answer::Other(reply) => put_reply(body, reply),
                })
            });
            if let Err(error) = written {
                tracing::debug!(%error, "a late answer was not written");
            }
        });
        Ok(())
    }

    fn amend(&self, batch: Batch<'_>, amend: &Amend) -> Result<Reply, RequestError> {
        let amendment = Amendment {
            ask: self.resolve(&amend.ask)?,
            change: amend.change,
        };
        let arrival = batch.arrival(amend.sequence);
        Ok(self.history.adjust_once(batch.server, arrival, &amendment))
    }

    /// A number is the next free one, or one that is given again.
    fn learn(&mut self, number: u16, rule: Option<Rule>) -> Result<(), StreamError> {
        let place = usize::from(number);
        if place == self.shapes.len() && number < MAX_SHAPES {
            self.shapes.push(rule);
            return Ok(());
        }
        match self.shapes.get_mut(place) {
            Some(known) => *known = rule,
            None => return Err(StreamError::Malformed(format!("shape number {number}"))),
        }
        Ok(())
    }

    fn resolve(&self, ask: &PeerAsk) -> Result<Ask, RequestError> {
        let rule = self.shapes.get(usize::from(ask.shape));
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
) -> Option<Begun> {
    let (traced, trace) = traced.take()?;
    (traced == id).then(|| server.spans.begin(trace, now))?
}

fn write_verdicts(
    out: &mut Vec<u8>,
    id: u64,
    said: Option<&Said>,
    verdicts: &[Verdict],
) -> Result<(), StreamError> {
    frame::put(out, id, |body| put_verdicts(body, said, verdicts)).map_err(StreamError::from)
}

fn write_reply(out: &mut Vec<u8>, id: u64, reply: &Reply) -> Result<(), StreamError> {
    frame::put(out, id, |body| put_reply(body, reply)).map_err(StreamError::from)
}
