//! Retries a *group* whose first request has failed. A group is those limits of a check that one peer decides together.
//!
//! That peer is normally the owner of their keys. [`Retry`] is a loop that takes one step in each round, until a node
//! has decided the group. [`next_step`] chooses the step from the last failure, and never repeats a step:
//!
//! - After a lost connection, ask the same peer again. Do so too after a timeout, if throttling has begun meanwhile.
//! - After the reply `NotOwner`, look for the keys: ask their new owner, ask for each limit apart, or pull the peer's
//!   member list.
//! - After any other failure, or if those steps do not help, ask the standby.
//! - If that fails too, or time runs out, the group stays `Undecided`. Each limit's `fallback` setting then decides.
//!
//! Retries must not charge a check twice. Requests are numbered on each [`Link`], this node's channel to one peer. Say
//! that request 7 on link 3 to the owner times out. It is now *in doubt*: the owner may have charged it. This node then
//! sends request 12 on link 4 to the standby. That request carries the *dedup id* (3, 7), which marks it as a copy.
//!
//! - If the standby passes the request on to the owner, the owner recognises the dedup id and charges only once.
//! - If the standby decides by itself and the owner responds late, link 3 rolls back the owner's charge.
//!
//! A request that is repeated on its own link needs no dedup id, because it keeps its number (`retry_of`).
//!
//! A *claim* needs more care. It is an internal check that marks a receipt as used, and only the first claim of a
//! receipt may be admitted. Two nodes would each admit one, so a claim never goes to the standby.

use std::{sync::Arc, time::Duration};

use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::timeout;
use tollgate_cluster::{
    Attempts as StepsTaken, ChargeSource, Failure, NewestOwner, NextStep, SlotState, next_step,
    sabotage::NodeMutant,
};
use tollgate_limit::{Call, Mode, Nanos};
use tollgate_wire::{identity::BootId, peer::Route};

use super::{
    CheckContext,
    deadline::{attempt_timeout, extend_if_throttled, skips_standby},
    forward::{Forward, PEER_UNAVAILABLE},
    own_counters::{Replica, decide_as_owner, decide_as_standby},
    running_check::{CounterRequests, Finality, GroupOutcome},
};
use crate::{
    clock::Clock as _,
    link::{HandledCharges, Link, RequestId},
    routes::{Routes, Target},
};

/// A forwarded group after its first failure.
pub(super) struct Retry<'a> {
    context: &'a CheckContext,
    forward: &'a mut Forward,
    /// One flag for each step, which keeps [`next_step`] from choosing that step again.
    steps_taken: StepsTaken,
    last_failure: Failure,
    /// The number of the latest request on its link.
    last_number: u64,
    in_doubt: SmallVec<InDoubt, 1>,
}

/// A request without a response, which the peer may have charged.
struct InDoubt {
    link: Arc<Link>,
    number: u64,
    /// The request's own link and number, unless it went to the standby as a copy of an earlier request.
    dedup_id: RequestId,
}

/// The node that each limit asks first after its group has been split.
#[derive(Clone, Copy)]
enum SplitTo {
    Owners,
    Standbys,
}

impl<'a> Retry<'a> {
    /// Retries a group whose first request, `number`, has failed.
    pub(super) fn run(
        context: &'a CheckContext,
        forward: &'a mut Forward,
        number: u64,
        failure: Failure,
    ) -> BoxFuture<'a, GroupOutcome> {
        // If the owner was known to be unreachable, the first request has already gone to the standby.
        let steps_taken = StepsTaken {
            standby: matches!(forward.route, Route::Standby { .. }),
            ..StepsTaken::default()
        };
        let mut retry = Self::new(context, forward, failure, steps_taken);
        retry.record_failure(number, failure);
        retry.take_steps(None)
    }

    fn new(
        context: &'a CheckContext,
        forward: &'a mut Forward,
        last_failure: Failure,
        mut steps_taken: StepsTaken,
    ) -> Self {
        // A single limit cannot be split, so that step counts as taken.
        steps_taken.apart = forward.requests.len() == 1;
        Self {
            context,
            forward,
            steps_taken,
            last_failure,
            last_number: 0,
            in_doubt: SmallVec::new(),
        }
    }

    /// Runs the loop. For a limit that was split off its group, `split_to` dictates the first step.
    ///
    /// Each step returns the group's outcome, or `None` for another round. Boxed because the future is large, rare and
    /// recursive.
    fn take_steps(mut self, mut split_to: Option<SplitTo>) -> BoxFuture<'a, GroupOutcome> {
        Box::pin(async move {
            let outcome = loop {
                if let Some(outcome) = self.decide_here_if_owner().await {
                    break outcome;
                }
                let now = self.context.local.clock.now();
                let routes = self.context.routes.load_full();
                let outcome = match split_to.take() {
                    None => self.take_next_step(now, &routes).await,
                    Some(SplitTo::Owners) => self.ask_owner_after_split(&routes).await,
                    Some(SplitTo::Standbys) => self.ask_standby(now, &routes).await,
                };
                if let Some(outcome) = outcome {
                    break outcome;
                }
            };
            self.roll_back_late_charges(&outcome);
            outcome
        })
    }

    async fn take_next_step(&mut self, now: Nanos, routes: &Routes) -> Option<GroupOutcome> {
        if self.last_failure == Failure::Timeout
            && self.forward.route == Route::Owner
            && extend_if_throttled(self.context, &mut self.forward.params, now)
        {
            return self.send(Some(self.last_number)).await;
        }
        let time_left = self.forward.params.deadline.saturating_sub(now);
        // A wait for a connection or a member list takes at most half the time left; the rest is for the standby.
        let max_wait = Duration::from(attempt_timeout(self.context, self.forward, now))
            .min(Duration::from(time_left) / 2);
        let owner = self.current_decider(routes);
        let newest_owner = match owner {
            Target::Peer(link) if link.peer() == self.forward.link.peer() => NewestOwner::Same,
            Target::Local | Target::Peer(_) => NewestOwner::Other,
            Target::Unavailable => NewestOwner::None,
        };
        match next_step(self.last_failure, self.steps_taken, time_left, newest_owner) {
            NextStep::AskAgain => self.ask_again(max_wait).await,
            NextStep::AskNewOwner => self.ask_new_owner(owner).await,
            NextStep::AskApart => Some(self.ask_apart(SplitTo::Owners).await),
            NextStep::PullMembers => self.pull_members(max_wait).await,
            // The owner is unchanged after the pull, so it may have rejected the check during a handoff that was reversed.
            // A remote standby would relay the check to it. This node does the same before it decides on its replica.
            NextStep::AskStandby
                if self.last_failure == Failure::NotOwner
                    && newest_owner == NewestOwner::Same
                    && !self.steps_taken.redirected
                    && self.common_standby(routes) == Target::Local =>
            {
                self.ask_new_owner(owner).await
            }
            NextStep::AskStandby => self.ask_standby(now, routes).await,
            NextStep::FallBack => Some(GroupOutcome::Undecided),
        }
    }

    /// Decides the group here if this node has become its owner.
    ///
    /// A new owner first waits for the handoff. It stops waiting at the check's deadline.
    async fn decide_here_if_owner(&self) -> Option<GroupOutcome> {
        let (
            local,
            Forward {
                requests, params, ..
            },
        ) = (&self.context.local, &*self.forward);
        // A peer may already have admitted this claim. Only that peer can tell this retry from a second use of the
        // token.
        if params.call == Call::Claim && !self.in_doubt.is_empty() {
            return None;
        }
        // This is a loop because another handoff can take the keys away just before the decision. `decide_as_owner`
        // then returns `None`.
        while is_owner(&local.slot_state(requests)) {
            let have_counters_arrived = local.await_handoff(requests, params.deadline).await;
            let now = local.clock.now();
            if let Some(outcome) = decide_as_owner(local, now, self.forward.group()) {
                return Some(outcome);
            }
            if !have_counters_arrived {
                break;
            }
        }
        None
    }

    /// The node that can decide all keys of the group now, or `Unavailable` if there is no such node.
    fn current_decider<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let requests = &self.forward.requests;
        let link = match self.context.local.slot_state(requests) {
            SlotState::Held | SlotState::Overdue => return Target::Local,
            // This node has just passed all the keys to the node `to`.
            SlotState::HandedOff(to) => requests
                .first()
                .and_then(|request| routes.link_after_handoff(request.key.slot(), &to)),
            // This node does not have the counters, or not yet. Look for a peer that owns all the keys.
            SlotState::Awaiting | SlotState::NotHeld => routes.common_owner(requests),
        };
        link.map_or(Target::Unavailable, Target::Peer)
    }

    /// Sends the last request again, once the link has reconnected.
    async fn ask_again(&mut self, max_wait: Duration) -> Option<GroupOutcome> {
        self.steps_taken.repeated = true;
        let reconnected = timeout(max_wait, self.forward.link.wait_until_usable()).await;
        if reconnected.is_err() {
            self.last_failure = PEER_UNAVAILABLE;
            return None;
        }
        self.send(Some(self.last_number)).await
    }

    async fn ask_new_owner(&mut self, owner: Target<'_>) -> Option<GroupOutcome> {
        self.steps_taken.redirected = true;
        match owner {
            Target::Local => return self.decide_here_if_owner().await,
            Target::Peer(link) => self.forward.link = Arc::clone(link),
            // `next_step` chooses this step only if there is an owner.
            Target::Unavailable => {}
        }
        self.send(None).await
    }

    /// Fetches the peer's member list, because the two nodes disagree on the owner. Waits for that to change the
    /// routes. If the routes do not change in time, the next step is the standby.
    async fn pull_members(&mut self, max_wait: Duration) -> Option<GroupOutcome> {
        self.steps_taken.pulled = true;
        let routes_changed = self.context.routes.changed();
        let peer = self.forward.link.peer();
        self.context.control.fetch_member_list(peer);
        drop(timeout(max_wait, routes_changed).await);
        None
    }

    /// Asks the group's standby. Splits the group if its limits have no standby in common.
    async fn ask_standby(&mut self, now: Nanos, routes: &Routes) -> Option<GroupOutcome> {
        // A claim must not fail over.
        let (local, params) = (&self.context.local, &self.forward.params);
        if params.call == Call::Claim {
            return Some(GroupOutcome::Undecided);
        }
        self.steps_taken.standby = true;
        match self.common_standby(routes) {
            Target::Local => Some(self.decide_on_replica(now, routes)),
            Target::Peer(_) if skips_standby(local, params, now, self.last_failure) => {
                Some(GroupOutcome::Undecided)
            }
            Target::Peer(standby) => {
                let last_in_doubt = self.in_doubt.last().map(|it| it.dedup_id);
                self.forward.redirect_to_standby(standby, last_in_doubt);
                self.send(None).await
            }
            Target::Unavailable if self.forward.requests.len() == 1 => {
                Some(GroupOutcome::Undecided)
            }
            Target::Unavailable => Some(self.ask_apart(SplitTo::Standbys).await),
        }
    }

    /// The node to which all keys of the group fail over, or `Unavailable` if there is no such node.
    fn common_standby<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let failed = Some(self.forward.link.peer());
        let requests = self.forward.requests.iter();
        let mut standbys = requests.map(|request| routes.failover(request.key.slot(), failed));
        match standbys.next() {
            Some(first) if standbys.all(|standby| standby == first) => first,
            Some(_) | None => Target::Unavailable,
        }
    }

    fn decide_on_replica(&self, now: Nanos, routes: &Routes) -> GroupOutcome {
        // `NotOwner` means that the keys have moved away from the node that fed this replica. The replica then lacks
        // what their new owner has counted.
        let replica = match self.last_failure == Failure::NotOwner {
            true => Replica::Stale,
            false => Replica::MayBeCurrent,
        };
        let (local, group) = (&self.context.local, self.forward.group());
        decide_as_standby(local, now, routes, group, replica)
    }

    /// Retries each limit separately, in a `Retry` of its own.
    ///
    /// The group's requests in doubt stay with `self`. No part uses their charges, so `self` has all of them rolled
    /// back.
    async fn ask_apart(&self, to: SplitTo) -> GroupOutcome {
        let requests = self.forward.requests.iter().enumerate();
        let parts = requests.map(|(index, request)| async move {
            let mut part = Forward {
                limits: self
                    .forward
                    .limits
                    .get(index)
                    .copied()
                    .into_iter()
                    .collect(),
                link: Arc::clone(&self.forward.link),
                requests: CounterRequests::from([*request]),
                tenants: self
                    .forward
                    .tenants
                    .get(index)
                    .copied()
                    .into_iter()
                    .collect(),
                // If another part is refused, this part's charge will be rolled back.
                finality: Finality::Provisional,
                ..*self.forward
            };
            let (failure, steps_taken) = (self.last_failure, self.steps_taken);
            let retry = Retry::new(self.context, &mut part, failure, steps_taken);
            retry.take_steps(Some(to)).await
        });
        GroupOutcome::Split(join_all(parts).await)
    }

    /// Sends a limit that was just split off to its own owner.
    async fn ask_owner_after_split(&mut self, routes: &Routes) -> Option<GroupOutcome> {
        match self.current_decider(routes) {
            // The group was sent to a peer, so this node is a new owner, and that uses up the step `AskNewOwner`.
            Target::Local => return self.ask_new_owner(Target::Local).await,
            // This may be the same peer as before, so the step `AskNewOwner` stays available.
            Target::Peer(link) => self.forward.link = Arc::clone(link),
            // Ask the same peer again. It may still have this one key, or be able to pass the request on.
            Target::Unavailable => {}
        }
        self.send(None).await
    }

    /// Sends one request and awaits the response. `retry_of` is the number of an earlier request that this one repeats.
    async fn send(&mut self, retry_of: Option<u64>) -> Option<GroupOutcome> {
        let now = self.context.local.clock.now();
        let Some(mut sent) = self.forward.send(self.context, now, retry_of) else {
            self.last_failure = PEER_UNAVAILABLE;
            return None;
        };
        self.last_number = sent.number;
        match self.forward.receive(self.context, &mut sent).await {
            Ok(outcome) => Some(outcome),
            Err(failure) => {
                self.record_failure(sent.number, failure);
                None
            }
        }
    }

    /// Notes a failed request, and adds it to the requests in doubt if the peer may have charged it.
    fn record_failure(&mut self, number: u64, failure: Failure) {
        self.last_number = number;
        self.last_failure = failure;
        let link = &self.forward.link;
        let may_be_charged = matches!(failure, Failure::Timeout | Failure::ConnectionLost);
        let is_same = |known: &InDoubt| known.number == number && Arc::ptr_eq(&known.link, link);
        if may_be_charged && !self.in_doubt.iter().any(is_same) {
            self.in_doubt.push(InDoubt {
                link: Arc::clone(link),
                number,
                dedup_id: self.forward.dedup_id(number),
            });
        }
    }

    /// Makes the links roll back what the requests in doubt have charged, except for the charge that `outcome` uses.
    fn roll_back_late_charges(self, outcome: &GroupOutcome) {
        if self.forward.params.mode == Mode::Peek
            || self.in_doubt.is_empty()
            || NodeMutant::LateChargeKept.is_active()
        {
            return;
        }
        // If the standby passed a request on to the owner, both of them report the owner's one charge. So the links
        // share a record of the charge to keep, and of the charges that they have rolled back already.
        let requests = self.forward.requests.clone();
        let handled = Arc::new(HandledCharges::new(requests, self.charge_to_keep(outcome)));
        for doubt in self.in_doubt {
            let link = doubt.link;
            link.roll_back_late_reply(doubt.number, doubt.dedup_id, Arc::clone(&handled));
        }
    }

    /// The charge behind `outcome`, if a peer made it, as the boot that charged and the dedup id.
    ///
    /// A late reply from the owner has the same dedup id as the standby's reply, so the boot tells the two cases apart.
    /// A standby that only passed the request on names the owner's boot, and one that decided names its own.
    fn charge_to_keep(&self, outcome: &GroupOutcome) -> Option<(BootId, RequestId)> {
        match outcome {
            GroupOutcome::Decided { source, verdicts } if *source == ChargeSource::Peer => {
                let charged_by = BootId(verdicts.first()?.boot);
                Some((charged_by, self.forward.dedup_id(self.last_number)))
            }
            GroupOutcome::Decided { .. } | GroupOutcome::Undecided | GroupOutcome::Split(_) => None,
        }
    }
}

/// Whether this node owns keys whose slots are in this state.
///
/// An owner has the counters (`Held`), is waiting for their handoff (`Awaiting`), or has stopped waiting and decides on
/// its replica (`Overdue`).
const fn is_owner(state: &SlotState) -> bool {
    matches!(
        state,
        SlotState::Held | SlotState::Awaiting | SlotState::Overdue
    )
}
