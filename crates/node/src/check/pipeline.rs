//! Decides all limits of one check, wherever their counters are.
//!
//! [`run_stages`] runs these stages. Once a limit has refused, it skips to the last, by way of
//! [`longest_wait`] if no request has been sent.
//!
//! 1. [`CheckPlan`] groups the limits by their role, and by the node that owns their keys.
//! 2. `decide_local` decides the limits that need no peer.
//! 3. [`Credit`] admits the remote limits that have a `tolerance` and enough credit.
//! 4. `consult_cache` repeats a remote owner's recent refusal.
//! 5. [`dispatch`] sends all other limits to their owners at once.
//! 6. [`finish`] builds the decision. If a limit has refused, it rolls back the charges of the others.
//!
//! While counts may be missing, [`known_usage`] can also refuse a check, before the first stage or in the last.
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

use super::{
    CheckContext,
    deadline::await_handoff,
    dispatcher::{CheckPlan, dispatch},
    fallback,
    finish::{count_in_metrics, finish},
    longest_wait,
    own_counters::{decide_as_owner, empty_verdict, exact_verdict},
    owner_readings::{Credit, Probe, known_usage},
    running_check::{CheckParams, CounterRequests, Finality, RunningCheck, tenants_of},
};
use crate::{clock::Clock as _, owner::refusing, routes::Routes};

/// What a check waits for before it starts again.
enum Wait {
    /// This node is a key's new owner, and the previous owner is still sending it the counters.
    Handoff,
    /// The key's cached refusal has expired, and another check, the *probe*, is asking the owner again.
    Probe { key: KeyHash, until: Nanos },
}

pub(super) fn run(
    context: &Arc<CheckContext>,
    params: CheckParams,
    mut selected: Vec<LimitCheck>,
) -> NowOrLater<Decision> {
    match fast_path(context, &params, &mut selected) {
        true => NowOrLater::Now(Decision::new(params.id, selected)),
        false => run_stages(context, params, selected),
    }
}

/// The fast path for limits that this node owns and can decide exactly. Planning and combining would add half to its
/// cost. Returns false, with nothing charged, in any other situation.
#[inline]
pub(super) fn fast_path(
    context: &CheckContext,
    params: &CheckParams,
    selected: &mut [LimitCheck],
) -> bool {
    let is_decided = match selected {
        [] => false,
        [only] => decide_one(context, params, only),
        _ => decide_several(context, params, selected),
    };
    if is_decided {
        context.local.activity.mark_checked(&context.local.store);
        count_in_metrics(context, params, selected);
    }
    is_decided
}

/// The stages handle the cases in which counts may be missing, or a peer may have taken over during a pause.
#[inline]
fn needs_stages(context: &CheckContext, now: Nanos, requests: &[CounterRequest]) -> bool {
    context.local.cause_as_owner(now, requests).is_some() || context.local.may_be_replaced(now)
}

#[inline]
fn decide_one(context: &CheckContext, params: &CheckParams, limit: &mut LimitCheck) -> bool {
    let (store, mode) = (&context.local.store, params.mode_for(limit.role));
    let request = limit.request();
    if limit.is_uncounted() || needs_stages(context, params.now, slice::from_ref(&request)) {
        return false;
    }
    let Some(verdict) = store.decide_one(params.now, &request, limit.tenant, mode, Slots::Open)
    else {
        return false;
    };
    write_verdict(context, limit, verdict, mode);
    true
}

/// Not inlined, because that slows down the check of one limit.
#[inline(never)]
fn decide_several(
    context: &CheckContext,
    params: &CheckParams,
    selected: &mut [LimitCheck],
) -> bool {
    let is_charged = |limit: &LimitCheck| limit.role == LimitRole::Charge;
    let charged = selected.iter().filter(|limit| is_charged(limit));
    let requests: CounterRequests = charged.clone().map(LimitCheck::request).collect();
    if charged.clone().any(LimitCheck::is_uncounted) || needs_stages(context, params.now, &requests)
    {
        return false;
    }
    let tenants = tenants_of(charged);
    for limit in selected.iter_mut().filter(|limit| !is_charged(limit)) {
        // A refusal leaves the other limits out of the decision, which the stages do.
        if !decide_one(context, params, limit) || !limit.verdict.is_allowed() {
            return false;
        }
    }
    let (store, CheckParams { now, mode, .. }) = (&context.local.store, *params);
    let mut verdicts = SmallVec::<Verdict, 2>::new();
    if !store.decide_group(now, &requests, &tenants, mode, Slots::Open, &mut verdicts) {
        return false;
    }
    // The store has only read the counters of a group that it refuses.
    let mode = refusing(&requests, &verdicts)
        .next()
        .map_or(mode, |_| Mode::Peek);
    let charged = selected.iter_mut().filter(|limit| is_charged(limit));
    for (limit, verdict) in charged.zip(verdicts) {
        write_verdict(context, limit, verdict, mode);
    }
    true
}

#[inline]
fn write_verdict(context: &CheckContext, limit: &mut LimitCheck, verdict: Verdict, mode: Mode) {
    if mode == Mode::Consume && verdict.is_allowed() {
        limit.charged = limit.cost;
    }
    // The store admits costs beyond the limit of an *overdraft* rule, but the client must see a refusal.
    limit.verdict = limit.rule.enforce_overdraft(limit.cost, verdict);
    limit.decider = Decider::Owner;
    limit.boot = context.local.boot.0;
}

pub(super) fn run_stages(
    context: &Arc<CheckContext>,
    params: CheckParams,
    selected: Vec<LimitCheck>,
) -> NowOrLater<Decision> {
    let routes = context.routes.load();
    let mut check = RunningCheck::new(params, selected);
    known_usage::refuse_lost_keys(context, &mut check);
    if check.is_refused() {
        return NowOrLater::Now(finish(context, params.now, check));
    }
    // There is no plan while a counter of the check is still on its way to this node.
    let Some(mut plan) = CheckPlan::new(&context.local, &routes, &check) else {
        return restart_after(context, Wait::Handoff, check);
    };
    match decide_without_peers(context, &routes, &mut check, &mut plan) {
        Err(wait) => restart_after(context, wait, check),
        Ok(probe) if check.is_refused() => {
            drop(probe);
            longest_wait::finish_refused(context, &plan, check)
        }
        Ok(_) if !plan.has_remote() => NowOrLater::Now(finish(context, params.now, check)),
        Ok(probe) => dispatch(context, &routes, &plan, check, probe),
    }
}

/// Stages 2 to 4. Returns a [`Probe`] if a cached refusal has expired, and this check is to ask the owner while the
/// key's other checks wait.
fn decide_without_peers(
    context: &Arc<CheckContext>,
    routes: &Routes,
    check: &mut RunningCheck,
    plan: &mut CheckPlan<'_>,
) -> Result<Option<Probe>, Wait> {
    let mut probe = None;
    for role in [LimitRole::NeedsRoom, LimitRole::Charge] {
        decide_local(context, check, plan, role)?;
        if role == LimitRole::Charge && !check.is_refused() {
            Credit(context).decide(routes, check, plan);
        }
        if !check.is_refused() {
            consult_cache(context, check, plan, role, &mut probe)?;
        }
        if check.is_refused() {
            break;
        }
    }
    Ok(probe)
}

/// Admits a check without counting it, as the operator's kill switch requires.
pub(super) fn bypass(
    context: &Arc<CheckContext>,
    params: CheckParams,
    selected: Vec<LimitCheck>,
) -> Decision {
    let mut check = RunningCheck::new(params, selected);
    for limit in 0..check.limits.len() {
        if check.limits[limit].is_uncounted() {
            continue;
        }
        let verdict = Verdict {
            outcome: Outcome::Allow,
            retry_after: Some(Nanos::ZERO),
            ..empty_verdict(&check.limits[limit].rule)
        };
        let admission = exact_verdict(&context.local, verdict, Decider::KillSwitch);
        check.record_uncharged(limit, admission);
    }
    finish(context, params.now, check)
}

/// Refuses a check by one limit without asking its counter, so that it does not overtake that key's waiters.
#[cold]
pub(super) fn refuse_behind_waiters(
    context: &Arc<CheckContext>,
    params: CheckParams,
    selected: Vec<LimitCheck>,
    limit: usize,
) -> Decision {
    let verdict = selected[limit].verdict_behind_waiters();
    let mut check = RunningCheck::new(params, selected);
    check.record_uncharged(
        limit,
        exact_verdict(&context.local, verdict, Decider::Remembered),
    );
    finish(context, params.now, check)
}

/// Decides the limits of one role that this node owns, and then those without an owner.
fn decide_local(
    context: &CheckContext,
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
        match decide_as_owner(&context.local, now, group) {
            Some(outcome) => fallback::record_or_decide(context, now, check, &local, outcome),
            // A handoff of one of the keys is under way.
            None if check.params.may_await_handoff => return Err(Wait::Handoff),
            None => fallback::decide(context, now, check, &local),
        }
    }
    let ownerless = check.with_role(plan.ownerless(), role);
    if !ownerless.is_empty() && !check.is_refused() {
        fallback::decide(context, now, check, &ownerless);
    }
    Ok(())
}

/// Records the first cached refusal of a remote limit with this role, or else may make this check the `probe`.
fn consult_cache(
    context: &CheckContext,
    check: &mut RunningCheck,
    plan: &CheckPlan<'_>,
    role: LimitRole,
    probe: &mut Option<Probe>,
) -> Result<(), Wait> {
    let CheckParams { now, deadline, .. } = check.params;
    let groups = plan.remote().filter(|(to, _)| to.role == role);
    for &limit in groups.flat_map(|(_, limits)| limits) {
        // A check with other limits to charge may already hold charges, so it cannot start again. A check that must
        // stay in order with the later checks of its key cannot wait either, because they would overtake it.
        let may_wait = (role == LimitRole::NeedsRoom || check.count(role) == 1)
            && probe.is_none()
            && now < deadline
            && !check.params.is_ordered;
        let request = check.refusal_request(limit);
        match context
            .readings
            .look_up_refusal(now, deadline, &request, may_wait)
        {
            CacheLookup::Denied(verdict) => {
                let refusal = exact_verdict(&context.local, verdict, Decider::Remembered);
                check.record_uncharged(limit, refusal);
                break;
            }
            CacheLookup::Probe(ticket) => *probe = Some(Probe::new(&context.readings, ticket)),
            CacheLookup::Wait(until) => {
                let key = request.key;
                return Err(Wait::Probe { key, until });
            }
            CacheLookup::Nothing => {}
        }
    }
    Ok(())
}

/// Runs a check again after a wait. It must not have charged anything.
fn restart_after(
    context: &Arc<CheckContext>,
    wait: Wait,
    check: RunningCheck,
) -> NowOrLater<Decision> {
    let RunningCheck {
        mut params,
        limits: selected,
        ..
    } = check;
    let context = Arc::clone(context);
    NowOrLater::Later(Box::pin(async move {
        let local = &context.local;
        match wait {
            Wait::Handoff => {
                let has_arrived = await_handoff(local, &params, &selected).await;
                params.may_await_handoff = has_arrived && params.now < params.deadline;
            }
            Wait::Probe { key, until } => {
                let until = local.clock.instant(until.min(params.deadline));
                context.readings.await_probe(params.now, key, until).await;
            }
        }
        params.now = local.clock.now();
        run(&context, params, selected).resolve().await
    }))
}
