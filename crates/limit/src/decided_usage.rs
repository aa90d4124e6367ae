//! Reads a check's metered usage from its decision, and attaches it there for the receipt.

use std::sync::Arc;

use crate::{
    AppliedLimit, ChargedAt, Cost, DecidedBy, Decision, Enforcement, LimitDecision, Nanos, NodeId,
    Rule, Verdict,
    policy::{MeteredCheck, Usage, period_at},
};

/// The most that an owner's clock is taken to lag.
const MAX_SKEW_MS: u64 = 60_000;

impl MeteredCheck<'_, '_> {
    /// The usage on a limit that has decided. A refusal costs nothing.
    #[must_use]
    #[inline]
    pub fn usage_of(&self, decided: &LimitDecision) -> Usage {
        let is_charged = decided.charged > Cost::ZERO;
        let is_counted = decided.refuses() || ChargedAt::of(decided).is_some();
        // At a boundary, the owner's clock decides the period.
        let unix = match is_charged && decided.decided_by == DecidedBy::Owner {
            true => Nanos::new(decided.verdict.charged_slice),
            false => self.unix,
        };
        let cost = match is_counted {
            true => decided.charged,
            false => decided.limit.uncounted_cost(self).unwrap_or(Cost::ZERO),
        };
        // After an edit of `starts`, the counter's window may have begun in a period that is long over.
        let period = period_at(&decided.rule, unix)
            .filter(|[_, end]| self.unix.ceil_millis() < end.saturating_add(MAX_SKEW_MS))
            .or_else(|| period_at(&decided.rule, self.unix));
        Usage {
            period,
            is_counted,
            ..self.uncounted(&decided.limit, decided.key, cost)
        }
    }
}

#[doc(hidden)]
impl LimitDecision {
    /// Has the receipt carry `usage`.
    #[inline]
    pub fn attach_usage(&mut self, usage: Usage) {
        self.limit = Arc::new(self.limit.with_usage(self.rule, usage));
    }
}

#[doc(hidden)]
impl Decision {
    /// Has the receipt carry the usage of an unlimited tier.
    pub fn attach_unlisted_usage(&mut self, applied: &AppliedLimit, usage: Usage, node: NodeId) {
        let rule = Rule {
            enforcement: Enforcement::Shadow,
            ..applied.rule
        };
        let mut limit = applied.limit.with_usage(rule, usage);
        limit.is_listed = false;
        self.limits.push(LimitDecision {
            limit: Arc::new(limit),
            key: applied.key,
            rule,
            charged: Cost::ZERO,
            verdict: Verdict::UNCOUNTED,
            decided_by: DecidedBy::Switch,
            node,
            boot: self.id.boot,
            degraded: false,
        });
    }

    /// The limits that a response lists.
    #[inline]
    pub fn listed(&self) -> impl Iterator<Item = &LimitDecision> {
        self.limits.iter().filter(|decided| decided.limit.is_listed)
    }
}
