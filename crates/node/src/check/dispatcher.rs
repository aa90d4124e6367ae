//! Routes each limit of a check to the node that decides it, sends the remote ones, and collects their verdicts.
//!
//! [`CheckPlan`] groups a check's limits by owner, and refers to a limit by its index in the check. A request either
//! charges or peeks, so an owner gets one for each [`LimitRole`].
//!
//! [`dispatch`] sends all remote *groups* at once. A group goes to its owner if that is reachable, and else to
//! its standby. If neither can decide, the `fallback` setting of each limit does. A [`Forward`] is one group,
//! including its retries.

use std::{future::Future, sync::Arc};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::{Indices, Place, Plan, SlotState};
use tollgate_limit::{Call, Decision, LimitRole, NowOrLater};
use tollgate_wire::peer::Route;
use tracing::error;

use super::{
    CheckContext,
    fallback::{self, lacks_majority},
    finish::finish,
    forward::Forward,
    own_counters::{Replica, decide_as_standby},
    owner_readings::Probe,
    running_check::{Finality, GroupOutcome, RunningCheck},
};
use crate::{
    clock::Clock as _,
    link::{Link, SentRequest},
    owner::LocalNode,
    routes::{Routes, Target},
};

/// The route to a standby carries the id (link number and request number) of the failed request to the owner. Zeros
/// mean that no such request was sent.
const STRAIGHT_TO_STANDBY: Route = Route::Standby { link: 0, number: 0 };

/// The limits of one check, grouped by owner.
pub(super) struct CheckPlan<'a> {
    groups: Plan,
    /// What `groups` refers to by index.
    peers: SmallVec<Destination<'a>, 2>,
}

/// A peer, and the role of the limits that one request asks it to decide.
#[derive(Clone, Copy)]
pub(super) struct Destination<'a> {
    /// `None` if the peer has left the cluster.
    pub(super) owner: Option<&'a Arc<Link>>,
    pub(super) role: LimitRole,
}

impl<'a> CheckPlan<'a> {
    /// Returns `None` if the check should first wait for counters that are being handed off to this node.
    pub(super) fn new(local: &LocalNode, routes: &'a Routes, check: &RunningCheck) -> Option<Self> {
        let mut plan = Self {
            groups: Plan::empty(check.params.mode),
            peers: SmallVec::new(),
        };
        for (limit, limit_check) in check.limits.iter().enumerate() {
            if limit_check.is_uncounted() {
                continue;
            }
            if lacks_majority(local, limit_check) {
                plan.groups.add(limit, Place::Nobody);
                continue;
            }
            let slot = limit_check.key.slot();
            let place = match local.slot_states.state(slot) {
                SlotState::Awaiting if check.params.may_await_handoff => return None,
                // If the handoff is overdue, this node has stopped waiting for it and decides on its replica.
                SlotState::Held | SlotState::Overdue | SlotState::Awaiting => Place::Here,
                SlotState::HandedOff(to) => {
                    plan.place_at(routes.link_after_handoff(slot, &to), limit_check.role)
                }
                SlotState::NotHeld => match routes.owner(slot) {
                    Some(owner) if routes.view.own != Some(owner) => {
                        plan.place_at(routes.link(owner), limit_check.role)
                    }
                    // There is no owner, or this node is named as the owner but has not taken the slot over.
                    Some(_) | None => Place::Nobody,
                },
            };
            plan.groups.add(limit, place);
        }
        Some(plan)
    }

    /// The place of a peer's limits. Adds the peer to `peers` if it is new.
    fn place_at(&mut self, link: Option<&'a Arc<Link>>, role: LimitRole) -> Place {
        let is_same = |known: &Destination<'_>| {
            known.owner.map(Arc::as_ptr) == link.map(Arc::as_ptr) && known.role == role
        };
        if let Some(index) = self.peers.iter().position(is_same) {
            return Place::At(index);
        }
        self.peers.push(Destination { owner: link, role });
        Place::At(self.peers.len() - 1)
    }

    /// The limits that this node owns.
    pub(super) fn local(&self) -> &[usize] {
        self.groups.local()
    }

    /// The limits that no owner may decide.
    pub(super) fn ownerless(&self) -> &[usize] {
        self.groups.ownerless()
    }

    pub(super) fn remote(&self) -> impl Iterator<Item = (Destination<'a>, &[usize])> {
        let groups = self.groups.remote().iter();
        groups.map(|group| (self.peers[group.owner], &*group.limits))
    }

    /// Keeps the remote limits for which `keep(owner, limit)` holds.
    pub(super) fn retain_remote(
        &mut self,
        mut keep: impl FnMut(Option<&Arc<Link>>, usize) -> bool,
    ) {
        self.groups
            .retain_remote(|owner, limit| keep(self.peers[owner].owner, limit));
    }

    pub(super) fn has_remote(&self) -> bool {
        !self.groups.remote().is_empty()
    }
}

/// Each group with its first request.
type SentGroups = SmallVec<(Forward, SentRequest), 1>;

/// Decides the remote limits of `plan`, and finishes the check.
///
/// A `probe` means that other checks of the key wait for this one's response. Dropping it wakes them.
pub(super) fn dispatch(
    context: &Arc<CheckContext>,
    routes: &Routes,
    plan: &CheckPlan<'_>,
    mut check: RunningCheck,
    probe: Option<Probe>,
) -> NowOrLater<Decision> {
    let now = check.params.now;
    let routed = route_or_decide(context, routes, plan, &mut check);
    if check.is_refused() {
        return NowOrLater::Now(finish(context, now, check));
    }
    let sent = send_all(context, &mut check, routed);
    if sent.is_empty() {
        return NowOrLater::Now(finish(context, now, check));
    }
    // Only another limit's refusal causes a rollback. Without one, it does not matter if the caller drops this future.
    let may_roll_back = match check.count(LimitRole::Charge) {
        0 => false,
        1 => {
            check.is_refused()
                || sent
                    .iter()
                    .any(|(forward, _)| forward.params.mode != check.params.mode)
        }
        _ => true,
    };
    if !may_roll_back {
        return NowOrLater::Later(Box::pin(gather(context, check, sent, probe)));
    }
    gather_in_task(context, check, sent, probe)
}

/// Chooses a peer for each group. Limits that no peer can take are decided on this node.
fn route_or_decide(
    context: &CheckContext,
    routes: &Routes,
    plan: &CheckPlan<'_>,
    check: &mut RunningCheck,
) -> SmallVec<Forward, 2> {
    let mut routed = SmallVec::<Forward, 2>::new();
    for (Destination { owner, .. }, limits) in plan.remote() {
        if check.is_refused() {
            break;
        }
        match owner {
            Some(link) if link.is_usable() => {
                routed.push(Forward::new(check, limits, link, Route::Owner));
            }
            Some(_) | None => {
                routed.extend(route_to_standbys(context, routes, check, owner, limits));
            }
        }
    }
    routed
}

/// Fails over from an unreachable owner. Returns the limits whose standby is a peer, and decides the others.
fn route_to_standbys(
    context: &CheckContext,
    routes: &Routes,
    check: &mut RunningCheck,
    owner: Option<&Arc<Link>>,
    limits: &[usize],
) -> SmallVec<Forward, 2> {
    let (local, now) = (&context.local, check.params.now);
    // A *claim* is an internal check that lets a client use a refund token only once. It must not fail over,
    // because a slow owner and its standby would each admit one use.
    if check.params.call == Call::Claim {
        fallback::decide(context, now, check, limits);
        return SmallVec::new();
    }
    let failed = owner.map(|link| link.peer());
    let mut standbys = SmallVec::<(&Arc<Link>, Indices), 2>::new();
    let (mut here, mut without_standby) = (Indices::new(), Indices::new());
    for &limit in limits {
        match routes.failover(check.limits[limit].key.slot(), failed) {
            Target::Local => here.push(limit),
            Target::Peer(standby) => match standbys
                .iter_mut()
                .find(|(link, _)| Arc::ptr_eq(link, standby))
            {
                Some((_, group)) => group.push(limit),
                None => standbys.push((standby, Indices::from([limit]))),
            },
            Target::Unavailable => without_standby.push(limit),
        }
    }
    if !here.is_empty() {
        let requests = check.requests(&here);
        let tenants = check.tenants(&here);
        let group = check
            .params_for(&here)
            .group(&requests, &tenants, Finality::Final);
        match decide_as_standby(local, now, routes, group, Replica::MayBeCurrent) {
            GroupOutcome::Undecided => without_standby.append(&mut here),
            outcome @ (GroupOutcome::Decided { .. } | GroupOutcome::Split(_)) => {
                fallback::record_or_decide(context, now, check, &here, outcome);
            }
        }
    }
    if !without_standby.is_empty() && !check.is_refused() {
        fallback::decide(context, now, check, &without_standby);
    }
    standbys
        .iter()
        .map(|(link, group)| Forward::new(check, group, link, STRAIGHT_TO_STANDBY))
        .collect()
}

/// Sends the first request of each group. A group that cannot be sent falls back.
fn send_all(
    context: &CheckContext,
    check: &mut RunningCheck,
    routed: SmallVec<Forward, 2>,
) -> SentGroups {
    // With several groups, each charge is provisional: the refusal of another group would roll it back.
    let finality = match routed.len() > 1 {
        true => Finality::Provisional,
        false => Finality::Final,
    };
    let mut sent = SentGroups::new();
    for mut forward in routed {
        let now = forward.params.now;
        forward.finality = finality;
        match forward.send(context, now, None) {
            Some(request) => sent.push((forward, request)),
            None => fallback::decide(context, now, check, &forward.limits),
        }
    }
    sent
}

/// Runs [`gather`](gather) in a task, because one limit's refusal must roll back the charges of the others
/// even if the caller drops its future.
fn gather_in_task(
    context: &Arc<CheckContext>,
    mut check: RunningCheck,
    sent: SentGroups,
    probe: Option<Probe>,
) -> NowOrLater<Decision> {
    let groups = sent.iter().map(|(forward, _)| &forward.limits);
    let sent_limits: Indices = groups.flatten().copied().collect();
    let task = tokio::spawn(gather(context, check.clone(), sent, probe));
    let context = Arc::clone(context);
    NowOrLater::Later(Box::pin(async move {
        task.await.unwrap_or_else(|error| {
            error!(%error, "the task of a forwarded check failed");
            let now = context.local.clock.now();
            fallback::decide(&context, now, &mut check, &sent_limits);
            finish(&context, now, check)
        })
    }))
}

/// Waits for all groups, and finishes the check. Not an `async fn`, whose future would hold its arguments twice.
fn gather(
    context: &Arc<CheckContext>,
    mut check: RunningCheck,
    mut sent: SentGroups,
    probe: Option<Probe>,
) -> impl Future<Output = Decision> + use<> {
    let context = Arc::clone(context);
    async move {
        let outcomes: SmallVec<GroupOutcome, 1> = match sent.as_mut_slice() {
            // `join_all` would allocate.
            [(only, request)] => [only.complete(&context, request).await].into(),
            all => {
                let all = all
                    .iter_mut()
                    .map(|(forward, request)| forward.complete(&context, request));
                join_all(all).await.into()
            }
        };
        // If no node decided, the probe is dropped unanswered, and the key's next check asks again.
        let is_decided = |it: &GroupOutcome| matches!(it, GroupOutcome::Decided { .. });
        if let Some(probe) = probe.filter(|_| outcomes.iter().all(is_decided)) {
            probe.finish();
        }
        let now = context.local.clock.now();
        for ((group, _), outcome) in sent.iter().zip(outcomes) {
            fallback::record_or_decide(&context, now, &mut check, &group.limits, outcome);
        }
        finish(&context, now, check)
    }
}
