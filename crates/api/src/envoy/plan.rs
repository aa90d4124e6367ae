//! Maps a request's descriptors to counters, and keeps the state of each after counting.

use std::{collections::BTreeSet, time::Duration};

use smallvec::SmallVec;
use tollgate_envoy::{
    RateLimit, Rule, Unit,
    messages::{Descriptor, Request},
};
use tollgate_limit::{
    CounterOperation, CounterState, DecidedBy, DirectCounter, MAX_UNITS, Nanos, Window,
};

use super::rule_set::{DomainRules, Hits, Outcome, RuleMetrics, RuleSet};
use crate::limiter::DirectLimiter;

/// One item per descriptor, in request order.
pub(super) struct Plan<'a> {
    pub(super) items: Vec<Item<'a>>,
}

pub(super) struct Item<'a> {
    /// `None` for an override or an unmatched descriptor.
    pub(super) rule: Option<&'a Rule>,
    pub(super) counted: Option<Counted<'a>>,
    metrics: &'a RuleMetrics,
}

/// A descriptor that has a counter.
pub(super) struct Counted<'a> {
    domain: &'a [u8],
    entries: SmallVec<(&'a [u8], &'a [u8]), 3>,
    pub(super) requests_per_unit: u32,
    pub(super) unit: Unit,
    pub(super) cost: u64,
    pub(super) is_refund: bool,
    /// Set by [`Plan::charge`].
    pub(super) state: Option<CounterState>,
    pub(super) charged_window: Option<u64>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(rules: &'a RuleSet, request: &'a Request) -> Self {
        let domain = rules.domains.get(&*request.domain);
        let items = request.descriptors.iter().map(|descriptor| match domain {
            Some(domain) => Item::new(domain, request, descriptor),
            None => Item::unmatched(&rules.unknown_domain),
        });
        let mut items: Vec<_> = items.collect();
        let replaced: BTreeSet<_> = items
            .iter()
            .filter_map(Item::limit)
            .flat_map(|limit| &limit.replaces)
            .collect();
        for item in &mut items {
            if item
                .limit()
                .is_some_and(|limit| replaced.contains(&limit.name))
            {
                item.counted = None;
            }
        }
        Self { items }
    }

    pub(super) fn counted(&self) -> impl Iterator<Item = &Counted<'a>> {
        self.items.iter().filter_map(|item| item.counted.as_ref())
    }

    pub(super) async fn charge(&mut self, limiter: &dyn DirectLimiter, timeout: Option<Duration>) {
        let operations: Vec<_> = self.counted().map(Counted::operation).collect();
        let states = limiter.count(&operations, timeout).resolve().await;
        for (counted, state) in self
            .items
            .iter_mut()
            .flat_map(|item| &mut item.counted)
            .zip(states)
        {
            counted.state = Some(state);
            counted.charged_window = state.charged_window;
        }
    }

    /// Refunds the charges that stayed within their limit.
    pub(super) async fn refund_passed(
        &mut self,
        limiter: &dyn DirectLimiter,
        timeout: Option<Duration>,
    ) {
        let mut passed: Vec<_> = self
            .items
            .iter_mut()
            .flat_map(|item| &mut item.counted)
            .collect();
        passed.retain(|counted| counted.cost > 0 && !counted.is_refund && !counted.is_over());
        let refunds: Vec<_> = passed
            .iter()
            .map(|counted| {
                let mut refund = counted.counter().refund(counted.cost);
                refund.charged_window = counted.charged_window;
                refund
            })
            .collect();
        let states = limiter.count(&refunds, timeout).resolve().await;
        for (counted, mut state) in passed.into_iter().zip(states) {
            state.degraded |= counted.is_degraded();
            counted.state = Some(state);
        }
    }

    /// Whether an ordinary limit refuses, or all quota limits do.
    pub(super) fn is_refused(&self) -> bool {
        self.worst(|item| item.outcome() == Outcome::OverLimit) == Some(true)
    }

    /// The largest `measure` of the ordinary limits and the best quota limit, which all have to pass.
    pub(super) fn worst<T: Ord>(&self, measure: impl Fn(&Item<'a>) -> T) -> Option<T> {
        let group = |is_quota| {
            self.items
                .iter()
                .filter(move |item| item.is_quota() == is_quota)
                .map(&measure)
        };
        group(false).max().max(group(true).min())
    }

    pub(super) fn record_metrics(&self, near_limit_ratio: f64) {
        for item in &self.items {
            item.metrics.record(item.outcome());
            item.record_hits(near_limit_ratio);
        }
    }
}

impl<'a> Item<'a> {
    fn new(domain: &'a DomainRules, request: &'a Request, descriptor: &'a Descriptor) -> Self {
        let counted = |requests_per_unit, unit| Counted {
            domain: &request.domain,
            entries: descriptor
                .entries
                .iter()
                .map(|entry| (&*entry.key, &*entry.value))
                .collect(),
            requests_per_unit,
            unit,
            cost: descriptor
                .hits_addend
                .unwrap_or_else(|| request.hits_addend.max(1).into()),
            is_refund: descriptor.is_negative_hits,
            state: None,
            charged_window: None,
        };
        if let Some(limit) = &descriptor.limit {
            let counted = Unit::try_from(limit.unit)
                .ok()
                .map(|unit| counted(limit.requests_per_unit, unit));
            return Self {
                rule: None,
                counted,
                metrics: &domain.overridden,
            };
        }
        let Ok(found) = domain.tree.find(&descriptor.entries) else {
            return Self::unmatched(&domain.unmatched);
        };
        let counted = found.rule.rate_limit.as_ref().and_then(|limit| {
            let mut counted = counted(limit.requests_per_unit, limit.unit?);
            for (position, pattern) in found.shared {
                counted.entries[position].1 = pattern.as_bytes();
            }
            Some(counted)
        });
        Self {
            rule: Some(found.rule),
            counted,
            metrics: &domain.by_rule[found.index],
        }
    }

    const fn unmatched(metrics: &'a RuleMetrics) -> Self {
        Self {
            rule: None,
            counted: None,
            metrics,
        }
    }

    pub(super) fn limit(&self) -> Option<&'a RateLimit> {
        self.rule?.rate_limit.as_ref()
    }

    pub(super) fn is_shadow(&self) -> bool {
        self.limit().is_some_and(|limit| limit.shadow_mode)
    }

    fn record_hits(&self, near_limit_ratio: f64) {
        let Some(
            counted @ Counted {
                state: Some(state), ..
            },
        ) = &self.counted
        else {
            return;
        };
        let (hits, limit) = (
            counted.cost.min(MAX_UNITS),
            u64::from(counted.requests_per_unit),
        );
        if counted.is_refund {
            return self.metrics.add_hits(Hits::Refunded, hits);
        }
        // The count of a cached refusal does not include these hits.
        let before = match state.decided_by {
            DecidedBy::Cached => state.used.max(limit),
            DecidedBy::Owner | DecidedBy::Standby | DecidedBy::Fallback | DecidedBy::Switch => {
                state.used.saturating_sub(hits)
            }
        };
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "rounds a fraction of a u32 down"
        )]
        let near = (f64::from(counted.requests_per_unit) * near_limit_ratio) as u64;
        let after = before.saturating_add(hits);
        self.metrics.add_hits(Hits::Total, hits);
        self.metrics.add_hits(
            Hits::NearLimit,
            after.min(limit).saturating_sub(before.max(near)),
        );
        if !state.is_over {
            return self.metrics.add_hits(Hits::WithinLimit, hits);
        }
        let over = after.saturating_sub(before.max(limit));
        self.metrics.add_hits(Hits::OverLimit, over);
        if self.is_shadow() {
            self.metrics.add_hits(Hits::Shadowed, over);
        }
    }

    pub(super) fn is_quota(&self) -> bool {
        self.counted.is_some() && self.limit().is_some_and(|limit| limit.quota_mode)
    }

    pub(super) fn outcome(&self) -> Outcome {
        match self.counted.as_ref().map(Counted::is_over) {
            None => Outcome::NotCounted,
            Some(false) => Outcome::WithinLimit,
            Some(true) if self.is_shadow() => Outcome::Shadowed,
            Some(true) => Outcome::OverLimit,
        }
    }
}

impl Counted<'_> {
    pub(super) fn counter(&self) -> DirectCounter<'_> {
        #[expect(clippy::expect_used, reason = "units range from a second to a year")]
        let window =
            Window::new(Nanos::from_millis(self.unit.seconds() * 1000)).expect("a valid window");
        DirectCounter::envoy(self.domain, &self.entries, self.requests_per_unit, window)
    }

    fn operation(&self) -> CounterOperation<'_> {
        if self.is_refund {
            self.counter().refund(self.cost)
        } else {
            self.counter().charge(self.cost)
        }
    }

    pub(super) fn is_over(&self) -> bool {
        self.state.is_some_and(|state| state.is_over)
    }

    pub(super) fn is_degraded(&self) -> bool {
        self.state.is_some_and(|state| state.degraded)
    }

    pub(super) fn remaining(&self) -> u64 {
        self.state.map_or(0, |state| state.remaining)
    }

    pub(super) fn seconds_until_reset(&self) -> u64 {
        self.state
            .map_or(0, |state| state.reset_after.ceil_seconds())
            .clamp(1, self.unit.seconds())
    }
}
