//! The check pipeline: decides all limits of one check, wherever their counters are.
//!
//! 1. `plan` groups the limits by owner. If the counters of a *slot* (a range of keys) are still
//!    being handed off to this node, the check waits and restarts.
//! 2. `decide_local` decides the limits that this node owns. If one denies, no peer is contacted.
//! 3. `consult_cache` repeats an owner's cached denial. When that expires, one check (the *probe*) asks the owner
//!    again.
//! 4. `route` picks the owner, else the standby, else the limit's fallback on a local counter (a *share*).
//! 5. `forward` sends all groups at once.
//! 6. `combine` builds the decision. If any limit denied, it rolls back the charges of the others.
//!
//! The stages collect their answers in the check's `settlement`. Each answer is recorded with a [`ChargeSite`], which says
//! where the limit was charged, and so where a rollback must go.
//!
//! A check that needs no peer is decided without a future. Every check is answered within its deadline.

use std::{fmt, future::Future, pin::Pin, sync::Arc};

use futures_util::future::join_all;
use smallvec::SmallVec;
use tollgate_cluster::{
    Adjustment, CacheLookup, ChargeSite, Combined, Indices, Place, Plan, Rollback, SlotState,
};
use tollgate_limit::{
    AppliedLimit, AppliedLimits, Cost, DecidedBy, Decision, KeyHash, LimitDecision, Mode, Nanos,
    Verdict,
};
use tollgate_wire::{identity::BootId, peer::Route};
use tracing::error;

use super::{
    Asks, Check, Outcome, Purpose, Request,
    forward::{Forward, Forwarder},
    local,
    negative_cache::{Probe, SharedNegativeCache},
};
use crate::{
    adjustment_backlog::{AdjustmentBacklog, FALLBACK_BOOT, rollback_of},
    clock::Clock as _,
    fallback::FallbackCounters,
    link::{Link, SentRequest},
    owner::LocalNode,
    routes::{RouteTable, Routes, Target},
    telemetry::traffic::Traffic,
};

/// The route to a standby when no request has been sent to the owner, so that there is none to deduplicate.
const STRAIGHT_TO_STANDBY: Route = Route::Standby { link: 0, number: 0 };

/// The result of starting a check.
pub enum Checked {
    /// The check was decided at once.
    Now(Decision),
    /// The check waits for a peer or a handoff. The future completes within the check's deadline.
    Later(Pin<Box<dyn Future<Output = Decision> + Send>>),
}

impl fmt::Debug for Checked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Now(decision) => f.debug_tuple("Now").field(decision).finish(),
            Self::Later(_) => f.write_str("Later"),
        }
    }
}

impl Checked {
    /// Waits for the decision, if necessary.
    pub async fn decision(self) -> Decision {
        match self {
            Self::Now(decision) => decision,
            Self::Later(decision) => decision.await,
        }
    }

    /// Changes or inspects the decision as soon as it exists.
    pub(super) fn amended(self, amend: impl FnOnce(&mut Decision) + Send + 'static) -> Self {
        let amend = |mut decision| {
            amend(&mut decision);
            decision
        };
        match self {
            Self::Now(decision) => Self::Now(amend(decision)),
            Self::Later(decision) => Self::Later(Box::pin(async { amend(decision.await) })),
        }
    }
}

#[derive(Debug)]
pub(crate) struct Pipeline {
    local: Arc<LocalNode>,
    routes: Arc<RouteTable>,
    backlog: Arc<AdjustmentBacklog>,
    pub(super) forwarder: Forwarder,
    pub(crate) cache: Arc<SharedNegativeCache>,
    pub(crate) shares: Arc<FallbackCounters>,
    pub(super) traffic: Arc<Traffic>,
}

/// The peers that a [`Plan`] refers to by index; `None` for one that has left the cluster.
type Peers<'a> = SmallVec<[Option<&'a Arc<Link>>; 2]>;

/// A group of limits to send to one peer.
struct Hop<'a> {
    link: &'a Arc<Link>,
    route: Route,
    limits: Indices,
}

/// A group of limits whose first attempt has been sent.
struct InFlight {
    limits: Indices,
    forward: Forward,
    sent: SentRequest,
}

/// What a check waits for before it starts again.
enum Wait {
    Handoff,
    Probe { key: KeyHash, until: Nanos },
}

impl Pipeline {
    pub(crate) fn new(
        forwarder: Forwarder,
        backlog: Arc<AdjustmentBacklog>,
        traffic: Arc<Traffic>,
    ) -> Self {
        Self {
            local: Arc::clone(&forwarder.local),
            routes: Arc::clone(&forwarder.routes),
            cache: Arc::clone(&forwarder.cache),
            shares: Arc::clone(&forwarder.shares),
            backlog,
            forwarder,
            traffic,
        }
    }

    /// Decides a check, and empties `applied`.
    pub(super) fn run(self: &Arc<Self>, request: Request, applied: &mut AppliedLimits) -> Checked {
        match self.fast_path(&request, applied) {
            Some(decision) => Checked::Now(decision),
            None => self.run_stages(request, std::mem::take(applied)),
        }
    }

    /// The fast path for one limit that this node owns and can decide exactly. Planning and combining would add half to
    /// its cost. Returns `None`, with nothing charged, in any other situation.
    #[inline]
    pub(super) fn fast_path(
        &self,
        request: &Request,
        applied: &mut AppliedLimits,
    ) -> Option<Decision> {
        let [only] = applied.as_slice() else {
            return None;
        };
        let Request { id, now, mode, .. } = *request;
        let local = &self.local;
        let ask = only.ask();
        if local.is_degraded(now, std::slice::from_ref(&ask)) || local.pause.may_be_replaced(now) {
            return None;
        }
        let verdict = local.store.decide_if_open(now, &ask, mode)?;
        local.activity.mark_counter_changed();
        let is_charged = mode == Mode::Consume && verdict.is_allowed();
        let applied = applied.pop()?;
        let limits = vec![LimitDecision {
            limit: applied.limit,
            key: applied.key,
            rule: applied.rule,
            charged: if is_charged { applied.cost } else { Cost::ZERO },
            verdict: applied.rule.enforce_overdraft(applied.cost, verdict),
            decided_by: DecidedBy::Owner,
            node: local.node.clone(),
            boot: local.boot.0,
            degraded: false,
        }];
        self.tally(request, &limits);
        Some(Decision { id, limits })
    }

    pub(super) fn run_stages(
        self: &Arc<Self>,
        request: Request,
        applied: AppliedLimits,
    ) -> Checked {
        let routes = self.routes.load();
        let mut check = Check::new(request, applied);
        let mut peers = Peers::new();
        let Some(plan) = self.plan(&routes, &check, &mut peers) else {
            return self.restart_after(Wait::Handoff, check);
        };
        if let Err(wait) = self.decide_local(&mut check, &plan) {
            return self.restart_after(wait, check);
        }
        if check.settlement.is_refused() || plan.remote().is_empty() {
            return Checked::Now(self.combine(request.now, check));
        }
        let probe = match self.consult_cache(&mut check, &plan) {
            Ok(probe) => probe,
            Err(wait) => return self.restart_after(wait, check),
        };
        let hops = self.route(&routes, &mut check, &plan, &peers);
        if check.settlement.is_refused() {
            return Checked::Now(self.combine(request.now, check));
        }
        self.forward(check, hops, probe)
    }

    /// Admits a check without counting it, as the kill switch requires.
    pub(super) fn bypass(&self, request: Request, applied: AppliedLimits) -> Decision {
        let mut check = Check::new(request, applied);
        for (limit, applied) in check.applied.iter().enumerate() {
            let answer = local::exact_answer(&self.local, admitted(applied), DecidedBy::Switch);
            check
                .settlement
                .record(ChargeSite::Nowhere, &[limit], [answer]);
        }
        self.combine(request.now, check)
    }

    /// Groups the limits by owner. Returns `None` if the check should wait for a handoff first.
    fn plan<'a>(&self, routes: &'a Routes, check: &Check, peers: &mut Peers<'a>) -> Option<Plan> {
        let mut must_wait = false;
        let mut limits = check.applied.iter();
        let plan = Plan::new(&check.applied, check.request.mode, |slot| {
            // `Plan::new` asks for each limit's slot in order.
            if limits.next().is_some_and(|it| self.lacks_majority(it)) {
                return Place::Nobody;
            }
            let link = match self.local.slot_states.state(slot) {
                // This node has the slot's counters, or has stopped waiting for them and decides on its replica.
                SlotState::Held | SlotState::Overdue => return Place::Here,
                // The counters are being handed off to this node. A check waits for them once.
                SlotState::Awaiting => {
                    must_wait = !check.request.is_handoff_overdue;
                    return Place::Here;
                }
                // This node has handed the slot off.
                SlotState::HandedOff(to) => routes.link_after_handoff(slot, &to),
                SlotState::NotHeld => match routes.owner(slot) {
                    Some(owner) if routes.view.own != Some(owner) => routes.link(owner),
                    Some(_) | None => return Place::Nobody,
                },
            };
            let known = peers
                .iter()
                .position(|peer| peer.map(Arc::as_ptr) == link.map(Arc::as_ptr));
            Place::At(known.unwrap_or_else(|| {
                peers.push(link);
                peers.len() - 1
            }))
        });
        (!must_wait).then_some(plan)
    }

    /// Whether a limit uses its fallback because this node is in a minority.
    fn lacks_majority(&self, applied: &AppliedLimit) -> bool {
        self.local.degradation.is_minority() && applied.limit.falls_back_in_minority()
    }

    fn decide_local(&self, check: &mut Check, plan: &Plan) -> Result<(), Wait> {
        let now = check.request.now;
        if !plan.local().is_empty() {
            let asks = check.asks(plan.local());
            // If a peer decides other limits, its denial may yet roll these charges back.
            let is_partial = !plan.remote().is_empty();
            let group = check.request.group(&asks, is_partial);
            match local::decide_as_owner(&self.local, now, group) {
                Some(outcome) => self.record(now, check, plan.local(), outcome),
                None if check.request.is_handoff_overdue => {
                    self.fall_back(now, check, plan.local());
                }
                None => return Err(Wait::Handoff),
            }
        }
        if !plan.ownerless().is_empty() && !check.settlement.is_refused() {
            self.fall_back(now, check, plan.ownerless());
        }
        Ok(())
    }

    /// Records the first cached denial of a remote limit. Returns a [`Probe`] if this check is to ask the owner for all
    /// checks of its key, and an error if it is to wait for another check's probe.
    fn consult_cache(&self, check: &mut Check, plan: &Plan) -> Result<Option<Probe>, Wait> {
        let Request { now, deadline, .. } = check.request;
        // A check with other limits may already hold charges, so it cannot wait and start again. An *ordered* check
        // cannot wait either, because later checks of its key must not overtake it.
        let may_wait = check.applied.len() == 1 && now < deadline && !check.request.is_ordered;
        for &limit in plan.remote().iter().flat_map(|group| &group.limits) {
            let ask = check.applied[limit].ask();
            match self.cache.denials.lookup_or_probe(now, deadline, &ask) {
                CacheLookup::Denied(verdict) => {
                    let answer = local::exact_answer(&self.local, verdict, DecidedBy::Cached);
                    check
                        .settlement
                        .record(ChargeSite::Nowhere, &[limit], [answer]);
                    break;
                }
                CacheLookup::Probe(ticket) if may_wait => {
                    return Ok(Some(Probe::new(&self.cache, ticket)));
                }
                // Decline, so that the key's next check becomes the probe.
                CacheLookup::Probe(ticket) => self.cache.denials.cancel_probe(ticket),
                CacheLookup::Wait(until) if may_wait => {
                    let key = ask.key;
                    return Err(Wait::Probe { key, until });
                }
                CacheLookup::Wait(_) | CacheLookup::Nothing => {}
            }
        }
        Ok(None)
    }

    /// Chooses a peer for each remote group. Groups of unreachable owners fail over without waiting.
    fn route<'a>(
        &self,
        routes: &'a Routes,
        check: &mut Check,
        plan: &Plan,
        peers: &Peers<'a>,
    ) -> SmallVec<[Hop<'a>; 2]> {
        let mut hops = SmallVec::new();
        for group in plan.remote() {
            match peers[group.owner] {
                _ if check.settlement.is_refused() => break,
                Some(link) if link.is_usable() => hops.push(Hop {
                    link,
                    route: Route::Owner,
                    limits: Indices::from_slice(&group.limits),
                }),
                failed => hops.extend(self.fail_over(routes, check, &group.limits, failed)),
            }
        }
        hops
    }

    /// Decides limits on the local replica or by fallback, and returns those with a remote standby.
    fn fail_over<'a>(
        &self,
        routes: &'a Routes,
        check: &mut Check,
        limits: &[usize],
        failed: Option<&Arc<Link>>,
    ) -> SmallVec<[Hop<'a>; 2]> {
        let Request { now, purpose, .. } = check.request;
        let (mut replicated, mut unreachable) = (Indices::new(), Indices::new());
        let mut hops = SmallVec::<[Hop<'a>; 2]>::new();
        for &limit in limits {
            let slot = check.applied[limit].key.slot();
            match routes.failover(slot, failed.map(|link| link.peer())) {
                // A *claim* is an internal check that marks a refund's token as used. It must not fail over, or a slow
                // owner and its standby would each accept the token once.
                _ if purpose == Purpose::Claim => unreachable.push(limit),
                Target::Unavailable => unreachable.push(limit),
                Target::Local => replicated.push(limit),
                Target::Peer(link) => match hops.iter_mut().find(|hop| Arc::ptr_eq(hop.link, link))
                {
                    Some(hop) => hop.limits.push(limit),
                    None => hops.push(Hop {
                        link,
                        route: STRAIGHT_TO_STANDBY,
                        limits: Indices::from_slice(&[limit]),
                    }),
                },
            }
        }
        if !replicated.is_empty() {
            let asks = check.asks(&replicated);
            let (is_partial, is_stale) = (false, false);
            let group = check.request.group(&asks, is_partial);
            match local::decide_as_standby(&self.local, now, routes, group, is_stale) {
                Outcome::Undecided => unreachable.append(&mut replicated),
                outcome @ (Outcome::Decided { .. } | Outcome::Split(_)) => {
                    self.record(now, check, &replicated, outcome);
                }
            }
        }
        if !unreachable.is_empty() && !check.settlement.is_refused() {
            self.fall_back(now, check, &unreachable);
        }
        hops
    }

    fn forward(
        self: &Arc<Self>,
        mut check: Check,
        hops: SmallVec<[Hop<'_>; 2]>,
        probe: Option<Probe>,
    ) -> Checked {
        let request = check.request;
        let is_partial = hops.len() > 1;
        let mut in_flight = SmallVec::<[InFlight; 1]>::new();
        for Hop {
            link,
            route,
            limits,
        } in hops
        {
            let forward = Forward {
                request,
                link: Arc::clone(link),
                route,
                asks: check.asks(&limits),
                is_partial,
            };
            match self.forwarder.send(request.now, &forward, None) {
                Some(sent) => in_flight.push(InFlight {
                    limits,
                    forward,
                    sent,
                }),
                None => self.fall_back(request.now, &mut check, &limits),
            }
        }
        if in_flight.is_empty() {
            return Checked::Now(self.combine(request.now, check));
        }
        if check.applied.len() == 1 {
            return Checked::Later(Box::pin(self.gather(check, in_flight, probe)));
        }
        // One limit's denial must roll back the others even if the caller goes away.
        let groups = in_flight.iter().map(|group| &group.limits);
        let forwarded: Indices = groups.flatten().copied().collect();
        let task = tokio::spawn(self.gather(check.clone(), in_flight, probe));
        let pipeline = Arc::clone(self);
        Checked::Later(Box::pin(async move {
            task.await.unwrap_or_else(|error| {
                error!(%error, "the task of a forwarded check failed");
                let now = pipeline.local.clock.now();
                pipeline.fall_back(now, &mut check, &forwarded);
                pipeline.combine(now, check)
            })
        }))
    }

    /// Waits for the forwarded groups. Not an `async fn`, whose future would hold its arguments twice.
    fn gather(
        self: &Arc<Self>,
        mut check: Check,
        mut in_flight: SmallVec<[InFlight; 1]>,
        probe: Option<Probe>,
    ) -> impl Future<Output = Decision> + use<> {
        let pipeline = Arc::clone(self);
        async move {
            let forwarder = &pipeline.forwarder;
            let outcomes: SmallVec<[Outcome; 1]> = match in_flight.as_mut_slice() {
                // `join_all` would allocate.
                [only] => [forwarder.complete(&mut only.forward, &mut only.sent).await].into(),
                all => {
                    let all = all
                        .iter_mut()
                        .map(|group| forwarder.complete(&mut group.forward, &mut group.sent));
                    join_all(all).await.into()
                }
            };
            if let (Some(probe), [Outcome::Decided { .. }]) = (probe, outcomes.as_slice()) {
                probe.answered();
            }
            let now = pipeline.local.clock.now();
            for (group, outcome) in in_flight.iter().zip(outcomes) {
                pipeline.record(now, &mut check, &group.limits, outcome);
            }
            pipeline.combine(now, check)
        }
    }

    /// Runs a check again after a wait. It must not have charged anything.
    fn restart_after(self: &Arc<Self>, wait: Wait, check: Check) -> Checked {
        let (mut request, mut applied) = (check.request, check.applied);
        let pipeline = Arc::clone(self);
        Checked::Later(Box::pin(async move {
            let Self { local, cache, .. } = &*pipeline;
            match wait {
                Wait::Handoff => {
                    let asks: Asks = applied.iter().map(AppliedLimit::ask).collect();
                    // If other nodes own some of the limits, keep half the time for asking them.
                    let until =
                        match local.slot_state(&asks) == SlotState::NotHeld && asks.len() > 1 {
                            true => midpoint(request.now, request.deadline),
                            false => request.deadline,
                        };
                    let has_arrived = local.await_handoff(&asks, until).await;
                    request.is_handoff_overdue = !has_arrived || request.now >= request.deadline;
                }
                Wait::Probe { key, until } => {
                    let until = local.clock.instant(until.min(request.deadline));
                    cache.await_probe(request.now, key, until).await;
                }
            }
            request.now = local.clock.now();
            pipeline.run(request, &mut applied).decision().await
        }))
    }

    /// Adds the outcome of a group of limits to the check. An outcome is `Split` if the limits were retried one by one.
    fn record(&self, now: Nanos, check: &mut Check, limits: &[usize], outcome: Outcome) {
        match outcome {
            Outcome::Decided { step, answers } => check.settlement.record(step, limits, answers),
            Outcome::Undecided => self.fall_back(now, check, limits),
            Outcome::Split(outcomes) => {
                for (limit, outcome) in limits.iter().zip(outcomes) {
                    self.record(now, check, &[*limit], outcome);
                }
            }
        }
    }

    /// Decides limits by their fallbacks, and marks the slots so that the charges are later reported to the owners.
    fn fall_back(&self, now: Nanos, check: &mut Check, limits: &[usize]) {
        let Self { local, shares, .. } = self;
        let active = self.routes.load().view.placement.members().len();
        let members = active.max(local.degradation.cluster_size_if_minority());
        let applied: SmallVec<[_; 2]> = limits.iter().map(|limit| &check.applied[*limit]).collect();
        // A node that has a key's counts normally decides on them, and does not fall back. The exceptions are a
        // minority partition, and a cluster in which all nodes are stopping. The share then starts from those counts.
        for applied in &applied {
            if (active == 0 || self.lacks_majority(applied))
                && let Some(known) = local.store.read(now, applied.key, &applied.rule)
            {
                shares.seed(now, applied, known.used, members);
            }
        }
        let fallback = shares.fall_back(now, &applied, check.request.mode, members);
        for applied in applied.iter().filter(|_| fallback.is_charged) {
            match self.lacks_majority(applied) {
                true => local.unreported.record_minority_charge(applied.key.slot()),
                false => local.unreported.record_fallback_charge(applied.key.slot()),
            }
        }
        let verdicts = fallback.verdicts.into_iter();
        let degraded = true;
        let answers =
            verdicts.map(|verdict| local::answer(local, verdict, DecidedBy::Fallback, degraded));
        check
            .settlement
            .record(ChargeSite::Fallback, limits, answers);
    }

    /// Builds the decision, rolls back the charges of a denied check and updates the metrics.
    fn combine(&self, now: Nanos, check: Check) -> Decision {
        let Request { id, mode, .. } = check.request;
        let Combined { limits, give_back } = check.settlement.finish(mode, &check.applied);
        for charge in &give_back {
            self.roll_back(now, now.saturating_sub(check.request.now), charge);
        }
        self.tally(&check.request, &limits);
        Decision { id, limits }
    }

    /// Counts a decision in the metrics.
    pub(super) fn tally(&self, request: &Request, limits: &[LimitDecision]) {
        if request.mode != Mode::Consume {
            return;
        }
        match request.purpose {
            Purpose::Client => self.traffic.count(limits),
            // An operator's block refuses this check, whatever its limits decided.
            Purpose::Blocked => self.traffic.count_blocked(),
            Purpose::Claim => {}
        }
        for limit in limits {
            // Limits that a caller defines in the check itself share one tally.
            let tally = match limit.limit.is_inline() {
                true => self.traffic.inline_tally,
                false => limit.limit.tally(),
            };
            tally.count(&limit.verdict, limit.decided_by);
            if limit.degraded && limit.verdict.is_allowed() {
                self.local.metrics.degraded_admissions.increment();
            }
        }
    }

    fn roll_back(&self, now: Nanos, age: Nanos, charge: &Rollback) {
        let local = &self.local;
        match charge {
            // The charge is in this node's store, as owner or as standby.
            Rollback::Owner(charge) => {
                let Adjustment { ask, change } = rollback_of(charge, age);
                local.store.adjust(now, &ask, change);
                // A charge made as standby may already have been reported to the owner.
                if !local.slot_states.holds(ask.key.slot()) {
                    local.unreported.record_replica_rollback(ask.key.slot());
                }
                local.activity.mark_counter_changed();
            }
            Rollback::Fallback(charge) => {
                let rollback = rollback_of(charge, age);
                // Once a share has been reported, its counts are at the owner. `FALLBACK_BOOT` sends the rollback
                // there.
                if !self.shares.adjust(now, &rollback) {
                    self.backlog
                        .queue_rollback(now, age, rollback, FALLBACK_BOOT);
                }
            }
            Rollback::Peer(node, charge) => {
                self.cache.forget(charge.key);
                if let Some(link) = self.routes.load().link_to(node) {
                    let rollback = rollback_of(charge, age);
                    link.roll_back(now, age, rollback, Some(BootId(charge.boot)));
                }
            }
        }
    }
}

const fn midpoint(from: Nanos, to: Nanos) -> Nanos {
    Nanos::new(from.as_nanos().midpoint(to.as_nanos()))
}

fn admitted(applied: &AppliedLimit) -> Verdict {
    Verdict {
        outcome: tollgate_limit::Outcome::Allow,
        retry_after: Some(Nanos::ZERO),
        ..local::empty_verdict(&applied.rule)
    }
}
