//! Counts refusals towards a ban, for limits with `ban.after`.
//!
//! The node that received the check reports each refusal to the key's owner, so that denials
//! repeated from its cache count too. The response waits for the report, within the check's
//! deadline, so the refusal that starts a ban already says how long the ban lasts. Refusals of a
//! banned key are not reported, and neither are those whose owner is unreachable.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, Returned};
use tollgate_limit::{Ask, Change, Decision, LimitDecision, Nanos, Outcome, Reason, Verdict};

use super::Adjuster;
use crate::{
    check::{Checked, Checker},
    clock::Clock as _,
};

/// Reports the refusals of a check once it is decided.
pub(crate) fn count_refusals(
    checked: Checked,
    adjuster: &Arc<Adjuster>,
    checker: &Arc<Checker>,
    deadline: Nanos,
) -> Checked {
    let has_nothing_to_report = |it: &Decision| it.limits.iter().all(|it| refusal_of(it).is_none());
    if matches!(&checked, Checked::Now(decision) if has_nothing_to_report(decision)) {
        return checked;
    }
    let (adjuster, checker) = (Arc::clone(adjuster), Arc::clone(checker));
    Checked::Later(Box::pin(async move {
        let mut decision = checked.decision().await;
        for limit in &mut decision.limits {
            if let Some(banned) = report(&adjuster, limit, deadline).await {
                checker.pipeline.cache.forget(limit.key);
                // The owner's verdict is for one unit. The check's own cost may have to wait longer, or never fit.
                let waits = limit.verdict.retry_after.zip(banned.retry_after);
                let retry_after = waits.map(|(own, ban)| own.max(ban));
                limit.verdict = Verdict {
                    retry_after,
                    ..banned
                };
            }
        }
        decision
    }))
}

fn refusal_of(limit: &LimitDecision) -> Option<Ask> {
    limit.limit.refusal_to_count(limit.key, &limit.verdict)
}

/// Reports one limit's refusal, if it counts. Returns the owner's verdict if the key is now banned.
async fn report(adjuster: &Adjuster, limit: &LimitDecision, deadline: Nanos) -> Option<Verdict> {
    // The owner counts a refusal as a failure, under the ban's rule.
    let (ask, change) = (refusal_of(limit)?, Change::Failure);
    let now = adjuster.local.clock.now();
    let refusal = Returned {
        amendment: Adjustment { ask, change },
        expires: now.saturating_add(ask.rule.window().span()),
        boot: None,
    };
    // The verdict comes from the limit's own counter.
    let counter = Ask {
        rule: limit.rule,
        ..ask
    };
    // No room in the backlog is reserved, so that a flood of refusals cannot displace refunds.
    let reading = adjuster.apply(now, deadline, counter, Some(refusal), None);
    let verdict = reading.await.ok()?.verdict;
    (verdict.outcome == Outcome::Refuse(Reason::Banned)).then_some(verdict)
}
