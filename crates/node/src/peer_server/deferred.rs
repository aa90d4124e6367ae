//! Handles a peer's check that this node cannot decide on arrival, because it does not have the key's counter.
//!
//! Nodes learn of changes at different times. So node A, the *sender*, may send this node a check for a slot that node
//! C holds. Each such check gets a task, which does one of three things:
//!
//! - If the slot is on its way to this node, the task waits for the handoff, and then decides as owner.
//! - Otherwise the task relays the check to C, and passes C's response on to A.
//! - If relaying is impossible or fails, the role in which A asked this node matters. As standby, the task decides the
//!   check itself, normally on the replica. As owner, it replies with a failure, and A then asks another node. The
//!   exception is a node that is C's standby and cannot reach C: it decides on its replica in either role.
//!
//! That failure tells A whether the check may have been charged. The replies `NotOwner` and `TooLate` mean that it was
//! not. The reply `NoAnswer` means that it may have been.
//!
//! Invariants:
//! - A check is not charged here after the sender's deadline.
//! - INV-DECIDED-ONCE: a check is decided here at most once, by whichever route it arrives.
//! - A check that another node has relayed to this one is not relayed again.
//! - The sender is never told that nothing was charged if another node may have charged the check.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::{AskedAs, Cause, Disposition, Failure, OwnerStatus, SlotState};
use tollgate_limit::{CounterRequest, DecidedBy, Mode, Nanos, NodeId, Tenants, Verdict};
use tollgate_wire::{
    CodecError, frame,
    identity::BootId,
    peer::{Attribution, Reply, Route, put_reply, put_verdicts},
};

use super::{
    PeerServer,
    check_dedup::{Arrival, CallerHistory, Origin, Undecided},
    checks::{IncomingCheck, Outbox, Ticket},
    stream::Batch,
};
use crate::{
    clock::Clock as _,
    link::{Attempt, HandledCharges, Link, RequestGroup, Response, SentRequest},
    spans::OpenSpan,
};

/// Allows for timers that fire late at both ends.
const TIMER_MARGIN: Nanos = Nanos::from_millis(3);

type Verdicts = SmallVec<Verdict, 1>;

/// A check that is answered later than the requests that arrived with it.
#[derive(Debug)]
pub(super) struct DeferredCheck {
    server: Arc<PeerServer>,
    /// The node from which the check arrived, which may have relayed it.
    sender: NodeId,
    requests: SmallVec<CounterRequest, 2>,
    tenants: Tenants,
    mode: Mode,
    /// Whether other limits of the check are decided elsewhere, so that this charge may be rolled back.
    is_provisional: bool,
    /// The role in which this node is asked.
    route: Route,
    /// The link that first sent the check, and the check's number on it. All copies of a check have the same origin.
    origin: Origin,
    /// The recent requests from that origin, for deduplication.
    history: Arc<CallerHistory>,
    /// When the sender stops waiting.
    deadline: Nanos,
    /// Whether the check may have waited through a pause so long that its sender has declared this node down. The
    /// sender could then not roll back a late charge.
    has_outlived_link: bool,
    span: Option<OpenSpan>,
}

/// A handoff has just closed one of the check's slots to further decisions on this node.
struct SlotClosed;

/// Why a relay brought no verdicts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RelayError {
    /// The other node does not hold the slots either. It charged nothing.
    NotOwner,
    /// The relay could not be sent, or the other node rejected it.
    NotCharged,
    /// No valid response came in time. The other node may charge the check, and its verdicts may yet arrive.
    Unanswered,
    /// The other node may have charged the check, but no verdicts can arrive.
    ConnectionLost,
}

/// What this node sends back to the sender.
#[derive(Debug)]
enum Answer {
    /// The [`Attribution`] says which node decided, and how. `None` stands for an ordinary decision by this node as owner.
    Verdicts(Option<Attribution>, Verdicts),
    /// A reply without verdicts: `NotOwner`, `TooLate` or `NoAnswer`.
    Failed(Reply),
}

impl Answer {
    fn send(&self, outbox: &Outbox, ticket: Ticket, frame_id: u64) -> Result<(), CodecError> {
        let put_body = |body: &mut Vec<u8>| match self {
            Self::Verdicts(decider, verdicts) => put_verdicts(body, decider.as_ref(), verdicts),
            Self::Failed(reply) => put_reply(body, reply),
        };
        outbox.put(ticket, |out| frame::put(out, frame_id, put_body))
    }
}

impl DeferredCheck {
    pub(super) fn new(
        batch: Batch<'_>,
        check: IncomingCheck<'_>,
        sender: NodeId,
        origin: Origin,
        history: Arc<CallerHistory>,
        span: Option<OpenSpan>,
    ) -> Self {
        let head = check.head;
        let budget = Nanos::new(u64::from(head.budget_micros) * 1000);
        Self {
            server: Arc::clone(batch.server),
            sender,
            requests: check.requests.into(),
            tenants: check.tenants.into(),
            mode: head.mode,
            is_provisional: head.is_provisional,
            route: head.route,
            origin,
            history,
            deadline: batch.now.saturating_add(budget),
            has_outlived_link: batch.has_outlived_link,
            span,
        }
    }

    /// Decides or relays the check, and puts the answer into the outbox, where `ticket` has reserved room for it.
    ///
    /// A check can get two answers: first `NoAnswer`, and later its verdicts. See [`Self::relay`].
    pub(super) async fn respond(self, outbox: Arc<Outbox>, ticket: Ticket, frame_id: u64) {
        // The first answer uses the ticket, so that a long wait for the second does not keep other checks out.
        let mut ticket = Some(ticket);
        let mut send = |answer: &Answer| {
            if let Some(ticket) = ticket.take().or_else(|| outbox.reserve())
                && let Err(error) = answer.send(&outbox, ticket, frame_id)
            {
                tracing::debug!(%error, "cannot encode a deferred response");
            }
        };
        let send_no_answer = || send(&Answer::Failed(Reply::NoAnswer));
        let Some(answer) = self.resolve(send_no_answer).await else {
            return;
        };
        if let (Some(span), Answer::Verdicts(decider, verdicts)) = (self.span, &answer) {
            let own_boot = self.server.local.boot;
            let is_relayed = decider.as_ref().is_some_and(|it| it.boot != own_boot);
            self.server.spans.decided(span, is_relayed, verdicts);
        }
        send(&answer);
    }

    /// Works out the answer. Returns `None` if there is nothing to send, because the deadline has passed or `NoAnswer`
    /// was the last word.
    async fn resolve(&self, mut send_no_answer: impl FnMut()) -> Option<Answer> {
        // The new owner would take a relayed check for a fresh one, and a handoff can outlast this node's own lateness.
        if self.has_outlived_link {
            return self.earlier_answer().or_else(|| Some(self.reject()));
        }
        loop {
            let now = self.server.local.clock.now();
            if now >= self.deadline {
                return None;
            }
            match self.disposition(now) {
                Disposition::Decide { .. } => {
                    if let Ok(answer) = self.decide_as_owner(now) {
                        return Some(answer);
                    }
                    // This node has just begun to hand the slot off. Wait until the new holder is known, and choose
                    // again. If that takes too long, there is no node to relay to.
                    if !self.await_handoff().await {
                        return Some(self.not_owner());
                    }
                }
                // Wait for the slot to arrive here. A timeout makes it `Overdue`, so the next round decides either way.
                Disposition::Hold => drop(self.await_handoff().await),
                Disposition::Relay(to, until) => {
                    let answer = self.relay(now, until, &to, &mut send_no_answer).await;
                    // This node may have become the owner during the relay. The sender would then find no other owner
                    // and fail over. `NotOwner` means that nothing was charged, so choose again.
                    let is_rejected =
                        matches!(answer, Some(Answer::Failed(Reply::NotOwner { .. })));
                    if !(is_rejected && self.is_owner()) {
                        return answer;
                    }
                }
                // The "copy" is the replica. A decision is degraded if the replica may lack some counts.
                Disposition::DecideOnCopy { degraded } => return self.decide_as_standby(degraded),
                // The decision is degraded, because the two nodes disagree on the owner.
                Disposition::NotOwner if self.may_fail_over() => {
                    return self.decide_as_standby(true);
                }
                Disposition::NotOwner => return Some(self.not_owner()),
            }
        }
    }

    /// Waits for the handoff, but only while an answer can still reach the sender in time. Returns false on a timeout.
    ///
    /// After a timeout, this node gives up on the slots on their way here, and decides as owner from its replica.
    async fn await_handoff(&self) -> bool {
        let link = self.server.routes.load().link_to(&self.sender).cloned();
        let round_trip = link.map_or(Nanos::ZERO, |link| link.path_round_trip());
        let until = self
            .deadline
            .saturating_sub(round_trip)
            .saturating_sub(TIMER_MARGIN);
        self.server.local.await_handoff(&self.requests, until).await
    }

    /// Chooses what to do with the check, from the current state of its slots.
    fn disposition(&self, now: Nanos) -> Disposition {
        let slots = self.server.local.slot_state(&self.requests);
        let (role, owner) = (self.asked_as(), self.remote_owner());
        Disposition::choose(role, &slots, (now, self.deadline), owner.as_ref())
    }

    /// Whether this node, asked as the owner, is still the standby of an owner that it cannot reach.
    ///
    /// After a crash, the sender may remove the owner before this node does. `NotOwner` would send the check on to the
    /// next standby, which may have no counts yet. A receipt's claim never fails over.
    fn may_fail_over(&self) -> bool {
        let (local, routes) = (&self.server.local, self.server.routes.load());
        let view = &routes.view;
        self.asked_as() == AskedAs::Owner
            && view.own.is_some()
            && self.remote_owner().is_some_and(|owner| !owner.is_usable)
            && self.requests.iter().all(|request| {
                view.placement.standby(request.key.slot()) == view.own
                    && !local.degradation.is_receipt_rule(&request.rule)
            })
    }

    fn is_owner(&self) -> bool {
        let state = self.server.local.slot_state(&self.requests);
        matches!(
            state,
            SlotState::Held | SlotState::Awaiting | SlotState::Overdue
        )
    }

    const fn asked_as(&self) -> AskedAs {
        match self.route {
            Route::Owner => AskedAs::Owner,
            Route::Standby { .. } => AskedAs::Standby,
            Route::Relayed { .. } => AskedAs::Relayed,
        }
    }

    /// The peer that owns all of the keys, if there is one.
    fn remote_owner(&self) -> Option<OwnerStatus> {
        let routes = self.server.routes.load();
        let link = routes.common_owner(&self.requests)?;
        Some(OwnerStatus {
            owner: link.peer().clone(),
            is_usable: link.is_usable(),
            // Whether this node's replica has all of that owner's counts.
            has_copy: self
                .server
                .local
                .cause_as_standby(&routes, &self.requests)
                .is_none(),
        })
    }

    fn reject(&self) -> Answer {
        let local = &self.server.local;
        self.history
            .checks
            .reject(local, local.clock.now(), self.origin.number);
        Answer::Failed(Reply::TooLate)
    }

    fn not_owner(&self) -> Answer {
        self.server.local.metrics.not_owner.increment();
        Answer::Failed(self.server.not_owner())
    }

    /// Decides in slots that this node holds.
    fn decide_as_owner(&self, now: Nanos) -> Result<Answer, SlotClosed> {
        let (local, history, group) = (&self.server.local, &self.history.checks, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        match history.decide_as_owner(local, arrival, group, &mut verdicts) {
            Ok(decider) => Ok(Answer::Verdicts(decider, verdicts)),
            Err(Undecided::TooLate) => Ok(Answer::Failed(Reply::TooLate)),
            Err(Undecided::SlotClosed) => Err(SlotClosed),
        }
    }

    fn arrival(&self, now: Nanos) -> Arrival {
        Arrival {
            now,
            number: self.origin.number,
            // The deadline is counted from when this node read the check. If this process was paused before that, the
            // sender may have given up long ago and had the check charged elsewhere. A late check is rejected.
            is_late: self.server.local.stalls.is_late(now),
        }
    }

    fn group(&self) -> RequestGroup<'_> {
        RequestGroup {
            requests: &self.requests,
            tenants: &self.tenants,
            mode: self.mode,
            is_provisional: self.is_provisional,
        }
    }

    /// Relays the check to the node `to` with the deadline `until`, and returns that node's response. Without a
    /// response it answers by its role, and arranges the rollback of a charge that `to` reports late.
    async fn relay(
        &self,
        now: Nanos,
        until: Nanos,
        to: &NodeId,
        send_no_answer: impl FnOnce(),
    ) -> Option<Answer> {
        if let Some(answer) = self.earlier_answer() {
            return Some(answer);
        }
        let routes = self.server.routes.load_full();
        let link = routes.link_to(to);
        let sent = link.and_then(|link| Some((link, self.send(now, until, link)?)));
        let Some((link, sent)) = sent else {
            return self.decide_on_replica_or_fail(RelayError::NotCharged);
        };
        let (boot, number) = (sent.boot, sent.number);
        let error = match self.receive(link, sent).await {
            Ok(answer) => return Some(answer),
            Err(error) => error,
        };
        // After a lost connection no reply can report a charge, so that charge stays as an over-count.
        let may_be_charged_late = error == RelayError::Unanswered && self.mode == Mode::Consume;
        if !may_be_charged_late {
            return self.decide_on_replica_or_fail(error);
        }
        // The check is about to be decided without `to`. If `to` charges it as well, that charge must be rolled back.
        if self.asked_as() == AskedAs::Owner {
            // The sender does the rollback. `NoAnswer` makes it ask the standby now, without taking this node for
            // unresponsive. If verdicts follow, pass them on, so that the sender learns of the charge.
            send_no_answer();
            let late = link.await_late_reply(number).await?;
            return Some(relayed_answer(link, boot, late.decider, late.verdicts));
        }
        // A relayed check never gets here, so this node is the standby. It decides the check, and makes the link roll
        // back all that a late reply has charged.
        let answer = self.decide_on_replica_or_fail(error);
        let charge_to_keep = None;
        let charges = HandledCharges::new(self.requests.clone(), charge_to_keep);
        link.roll_back_late_reply(number, link.request_id(number), Arc::new(charges));
        answer
    }

    /// The recorded verdicts, if this node has already decided the check. Relaying it would then charge it twice.
    ///
    /// The reply names this node in the role in which it is asked now.
    fn earlier_answer(&self) -> Option<Answer> {
        let by = match self.asked_as() {
            AskedAs::Standby => DecidedBy::Standby,
            AskedAs::Owner | AskedAs::Relayed => DecidedBy::Owner,
        };
        let (local, mut verdicts) = (&self.server.local, Verdicts::new());
        let decider = self
            .history
            .checks
            .replay(local, self.origin.number, by, &mut verdicts)?;
        Some(Answer::Verdicts(Some(decider), verdicts))
    }

    /// Answers after a failed relay. Decides the check if this node was asked as standby, and else reports the error.
    fn decide_on_replica_or_fail(&self, error: RelayError) -> Option<Answer> {
        let next = Disposition::after_relay(self.asked_as(), self.remote_owner().as_ref());
        if let Disposition::DecideOnCopy { degraded } = next {
            // `NotOwner` means that a third node holds the slots, and the replica lacks what that node counts.
            return self.decide_as_standby(degraded || error == RelayError::NotOwner);
        }
        Some(match error {
            RelayError::NotOwner => self.not_owner(),
            RelayError::NotCharged => Answer::Failed(Reply::TooLate),
            RelayError::Unanswered | RelayError::ConnectionLost => Answer::Failed(Reply::NoAnswer),
        })
    }

    fn send(&self, now: Nanos, until: Nanos, link: &Link) -> Option<SentRequest> {
        let route = Route::Relayed {
            boot: self.origin.caller.boot,
            link: self.origin.caller.link,
            number: self.origin.number,
        };
        let attempt = Attempt {
            trace: self.span.map(|span| span.context),
            ..Attempt::new(route, until)
        };
        link.send(now, self.group(), attempt)
    }

    async fn receive(&self, link: &Link, sent: SentRequest) -> Result<Answer, RelayError> {
        match sent.response.await {
            Ok(Response::Verdicts(_, decider, verdicts))
                if verdicts.len() == self.requests.len() =>
            {
                Ok(relayed_answer(link, sent.boot, decider, verdicts))
            }
            // The response does not match the request, so the peer is faulty.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => Err(RelayError::Unanswered),
            Ok(Response::Failed(failure)) => Err(match failure {
                Failure::NotOwner => RelayError::NotOwner,
                Failure::TooLate | Failure::BreakerOpen => RelayError::NotCharged,
                Failure::Timeout => RelayError::Unanswered,
                Failure::ConnectionLost => RelayError::ConnectionLost,
            }),
            Err(_link_is_gone) => Err(RelayError::ConnectionLost),
        }
    }

    /// Decides on the replica, unless this node has become the holder meanwhile. Returns `None` after the deadline.
    fn decide_as_standby(&self, is_degraded: bool) -> Option<Answer> {
        let now = self.server.local.clock.now();
        if now >= self.deadline {
            return None;
        }
        if self.server.local.slot_state(&self.requests) == SlotState::Held
            && let Ok(answer) = self.decide_as_owner(now)
        {
            return Some(answer);
        }
        let (local, history, group) = (&self.server.local, &self.history.checks, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        let decider = history.decide_as_standby(local, arrival, group, is_degraded, &mut verdicts);
        if is_degraded && decider.as_ref().is_ok_and(|decider| !decider.repeated) {
            // Without a cause of its own, the replica is marked because the owner has responded to the relay.
            let cause = local.cause_as_standby(&self.server.routes.load(), &self.requests);
            local
                .degradation
                .count(now, cause.or(Some(Cause::OwnerRunning)), &self.requests);
        }
        Some(decider.map_or(Answer::Failed(Reply::TooLate), |decider| {
            Answer::Verdicts(Some(decider), verdicts)
        }))
    }
}

/// The answer that passes on a peer's verdicts. A peer that decided normally, as owner, sends no `decider`. The sender
/// would then attribute the verdicts to this node, so name the peer and its `boot`.
fn relayed_answer(
    link: &Link,
    boot: BootId,
    decider: Option<Attribution>,
    verdicts: Verdicts,
) -> Answer {
    let decider = decider.unwrap_or_else(|| Attribution {
        node: link.peer().as_str().to_owned(),
        boot,
        by: DecidedBy::Owner,
        degraded: false,
        repeated: false,
        provisional: false,
    });
    Answer::Verdicts(Some(decider), verdicts)
}
