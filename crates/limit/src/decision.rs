//! Combines the verdicts of a check's limits: whether it is admitted, its delay, and which limit the response shows.
//!
//! A check is admitted if no enforced limit refuses it, and its delay is the longest of theirs. The *headline* is the
//! enforced limit that represents the whole response.

use std::cmp::Reverse;

use crate::{CheckId, Cost, Counted, Duty, LimitCheck, Nanos};

/// A check whose limits have their verdicts.
#[derive(Clone, Debug)]
pub struct Decision {
    pub id: CheckId,
    /// The limits that were decided. Those after a refusal may be missing.
    pub limits: Vec<LimitCheck>,
}

impl Decision {
    /// A refusal for lack of a permit waits at most a second, because a permit rarely lasts until it expires.
    #[must_use]
    pub fn new(id: CheckId, mut limits: Vec<LimitCheck>) -> Self {
        for check in &mut limits {
            if check.lacks_permit()
                && let Some(until_expiry) = check.verdict.retry_after
            {
                let (verdict, wait) = (
                    &mut check.verdict,
                    until_expiry.min(Nanos::from_millis(1_000)),
                );
                verdict.retry_after = Some(wait);
                verdict.more_after = wait;
                verdict.reset_after = wait;
            }
        }
        Self { id, limits }
    }

    /// The limits that a response shows.
    pub fn listed(&self) -> impl Iterator<Item = &LimitCheck> {
        self.limits.iter().filter(|limit| limit.is_listed)
    }

    /// Whether every limit that is enforced admits the check.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        !self.limits.iter().any(LimitCheck::refuses)
    }

    /// Whether this is a refusal after which the caller waits and tries again.
    #[inline]
    #[must_use]
    pub fn will_be_retried(&self) -> bool {
        LimitCheck::will_be_retried(&self.limits)
    }

    /// Whether the check holds a permit that its caller must renew.
    #[must_use]
    pub fn is_leased(&self) -> bool {
        let mut limits = self.limits.iter();
        limits.any(|limit| limit.rule.lease.is_some() && limit.charged > Cost::ZERO)
    }

    /// How long the caller should delay the request: the longest delay of the enforced limits.
    #[must_use]
    pub fn delay(&self) -> Nanos {
        let delays = self.enforced().map(|limit| limit.verdict.delay);
        delays.max().unwrap_or(Nanos::ZERO)
    }

    /// The limit that represents the whole response; `None` if no enforced limit applies.
    ///
    /// For a refused check, this is the refusing limit with the longest wait, where "never" is longest. For an admitted
    /// check, it is the limit with the least remaining, and among equals the one that resets last.
    #[must_use]
    pub fn headline(&self) -> Option<&LimitCheck> {
        self.longest_refusal()
            .or_else(|| LimitCheck::tightest(self.limits.iter()))
    }

    /// Whether any limit was decided with counts possibly missing.
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.limits.iter().any(|limit| limit.degraded)
    }

    /// If the check was admitted, marks the rate limits on which it cost nothing, so that the
    /// caller can settle their actual cost later. Do not call it for a check that only reads.
    pub fn mark_costs_pending(&mut self) {
        if !self.is_allowed() {
            return;
        }
        for limit in &mut self.limits {
            let cost_nothing = limit.charged == Cost::ZERO && limit.verdict.is_allowed();
            if cost_nothing && !limit.limit.is_concurrency() && !limit.limit.counts_responses() {
                limit.verdict.mark_cost_pending();
            }
        }
    }

    /// Records, for the cluster's warnings, that the caller only admits or refuses: it neither waits nor reports.
    #[inline]
    pub fn record_no_follow_up(&self) {
        for check in &self.limits {
            if check.limit.counted() == Counted::Failures || check.limit.refunds_responses() {
                check.limit.duty(Duty::Refund).record_miss();
            }
            if check.verdict.delay > Nanos::ZERO && check.rule.is_enforced() && self.is_allowed() {
                check.limit.duty(Duty::Wait).record_miss();
            }
        }
    }

    /// The refusing limit with the longest wait; the first of them if several are equal.
    fn longest_refusal(&self) -> Option<&LimitCheck> {
        let refusing = self.limits.iter().filter(|limit| limit.refuses());
        // `None`, which means never, sorts first. The waits follow in descending order.
        refusing.min_by_key(|limit| limit.verdict.retry_after.map(Reverse))
    }

    /// The limits that can refuse or delay the request, which leaves out those in shadow mode.
    fn enforced(&self) -> impl Iterator<Item = &LimitCheck> {
        self.limits.iter().filter(|limit| limit.rule.is_enforced())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::{
        CheckId, CounterRequest, Decision, LimitCheck,
        key::KeyHash,
        policy::{
            Limit,
            tests::{HASH_KEY, entry, spec},
        },
        rule::Enforcement,
        units::{Cost, Nanos},
        verdict::{Outcome, Reason, Verdict},
    };

    fn limit(name: &str, verdict: Verdict) -> LimitCheck {
        let limit = Arc::new(Limit::new("p", spec(name, &[]), &HASH_KEY).unwrap());
        let selection = CounterRequest {
            key: KeyHash::from_halves(0, 0),
            rule: *limit.representative_rule().unwrap(),
            cost: Cost::ONE,
        };
        LimitCheck {
            verdict,
            ..LimitCheck::new(&limit, selection, &entry())
        }
    }

    fn verdict(outcome: Outcome, remaining: u64, wait: Option<u64>, reset: u64) -> Verdict {
        Verdict {
            outcome,
            remaining,
            retry_after: wait.map(Nanos::from_millis),
            reset_after: Nanos::from_millis(reset),
            ..Verdict::UNCOUNTED
        }
    }

    fn check(verdicts: &[Verdict], headline: Option<&str>) {
        let names = ["a", "b", "c"].iter().zip(verdicts);
        let decision = Decision::new(
            CheckId { boot: 0, number: 0 },
            names.map(|(name, verdict)| limit(name, *verdict)).collect(),
        );
        let found = decision.headline().map(|limit| limit.limit.name());
        assert_eq!(found, headline, "{verdicts:?}");
    }

    #[test]
    fn the_most_restrictive_limit_is_the_headline() {
        let allow = |remaining, reset| verdict(Outcome::Allow, remaining, Some(0), reset);
        let exceeded = Outcome::Refuse(Reason::LimitExceeded);
        let refuse = |wait| verdict(exceeded, 9, wait, 1);
        check(&[], None);
        check(&[allow(5, 1), allow(3, 1), allow(4, 9)], Some("b"));
        check(&[allow(3, 1), allow(3, 7), allow(3, 2)], Some("b"));
        check(&[allow(0, 1), refuse(Some(5)), refuse(Some(4))], Some("b"));
        check(&[refuse(Some(5)), refuse(None), refuse(Some(9))], Some("b"));
        check(&[refuse(None), refuse(Some(9)), allow(0, 99)], Some("a"));
    }

    #[test]
    fn a_shadow_limit_neither_refuses_nor_becomes_the_headline() {
        let refused = verdict(Outcome::Refuse(Reason::LimitExceeded), 0, Some(5), 1);
        let mut shadow = limit("shadow", refused);
        shadow.rule.enforcement = Enforcement::Shadow;
        let other = limit("other", verdict(Outcome::Allow, 50, Some(0), 1));
        let mut decision = Decision::new(CheckId { boot: 0, number: 0 }, vec![shadow, other]);
        assert!(decision.is_allowed());
        let headline = decision.headline().map(|limit| limit.limit.name());
        assert_eq!(headline, Some("other"));
        decision.limits.pop();
        assert!(decision.is_allowed() && decision.headline().is_none());
    }
}
