//! Routes each limit of a check to the node that decides it, sends the remote ones, and collects their verdicts.
//!
//! [`CheckPlan`] groups a check's limits by owner, and refers to a limit by its index in the check. A request either
//! charges or peeks, so an owner gets one for each [`LimitRole`].
//!
//! The [`Dispatcher`] sends all remote *groups* at once. A group goes to its owner if that is reachable, and else to
//! its standby. If neither can decide, the `fallback` setting of each limit does. The [`Forwarder`] handles one group,
//! including its retries.

use std::{future::Future, sync::Arc};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::{Indices, Place, Plan, SlotState};
use tollgate_limit::{Call, Decision, LimitRole, NowOrLater};
use tollgate_wire::peer::Route;
use tracing::error;

use super::{
    fallback::{FallbackDecider, lacks_majority},
    finish::Finisher,
    forward::{Forward, Forwarder},
    own_counters::{Replica, decide_as_standby},
    probe_waiters::Probe,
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
struct Destination<'a> {
    /// `None` if the peer has left the cluster.
    owner: Option<&'a Arc<Link>>,
    role: LimitRole,
}

/// The limits of one role that one peer owns.
pub(super) struct RemoteGroup<'a, 'p> {
    /// `None` if the peer has left the cluster.
    pub(super) owner: Option<&'a Arc<Link>>,
    pub(super) role: LimitRole,
    pub(super) limits: &'p [usize],
}

impl<'a> CheckPlan<'a> {
    /// Returns `None` if the check should first wait for counters that are being handed off to this node.
    pub(super) fn new(local: &LocalNode, routes: &'a Routes, check: &RunningCheck) -> Option<Self> {
        let mut plan = Self {
            groups: Plan::empty(check.params.mode),
            peers: SmallVec::new(),
        };
        for (limit, applied) in check.applied.iter().enumerate() {
            if applied.is_uncounted() {
                continue;
            }
            if lacks_majority(local, applied) {
                plan.groups.add(limit, Place::Nobody);
                continue;
            }
            let slot = applied.key.slot();
            let place = match local.slot_states.state(slot) {
                SlotState::Awaiting if check.params.may_await_handoff => return None,
                // If the handoff is overdue, this node has stopped waiting for it and decides on its replica.
                SlotState::Held | SlotState::Overdue | SlotState::Awaiting => Place::Here,
                SlotState::HandedOff(to) => {
                    plan.place_at(routes.link_after_handoff(slot, &to), applied.role)
                }
                SlotState::NotHeld => match routes.owner(slot) {
                    Some(owner) if routes.view.own != Some(owner) => {
                        plan.place_at(routes.link(owner), applied.role)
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

    pub(super) fn remote(&self) -> impl Iterator<Item = RemoteGroup<'a, '_>> {
        self.groups.remote().iter().map(|group| {
            let Destination { owner, role } = self.peers[group.owner];
            let limits = &group.limits;
            RemoteGroup {
                owner,
                role,
                limits,
            }
        })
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

/// Limits to send to one peer, which `route` addresses as their owner or as their standby.
struct RoutedGroup<'a> {
    link: &'a Arc<Link>,
    route: Route,
    limits: Indices,
}

type RoutedGroups<'a> = SmallVec<RoutedGroup<'a>, 2>;

#[derive(Debug)]
pub(super) struct Dispatcher {
    pub(super) forwarder: Forwarder,
    pub(super) fallback: FallbackDecider,
    pub(super) finisher: Finisher,
}

/// A group whose first request has been sent.
struct SentGroup {
    limits: Indices,
    forward: Forward,
    request: SentRequest,
}

type SentGroups = SmallVec<SentGroup, 1>;

impl Dispatcher {
    /// Decides the remote limits of `plan`, and finishes the check.
    ///
    /// A `probe` means that other checks of the key wait for this one's response. Dropping it wakes them.
    pub(super) fn dispatch<'a>(
        self: &Arc<Self>,
        routes: &'a Routes,
        plan: &CheckPlan<'a>,
        mut check: RunningCheck,
        probe: Option<Probe>,
    ) -> NowOrLater<Decision> {
        let now = check.params.now;
        let routed = self.route_or_decide(routes, plan, &mut check);
        if check.is_refused() {
            return NowOrLater::Now(self.finisher.finish(now, check));
        }
        let sent = self.send_all(&mut check, routed);
        if sent.is_empty() {
            return NowOrLater::Now(self.finisher.finish(now, check));
        }
        // Only another limit's refusal causes a rollback. Without one, it does not matter if the caller drops this future.
        let may_roll_back = match check.count(LimitRole::Charge) {
            0 => false,
            1 => {
                check.is_refused()
                    || sent
                        .iter()
                        .any(|it| it.forward.params.mode != check.params.mode)
            }
            _ => true,
        };
        if !may_roll_back {
            return NowOrLater::Later(Box::pin(self.gather(check, sent, probe)));
        }
        self.gather_in_task(check, sent, probe)
    }

    /// Chooses a peer for each group. Limits that no peer can take are decided on this node.
    fn route_or_decide<'a>(
        &self,
        routes: &'a Routes,
        plan: &CheckPlan<'a>,
        check: &mut RunningCheck,
    ) -> RoutedGroups<'a> {
        let mut routed = RoutedGroups::new();
        for group in plan.remote() {
            if check.is_refused() {
                break;
            }
            match group.owner {
                Some(link) if link.is_usable() => routed.push(RoutedGroup {
                    link,
                    route: Route::Owner,
                    limits: Indices::from(group.limits),
                }),
                Some(_) | None => routed.extend(self.route_to_standbys(routes, check, &group)),
            }
        }
        routed
    }

    /// Fails over from an unreachable owner. Returns the limits whose standby is a peer, and decides the others.
    fn route_to_standbys<'a>(
        &self,
        routes: &'a Routes,
        check: &mut RunningCheck,
        group: &RemoteGroup<'_, '_>,
    ) -> RoutedGroups<'a> {
        let (local, now) = (&self.forwarder.local, check.params.now);
        let mut routed = RoutedGroups::new();
        // A *claim* is an internal check that lets a client use a refund token only once. It must not fail over,
        // because a slow owner and its standby would each admit one use.
        if check.params.call == Call::Claim {
            self.fallback.decide(now, check, group.limits);
            return routed;
        }
        let failed = group.owner.map(|link| link.peer());
        let (mut here, mut without_standby) = (Indices::new(), Indices::new());
        for &limit in group.limits {
            match routes.failover(check.applied[limit].key.slot(), failed) {
                Target::Local => here.push(limit),
                Target::Peer(standby) => add_to_standby(&mut routed, standby, limit),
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
                    self.fallback.record_or_decide(now, check, &here, outcome);
                }
            }
        }
        if !without_standby.is_empty() && !check.is_refused() {
            self.fallback.decide(now, check, &without_standby);
        }
        routed
    }

    /// Sends the first request of each group. A group that cannot be sent falls back.
    fn send_all(&self, check: &mut RunningCheck, routed: RoutedGroups<'_>) -> SentGroups {
        // With several groups, each charge is provisional: the refusal of another group would roll it back.
        let finality = match routed.len() > 1 {
            true => Finality::Provisional,
            false => Finality::Final,
        };
        let mut sent = SentGroups::new();
        for group in routed {
            let params = check.params_for(&group.limits);
            let forward = Forward {
                params,
                link: Arc::clone(group.link),
                route: group.route,
                requests: check.requests(&group.limits),
                tenants: check.tenants(&group.limits),
                finality,
            };
            match self.forwarder.send(params.now, &forward, None) {
                Some(request) => sent.push(SentGroup {
                    limits: group.limits,
                    forward,
                    request,
                }),
                None => self.fallback.decide(params.now, check, &group.limits),
            }
        }
        sent
    }

    /// Runs [`gather`](Self::gather) in a task, because one limit's refusal must roll back the charges of the others
    /// even if the caller drops its future.
    fn gather_in_task(
        self: &Arc<Self>,
        mut check: RunningCheck,
        sent: SentGroups,
        probe: Option<Probe>,
    ) -> NowOrLater<Decision> {
        let groups = sent.iter().map(|group| &group.limits);
        let sent_limits: Indices = groups.flatten().copied().collect();
        let task = tokio::spawn(self.gather(check.clone(), sent, probe));
        let this = Arc::clone(self);
        NowOrLater::Later(Box::pin(async move {
            task.await.unwrap_or_else(|error| {
                error!(%error, "the task of a forwarded check failed");
                let now = this.forwarder.local.clock.now();
                this.fallback.decide(now, &mut check, &sent_limits);
                this.finisher.finish(now, check)
            })
        }))
    }

    /// Waits for all groups, and finishes the check. Not an `async fn`, whose future would hold its arguments twice.
    fn gather(
        self: &Arc<Self>,
        mut check: RunningCheck,
        mut sent: SentGroups,
        probe: Option<Probe>,
    ) -> impl Future<Output = Decision> + use<> {
        let this = Arc::clone(self);
        async move {
            let forwarder = &this.forwarder;
            let outcomes: SmallVec<GroupOutcome, 1> = match sent.as_mut_slice() {
                // `join_all` would allocate.
                [only] => [forwarder
                    .complete(&mut only.forward, &mut only.request)
                    .await]
                .into(),
                all => {
                    let all = all
                        .iter_mut()
                        .map(|group| forwarder.complete(&mut group.forward, &mut group.request));
                    join_all(all).await.into()
                }
            };
            // If no node decided, the probe is dropped unanswered, and the key's next check asks again.
            let is_decided = |it: &GroupOutcome| matches!(it, GroupOutcome::Decided { .. });
            if let Some(probe) = probe.filter(|_| outcomes.iter().all(is_decided)) {
                probe.finish();
            }
            let now = forwarder.local.clock.now();
            for (group, outcome) in sent.iter().zip(outcomes) {
                this.fallback
                    .record_or_decide(now, &mut check, &group.limits, outcome);
            }
            this.finisher.finish(now, check)
        }
    }
}

fn add_to_standby<'a>(routed: &mut RoutedGroups<'a>, standby: &'a Arc<Link>, limit: usize) {
    match routed.iter_mut().find(|it| Arc::ptr_eq(it.link, standby)) {
        Some(group) => group.limits.push(limit),
        None => routed.push(RoutedGroup {
            link: standby,
            route: STRAIGHT_TO_STANDBY,
            limits: Indices::from([limit]),
        }),
    }
}
