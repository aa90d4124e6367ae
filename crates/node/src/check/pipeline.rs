//! Decides all limits of one check, wherever their counters are.
//!
//! [`Pipeline::run_stages`] runs these stages. Once a limit has refused, it skips to the last, by way of
//! [`longest_wait`] if no request has been sent.
//!
//! 1. [`CheckPlan`] groups the limits by their role, and by the node that owns their keys.
//! 2. `decide_local` decides the limits that need no peer.
//! 3. [`Credit`](super::Credit) admits the remote limits that have a `tolerance` and enough credit.
//! 4. `consult_cache` repeats a remote owner's recent refusal.
//! 5. The [`Dispatcher`] sends all other limits to their owners at once.
//! 6. The [`Finisher`] builds the decision. If a limit has refused, it rolls back the charges of the others.
//!
//! While counts may be missing, [`KnownUsage`] can also refuse a check, before the first stage or in the last.
//!
//! The limits that only [need room](LimitRole::NeedsRoom) pass stages 2 and 4 first, so that a key which is known to be
//! banned charges nothing.
//!
//! Stages 1 to 4 can make a check [`Wait`] and start again, but only before it has charged anything. A check that needs
//! no peer and no wait is decided without a future. Every check is answered within its deadline.

use std::{slice, sync::Arc};

use smallvec::SmallVec;
use tollgate_cluster::CacheLookup;
use tollgate_limit::{
    CounterRequest, Decider, Decision, KeyHash, LimitCheck, LimitRole, Mode, Nanos, NowOrLater,
    Outcome, Verdict,
};
use tollgate_store::Slots;
use tollgate_telemetry::Traffic;

use super::{
    deadline::await_handoff,
    dispatcher::{CheckPlan, Dispatcher},
    fallback::FallbackDecider,
    finish::Finisher,
    forward::Forwarder,
    known_usage::KnownUsage,
    longest_wait,
    own_counters::{decide_as_owner, empty_verdict, exact_verdict},
    probe_waiters::{Probe, SharedNegativeCache},
    running_check::{CheckParams, CounterRequests, Finality, RunningCheck, tenants_of},
};
use crate::{
    adjustments::router::AdjustmentRouter,
    clock::Clock as _,
    fallback_counters::FallbackCounters,
    owner::{LocalNode, refusing},
    routes::{RouteTable, Routes},
};

#[derive(Debug)]
pub(crate) struct Pipeline {
    pub(super) local: Arc<LocalNode>,
    pub(super) routes: Arc<RouteTable>,
    pub(crate) cache: Arc<SharedNegativeCache>,
    /// The counters that `fallback` charges.
    pub(crate) fallback_counters: Arc<FallbackCounters>,
    /// Decides the limits that no owner can decide.
    fallback: FallbackDecider,
    pub(super) dispatcher: Arc<Dispatcher>,
    pub(super) finisher: Finisher,
}

/// What a check waits for before it starts again.
enum Wait {
    /// This node is a key's new owner, and the previous owner is still sending it the counters.
    Handoff,
    /// The key's cached refusal has expired, and another check, the *probe*, is asking the owner again.
    Probe { key: KeyHash, until: Nanos },
}

impl Pipeline {
    pub(crate) fn new(
        forwarder: Forwarder,
        router: Arc<AdjustmentRouter>,
        traffic: Arc<Traffic>,
    ) -> Self {
        let fallback = FallbackDecider {
            local: Arc::clone(&forwarder.local),
            routes: Arc::clone(&forwarder.routes),
            counters: Arc::clone(&forwarder.fallback_counters),
        };
        let finisher = Finisher {
            local: Arc::clone(&forwarder.local),
            routes: Arc::clone(&forwarder.routes),
            router,
            credit: Arc::clone(&forwarder.credit),
            cache: Arc::clone(&forwarder.cache),
            known_usage: KnownUsage {
                local: Arc::clone(&forwarder.local),
                fallback_counters: Arc::clone(&forwarder.fallback_counters),
            },
            traffic,
        };
        Self {
            local: Arc::clone(&forwarder.local),
            routes: Arc::clone(&forwarder.routes),
            cache: Arc::clone(&forwarder.cache),
            fallback_counters: Arc::clone(&forwarder.fallback_counters),
            fallback: fallback.clone(),
            finisher: finisher.clone(),
            dispatcher: Arc::new(Dispatcher {
                forwarder,
                fallback,
                finisher,
            }),
        }
    }

    pub(super) fn run(
        self: &Arc<Self>,
        params: CheckParams,
        mut applied: Vec<LimitCheck>,
    ) -> NowOrLater<Decision> {
        match self.fast_path(&params, &mut applied) {
            true => NowOrLater::Now(Decision::new(params.id, applied)),
            false => self.run_stages(params, applied),
        }
    }

    /// The fast path for limits that this node owns and can decide exactly. Planning and combining would add half to its
    /// cost. Returns false, with nothing charged, in any other situation.
    #[inline]
    pub(super) fn fast_path(&self, params: &CheckParams, applied: &mut [LimitCheck]) -> bool {
        let is_decided = match applied {
            [] => false,
            [only] => self.decide_one(params, only),
            _ => self.decide_several(params, applied),
        };
        if is_decided {
            self.local.activity.mark_checked(&self.local.store);
            self.finisher.count_in_metrics(params, applied);
        }
        is_decided
    }

    /// The stages handle the cases in which counts may be missing, or a peer may have taken over during a pause.
    #[inline]
    fn needs_stages(&self, now: Nanos, requests: &[CounterRequest]) -> bool {
        self.local.cause_as_owner(now, requests).is_some() || self.local.may_be_replaced(now)
    }

    #[inline]
    fn decide_one(&self, params: &CheckParams, limit: &mut LimitCheck) -> bool {
        let (store, mode) = (&self.local.store, params.mode_for(limit.role));
        let request = limit.request();
        if limit.is_uncounted() || self.needs_stages(params.now, slice::from_ref(&request)) {
            return false;
        }
        let Some(verdict) = store.decide_one(params.now, &request, limit.tenant, mode, Slots::Open)
        else {
            return false;
        };
        self.write_verdict(limit, verdict, mode);
        true
    }

    /// Not inlined, because that slows down the check of one limit.
    #[inline(never)]
    fn decide_several(&self, params: &CheckParams, applied: &mut [LimitCheck]) -> bool {
        let is_charged = |limit: &LimitCheck| limit.role == LimitRole::Charge;
        let charged = applied.iter().filter(|limit| is_charged(limit));
        let requests: CounterRequests = charged.clone().map(LimitCheck::request).collect();
        if charged.clone().any(LimitCheck::is_uncounted) || self.needs_stages(params.now, &requests)
        {
            return false;
        }
        let tenants = tenants_of(charged);
        for limit in applied.iter_mut().filter(|limit| !is_charged(limit)) {
            // A refusal leaves the other limits out of the decision, which the stages do.
            if !self.decide_one(params, limit) || !limit.verdict.is_allowed() {
                return false;
            }
        }
        let (store, CheckParams { now, mode, .. }) = (&self.local.store, *params);
        let mut verdicts = SmallVec::<Verdict, 2>::new();
        if !store.decide_group(now, &requests, &tenants, mode, Slots::Open, &mut verdicts) {
            return false;
        }
        // The store has only read the counters of a group that it refuses.
        let mode = refusing(&requests, &verdicts)
            .next()
            .map_or(mode, |_| Mode::Peek);
        let charged = applied.iter_mut().filter(|limit| is_charged(limit));
        for (limit, verdict) in charged.zip(verdicts) {
            self.write_verdict(limit, verdict, mode);
        }
        true
    }

    #[inline]
    fn write_verdict(&self, limit: &mut LimitCheck, verdict: Verdict, mode: Mode) {
        if mode == Mode::Consume && verdict.is_allowed() {
            limit.charged = limit.cost;
        }
        // The store admits costs beyond the limit of an *overdraft* rule, but the client must see a refusal.
        limit.verdict = limit.rule.enforce_overdraft(limit.cost, verdict);
        limit.decider = Decider::Owner;
        limit.boot = self.local.boot.0;
    }

    pub(super) fn run_stages(
        self: &Arc<Self>,
        params: CheckParams,
        applied: Vec<LimitCheck>,
    ) -> NowOrLater<Decision> {
        let routes = self.routes.load();
        let mut check = RunningCheck::new(params, applied);
        self.finisher.known_usage.refuse_lost_keys(&mut check);
        if check.is_refused() {
            return NowOrLater::Now(self.finisher.finish(params.now, check));
        }
        // There is no plan while a counter of the check is still on its way to this node.
        let Some(mut plan) = CheckPlan::new(&self.local, &routes, &check) else {
            return self.restart_after(Wait::Handoff, check);
        };
        match self.decide_without_peers(&routes, &mut check, &mut plan) {
            Err(wait) => self.restart_after(wait, check),
            Ok(probe) if check.is_refused() => {
                drop(probe);
                longest_wait::finish_refused(&self.dispatcher, &plan, check)
            }
            Ok(_) if !plan.has_remote() => NowOrLater::Now(self.finisher.finish(params.now, check)),
            Ok(probe) => self.dispatcher.dispatch(&routes, &plan, check, probe),
        }
    }

    /// Stages 2 to 4. Returns a [`Probe`] if a cached refusal has expired, and this check is to ask the owner while the
    /// key's other checks wait.
    fn decide_without_peers(
        &self,
        routes: &Routes,
        check: &mut RunningCheck,
        plan: &mut CheckPlan<'_>,
    ) -> Result<Option<Probe>, Wait> {
        let mut probe = None;
        for role in [LimitRole::NeedsRoom, LimitRole::Charge] {
            self.decide_local(check, plan, role)?;
            if role == LimitRole::Charge && !check.is_refused() {
                self.finisher.credit.decide(routes, check, plan);
            }
            if !check.is_refused() {
                self.consult_cache(check, plan, role, &mut probe)?;
            }
            if check.is_refused() {
                break;
            }
        }
        Ok(probe)
    }

    /// Admits a check without counting it, as the operator's kill switch requires.
    pub(super) fn bypass(&self, params: CheckParams, applied: Vec<LimitCheck>) -> Decision {
        let mut check = RunningCheck::new(params, applied);
        for limit in 0..check.applied.len() {
            if check.applied[limit].is_uncounted() {
                continue;
            }
            let verdict = Verdict {
                outcome: Outcome::Allow,
                retry_after: Some(Nanos::ZERO),
                ..empty_verdict(&check.applied[limit].rule)
            };
            let admission = exact_verdict(&self.local, verdict, Decider::KillSwitch);
            check.record_uncharged(limit, admission);
        }
        self.finisher.finish(params.now, check)
    }

    /// Refuses a check by one limit without asking its counter, so that it does not overtake that key's waiters.
    #[cold]
    pub(super) fn refuse_behind_waiters(
        &self,
        params: CheckParams,
        applied: Vec<LimitCheck>,
        limit: usize,
    ) -> Decision {
        let verdict = applied[limit].verdict_behind_waiters();
        let mut check = RunningCheck::new(params, applied);
        check.record_uncharged(
            limit,
            exact_verdict(&self.local, verdict, Decider::NegativeCache),
        );
        self.finisher.finish(params.now, check)
    }

    /// Decides the limits of one role that this node owns, and then those without an owner.
    fn decide_local(
        &self,
        check: &mut RunningCheck,
        plan: &CheckPlan<'_>,
        role: LimitRole,
    ) -> Result<(), Wait> {
        let now = check.params.now;
        let local = check.with_role(plan.local(), role);
        if !local.is_empty() {
            let requests = check.requests(&local);
            let tenants = check.tenants(&local);
            // A peer's refusal of another limit would roll these charges back.
            let finality = match plan.has_remote() {
                true => Finality::Provisional,
                false => Finality::Final,
            };
            let group = check
                .params_for(&local)
                .group(&requests, &tenants, finality);
            match decide_as_owner(&self.local, now, group) {
                Some(outcome) => self.fallback.record_or_decide(now, check, &local, outcome),
                // A handoff of one of the keys is under way.
                None if check.params.may_await_handoff => return Err(Wait::Handoff),
                None => self.fallback.decide(now, check, &local),
            }
        }
        let ownerless = check.with_role(plan.ownerless(), role);
        if !ownerless.is_empty() && !check.is_refused() {
            self.fallback.decide(now, check, &ownerless);
        }
        Ok(())
    }

    /// Records the first cached refusal of a remote limit with this role, or else may make this check the `probe`.
    fn consult_cache(
        &self,
        check: &mut RunningCheck,
        plan: &CheckPlan<'_>,
        role: LimitRole,
        probe: &mut Option<Probe>,
    ) -> Result<(), Wait> {
        let CheckParams { now, deadline, .. } = check.params;
        let groups = plan.remote().filter(|group| group.role == role);
        for &limit in groups.flat_map(|group| group.limits) {
            // A check with other limits to charge may already hold charges, so it cannot start again. A check that must
            // stay in order with the later checks of its key cannot wait either, because they would overtake it.
            let may_wait = (role == LimitRole::NeedsRoom || check.count(role) == 1)
                && probe.is_none()
                && now < deadline
                && !check.params.is_ordered;
            let request = check.refusal_request(limit);
            match self.cache.refusals.lookup_or_probe(now, deadline, &request) {
                CacheLookup::Denied(verdict) => {
                    let refusal = exact_verdict(&self.local, verdict, Decider::NegativeCache);
                    check.record_uncharged(limit, refusal);
                    break;
                }
                CacheLookup::Probe(ticket) if may_wait => {
                    *probe = Some(Probe::new(&self.cache, ticket));
                }
                // Decline, so that the key's next check becomes the probe.
                CacheLookup::Probe(ticket) => self.cache.refusals.cancel_probe(ticket),
                CacheLookup::Wait(until) if may_wait => {
                    let key = request.key;
                    return Err(Wait::Probe { key, until });
                }
                CacheLookup::Wait(_) | CacheLookup::Nothing => {}
            }
        }
        Ok(())
    }

    /// Runs a check again after a wait. It must not have charged anything.
    fn restart_after(self: &Arc<Self>, wait: Wait, check: RunningCheck) -> NowOrLater<Decision> {
        let RunningCheck {
            mut params,
            applied,
            ..
        } = check;
        let pipeline = Arc::clone(self);
        NowOrLater::Later(Box::pin(async move {
            let Self { local, cache, .. } = &*pipeline;
            match wait {
                Wait::Handoff => {
                    let has_arrived = await_handoff(local, &params, &applied).await;
                    params.may_await_handoff = has_arrived && params.now < params.deadline;
                }
                Wait::Probe { key, until } => {
                    let until = local.clock.instant(until.min(params.deadline));
                    cache.await_probe(params.now, key, until).await;
                }
            }
            params.now = local.clock.now();
            pipeline.run(params, applied).resolve().await
        }))
    }
}
