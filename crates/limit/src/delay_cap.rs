//! Makes leaky buckets refuse a check whose turn would come later than its caller accepts.
//!
//! The check's rule *sets aside* (withholds) the part of the queue beyond the accepted delay. At 10
//! units per second and a `max_delay` of 500 ms, at most 5 units may be ahead of the check. The
//! node that decides the key thus refuses atomically and charges nothing. Charging and then
//! refunding would not do: if B queued behind A meanwhile, A's refund would give the next caller B's turn.

use smallvec::SmallVec;

use crate::{
    decision::Decision,
    key::KeyHash,
    policy::AppliedLimit,
    question::CheckOptions,
    rule::Algorithm,
    units::Nanos,
    verdict::{DecidedBy, Outcome, Reason},
};

/// The key of each shortened queue, with the configured `set_aside` for `restore` to put back.
#[derive(Debug)]
pub struct DelayCap(SmallVec<[(KeyHash, u64); 2]>);

impl DelayCap {
    /// Shortens the queue of each enforced leaky bucket to the units that drain within the options' `max_delay`. If the
    /// check *yields*, it also leaves the queue's last place to other callers.
    #[must_use]
    pub fn apply(limits: &mut [AppliedLimit], options: CheckOptions) -> Self {
        let max_delay = options.max_delay.unwrap_or(Nanos::MAX);
        let mut shortened = SmallVec::new();
        for limit in limits.iter_mut().filter(|it| it.rule.is_enforced()) {
            let Algorithm::LeakyBucket(bucket) = limit.rule.algorithm else {
                continue;
            };
            let drained = u128::from(bucket.limit).saturating_mul(max_delay.as_nanos().into());
            let ahead = drained.checked_div(bucket.window.span().as_nanos().into());
            let ahead = u64::try_from(ahead.unwrap_or(0)).unwrap_or(u64::MAX);
            let cost = limit.cost.units();
            let ahead = match options.yields {
                // The queue must have room for this check, and for one more of the same cost.
                true => ahead.min(bucket.capacity().saturating_sub(cost.saturating_mul(2))),
                false => ahead,
            };
            let usable = ahead.saturating_add(cost);
            let beyond = bucket.capacity().saturating_sub(usable);
            if beyond > limit.rule.set_aside {
                shortened.push((limit.key, limit.rule.set_aside));
                limit.rule.set_aside = beyond;
            }
        }
        Self(shortened)
    }

    /// Makes the decision describe the configured queues. A turn that is too late is refused as `queue_full`.
    pub fn restore(&self, decision: &mut Decision) {
        for limit in &mut decision.limits {
            let Some((_, set_aside)) = self.0.iter().find(|(key, _)| *key == limit.key) else {
                continue;
            };
            limit.rule.set_aside = *set_aside;
            let verdict = &mut limit.verdict;
            if verdict.outcome == Outcome::Refuse(Reason::SetAside) {
                verdict.outcome = Outcome::Refuse(Reason::QueueFull);
            }
            // A fallback may have decided with only a share of the queue, so its `remaining` stays.
            if verdict.is_allowed() && limit.decided_by != DecidedBy::Fallback {
                verdict.remaining = limit.rule.open_capacity().saturating_sub(verdict.used);
            }
        }
    }
}
