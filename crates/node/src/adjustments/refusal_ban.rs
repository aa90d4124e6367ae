//! Counts refusals towards a ban, for limits with `ban.after`.
//!
//! Such a limit has two counters for each key, both at the key's owner: its own, and one that counts refusals. The node
//! that received the check reports each refusal to the owner, so that refusals repeated from its cache count too. It
//! then reads the limit's own counter, which shows whether the key is now banned.
//!
//! The response waits for this, within the check's deadline, so the refusal that starts a ban already says how long the
//! ban lasts. Refusals of a banned key are not reported, and neither are those whose owner is unreachable.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Ask, Change, Checking, DecidedCheck, LimitCheck, Nanos, Outcome, Reason, Verdict,
};

use super::Adjuster;
use crate::{adjustment_router::ChargeHolder, check::Checker, clock::Clock as _};

/// Reports the refusals of a check once it is decided.
pub(crate) fn count_refusals(
    checked: Checking,
    adjuster: &Arc<Adjuster>,
    checker: &Arc<Checker>,
    deadline: Nanos,
) -> Checking {
    let has_nothing_to_report =
        |it: &DecidedCheck| it.limits.iter().all(|it| refusal_of(it).is_none());
    if matches!(&checked, Checking::Now(decision) if has_nothing_to_report(decision)) {
        return checked;
    }
    let (adjuster, checker) = (Arc::clone(adjuster), Arc::clone(checker));
    Checking::Later(Box::pin(async move {
        let mut decision = checked.decision().await;
        for limit in &mut decision.limits {
            if let Some(banned) = report(&adjuster, limit, deadline).await {
                // The cached refusal dates from before the ban.
                checker.negative_cache().forget(limit.key);
                // `banned` is the verdict for a cost of one. The check's own cost may wait longer, or never fit.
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

/// The key and rule of the counter of refusals, with a cost of one. `None` if this verdict does not count.
fn refusal_of(limit: &LimitCheck) -> Option<Ask> {
    limit.limit.refusal_to_count(limit.key, &limit.verdict)
}

/// Reports one limit's refusal, if it counts. Returns the owner's verdict if the key is now banned.
async fn report(adjuster: &Adjuster, limit: &LimitCheck, deadline: Nanos) -> Option<Verdict> {
    let refusal_counter = refusal_of(limit)?;
    let now = adjuster.local.clock.now();
    let adjustment = Adjustment {
        ask: refusal_counter,
        change: Change::Failure,
    };
    let expires = now.saturating_add(refusal_counter.rule.window().span());
    let envelope = AdjustmentEnvelope::for_any_owner(adjustment, expires);
    // Reserve no room in the retry queue, so that a flood of refusals cannot displace refunds.
    let no_room = None;
    let reading =
        adjuster.deliver_and_read(deadline, ChargeHolder::Owner, envelope, no_room, limit.rule);
    let verdict = reading.await.ok()?.verdict;
    (verdict.outcome == Outcome::Refuse(Reason::Banned)).then_some(verdict)
}
