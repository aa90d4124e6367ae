//! Sends a check or the read of a counter to a peer, and completes it or times it out.
//!
//! A request gets a number, is registered as in flight, and is put into the link's send queue. Its caller then receives
//! exactly one [`Response`], from whichever of these comes first:
//! - [`complete`]: the peer's reply has arrived.
//! - [`run_timeouts`]: the deadline has passed. One task times out all requests of a link.
//! - [`Requests::fail_all`]: the connection is lost.
//!
//! Request numbers are consecutive, and two different checks never share one.

use std::sync::Arc;

use parking_lot::MutexGuard;
use smallvec::SmallVec;
use tokio::{sync::oneshot, time::timeout_at};
use tollgate_cluster::{Failure, InFlight, Pending};
use tollgate_limit::{
    CounterRequest, KeyHash, Mode, Nanos, Tenant, Tenants, TraceContext, UseCorrection, Verdict,
};
use tollgate_wire::{
    CodecError,
    identity::BootId,
    peer::{Attribution, CheckHead, PeerRequest, Request, Route, put_check, put_request},
};

use super::{Link, State, late_replies::LateReply, send_queue::FrameWriter, session::FrameId};
use crate::{clock::Clock as _, throttling};

/// A timeout that this node notices later than this is its own fault, and is not held against the peer.
const OWN_LATENESS: Nanos = Nanos::from_millis(10);

/// The limits of one check that one peer decides atomically. Each [`CounterRequest`] is a key, a rule and a cost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestGroup<'a> {
    pub(crate) requests: &'a [CounterRequest],
    /// The tenant of each request, or empty if no limit has `fair_by`.
    pub(crate) tenants: &'a [Option<Tenant>],
    pub(crate) mode: Mode,
    /// Whether other nodes decide the rest of the check, so that the charge may be rolled back.
    pub(crate) is_provisional: bool,
}

/// How a [`RequestGroup`] is sent to a peer once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    pub(crate) deadline: Nanos,
    /// Replaces `deadline` if the peer replies that it is waiting for the key's counters, or for another node.
    pub(crate) extended_deadline: Option<Nanos>,
    /// Whether the peer receives the check as owner, as standby, or from a relaying node.
    pub(crate) route: Route,
    /// The number of an earlier attempt, by which the peer deduplicates this one.
    pub(crate) retry_of: Option<u64>,
    pub(crate) trace: Option<TraceContext>,
}

impl Attempt {
    /// A first attempt, without a trace or an extension.
    pub(crate) const fn new(route: Route, deadline: Nanos) -> Self {
        Self {
            deadline,
            extended_deadline: None,
            route,
            retry_of: None,
            trace: None,
        }
    }
}

/// What the caller of a request receives: the content of the peer's reply, or a failure.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Response {
    /// The arrival time, the node that decided (`None` if the peer did, as owner) and one verdict per limit.
    Verdicts(Nanos, Option<Attribution>, SmallVec<Verdict, 1>),
    /// The state of a counter, in reply to [`Link::read`].
    Counter(Option<Verdict>),
    Failed(Failure),
}

#[derive(Debug)]
pub(crate) struct SentRequest {
    /// A retry of the same check reuses this number, so that the peer can deduplicate it.
    pub(crate) number: u64,
    /// The peer's process when the request was sent. The charge is attributed to it, even if the peer restarts.
    pub(crate) boot: BootId,
    pub(crate) response: oneshot::Receiver<Response>,
}

/// Identifies a check wherever it is relayed: the link that first sent it, and its number there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) link: u64,
    pub(crate) number: u64,
}

/// The requests in flight on one link.
#[derive(Debug)]
pub(super) struct Requests {
    in_flight: InFlight<Waiter>,
    next_number: u64,
}

impl Requests {
    pub(super) const fn new() -> Self {
        Self {
            in_flight: InFlight::new(),
            next_number: 1,
        }
    }

    pub(super) fn fail_all(&mut self, failure: Failure) {
        self.in_flight
            .drain(|_number, request| request.payload.respond(Response::Failed(failure)));
    }

    const fn take_number(&mut self) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        number
    }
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

impl Link {
    /// Sends a check. Returns `None` if the link is not usable or a queue is full.
    pub(crate) fn send(
        &self,
        now: Nanos,
        group: RequestGroup<'_>,
        attempt: Attempt,
    ) -> Option<SentRequest> {
        let (deadline, requests) = (attempt.deadline, group.requests);
        let extended_deadline = attempt.extended_deadline.unwrap_or(deadline);
        let head = CheckHead {
            budget_micros: budget_micros(now, extended_deadline),
            mode: group.mode,
            is_provisional: group.is_provisional,
            requests: u8::try_from(requests.len()).ok()?,
            route: attempt.route,
        };
        let retry_of = attempt.retry_of;
        self.send_request(now, deadline, extended_deadline, retry_of, |writer, id| {
            let mut peer_requests = SmallVec::<PeerRequest, 2>::new();
            for request in requests {
                peer_requests.push(writer.peer_request(request)?);
            }
            if let Some(trace) = attempt.trace {
                writer.request(id, deadline, &Request::Trace(trace))?;
            }
            let tenants = group.tenants;
            if tenants.is_empty() {
                return writer.frame(id, deadline, |body| put_check(body, &head, peer_requests));
            }
            let tenants = Request::Tenants(Tenants::from(tenants));
            writer.versioned_frame(tenants.version(), id, deadline, |body| {
                put_request(body, &tenants)?;
                put_check(body, &head, peer_requests)
            })
        })
    }

    /// Requests the state of a counter. Returns `None` as [`send`](Self::send) does.
    pub(crate) fn read(
        &self,
        now: Nanos,
        deadline: Nanos,
        request: &CounterRequest,
    ) -> Option<SentRequest> {
        self.send_request(now, deadline, deadline, None, |writer, id| {
            let request = Request::Read(writer.peer_request(request)?);
            writer.request(id, deadline, &request)
        })
    }

    /// Pauses a key. Returns `None` as [`send`](Self::send) does.
    pub(crate) fn pause(
        &self,
        now: Nanos,
        deadline: Nanos,
        key: KeyHash,
        length: Nanos,
    ) -> Option<SentRequest> {
        let request = Request::Pause { key, length };
        self.send_request(now, deadline, deadline, None, |writer, id| {
            writer.request(id, deadline, &request)
        })
    }

    /// Sends the change of a tenant's use once, if the link can take it.
    pub(crate) fn correct_use(&self, correction: UseCorrection) {
        if self.is_usable() {
            self.notify(&Request::CorrectUse(correction));
        }
    }

    /// Tells the peer once that a key was reset, if the link can take it.
    pub(crate) fn notify_reset(&self, key: KeyHash) {
        self.notify(&Request::Reset(key));
    }

    fn notify(&self, request: &Request) {
        let _best_effort = self
            .send_queue
            .put(|writer| writer.request(FrameId::NO_REPLY, Nanos::MAX, request));
    }

    /// Registers a request as in flight, and queues the frames that `write` adds. A retry passes the number of its
    /// earlier attempt as `retry_of`.
    fn send_request(
        &self,
        now: Nanos,
        deadline: Nanos,
        extended_deadline: Nanos,
        retry_of: Option<u64>,
        write: impl FnOnce(&mut FrameWriter<'_>, FrameId) -> Result<(), CodecError>,
    ) -> Option<SentRequest> {
        let (reply_to, response) = oneshot::channel();
        let mut state = self.state.lock();
        if !self.is_usable() {
            return None;
        }
        let number = retry_of.unwrap_or_else(|| state.requests.take_number());
        let in_flight = &mut state.requests.in_flight;
        let has_earliest_deadline = in_flight.next_deadline().is_none_or(|it| deadline < it);
        let waiter = Waiter {
            reply_to,
            extended_deadline,
        };
        in_flight.insert(number, now, deadline, waiter).ok()?;
        state.health.expect_response(now);
        let boot = state.adjustments.peer_boot();
        drop(state);

        let id = FrameId::request(number);
        if self.send_queue.put(|writer| write(writer, id)).is_err() {
            self.state.lock().requests.in_flight.take(number);
            return None;
        }
        if has_earliest_deadline {
            self.deadline_changed.notify_one();
        }
        Some(SentRequest {
            number,
            boot,
            response,
        })
    }
}

fn budget_micros(now: Nanos, deadline: Nanos) -> u32 {
    u32::try_from(deadline.saturating_sub(now).as_nanos() / 1000).unwrap_or(u32::MAX)
}

/// Gives a check its extended deadline, because the peer is working on it. A timeout now would make the check fail over
/// to another node, and two nodes would then decide it.
pub(super) fn extend_deadline(link: &Link, number: u64) {
    let mut state = link.state.lock();
    let in_flight = &mut state.requests.in_flight;
    if let Some(request) = in_flight.take(number) {
        let waiter = request.payload;
        let inserted = in_flight.insert(number, request.sent_at, waiter.extended_deadline, waiter);
        debug_assert!(inserted.is_ok(), "the number was in flight a moment ago");
    }
}

/// Passes the peer's response to the caller of request `number`.
pub(super) fn complete(link: &Link, now: Nanos, number: u64, response: Response) {
    let mut state = link.state.lock();
    let Some(request) = state.requests.in_flight.take(number) else {
        return handle_late_response(link, state, now, number, response);
    };
    if response == Response::Failed(Failure::TooLate) {
        // The peer is running, but has not decided the check.
        state.health.handle_unreliable(now);
    }
    state.breaker.handle_answer();
    if state.requests.in_flight.is_empty() {
        // Tell the timeout task that no deadline is left, which is cheaper than letting its timer fire.
        link.deadline_changed.notify_one();
    }
    if response == Response::Failed(Failure::Timeout) {
        // The peer passed the check on to another node, which may still charge it and reply.
        state
            .late_replies
            .handle_timeout(now, number, request.sent_at);
    }
    drop(state);
    link.counters
        .latencies
        .record(now.saturating_sub(request.sent_at));
    request.payload.respond(response);
}

/// Handles the response to a request that has timed out. If it reports a charge, that may have to be rolled back.
fn handle_late_response(
    link: &Link,
    mut state: MutexGuard<'_, State>,
    now: Nanos,
    number: u64,
    response: Response,
) {
    // The peer is running, but too slow for this node. It may therefore still be serving other nodes.
    state.health.handle_unreliable(now);
    let Response::Verdicts(_received_at, decider, verdicts) = response else {
        return;
    };
    let unused = state
        .late_replies
        .handle_reply(number, LateReply { decider, verdicts });
    drop(state);
    if let Some(unused) = unused {
        link.roll_back_unused(now, unused);
    }
}

/// Times out the requests in flight. Sleeps without a timer while there are none.
pub(super) async fn run_timeouts(link: Arc<Link>) {
    loop {
        let deadline_changed = link.deadline_changed.notified();
        match expire(&link, link.clock.now()) {
            Some(next) => drop(timeout_at(link.clock.instant(next), deadline_changed).await),
            None => deadline_changed.await,
        }
    }
}

/// Fails the requests that are past their deadline, and returns the next deadline.
fn expire(link: &Link, now: Nanos) -> Option<Nanos> {
    let mut guard = link.state.lock();
    let state = &mut *guard;
    let earliest = state.requests.in_flight.next_deadline()?;
    if earliest > now {
        return Some(earliest);
    }
    let last_heard = state.health.last_heard.unwrap_or_default();
    // An overloaded node hears late even from healthy peers. Its *slack*, normally zero, is the extra time that it
    // allows them. Timeouts count towards opening the breaker only once the peer has been silent for half the slack.
    // Nor may a caller with a short timeout open the breaker of a throttled peer for all others.
    let silence = state.health.silence(now);
    let overload_explains_silence = silence.as_nanos() < link.activity.slack().as_nanos() / 2
        || (silence < throttling::MAX_SILENCE && link.activity.throttling.extension(now).is_some());
    let mut transitions = Vec::new();
    state.requests.in_flight.expire(now, |number, request| {
        link.counters.timeouts.increment();
        // The peer may still charge the check and reply. That charge must then be rolled back.
        state
            .late_replies
            .handle_timeout(now, number, request.sent_at);
        if is_fair_timeout(&request, now, link.round_trip()) && !overload_explains_silence {
            transitions.extend(state.breaker.handle_timeout(request.sent_at, last_heard));
        }
        request.payload.respond(Response::Failed(Failure::Timeout));
    });
    let next_deadline = state.requests.in_flight.next_deadline();
    for transition in transitions {
        link.handle_breaker_change(state, transition);
    }
    drop(guard);
    if overload_explains_silence {
        // A ping would add to the overload. Wake the task that ticks the link, which pings if the silence lasts.
        link.activity.wake();
    } else {
        link.ping_if_due(now);
    }
    next_deadline
}

/// Whether a timeout may count against the peer: it had time to reply, and this node was not itself late.
fn is_fair_timeout(request: &Pending<Waiter>, now: Nanos, round_trip: Nanos) -> bool {
    let had_time_to_reply = request.deadline.saturating_sub(request.sent_at) > round_trip;
    let is_noticed_late = now.saturating_sub(request.deadline) > OWN_LATENESS;
    had_time_to_reply && !is_noticed_late
}
