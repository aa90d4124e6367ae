//! Retries a forwarded *group* after its first request has failed.
//!
//! A group is those limits of a check that one peer decides together. That peer is normally the *owner* of their keys.
//! The *standby* is the node that keeps a replica of the owner's counters. An *attempt* is one numbered request on a
//! [`Link`], this node's channel to a peer.
//!
//! [`Retry`] is a loop. In each round, [`next_step`] looks at the last failure and chooses one of these steps:
//!
//! | Step | What this node does | Its flag in `steps_taken` |
//! | --- | --- | --- |
//! | `AskAgain` | resends the request after a lost connection | `repeated` |
//! | `AskNewOwner` | sends the group to the node that its keys have moved to | `redirected` |
//! | `AskApart` | splits the group, and retries each limit separately | `apart` |
//! | `PullMembers` | fetches the peer's member list, to find out who the owner is | `pulled` |
//! | `AskStandby` | fails over to the standby | `standby` |
//! | `FallBack` | gives up, so that each limit's `fallback` setting decides | |
//!
//! A step returns `Break` with the group's outcome, or `Continue` for another round. No step is chosen twice.
//!
//! Retries must not charge a check twice. Say that attempt 7 on link 3 times out. The attempt is now *in doubt*: the
//! owner may have charged it. So the request to the standby carries that attempt's [`RequestId`], (3, 7).
//!
//! - If the standby passes the request on to the owner, the owner recognises the id and charges only once.
//! - If the standby decides by itself and the owner responds late, link 3 rolls back the owner's charge.
//!
//! A *claim* needs more care. It is an internal check that marks a client's refund token as used, and only the first
//! claim of a token may be admitted. Two nodes would each admit one, so a claim never fails over.

use std::{
    ops::ControlFlow::{self, Break, Continue},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use smallvec::SmallVec;
use tokio::time::timeout;
use tollgate_cluster::{
    Attempts as StepsTaken, ChargeSite, Failure, NewestOwner, NextStep, SlotState, next_step,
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
    steps_taken: StepsTaken,
    last_failure: Failure,
    /// The number of the latest attempt on its link.
    last_attempt: u64,
    in_doubt: SmallVec<[InDoubt; 1]>,
}

/// An attempt without a response, which the peer may have charged.
struct InDoubt {
    link: Arc<Link>,
    attempt: u64,
    /// The id by which peers recognise copies of the attempt.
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
        // If the owner was known to be unreachable, the first attempt has already gone to the standby.
        let steps_taken = StepsTaken {
            standby: matches!(forward.route, Route::Standby { .. }),
            ..StepsTaken::default()
        };
        let mut retry = Self::new(forwarder, forward, failure, steps_taken);
        retry.record_failure(first_attempt, failure);
        Box::pin(retry.take_steps())
    }

    fn new(
        forwarder: &'a Forwarder,
        forward: &'a mut Forward,
        last_failure: Failure,
        mut steps_taken: StepsTaken,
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

    /// Decides the group here if this node has become its owner.
    ///
    /// A new owner first waits for the *handoff*, in which the previous owner sends it the counters. It stops waiting
    /// at the check's deadline.
    async fn decide_here_if_owner(&self) -> ControlFlow<GroupOutcome> {
        let (local, Forward { asks, params, .. }) = (&self.forwarder.local, &*self.forward);
        // A peer may already have admitted this claim. Only that peer can tell this retry from a second use of the
        // token.
        if params.purpose == Purpose::Claim && !self.in_doubt.is_empty() {
            return Continue(());
        }
        // This is a loop because another handoff can take the keys away just before the decision. `decide_as_owner`
        // then returns `None`.
        while is_owner(&local.slot_state(asks)) {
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

    /// The node that can decide all keys of the group now, or `Unavailable` if there is no such node.
    fn current_owner<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let asks = &self.forward.asks;
        let link = match self.forwarder.local.slot_state(asks) {
            SlotState::Held | SlotState::Overdue => return Target::Local,
            // This node has just passed all the keys to the node `to`.
            SlotState::HandedOff(to) => asks
                .first()
                .and_then(|ask| routes.link_after_handoff(ask.key.slot(), &to)),
            // This node does not have the counters, or not yet. Look for a peer that owns all the keys.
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
            Target::Local => return self.decide_here_if_owner().await,
            Target::Peer(link) => self.forward.link = Arc::clone(link),
            Target::Unavailable => {}
        }
        self.attempt(None).await
    }

    /// Fetches the peer's member list, because the two nodes disagree on the owner. Waits for that to change the
    /// routes. If the routes do not change in time, the next step is the standby.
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
        // Only a client's check fails over. A claim could be admitted by both a slow owner and its standby.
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
            // The group is a single limit, so splitting it cannot help.
            Target::Unavailable if self.steps_taken.apart => Break(GroupOutcome::Undecided),
            Target::Unavailable => Break(self.split(SplitTo::Standbys).await),
        }
    }

    /// The node to which all keys of the group fail over, or `Unavailable` if there is no such node.
    fn common_standby<'r>(&self, routes: &'r Routes) -> Target<'r> {
        let failed = Some(self.forward.link.peer());
        let asks = self.forward.asks.iter();
        let mut standbys = asks.map(|ask| routes.failover(ask.key.slot(), failed));
        match standbys.next() {
            Some(first) if standbys.all(|standby| standby == first) => first,
            Some(_) | None => Target::Unavailable,
        }
    }

    /// Whether overload makes it pointless to ask a remote standby.
    ///
    /// A timeout, unlike the other failures, may be due to this node's own overload. If less time is left than one
    /// network hop now takes, another request would time out too, and only add to the load.
    fn is_too_late_for_a_hop(&self, now: Nanos) -> bool {
        let time_left = self.forward.params.deadline.saturating_sub(now);
        self.last_failure == Failure::Timeout
            && time_left < self.forwarder.local.activity.hop_delay()
    }

    fn decide_on_replica(&self, now: Nanos, routes: &Routes) -> GroupOutcome {
        // `NotOwner` means that the keys have moved away from the node that fed this replica. The replica then lacks
        // what their new owner has counted.
        let replica = match self.last_failure == Failure::NotOwner {
            true => Replica::Stale,
            false => Replica::MayBeCurrent,
        };
        let (local, group) = (&self.forwarder.local, self.forward.group());
        local::decide_as_standby(local, now, routes, group, replica)
    }

    /// Retries each limit separately, in a `Retry` of its own.
    ///
    /// The group's attempts in doubt stay with `self`. No part uses their charges, so `self` has all of them rolled
    /// back.
    async fn split(&self, to: SplitTo) -> GroupOutcome {
        let parts = self.forward.asks.iter().map(|ask| async move {
            let mut part = Forward {
                link: Arc::clone(&self.forward.link),
                asks: Asks::from_slice(&[*ask]),
                // If another part is refused, this part's charge will be rolled back.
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
            SplitTo::Owners => {
                let owner = self.current_owner(&routes);
                // A limit that asks a peer here may still take the step `AskNewOwner` later. Asking this node uses up
                // that step, so that the retries end even if this node cannot decide after all.
                if matches!(owner, Target::Local) {
                    self.steps_taken.redirected = true;
                }
                self.ask_owner(owner).await
            }
            SplitTo::Standbys => self.fail_over(now, &routes).await,
        }
    }

    /// Sends one attempt and awaits the response. `retry_of` is the number of an earlier attempt that this one repeats.
    async fn attempt(&mut self, retry_of: Option<u64>) -> ControlFlow<GroupOutcome> {
        let now = self.forwarder.local.clock.now();
        let Some(mut sent) = self.forwarder.send(now, self.forward, retry_of) else {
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

    /// Notes a failed attempt, and adds it to the attempts in doubt if the peer may have charged it.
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
        // The links share this record of which charge to keep and which are rolled back already. So a charge that is
        // reported on two links is rolled back only once.
        let asks = self.forward.asks.clone();
        let handled = Arc::new(HandledCharges::new(asks, self.charge_to_keep(outcome)));
        for doubt in self.in_doubt {
            let link = doubt.link;
            link.roll_back_late_reply(doubt.attempt, doubt.dedup_id, Arc::clone(&handled));
        }
    }

    /// The charge behind `outcome`, if a peer made it. The id of the peer's process and the request identify a charge.
    fn charge_to_keep(&self, outcome: &GroupOutcome) -> Option<(BootId, RequestId)> {
        match outcome {
            GroupOutcome::Decided { site, verdicts } if *site == ChargeSite::Peer => {
                let charged_by = BootId(verdicts.first()?.boot);
                Some((charged_by, self.forward.dedup_id(self.last_attempt)))
            }
            GroupOutcome::Decided { .. } | GroupOutcome::Undecided | GroupOutcome::Split(_) => None,
        }
    }
}

/// Whether this node owns keys whose *slots* (partitions of the keys) are in this state.
///
/// An owner has the counters (`Held`), is waiting for their handoff (`Awaiting`), or has stopped waiting and decides on
/// its replica (`Overdue`).
const fn is_owner(state: &SlotState) -> bool {
    matches!(
        state,
        SlotState::Held | SlotState::Awaiting | SlotState::Overdue
    )
}
