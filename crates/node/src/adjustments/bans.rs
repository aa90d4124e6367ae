//! Starts the bans that need no receipt: for refusals (`ban.after`), and for reported responses (`statuses`).
//!
//! A limit with `ban.after` has two counters for each key, both at the key's owner: its own, and one that counts refusals. The node
//! that received the check reports each refusal to the owner, so that refusals repeated from its cache count too. It
//! then reads the limit's own counter, which shows whether the key is now banned.
//!
//! The response waits for this, within the check's deadline, so the refusal that starts a ban already says how long the
//! ban lasts. Refusals of a banned key are not reported, and neither are those whose owner is unreachable.
//!
//! A limit with `statuses` normally bans at the report that exhausts it. Counts that merge after a restart or a partition
//! can exhaust it too, and a refused key causes no more reports. So the owner's refusal of a check also starts that ban.

use std::sync::Arc;

use tollgate_cluster::{Adjustment, AdjustmentEnvelope};
use tollgate_limit::{
    Change, Cost, CounterRequest, Decider, Decision, LimitCheck, Nanos, NowOrLater, Outcome,
    Reason, Verdict,
};

use super::{
    Adjuster,
    backlog::{BacklogRoom, Stop},
};
use crate::{check::EntryNode, clock::Clock as _};

/// Reports the refusals of a check once it is decided.
pub(crate) fn count_refusals(
    checked: NowOrLater<Decision>,
    adjuster: &Arc<Adjuster>,
    entry_node: &Arc<EntryNode>,
    deadline: Nanos,
) -> NowOrLater<Decision> {
    let has_nothing_to_report =
        |it: &Decision| it.limits.iter().all(|it| refusal_of(it).is_none()) || it.will_be_retried();
    if matches!(&checked, NowOrLater::Now(decision) if has_nothing_to_report(decision)) {
        return checked;
    }
    let (adjuster, entry_node) = (Arc::clone(adjuster), Arc::clone(entry_node));
    NowOrLater::Later(Box::pin(async move {
        let mut decision = checked.resolve().await;
        if decision.will_be_retried() {
            return decision;
        }
        for limit in &mut decision.limits {
            // Reserve no room in the retry queue, so that a flood of refusals cannot displace refunds.
            if let Some(refusal) = refusal_of(limit)
                && let Some(banned) = send_failure(&adjuster, limit, refusal, None, deadline).await
            {
                entry_node.readings().handle_ban(
                    adjuster.local.clock.now(),
                    &limit.request(),
                    &banned,
                );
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

/// Starts the key's ban if a reported response has exhausted the limit. Returns the limit's new state.
pub(crate) async fn ban_if_exhausted(
    adjuster: Arc<Adjuster>,
    entry_node: Arc<EntryNode>,
    mut limit: LimitCheck,
) -> LimitCheck {
    // A cached refusal may date from before a reset.
    if limit.decider != Decider::Remembered
        && let Some(failure) = limit.request().ban_after_report(&limit.verdict)
    {
        // Only the last charge is retried, so that a key takes one place in the retry queue.
        let room = limit
            .verdict
            .is_allowed()
            .then(|| adjuster.backlog.reserve(1))
            .flatten();
        let deadline = entry_node.deadline(adjuster.local.clock.now());
        if let Some(banned) = send_failure(&adjuster, &limit, failure, room, deadline).await {
            entry_node
                .readings()
                .handle_ban(adjuster.local.clock.now(), &limit.request(), &banned);
            limit.verdict = banned;
        }
    }
    // A report is final, so it has nothing for a receipt or a withdrawal.
    limit.charged = Cost::ZERO;
    limit
}

/// The failure that this verdict causes, if any.
fn refusal_of(limit: &LimitCheck) -> Option<CounterRequest> {
    if limit.limit.counts_responses() {
        let is_exact = limit.decider == Decider::Owner && !limit.degraded;
        let failure = limit.request().ban_after_report(&limit.verdict)?;
        // The check is no failure itself, so the owner decides from the charges alone.
        let cost = Cost::ZERO;
        return (is_exact && !limit.verdict.is_allowed())
            .then_some(CounterRequest { cost, ..failure });
    }
    let mut refusal = limit.limit.refusal_to_count(limit.key, &limit.verdict)?;
    // The shadow switch changes only the check's own rule.
    refusal.rule.enforcement = limit.rule.enforcement;
    Some(refusal)
}

/// Returns the owner's verdict if the key is now banned.
async fn send_failure(
    adjuster: &Adjuster,
    limit: &LimitCheck,
    failure: CounterRequest,
    room: Option<BacklogRoom>,
    deadline: Nanos,
) -> Option<Verdict> {
    let now = adjuster.local.clock.now();
    let adjustment = Adjustment {
        request: failure,
        change: Change::Failure,
    };
    let expires = now.saturating_add(failure.rule.window().span());
    let envelope = AdjustmentEnvelope::for_any_owner(adjustment, expires);
    let reading = adjuster.deliver_and_read(deadline, Stop::Owner, envelope, room, limit.rule);
    let verdict = reading.await.ok()?.verdict;
    (verdict.outcome == Outcome::Refuse(Reason::Banned)).then_some(verdict)
}
