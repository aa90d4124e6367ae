//! Applies a limit's `fallback` setting, always with a degraded verdict.
//!
//! It applies when neither the key's owner nor its standby can decide, or when the limit has `minority = "fallback"`,
//! which `fallback = "deny"` implies, and this node has lost the majority of the cluster in the last five minutes.

use smallvec::SmallVec;
use tollgate_cluster::{Cause, ChargeSource};
use tollgate_limit::{Decider, Fallback, LimitCheck, Nanos};

use super::{
    CheckContext,
    own_counters::own_verdict,
    running_check::{GroupOutcome, RunningCheck},
};
use crate::owner::LocalNode;

/// Records the verdicts of `outcome` in the check, and decides those of `limits` that it leaves undecided.
pub(super) fn record_or_decide(
    context: &CheckContext,
    now: Nanos,
    check: &mut RunningCheck,
    limits: &[usize],
    outcome: GroupOutcome,
) {
    match outcome {
        GroupOutcome::Decided { source, verdicts } => {
            check.combiner.record_group(source, limits, verdicts);
        }
        GroupOutcome::Undecided => decide(context, now, check, limits),
        GroupOutcome::Split(outcomes) => {
            for (limit, outcome) in limits.iter().zip(outcomes) {
                record_or_decide(context, now, check, &[*limit], outcome);
            }
        }
    }
}

/// Decides the limits with these indices, and records their verdicts in the check.
pub(super) fn decide(
    context: &CheckContext,
    now: Nanos,
    check: &mut RunningCheck,
    limits: &[usize],
) {
    let (local, counters) = (&context.local, &context.fallback_counters);
    let active_members = context.routes.load().view.placement.members().len();
    // A fair fallback divides a limit by the number of members. A minority sees only its own side of the partition,
    // so it uses the size of the whole cluster.
    let members = active_members.max(local.degradation.cluster_size_if_minority());
    let selected: SmallVec<_, 2> = limits.iter().map(|limit| &check.limits[*limit]).collect();
    // A node that has a key's counts normally decides on them, and does not fall back. The exceptions are a cluster
    // in which all nodes are stopping, a minority partition, and the checks that waited through a pause of this
    // process. The fallback then starts from those counts. At other times they may be a former owner's, and so
    // older than the last answer.
    let was_stalled = local.stalls.is_late(now) || local.may_be_replaced(now);
    for limit_check in &selected {
        let are_current = active_members == 0 || was_stalled || lacks_majority(local, limit_check);
        let are_best_known = limit_check.limit.fallback() == Fallback::LocalFull
            && context.readings.last_usage(now, limit_check.key).is_none();
        if (are_current || are_best_known)
            && let Some(known) = local.store.read(now, limit_check.key, &limit_check.rule)
        {
            counters.start_from(now, limit_check, known.used, now, members);
        }
    }
    // A peek or a refusal also starts a counter, which no backfill removes. So a later answer must replace it.
    for limit_check in selected
        .iter()
        .filter(|it| it.limit.fallback() == Fallback::LocalFull)
    {
        if let Some((used, answered_at)) = context.readings.last_usage(now, limit_check.key) {
            counters.start_from(now, limit_check, used, answered_at, members);
        }
    }
    let decided = counters.decide(now, &selected, check.params_for(limits).mode, members);
    if decided.is_charged {
        schedule_backfills(context, &selected);
    }
    for limit_check in &selected {
        let cause = match lacks_majority(local, limit_check) {
            true => Cause::Minority,
            false => Cause::Fallback,
        };
        local
            .degradation
            .count(now, Some(cause), &[limit_check.request()]);
    }
    let degraded = true;
    let verdicts = decided.verdicts.into_iter();
    let verdicts = verdicts.map(|it| own_verdict(local, it, Decider::Fallback, degraded));
    check
        .combiner
        .record_group(ChargeSource::Fallback, limits, verdicts);
}

/// Notes that the owners of these limits must later be sent the charges.
fn schedule_backfills(context: &CheckContext, limits: &[&LimitCheck]) {
    let owed = &context.local.owed;
    for limit_check in limits {
        match lacks_majority(&context.local, limit_check) {
            true => owed.record_minority_charge(limit_check.key.slot()),
            false => owed.record_fallback_charge(limit_check.key.slot()),
        }
    }
}

/// Whether a limit uses its fallback because this node is on the minority side of a partition.
pub(super) fn lacks_majority(local: &LocalNode, limit_check: &LimitCheck) -> bool {
    let degradation = &local.degradation;
    // A claim denies if its owner is unreachable, but a minority must still accept receipts.
    degradation.is_minority()
        && limit_check.limit.falls_back_in_minority()
        && !degradation.is_receipt_rule(&limit_check.rule)
}
