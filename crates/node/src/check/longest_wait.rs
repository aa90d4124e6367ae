//! Adds the other spent limits to a check that its entry node has refused, so that its wait is the longest (P5).
//!
//! The pipeline stops at the first refusal, to charge and forward nothing more. This stage only reads the limits that
//! were left out: the local ones in the store, and the remote ones in the cache of refusals. If the
//! [`PeekBudget`](tollgate_cluster::PeekBudget) allows, a peek at their owners fills that cache first.

use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};

use tollgate_cluster::{Indices, PeekId, PeekTurn};
use tollgate_limit::{Algorithm, Decider, Decision, Mode, Nanos, NowOrLater};
use tollgate_wire::peer::Route;

use super::{
    CheckContext,
    dispatcher::CheckPlan,
    finish::finish,
    forward::Forward,
    own_counters::{decide_as_owner, exact_verdict},
    running_check::{CheckParams, Finality, GroupOutcome, RunningCheck},
};
use crate::{clock::Clock as _, link::SentRequest};

/// Finishes a check that was refused before any request was sent.
pub(super) fn finish_refused(
    context: &Arc<CheckContext>,
    plan: &CheckPlan<'_>,
    mut check: RunningCheck,
) -> NowOrLater<Decision> {
    let CheckParams { now, deadline, .. } = check.params;
    let Some((refusing, wait)) = first_wait(&check) else {
        return NowOrLater::Now(finish(context, now, check));
    };
    add_local_refusals(context, plan, &mut check);
    let remote = left_out(&check, plan.remote().flat_map(|(_, limits)| limits));
    let cached = |limit: &usize| {
        context
            .readings
            .refusal(now, &check.refusal_request(*limit))
    };
    let id = peek_id(&check, refusing, &remote);
    let turn = match remote.iter().all(|limit| cached(limit).is_some()) {
        true => PeekTurn::Skip,
        false => context.readings.begin_peek(now, deadline, id, wait),
    };
    let peeks = match turn {
        PeekTurn::Skip => {
            add_cached_refusals(context, now, &mut check, &remote);
            return NowOrLater::Now(finish(context, now, check));
        }
        PeekTurn::Peek => Some(send_peeks(context, plan, &check)),
        PeekTurn::Wait => None,
    };

    // A task, because the local charges must be rolled back even if the caller drops its future.
    let (this, unfinished) = (Arc::clone(context), check.clone());
    let task = tokio::spawn(async move {
        let clock = &this.local.clock;
        if let Some(peeks) = peeks {
            for (forward, mut request) in peeks {
                // The response goes into the cache. A refusal is not worth a retry or a failover.
                drop(forward.receive(&this, &mut request).await);
            }
            this.readings.finish_peek(id);
        } else {
            this.readings.await_peek(clock, id, deadline).await;
        }
        let now = clock.now();
        add_cached_refusals(&this, now, &mut check, &remote);
        finish(&this, now, check)
    });
    let this = Arc::clone(context);
    NowOrLater::Later(Box::pin(async move {
        let finished = task.await;
        finished.unwrap_or_else(|_shutdown| finish(&this, now, unfinished))
    }))
}

/// The first limit that refuses, and its wait. `None` if no other limit could lengthen it.
fn first_wait(check: &RunningCheck) -> Option<(usize, Nanos)> {
    if check.limits.len() < 2 || !check.params.call.asks_admission() {
        return None;
    }
    let (limit, verdict) = check.combiner.first_refusal()?;
    Some((limit, verdict.retry_after?))
}

/// Those of `limits` that have no verdict yet, and could have a wait. A permit can be released at any moment.
fn left_out<'a>(check: &RunningCheck, limits: impl Iterator<Item = &'a usize>) -> Indices {
    let may_wait = |limit: &usize| {
        let rule = &check.limits[*limit].rule;
        rule.is_enforced() && !matches!(rule.algorithm, Algorithm::Concurrency(_))
    };
    let undecided = limits
        .copied()
        .filter(|limit| !check.combiner.is_decided(*limit));
    undecided.filter(may_wait).collect()
}

const fn peeking(check: &RunningCheck) -> CheckParams {
    CheckParams {
        mode: Mode::Peek,
        ..check.params
    }
}

fn add_local_refusals(context: &CheckContext, plan: &CheckPlan<'_>, check: &mut RunningCheck) {
    let limits = left_out(check, plan.local().iter());
    if limits.is_empty() {
        return;
    }
    let (requests, tenants) = (check.requests(&limits), check.tenants(&limits));
    let group = peeking(check).group(&requests, &tenants, Finality::Final);
    let outcome = decide_as_owner(&context.local, check.params.now, group);
    if let Some(GroupOutcome::Decided { verdicts, .. }) = outcome {
        for (limit, answer) in limits.into_iter().zip(verdicts) {
            if !answer.verdict.is_allowed() {
                check.record_uncharged(limit, answer);
            }
        }
    }
}

fn add_cached_refusals(
    context: &CheckContext,
    now: Nanos,
    check: &mut RunningCheck,
    limits: &[usize],
) {
    for &limit in limits {
        if let Some(verdict) = context.readings.refusal(now, &check.refusal_request(limit)) {
            check.record_uncharged(
                limit,
                exact_verdict(&context.local, verdict, Decider::Remembered),
            );
        }
    }
}

fn peek_id(check: &RunningCheck, refusing: usize, others: &[usize]) -> PeekId {
    let mut hasher = DefaultHasher::new();
    for &limit in others {
        let request = check.refusal_request(limit);
        (request.key, request.cost).hash(&mut hasher);
    }
    PeekId {
        refused: check.limits[refusing].refusal_key(),
        others: hasher.finish(),
    }
}

/// Asks each reachable owner about its limits.
fn send_peeks(
    context: &CheckContext,
    plan: &CheckPlan<'_>,
    check: &RunningCheck,
) -> Vec<(Forward, SentRequest)> {
    let peeks = plan.remote().filter_map(|(to, limits)| {
        let limits = left_out(check, limits.iter());
        let link = to
            .owner
            .filter(|link| link.is_usable() && !limits.is_empty())?;
        let forward = Forward {
            params: peeking(check),
            ..Forward::new(check, &limits, link, Route::Owner)
        };
        let request = forward.send(context, check.params.now, None)?;
        Some((forward, request))
    });
    peeks.collect()
}
