//! The last stage of a check: builds its decision, rolls back the charges of a refused check, and updates the metrics.
//!
//! Say that a check falls under a limit per user, which this node owns, and a limit per address, which a peer owns.
//! This node charges the user's counter, and then the peer refuses. A refused check must cost nothing, so the user's
//! charge is rolled back.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, ChargeSource};
use tollgate_limit::{Call, Charge, Decider, Decision, LimitCheck, Mode, Nanos};

use super::{
    CheckContext,
    owner_readings::{Credit, known_usage},
    running_check::{CheckParams, RunningCheck},
};
use crate::adjustments::backlog::Stop;

pub(super) fn finish(context: &Arc<CheckContext>, now: Nanos, mut check: RunningCheck) -> Decision {
    if check.combiner.is_degraded() {
        let has_peers = !context.routes.load().view.members.is_empty();
        known_usage::reconcile(context, now, &mut check, has_peers);
    }
    let is_refused = check.is_refused();
    let RunningCheck {
        params,
        mut limits,
        combiner,
    } = check;
    let age = now.saturating_sub(params.now);
    let on_charge = |source, limit: &LimitCheck, charge: Charge| match (source, is_refused) {
        (ChargeSource::Credit, false) => Credit(context).commit(now, charge.key, charge.cost),
        (ChargeSource::Credit, true) => Credit(context).release(charge.key, charge.cost),
        (ChargeSource::Store, true) => {
            roll_back_in_store(context, now, age, &charge);
            roll_back_use(context, now, limit, &charge);
        }
        (ChargeSource::Fallback, true) => {
            let stop = Stop::Fallback(context.local.boot);
            context
                .router
                .roll_back_from(now, &context.routes.load(), stop, &charge, age);
        }
        (ChargeSource::Peer, true) => {
            let is_remembered = !limit.degraded && params.call != Call::Reserve;
            context
                .readings
                .handle_rollback(now, &charge, is_remembered);
            context
                .router
                .roll_back(now, &context.routes.load(), &charge, age);
            roll_back_use(context, now, limit, &charge);
        }
        (ChargeSource::Nowhere, true) | (_, false) => {}
    };
    combiner.write_verdicts(params.mode, &mut limits, on_charge);
    for limit in limits.iter_mut().filter(|it| it.is_uncounted()) {
        limit.boot = context.local.boot.0;
    }
    count_in_metrics(context, &params, &limits);
    Decision::new(params.id, limits)
}

/// Undoes a charge that this node made as the key's owner, or on its replica in the owner's place.
fn roll_back_in_store(context: &CheckContext, now: Nanos, age: Nanos, charge: &Charge) {
    let (local, slot) = (&context.local, charge.key.slot());
    let Adjustment { request, change } = Adjustment::rollback_of(charge, age);
    local.store.adjust(now, &request, change);
    // A charge on the replica may already have been backfilled to the owner, which then needs the rollback too.
    if !local.slot_states.holds(slot) {
        local.owed.record_replica_rollback(slot);
    }
    local.activity.mark_counter_changed();
}

/// Takes a charge out of its tenant's use, if its limit has `fair_by`.
fn roll_back_use(context: &CheckContext, now: Nanos, limit: &LimitCheck, charge: &Charge) {
    if let Some(tenant) = limit.tenant {
        context.readings.forget_refusal(tenant.part_of(charge.key));
        let rollback = Adjustment::rollback_of(charge, Nanos::ZERO);
        context
            .local
            .correct_use(now, &context.routes.load(), tenant, &rollback);
    }
}

/// Counts a decision, unless the check only read its counters or will be retried.
pub(super) fn count_in_metrics(
    context: &CheckContext,
    params: &CheckParams,
    limits: &[LimitCheck],
) {
    if params.mode != Mode::Consume || LimitCheck::will_be_retried(limits) {
        return;
    }
    // A block that is not enforced is a dry run: the response shows it, but the check is not refused.
    let is_blocked = limits
        .last()
        .is_some_and(|it| it.is_block() && it.refuses());
    match params.call {
        Call::Check | Call::Acquire | Call::Reserve if is_blocked => {
            context.traffic.count_refusal_without_counter();
        }
        Call::Check | Call::Acquire | Call::Reserve => context.traffic.count(limits),
        // An internal check, which is not client traffic.
        Call::Claim => {}
        // The request's own check has been counted.
        Call::Report(_) | Call::Refund => return,
    }
    for limit in limits {
        // Limits that a caller defines in the check itself share one tally.
        let tally = match limit.limit.is_inline() && !limit.is_block() {
            true => &context.traffic.inline_tally,
            false => limit.limit.tally(),
        };
        tally.count_as(
            &limit.verdict,
            limit.decider.reported(),
            limit.rule.is_enforced(),
        );
        if limit.boot != context.local.boot.0 && limit.decider != Decider::Credit {
            tally.count_remote();
        }
        if limit.degraded && limit.verdict.is_allowed() {
            context.local.metrics.degraded_admissions.increment();
        }
    }
}
