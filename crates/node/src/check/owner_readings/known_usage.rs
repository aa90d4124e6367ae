//! Holds a key to the usage that this entry node remembers, while the node that decides it may lack its counts.
//!
//! A partition can hide both copies of a counter, and its new owner then counts from zero. If this node knows that a
//! key's slot was lost, it refuses a check that does not fit the remembered usage before any counter is charged.
//! Otherwise only the verdict shows that counts may be missing, as after a failover. This node then overrules an
//! admission, and the charge is rolled back.

use tollgate_cluster::LimitVerdict;
use tollgate_limit::{
    Call, Cost, Counted, Decider, Fallback, LimitCheck, LimitRole, Mode, Nanos, Outcome, Reason,
    Verdict,
};

use crate::check::{
    CheckContext,
    fallback::lacks_majority,
    own_counters::own_verdict,
    running_check::{CheckParams, RunningCheck},
};

/// Records the first refusal by the remembered usage of a key whose slot was lost.
#[inline]
pub(in crate::check) fn refuse_lost_keys(context: &CheckContext, check: &mut RunningCheck) {
    let (local, now) = (&context.local, check.params.now);
    let degradation = &local.degradation;
    for (index, limit) in check.limits.iter().enumerate() {
        if degradation.lost.was_lost(now, limit.key.slot())
            && let Some(cause) = degradation.cause(now, &limit.request())
            && !(lacks_majority(local, limit) && limit.limit.fallback() == Fallback::Allow)
            && let Some(known) = known_verdict(context, now, &check.params, limit)
            && !known.is_allowed()
        {
            degradation.count(now, Some(cause), &[limit.request()]);
            check.record_uncharged(index, own_verdict(local, known, Decider::Remembered, true));
            return;
        }
    }
}

/// Corrects the degraded verdicts of a check by the remembered usage, and then remembers them.
#[cold]
pub(in crate::check) fn reconcile(
    context: &CheckContext,
    now: Nanos,
    check: &mut RunningCheck,
    has_peers: bool,
) {
    let (params, combiner) = (&check.params, &mut check.combiner);
    for (index, limit) in check.limits.iter().enumerate() {
        if let Some(answer) = combiner.answer_mut(index)
            && may_lack_counts(context, now, limit, answer)
            && !is_admitted_by_setting(limit, answer)
            && let Some(known) = known_verdict(context, now, params, limit)
            && is_stricter(&known, &answer.verdict)
        {
            // The rollback needs the position of the charge, and the boot that made it.
            answer.verdict = Verdict {
                charged_slice: answer.verdict.charged_slice,
                ..known
            };
            answer.decider = Decider::Remembered;
            combiner.refuse();
        }
    }
    let is_refused = combiner.is_refused();
    for (index, limit) in check.limits.iter().enumerate() {
        let Some(answer) = combiner.answer_mut(index) else {
            continue;
        };
        // The usage in an admission includes a charge that the refusal rolls back.
        let is_obsolete = is_refused && answer.verdict.is_allowed();
        if answer.degraded && !is_obsolete && params.call != Call::Claim {
            remember(context, now, params, limit, answer, has_peers);
        }
    }
}

fn remember(
    context: &CheckContext,
    now: Nanos,
    params: &CheckParams,
    limit: &LimitCheck,
    answer: &mut LimitVerdict,
    has_peers: bool,
) {
    let (request, mut verdict) = (limit.request(), answer.verdict);
    if !may_lack_counts(context, now, limit, answer) {
        if answer.decider == Decider::Owner {
            let verdict = without_estimate(params, request.cost, verdict);
            context
                .readings
                .usage
                .record_verdict(now, &request, &verdict);
        }
        return;
    }
    let is_charged =
        verdict.is_allowed() && params.mode == Mode::Consume && limit.role == LimitRole::Charge;
    // A client gives these charges back through any node, which this one would not see.
    let is_temporary = params.call == Call::Reserve || limit.limit.counted() == Counted::Failures;
    let charged = match is_charged && !(is_temporary && has_peers) {
        true => limit.cost,
        false => Cost::ZERO,
    };
    if answer.decider == Decider::Fallback {
        if charged == Cost::ZERO {
            return;
        }
        // The rest of a fallback's count comes from an earlier answer, and must not be prolonged.
        verdict.used = charged.units();
    } else if is_charged && charged == Cost::ZERO {
        verdict.used = verdict.used.saturating_sub(limit.cost.units());
    }
    context
        .readings
        .usage
        .record_partial_verdict(now, &request, &verdict, charged);
    if !is_admitted_by_setting(limit, answer)
        && let Some(known) = known_verdict(context, now, params, limit)
        && known.used > answer.verdict.used
    {
        answer.verdict.used = known.used;
        answer.verdict.remaining = known.remaining.min(answer.verdict.remaining);
    }
}

fn may_lack_counts(
    context: &CheckContext,
    now: Nanos,
    limit: &LimitCheck,
    answer: &LimitVerdict,
) -> bool {
    answer.degraded
        && match answer.decider {
            Decider::Owner => context
                .local
                .degradation
                .lost
                .was_lost(now, limit.key.slot()),
            Decider::Standby | Decider::Fallback => true,
            Decider::Remembered | Decider::Credit | Decider::KillSwitch | Decider::Override => {
                false
            }
        }
}

/// The verdict by the remembered usage, if that applies to the limit.
fn known_verdict(
    context: &CheckContext,
    now: Nanos,
    params: &CheckParams,
    limit: &LimitCheck,
) -> Option<Verdict> {
    // A report must reach its counter, and a tenant's verdict says nothing about other tenants.
    let applies = params.call.asks_admission()
        && limit.rule.is_enforced()
        && limit.tenant.is_none()
        && !limit.is_uncounted();
    applies.then(|| context.readings.usage.verdict(now, &limit.request()))?
}

/// Leaves an admitted estimate out of the usage, because the client settles it through any node.
///
/// Say that the owner reports 900 units, of which this check has reserved 800. The remembered usage is 100. If it were
/// 900, a fallback would go on refusing after another node had settled the call at a small cost.
pub(super) fn without_estimate(params: &CheckParams, cost: Cost, mut verdict: Verdict) -> Verdict {
    if verdict.is_allowed() && params.mode == Mode::Consume && params.call == Call::Reserve {
        verdict.used = verdict.used.saturating_sub(cost.units());
    }
    verdict
}

fn is_admitted_by_setting(limit: &LimitCheck, answer: &LimitVerdict) -> bool {
    answer.decider == Decider::Fallback && limit.limit.fallback() == Fallback::Allow
}

fn is_stricter(known: &Verdict, decided: &Verdict) -> bool {
    match decided.outcome {
        Outcome::Allow => !known.is_allowed(),
        Outcome::Refuse(Reason::Banned | Reason::Undecided) => false,
        Outcome::Refuse(_) => known.outcome == Outcome::Refuse(Reason::Banned),
    }
}
