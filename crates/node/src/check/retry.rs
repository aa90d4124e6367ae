//! Retries a *group* (the limits of a check that one peer decides together) after its first request has failed.
//!
//! [`Retry`] is a loop. [`next_step`] chooses a step from the last failure, such as resending or failing over to the
//! *standby* (the node with the replica). Each step either ends the loop with an outcome, or notes a new failure.
//!
//! Retries must not charge a check twice. Say that attempt 7 on link 3, this node's channel to the owner, times out. It
//! is now *in doubt*: the owner may have charged it. So the failover request carries its [`RequestId`], (3, 7).
//!
//! - If the standby relays the request to the owner, the owner recognises the id and charges only once.
//! - If the standby decides by itself and the owner responds late, link 3 rolls back the owner's charge.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::timeout;
use tollgate_cluster::{
    Attempts, ChargeSite, Failure, NewestOwner, NextStep, SlotState, next_step,
    sabotage::NodeMutant,
};
use tollgate_limit::{Mode, Nanos};
use tollgate_wire::{identity::BootId, peer::Route};

use super::{
    forward::{Forward, Forwarder, PEER_UNAVAILABLE},
    local::{self, Replica},
    state::{Asks, Finality, GroupOutcome, Purpose},
};
use crate::{
    clock::Clock as _,
    link::{HandledCharges, Link, RequestId},
    routes::{Routes, Target},
};

/// A forwarded group after its first failure.
pub(super) struct Retry<'a> {
    forwarder: &'a Forwarder,
    forward: &'a mut Forward,
    /// No step is taken twice, which bounds the retries.
    steps_taken: Attempts,
    last_failure: Failure,
    /// The number of the latest attempt on its link.
    last_attempt: u64,
    in_doubt: SmallVec<[InDoubt; 1]>,
}

/// An attempt without a response, which the peer may have charged.
struct InDoubt {
    link: Arc<Link>,
    attempt: u64,
    dedup_id: RequestId,
}

/// The node that each limit asks first after its group has been split.
#[derive(Clone, Copy)]
enum SplitTo {
    Owners,
    Standbys,
}

impl<'a> Retry<'a> {
    /// Retries a group whose first attempt has failed. Boxed because the future is large and rare.
    pub(super) fn run(
        forwarder: &'a Forwarder,
        forward: &'a mut Forward,
        first_attempt: u64,
        failure: Failure,
    ) -> BoxFuture<'a, GroupOutcome> {
        let steps_taken = Attempts {
            standby: matches!(forward.route, Route::Standby { .. }),
            ..Attempts::default()
        };
        let mut retry = Self::new(forwarder, forward, failure, steps_taken);
        retry.record_failure(first_attempt, failure);
        Box::pin(retry.take_steps())
    }

    fn new(
        forwarder: &'a Forwarder,
        forward: &'a mut Forward,
        last_failure: Failure,
        mut steps_taken: Attempts,
    ) -> Self {
        // A single limit cannot be split, so that step counts as taken.
        steps_taken.apart = forward.asks.len() == 1;
        Self {
            forwarder,
            forward,
            steps_taken,
            last_failure,
            last_attempt: 0,
            in_doubt: SmallVec::new(),
        }
    }

    async fn take_steps(mut self) -> GroupOutcome {
        loop {
            if let Break(outcome) = self.take_next_step().await {
                self.roll_back_late_charges(&outcome);
                return outcome;
            }
        }
    }

    async fn take_next_step(&mut self) -> ControlFlow<GroupOutcome> {
        self.decide_here_if_owner().await?;
        let now = self.forwarder.local.clock.now();
        let time_left = self.forward.params.deadline.saturating_sub(now);
        // A wait for a connection or a member list takes at most half the time left; the rest is for the standby.
        let max_wait =
            Duration::from(self.forwarder.timeout(self.forward)).min(Duration::from(time_left) / 2);
        let routes = self.forwarder.routes.load_full();
        let owner = self.current_owner(&routes);
        let newest_owner = match owner {
            Target::Peer(link) if link.peer() == self.forward.link.peer() => NewestOwner::Same,
            Target::Local | Target::Peer(_) => NewestOwner::Other,
            Target::Unavailable => NewestOwner::None,
        };
        match next_step(self.last_failure, self.steps_taken, time_left, newest_owner) {
            NextStep::AskAgain => self.resend(max_wait).await,
            NextStep::AskNewOwner => {
                self.steps_taken.redirected = true;
                self.ask_owner(owner).await
            }
            NextStep::AskApart => Break(self.split(SplitTo::Owners).await),
            NextStep::PullMembers => self.fetch_member_list(max_wait).await,
            NextStep::AskStandby => self.fail_over(now, &routes).await,
            NextStep::FallBack => Break(GroupOutcome::Undecided),
        }
    }

    /// If this node has become the group's owner, decides it here, once the previous owner has handed off the counters
    /// or the deadline has passed.
    async fn decide_here_if_owner(&self) -> ControlFlow<GroupOutcome> {
        let (local, Forward { asks, params, .. }) = (&self.forwarder.local, &*self.forward);
        // A claim marks a refund's token as used. If a peer may have accepted it, only that peer can tell this retry
        // from a second use of the token.
        if params.purpose == Purpose::Claim && !self.in_doubt.is_empty() {
            return Continue(());
        }
        // Another handoff can take the keys away between this test and the decision. The store then refuses to decide,
        // and the loop waits for the new state.
        while matches!(
            local.slot_state(asks),
            SlotState::Awaiting | SlotState::Overdue | SlotState::Held
        ) {
            let has_arrived = local.await_handoff(asks, params.deadline).await;
            let now = local.clock.now();
            if let Some(outcome) = local::decide_as_owner(local, now, self.forward.group()) {
                return Break(outcome);
            }
            if !has_arrived {
                break;
            }
        }
        Continue(())
    }

    /// The node that now decides all keys of the group.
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

    /// Sends the last attempt again, once the link has reconnected.
    async fn resend(&mut self, max_wait: Duration) -> ControlFlow<GroupOutcome> {
        self.steps_taken.repeated = true;
        let reconnected = timeout(max_wait, self.forward.link.wait_until_usable()).await;
        if reconnected.is_err() {
            self.last_failure = PEER_UNAVAILABLE;
            return Continue(());
        }
        self.attempt(Some(self.last_attempt)).await
    }

    /// Asks the group's current owner, or the previous peer if the group has none.
    async fn ask_owner(&mut self, owner: Target<'_>) -> ControlFlow<GroupOutcome> {
        match owner {
            Target::Local => {
                // Use up the `AskNewOwner` step, so that the retries end even if this node cannot decide after all.
                self.steps_taken.redirected = true;
                return self.decide_here_if_owner().await;
            }
            Target::Peer(link) => self.forward.link = Arc::clone(link),
            Target::Unavailable => {}
        }
        self.attempt(None).await
    }

    /// Learns the peer's members, because the two nodes disagree on the owner. If the routes do not change in time, the
    /// next step is the standby.
    async fn fetch_member_list(&mut self, max_wait: Duration) -> ControlFlow<GroupOutcome> {
        self.steps_taken.pulled = true;
        let routes_changed = self.forwarder.routes.changed();
        let peer = self.forward.link.peer();
        self.forwarder.control.fetch_member_list(peer);
        drop(timeout(max_wait, routes_changed).await);
        Continue(())
    }

    /// Asks the group's standby. Splits the group if its limits have no standby in common.
    async fn fail_over(&mut self, now: Nanos, routes: &Routes) -> ControlFlow<GroupOutcome> {
        // A claim never fails over, because a slow owner and its standby would each accept it.
        if self.forward.params.purpose != Purpose::Client {
            return Break(GroupOutcome::Undecided);
        }
        self.steps_taken.standby = true;
        match self.common_standby(routes) {
            Target::Local => Break(self.decide_on_replica(now, routes)),
            Target::Peer(_) if self.is_too_late_for_a_hop(now) => Break(GroupOutcome::Undecided),
            Target::Peer(standby) => {
                let last_in_doubt = self.in_doubt.last().map(|attempt| attempt.dedup_id);
                self.forward.redirect_to_standby(standby, last_in_doubt);
                self.attempt(None).await
            }
            Target::Unavailable if self.steps_taken.apart => Break(GroupOutcome::Undecided),
            Target::Unavailable => Break(self.split(SplitTo::Standbys).await),
        }
    }

    fn common_standby<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let failed = Some(self.forward.link.peer());
        let asks = self.forward.asks.iter();
        let mut standbys = asks.map(|ask| routes.failover(ask.key.slot(), failed));
        match standbys.next() {
            Some(first) if standbys.all(|standby| standby == first) => first,
            Some(_) | None => Target::Unavailable,
        }
    }

    fn is_too_late_for_a_hop(&self, now: Nanos) -> bool {
        let time_left = self.forward.params.deadline.saturating_sub(now);
        self.last_failure == Failure::Timeout
            && time_left < self.forwarder.local.activity.hop_delay()
    }

    fn decide_on_replica(&self, now: Nanos, routes: &Routes) -> GroupOutcome {
        // After `NotOwner`, a node other than the replica's source is counting these keys.
        let replica = match self.last_failure == Failure::NotOwner {
            true => Replica::Stale,
            false => Replica::MayBeCurrent,
        };
        let (local, group) = (&self.forwarder.local, self.forward.group());
        local::decide_as_standby(local, now, routes, group, replica)
    }

    /// Retries each limit separately.
    async fn split(&self, to: SplitTo) -> GroupOutcome {
        let parts = self.forward.asks.iter().map(|ask| async move {
            let mut part = Forward {
                link: Arc::clone(&self.forward.link),
                asks: Asks::from_slice(&[*ask]),
                finality: Finality::Provisional,
                ..*self.forward
            };
            let (failure, steps_taken) = (self.last_failure, self.steps_taken);
            let retry = Retry::new(self.forwarder, &mut part, failure, steps_taken);
            retry.run_after_split(to).await
        });
        GroupOutcome::Split(join_all(parts).await)
    }

    /// Retries a limit that was split off. Boxed because it is recursive.
    fn run_after_split(mut self, to: SplitTo) -> BoxFuture<'a, GroupOutcome> {
        Box::pin(async move {
            let Break(outcome) = self.take_first_step_after_split(to).await else {
                return self.take_steps().await;
            };
            self.roll_back_late_charges(&outcome);
            outcome
        })
    }

    async fn take_first_step_after_split(&mut self, to: SplitTo) -> ControlFlow<GroupOutcome> {
        self.decide_here_if_owner().await?;
        let now = self.forwarder.local.clock.now();
        let routes = self.forwarder.routes.load_full();
        match to {
            // This does not use up the limit's `AskNewOwner` step.
            SplitTo::Owners => self.ask_owner(self.current_owner(&routes)).await,
            SplitTo::Standbys => self.fail_over(now, &routes).await,
        }
    }

    /// Sends one attempt and awaits the response. `resends` is the number of an attempt that this one repeats.
    async fn attempt(&mut self, resends: Option<u64>) -> ControlFlow<GroupOutcome> {
        let now = self.forwarder.local.clock.now();
        let Some(mut sent) = self.forwarder.send(now, self.forward, resends) else {
            self.last_failure = PEER_UNAVAILABLE;
            return Continue(());
        };
        self.last_attempt = sent.number;
        match self.forwarder.receive(self.forward, &mut sent).await {
            Ok(outcome) => Break(outcome),
            Err(failure) => {
                self.record_failure(sent.number, failure);
                Continue(())
            }
        }
    }

    fn record_failure(&mut self, attempt: u64, failure: Failure) {
        self.last_attempt = attempt;
        self.last_failure = failure;
        let link = &self.forward.link;
        let may_be_charged = matches!(failure, Failure::Timeout | Failure::ConnectionLost);
        let is_same = |known: &InDoubt| known.attempt == attempt && Arc::ptr_eq(&known.link, link);
        if may_be_charged && !self.in_doubt.iter().any(is_same) {
            self.in_doubt.push(InDoubt {
                link: Arc::clone(link),
                attempt,
                dedup_id: self.forward.dedup_id(attempt),
            });
        }
    }

    /// Makes the links roll back what the attempts in doubt have charged, except for the charge that `outcome` uses.
    fn roll_back_late_charges(self, outcome: &GroupOutcome) {
        if self.forward.params.mode == Mode::Peek
            || self.in_doubt.is_empty()
            // The simulator injects this bug to test its checker.
            || NodeMutant::LateChargeKept.is_active()
        {
            return;
        }
        let peer_verdict = match outcome {
            GroupOutcome::Decided { site, verdicts } if *site == ChargeSite::Peer => {
                verdicts.first()
            }
            GroupOutcome::Decided { .. } | GroupOutcome::Undecided | GroupOutcome::Split(_) => None,
        };
        let last_id = self.forward.dedup_id(self.last_attempt);
        let charge_to_keep = peer_verdict.map(|verdict| (BootId(verdict.boot), last_id));
        let asks = self.forward.asks.clone();
        let handled = Arc::new(HandledCharges::new(asks, charge_to_keep));
        for doubt in self.in_doubt {
            let link = doubt.link;
            link.roll_back_late_reply(doubt.attempt, doubt.dedup_id, Arc::clone(&handled));
        }
    }
}
