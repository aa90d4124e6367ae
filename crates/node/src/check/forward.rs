//! Forwards a *group* (the limits of a check that one node decides together) to its owner, with retries and failover.
//!
//! An *attempt* is one request on a *link* (this node's channel to one peer). The first is sent before anything is
//! awaited, so checks of one key keep their order. After a failure, [`next_step`] chooses among these steps:
//!
//! - `AskAgain` resends the request after a lost connection.
//! - `AskNewOwner` sends it to the node that owns the keys now.
//! - `AskApart` splits the group, and sends each limit to its own owner.
//! - `PullMembers` fetches the peer's member list, because the two nodes disagree on the owner.
//! - `AskStandby` fails over to the *standby*, the node with the replica.
//! - `FallBack` gives up, so that each limit's local fallback decides.
//!
//! Retries must not charge a check twice. Say attempt 7 on link 3 to the owner times out. It is now *in doubt*: the
//! owner may have charged it. The failover is attempt 2 on link 5, but carries the [`RequestId`] (3, 7). If the standby
//! relays it to the owner, the owner recognises that id and charges only once. If the standby decides by itself and the
//! owner responds late, link 3 rolls back the owner's charge. So a `number` matches a response to its attempt on one
//! link, whereas an `id` names the charge on all links.
//!
//! Besides clients' checks, this forwards *claims*: internal checks that mark a refund token as used.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::timeout;
use tollgate_cluster::{
    Attempts, ChargeSite, Failure, LimitVerdict, NewestOwner, NextStep, SlotState, next_step,
    sabotage::NodeMutant,
};
use tollgate_limit::{DecidedBy, Mode, Nanos, NodeId};
use tollgate_wire::{identity::BootId, peer::Route};

use super::{Asks, Outcome, Purpose, Request, local, negative_cache::SharedNegativeCache};
use crate::{
    clock::Clock as _,
    config::{Timeouts, timeouts},
    fallback::FallbackCounters,
    gossip::Control,
    link::{AskGroup, HandledCharges, Link, PeerCheck, RequestId, Response, SentRequest},
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
};

/// The failure for any peer that cannot be asked now. As with an open circuit breaker, the next step is the standby.
const PEER_UNAVAILABLE: Failure = Failure::BreakerOpen;

#[derive(Debug)]
pub(crate) struct Forwarder {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) routes: Arc<RouteTable>,
    pub(crate) control: Control,
    pub(crate) timeouts: Timeouts,
    /// The owners' recent refusals, which this node repeats without asking.
    pub(crate) cache: Arc<SharedNegativeCache>,
    /// The counters on which the local fallback decides.
    pub(crate) shares: Arc<FallbackCounters>,
}

/// A group and its current destination: `link` leads to the peer, and `route` addresses it as owner or as standby.
pub(super) struct Forward {
    pub(super) request: Request,
    pub(super) link: Arc<Link>,
    pub(super) route: Route,
    pub(super) asks: Asks,
    /// Whether other limits of the check are in flight elsewhere.
    pub(super) is_partial: bool,
}

impl Forward {
    fn group(&self) -> AskGroup<'_> {
        self.request.group(&self.asks, self.is_partial)
    }

    /// The id by which peers deduplicate the attempt with this number: its own, or the one that a failover carries.
    fn id(&self, attempt: u64) -> RequestId {
        match self.route {
            // Here `link` is the number of a link. The id is (0, 0) if no attempt was in doubt at the failover.
            Route::Standby { link, number } if number != 0 => RequestId { link, number },
            Route::Standby { .. } | Route::Owner | Route::Relayed { .. } => {
                self.link.request_id(attempt)
            }
        }
    }
}

impl Forwarder {
    /// Sends one attempt; `repeats` is the number of the attempt that it resends. Returns `None` if
    /// the link rejects it or the deadline has passed. An attempt sent that late would time out at
    /// once, and make a healthy peer look unresponsive.
    pub(super) fn send(
        &self,
        now: Nanos,
        forward: &Forward,
        repeats: Option<u64>,
    ) -> Option<SentRequest> {
        if now >= forward.request.deadline {
            return None;
        }
        let check_deadline = forward.request.deadline;
        let deadline = now
            .saturating_add(self.timeout(forward))
            .min(check_deadline);
        // The link extends the wait if the owner says that it is working on the check. That must leave time to decide
        // on this node.
        let last_moment = check_deadline.saturating_sub(timeouts::LOCAL_FAILOVER.into());
        let check = PeerCheck {
            group: forward.group(),
            deadline,
            extended_deadline: (forward.route == Route::Owner).then(|| last_moment.max(deadline)),
            route: forward.route,
            repeats,
            trace: forward.request.trace,
        };
        forward.link.send(now, check)
    }

    fn timeout(&self, forward: &Forward) -> Nanos {
        let budget = forward.request.deadline.saturating_sub(forward.request.now);
        // `delay` is how late this node runs its tasks. An overloaded node waits longer for a response, because
        // failovers would multiply its work.
        let round_trip = forward
            .link
            .round_trip()
            .max(self.local.activity.hop_delay());
        timeouts::timeout(&self.timeouts, forward.route, round_trip, budget)
    }

    /// Waits until a node has decided or nothing is left to try.
    pub(super) async fn complete(&self, forward: &mut Forward, sent: &mut SentRequest) -> Outcome {
        let failure = match self.receive(forward, sent).await {
            Ok(outcome) => return outcome,
            Err(failure) => failure,
        };
        let steps_taken = Attempts {
            standby: matches!(forward.route, Route::Standby { .. }),
            ..Attempts::default()
        };
        let mut retry = Retry::new(self, forward, failure, steps_taken);
        retry.record_failure(failure, sent.number);
        retry.run(FirstStep::Choose).await
    }

    /// Awaits one response. For a client's check, caches the owner's refusals unless they are
    /// degraded, and records each limit's usage, from which a later local fallback starts counting.
    async fn receive(&self, forward: &Forward, sent: &mut SentRequest) -> Result<Outcome, Failure> {
        let Forward { request, asks, .. } = forward;
        let (now, decider, verdicts) = match (&mut sent.response).await {
            Ok(Response::Verdicts(now, decider, verdicts)) if verdicts.len() == asks.len() => {
                (now, decider, verdicts)
            }
            // The response does not match the request: the peer is faulty.
            Ok(Response::Verdicts(..) | Response::Counter(_)) => return Err(Failure::Timeout),
            Ok(Response::Failed(failure)) => return Err(failure),
            Err(_no_longer_a_member) => return Err(PEER_UNAVAILABLE),
        };
        // A response without a `decider` means that the peer decided as owner, with complete counts.
        let node = decider
            .as_ref()
            .and_then(|decider| NodeId::new(&decider.node));
        let decider = decider.as_ref().filter(|_| node.is_some());
        let decided_by = decider.map_or(DecidedBy::Owner, |decider| decider.by);
        let degraded = decider.is_some_and(|decider| decider.degraded);
        if request.purpose == Purpose::Client {
            if decided_by == DecidedBy::Owner && !degraded {
                // A provisional refusal rests on a charge that may still be rolled back.
                let is_provisional = decider.is_some_and(|decider| decider.provisional);
                let denials = &self.cache.denials;
                denials.handle_answers(request.now, now, (asks, &verdicts), is_provisional);
            }
            for (ask, verdict) in asks.iter().zip(&verdicts) {
                self.shares
                    .handle_answer(now, ask.key, &ask.rule, verdict.used);
            }
        }
        let answers = verdicts.iter().map(|verdict| LimitVerdict {
            verdict: *verdict,
            decided_by,
            node: node.as_ref().unwrap_or_else(|| forward.link.peer()).clone(),
            boot: decider.map_or(sent.boot, |decider| decider.boot).0,
            degraded,
        });
        Ok(Outcome::Decided {
            // Where the charge was made, in case it must be rolled back.
            step: ChargeSite::Peer,
            answers: answers.collect(),
        })
    }
}

/// A forwarded group after its first failure.
struct Retry<'a> {
    forwarder: &'a Forwarder,
    forward: &'a mut Forward,
    /// No step is taken twice, which bounds the retries.
    steps_taken: Attempts,
    failure: Failure,
    /// The number of the latest attempt on its link.
    number: u64,
    in_doubt: SmallVec<[InDoubt; 1]>,
}

/// How a [`Retry`] selects its first step.
#[derive(Clone, Copy)]
enum FirstStep {
    /// Let [`next_step`] choose.
    Choose,
    /// The limit was split off to ask its own owner. That does not use up the `AskNewOwner` step.
    AskOwner,
    /// The limit was split off to ask its own standby.
    AskStandby,
}

/// An attempt without a response, which the peer may have charged.
struct InDoubt {
    link: Arc<Link>,
    number: u64,
    id: RequestId,
}

impl<'a> Retry<'a> {
    fn new(
        forwarder: &'a Forwarder,
        forward: &'a mut Forward,
        failure: Failure,
        mut steps_taken: Attempts,
    ) -> Self {
        // A single limit cannot be split, so that step counts as taken.
        steps_taken.apart = forward.asks.len() == 1;
        Self {
            forwarder,
            forward,
            steps_taken,
            failure,
            number: 0,
            in_doubt: SmallVec::new(),
        }
    }

    /// Takes steps until one has an outcome. Boxed because it is recursive, large and rare.
    fn run(mut self, mut first_step: FirstStep) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            loop {
                if let Some(outcome) = self.step(first_step).await {
                    self.roll_back_late_charges(&outcome);
                    return outcome;
                }
                first_step = FirstStep::Choose;
            }
        })
    }

    /// Takes one step. Returns `None` if another must follow.
    async fn step(&mut self, first_step: FirstStep) -> Option<Outcome> {
        let (local, table) = (&self.forwarder.local, &self.forwarder.routes);
        if let Some(outcome) = self.decide_after_handoff().await {
            return Some(outcome);
        }
        let (now, deadline) = (local.clock.now(), self.forward.request.deadline);
        let left = deadline.saturating_sub(now);
        // A wait for a connection or a member list takes at most half the time left; the rest is for the standby.
        let wait =
            Duration::from(self.forwarder.timeout(self.forward)).min(Duration::from(left) / 2);
        let routes = table.load_full();
        let target = self.current_owner(&routes);
        let newest = match target {
            Target::Peer(link) if link.peer() == self.forward.link.peer() => NewestOwner::Same,
            Target::Local | Target::Peer(_) => NewestOwner::Other,
            Target::Unavailable => NewestOwner::None,
        };
        let step = match first_step {
            FirstStep::Choose => next_step(self.failure, self.steps_taken, left, newest),
            FirstStep::AskOwner => return self.ask_owner(target).await,
            FirstStep::AskStandby => NextStep::AskStandby,
        };
        match step {
            NextStep::AskAgain => {
                self.steps_taken.repeated = true;
                if timeout(wait, self.forward.link.wait_until_usable())
                    .await
                    .is_err()
                {
                    self.failure = PEER_UNAVAILABLE;
                    return None;
                }
                self.attempt(Some(self.number)).await
            }
            NextStep::AskNewOwner => {
                self.steps_taken.redirected = true;
                self.ask_owner(target).await
            }
            NextStep::AskApart => Some(self.split(FirstStep::AskOwner).await),
            NextStep::PullMembers => {
                self.steps_taken.pulled = true;
                let changed = table.changed();
                self.forwarder
                    .control
                    .fetch_member_list(self.forward.link.peer());
                // If the routes do not change in time, the next step is the standby.
                drop(timeout(wait, changed).await);
                None
            }
            NextStep::AskStandby if self.forward.request.purpose == Purpose::Client => {
                self.fail_over(now, &routes).await
            }
            // A claim never fails over, because a slow owner and its standby would each accept it.
            NextStep::AskStandby | NextStep::FallBack => Some(Outcome::Undecided),
        }
    }

    /// Asks the group's current owner, or the previous peer if the group has none.
    async fn ask_owner(&mut self, target: Target<'_>) -> Option<Outcome> {
        match target {
            Target::Local => {
                // Use up the `AskNewOwner` step, so that the retries end even if this node cannot decide after all.
                self.steps_taken.redirected = true;
                return self.decide_after_handoff().await;
            }
            Target::Peer(link) => self.forward.link = Arc::clone(link),
            Target::Unavailable => {}
        }
        self.attempt(None).await
    }

    /// If this node has become the group's owner, decides it here, once the previous owner has
    /// handed off the counters or the deadline has passed. Returns `None` if it cannot decide.
    async fn decide_after_handoff(&self) -> Option<Outcome> {
        let (local, Forward { asks, request, .. }) = (&self.forwarder.local, &*self.forward);
        // A peer may have accepted the claim. Only that peer can tell this retry from a second use of the token.
        if request.purpose == Purpose::Claim && !self.in_doubt.is_empty() {
            return None;
        }
        // This node decides the keys (`Held`), awaits their counters (`Awaiting`), or has stopped waiting and uses its
        // replica (`Overdue`). Another handoff can take the keys away between this test and the decision. The store
        // then refuses to decide, and the loop waits for the new state.
        while matches!(
            local.slot_state(asks),
            SlotState::Awaiting | SlotState::Overdue | SlotState::Held
        ) {
            let has_arrived = local.await_handoff(asks, request.deadline).await;
            let outcome = local::decide_as_owner(local, local.clock.now(), self.forward.group());
            if outcome.is_some() || !has_arrived {
                return outcome;
            }
        }
        None
    }

    /// The node that now decides all keys of the group: this node, the peer to which it has handed
    /// them off (`HandedOff`), or else the peer that `routes` names as their owner.
    fn current_owner<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let asks = &self.forward.asks;
        let link = match self.forwarder.local.slot_state(asks) {
            SlotState::Held | SlotState::Overdue => return Target::Local,
            SlotState::HandedOff(to) => asks
                .first()
                .and_then(|ask| routes.link_after_handoff(ask.key.slot(), &to)),
            SlotState::Awaiting | SlotState::NotHeld => routes.common_owner(asks),
        };
        link.map_or(Target::Unavailable, Target::Peer)
    }

    /// Asks the group's standby, which first tries to relay to the owner. The request has the id of the last unanswered
    /// attempt, so that the owner charges only once. Splits the group if its limits have no standby in common.
    async fn fail_over(&mut self, now: Nanos, routes: &Routes) -> Option<Outcome> {
        self.steps_taken.standby = true;
        let Forward { asks, link, .. } = &*self.forward;
        let common = asks
            .iter()
            .map(|ask| routes.failover(ask.key.slot(), Some(link.peer())))
            .reduce(|all, one| if all == one { all } else { Target::Unavailable });
        let left = self.forward.request.deadline.saturating_sub(now);
        // A request to the standby is pointless if one network hop takes longer than the time left.
        let is_out_of_time =
            self.failure == Failure::Timeout && left < self.forwarder.local.activity.hop_delay();
        match common.unwrap_or(Target::Unavailable) {
            Target::Local => {
                let (local, group) = (&self.forwarder.local, self.forward.group());
                // After `NotOwner`, another node is counting these keys, so the replica is stale.
                let is_stale = self.failure == Failure::NotOwner;
                Some(local::decide_as_standby(
                    local, now, routes, group, is_stale,
                ))
            }
            Target::Peer(_) if is_out_of_time => Some(Outcome::Undecided),
            Target::Peer(standby) => {
                let last = self.in_doubt.last().map(|attempt| attempt.id);
                let RequestId { link, number } = last.unwrap_or_default();
                self.forward.link = Arc::clone(standby);
                self.forward.route = Route::Standby { link, number };
                self.attempt(None).await
            }
            Target::Unavailable if self.steps_taken.apart => Some(Outcome::Undecided),
            Target::Unavailable => Some(self.split(FirstStep::AskStandby).await),
        }
    }

    /// Retries each limit separately, starting with `first_step`.
    async fn split(&self, first_step: FirstStep) -> Outcome {
        let parts = self.forward.asks.iter().map(|ask| async move {
            let mut part = Forward {
                link: Arc::clone(&self.forward.link),
                asks: Asks::from_slice(&[*ask]),
                is_partial: true,
                ..*self.forward
            };
            let retry = Retry::new(self.forwarder, &mut part, self.failure, self.steps_taken);
            retry.run(first_step).await
        });
        Outcome::Split(join_all(parts).await)
    }

    /// Sends one attempt and awaits the response. After a failure, records it and returns `None`.
    async fn attempt(&mut self, repeats: Option<u64>) -> Option<Outcome> {
        let now = self.forwarder.local.clock.now();
        let Some(mut sent) = self.forwarder.send(now, self.forward, repeats) else {
            self.failure = PEER_UNAVAILABLE;
            return None;
        };
        self.number = sent.number;
        let received = self.forwarder.receive(self.forward, &mut sent).await;
        received
            .map_err(|failure| self.record_failure(failure, sent.number))
            .ok()
    }

    fn record_failure(&mut self, failure: Failure, number: u64) {
        (self.failure, self.number) = (failure, number);
        let link = &self.forward.link;
        let is_same = |known: &InDoubt| known.number == number && Arc::ptr_eq(&known.link, link);
        if matches!(failure, Failure::Timeout | Failure::ConnectionLost)
            && !self.in_doubt.iter().any(is_same)
        {
            self.in_doubt.push(InDoubt {
                link: Arc::clone(link),
                number,
                id: self.forward.id(number),
            });
        }
    }

    /// Makes the links roll back what the attempts in doubt have charged, except for the charge that `outcome` uses.
    fn roll_back_late_charges(self, outcome: &Outcome) {
        // A `NodeMutant` is a bug that only tests switch on.
        if self.forward.request.mode == Mode::Peek
            || self.in_doubt.is_empty()
            || NodeMutant::LateChargeKept.is_active()
        {
            return;
        }
        let used_answer = match outcome {
            Outcome::Decided { step, answers } if *step == ChargeSite::Peer => answers.first(),
            Outcome::Decided { .. } | Outcome::Undecided | Outcome::Split(_) => None,
        };
        let charge_to_keep =
            used_answer.map(|answer| (BootId(answer.boot), self.forward.id(self.number)));
        let charges = Arc::new(HandledCharges::new(
            self.forward.asks.clone(),
            charge_to_keep,
        ));
        for InDoubt { link, number, id } in self.in_doubt {
            link.roll_back_late_reply(number, id, Arc::clone(&charges));
        }
    }
}
