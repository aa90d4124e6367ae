//! Handles a peer's check that this node cannot decide on arrival, because it does not hold the key's *slot*.
//!
//! A slot is a partition of the keys, and a *handoff* moves it between nodes. Nodes learn of a move at different times,
//! so node A may send this node a check for a slot that is on node C. Each such check gets a task, which follows
//! [`Disposition`]:
//!
//! - If the slot is on its way to this node, the task waits for it, and then decides as owner.
//! - If C holds the slot, the task *relays* the check to C, and passes the response on to A.
//! - If C does not respond, and A asked this node as *standby* (C's backup), the task decides on its replica.
//!
//! A failure tells A whether the check may have been charged. After `NotOwner` or `TooLate` it was not, and after
//! `NoAnswer` it may have been.
//!
//! Invariants:
//! - A check is not charged here after the sender's deadline.
//! - INV-DECIDED-ONCE: it is decided here at most once, by whichever route it arrives.
//! - A relayed check is not relayed again.
//! - The sender is never told that nothing was charged if another node may have charged the check.

use std::sync::Arc;

use smallvec::SmallVec;
use tollgate_cluster::{AskedAs, Disposition, Failure, OwnerStatus, SlotState};
use tollgate_limit::{Ask, DecidedBy, Mode, Nanos, NodeId, Verdict};
use tollgate_wire::{
    CodecError, frame,
    identity::BootId,
    peer::{Decider, Reply, Route, put_reply, put_verdicts},
};

use super::{
    PeerServer,
    callers::{CallerHistory, Origin},
    dedup::{Arrival, Undecided},
    outbox::{Outbox, Ticket},
};
use crate::{
    clock::Clock as _,
    link::{AskGroup, HandledCharges, Link, PeerCheck, Response, SentRequest},
    telemetry::spans::OpenSpan,
};

/// Allows for timers that fire late at both ends.
const TIMER_MARGIN: Nanos = Nanos::from_millis(3);

type Verdicts = SmallVec<[Verdict; 1]>;

/// A check that is answered later than the requests that arrived with it.
#[derive(Debug)]
pub(super) struct DeferredCheck {
    pub(super) server: Arc<PeerServer>,
    /// The node from which the check arrived, which may have relayed it.
    pub(super) sender: NodeId,
    pub(super) asks: SmallVec<[Ask; 2]>,
    pub(super) mode: Mode,
    /// Whether other limits of the check are decided elsewhere, so that this charge may be rolled back.
    pub(super) is_provisional: bool,
    pub(super) route: Route,
    pub(super) origin: Origin,
    /// The recent requests from that origin, for deduplication.
    pub(super) history: Arc<CallerHistory>,
    /// When the sender stops waiting.
    pub(super) deadline: Nanos,
    pub(super) span: Option<OpenSpan>,
}

/// A handoff has just closed one of the check's slots to further decisions on this node.
struct SlotClosed;

/// The response to a deferred check.
#[derive(Debug)]
enum Answer {
    /// The [`Decider`] says which node decided, and how. `None` stands for an ordinary decision by this node as owner.
    Verdicts(Option<Decider>, Verdicts),
    Other(Reply),
}

impl Answer {
    fn send(&self, outbox: &Outbox, ticket: Ticket, frame_id: u64) -> Result<(), CodecError> {
        let put_body = |body: &mut Vec<u8>| match self {
            Self::Verdicts(decider, verdicts) => put_verdicts(body, decider.as_ref(), verdicts),
            Self::Other(reply) => put_reply(body, reply),
        };
        outbox.put(ticket, |out| frame::put(out, frame_id, put_body))
    }
}

impl DeferredCheck {
    /// Decides or relays the check, and puts the response into the outbox, where `ticket` has reserved room for it.
    ///
    /// If a relayed request times out, the reply `NoAnswer` may go ahead of that response.
    pub(super) async fn respond(self, outbox: Arc<Outbox>, ticket: Ticket, frame_id: u64) {
        let send_no_answer = || {
            // If the outbox is full, the sender times out instead.
            if let Some(ticket) = outbox.reserve() {
                let _best_effort = Answer::Other(Reply::NoAnswer).send(&outbox, ticket, frame_id);
            }
        };
        let Some(answer) = self.resolve(send_no_answer).await else {
            return;
        };
        if let (Some(span), Answer::Verdicts(decider, verdicts)) = (self.span, &answer) {
            let own_boot = self.server.local.boot;
            let is_relayed = decider.as_ref().is_some_and(|it| it.boot != own_boot);
            self.server.spans.decided(span, is_relayed, verdicts);
        }
        if let Err(error) = answer.send(&outbox, ticket, frame_id) {
            tracing::debug!(%error, "cannot encode a deferred response");
        }
    }

    /// Returns `None` if nothing is left to send: the deadline has passed, or no verdicts followed a `NoAnswer`.
    async fn resolve(&self, send_no_answer: impl Fn()) -> Option<Answer> {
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
                    // Wait until the slot's new holder is known.
                    if !self.await_handoff().await {
                        return Some(self.not_owner());
                    }
                }
                // Hold the check back, because the slot is on its way to this node.
                Disposition::Hold => drop(self.await_handoff().await),
                Disposition::Relay(to, until) => {
                    return self.relay(now, until, &to, send_no_answer).await;
                }
                Disposition::DecideOnCopy { degraded } => return self.decide_as_standby(degraded),
                Disposition::NotOwner => return Some(self.not_owner()),
            }
        }
    }

    /// Waits for the handoff, but only while a response can still reach the sender in time. Returns whether it ended.
    async fn await_handoff(&self) -> bool {
        let link = self.server.routes.load().link_to(&self.sender).cloned();
        let round_trip = link.map_or(Nanos::ZERO, |link| link.path_round_trip());
        let until = self
            .deadline
            .saturating_sub(round_trip)
            .saturating_sub(TIMER_MARGIN);
        self.server.local.await_handoff(&self.asks, until).await
    }

    fn disposition(&self, now: Nanos) -> Disposition {
        let slots = self.server.local.slot_state(&self.asks);
        let (owner, time) = (self.remote_owner(), (now, self.deadline));
        Disposition::choose(self.asked_as(), &slots, time, owner.as_ref())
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
        let link = routes.common_owner(&self.asks)?;
        Some(OwnerStatus {
            owner: link.peer().clone(),
            is_usable: link.is_usable(),
            has_copy: self.server.local.is_replica_exact(&routes, &self.asks),
        })
    }

    fn not_owner(&self) -> Answer {
        self.server.local.metrics.not_owner.increment();
        Answer::Other(self.server.not_owner())
    }

    /// Decides in slots that this node holds.
    fn decide_as_owner(&self, now: Nanos) -> Result<Answer, SlotClosed> {
        let (local, history, group) = (&self.server.local, &self.history.checks, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        match history.decide_as_owner(local, arrival, group, &mut verdicts) {
            Ok(decider) => Ok(Answer::Verdicts(decider, verdicts)),
            Err(Undecided::TooLate) => Ok(Answer::Other(Reply::TooLate)),
            Err(Undecided::SlotClosed) => Err(SlotClosed),
        }
    }

    fn arrival(&self, now: Nanos) -> Arrival {
        Arrival {
            now,
            number: self.origin.number,
            // Unlike the deadline, this tests whether the check may have waited through a pause of this process.
            is_late: self.server.local.pause.was_recently_paused(now),
        }
    }

    fn group(&self) -> AskGroup<'_> {
        AskGroup {
            asks: &self.asks,
            mode: self.mode,
            is_provisional: self.is_provisional,
        }
    }

    /// Relays the check to the node `to` with the deadline `until`, and returns that node's response.
    async fn relay(
        &self,
        now: Nanos,
        until: Nanos,
        to: &NodeId,
        send_no_answer: impl Fn(),
    ) -> Option<Answer> {
        if let Some(answer) = self.earlier_answer() {
            return Some(answer);
        }
        let routes = self.server.routes.load_full();
        let link = routes.link_to(to);
        let sent = link.and_then(|link| Some((link, self.send(now, until, link)?)));
        let Some((link, sent)) = sent else {
            // Whatever the cause, treat it as an open breaker: the check was not sent, so no node has charged it.
            return self.handle_relay_failure(Failure::BreakerOpen);
        };
        let (boot, number) = (sent.boot, sent.number);
        match self.receive(link, sent).await {
            Ok(answer) => Some(answer),
            // The other node may still charge the check.
            Err(Failure::Timeout) if self.mode == Mode::Consume => match self.asked_as() {
                // The sender now fails over, and only it knows whether to keep a late charge or roll it back. So pass
                // on even a late response.
                AskedAs::Owner => {
                    // Without a reply, the sender would treat this node as unresponsive for its other keys too.
                    send_no_answer();
                    let (decider, verdicts) = link.await_late_reply(number).await?;
                    Some(relayed_answer(link, boot, decider, verdicts))
                }
                // Only a standby gets here, because a relayed check is not relayed again.
                AskedAs::Standby | AskedAs::Relayed => {
                    let answer = self.handle_relay_failure(Failure::Timeout);
                    self.roll_back_late_charge(link, number);
                    answer
                }
            },
            Err(failure) => self.handle_relay_failure(failure),
        }
    }

    /// Makes the link roll back the charge of a relayed request if its response still arrives.
    fn roll_back_late_charge(&self, link: &Link, number: u64) {
        let charge_to_keep = None;
        let handled = HandledCharges::new(self.asks.clone(), charge_to_keep);
        link.roll_back_late_reply(number, link.request_id(number), Arc::new(handled));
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

    /// Decides on the replica after a failed relay, or else reports the failure.
    fn handle_relay_failure(&self, failure: Failure) -> Option<Answer> {
        let next = Disposition::after_relay(self.asked_as(), self.remote_owner().as_ref());
        if let Disposition::DecideOnCopy { degraded } = next {
            // If the presumed owner does not hold the slots, another node is counting in them.
            return self.decide_as_standby(degraded || failure == Failure::NotOwner);
        }
        Some(match failure {
            Failure::NotOwner => self.not_owner(),
            // Even if nothing was late, `TooLate` is the reply that means "not charged, so fail over".
            Failure::TooLate | Failure::BreakerOpen => Answer::Other(Reply::TooLate),
            // The other node may have charged it.
            Failure::Timeout | Failure::ConnectionLost => Answer::Other(Reply::NoAnswer),
        })
    }

    fn send(&self, now: Nanos, until: Nanos, link: &Link) -> Option<SentRequest> {
        let route = Route::Relayed {
            boot: self.origin.caller.boot,
            link: self.origin.caller.link,
            number: self.origin.number,
        };
        self.server.local.metrics.relayed.increment();
        let check = PeerCheck {
            group: self.group(),
            deadline: until,
            extended_deadline: None,
            route,
            retry_of: None,
            trace: self.span.map(|span| span.context),
        };
        link.send(now, check)
    }

    async fn receive(&self, link: &Link, sent: SentRequest) -> Result<Answer, Failure> {
        match sent.response.await {
            Ok(Response::Verdicts(_, decider, verdicts)) if verdicts.len() == self.asks.len() => {
                Ok(relayed_answer(link, sent.boot, decider, verdicts))
            }
            // A faulty peer's response does not match the request. As after a timeout, it may have charged the check.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => Err(Failure::Timeout),
            Ok(Response::Failed(failure)) => Err(failure),
            Err(_link_is_gone) => Err(Failure::ConnectionLost),
        }
    }

    fn decide_as_standby(&self, is_degraded: bool) -> Option<Answer> {
        let now = self.server.local.clock.now();
        if now >= self.deadline {
            return None;
        }
        // This node may have become the holder meanwhile.
        if self.server.local.slot_state(&self.asks) == SlotState::Held
            && let Ok(answer) = self.decide_as_owner(now)
        {
            return Some(answer);
        }
        let (local, history, group) = (&self.server.local, &self.history.checks, self.group());
        let (arrival, mut verdicts) = (self.arrival(now), Verdicts::new());
        let decider = history.decide_as_standby(local, arrival, group, is_degraded, &mut verdicts);
        Some(decider.map_or(Answer::Other(Reply::TooLate), |decider| {
            Answer::Verdicts(Some(decider), verdicts)
        }))
    }
}

/// The answer for relayed verdicts. Without a `decider`, it names the link's peer, as owner, and that peer's `boot`.
fn relayed_answer(
    link: &Link,
    boot: BootId,
    decider: Option<Decider>,
    verdicts: Verdicts,
) -> Answer {
    let decider = decider.unwrap_or_else(|| Decider {
        node: link.peer().as_str().to_owned(),
        boot,
        by: DecidedBy::Owner,
        degraded: false,
        repeated: false,
        provisional: false,
    });
    Answer::Verdicts(Some(decider), verdicts)
}
