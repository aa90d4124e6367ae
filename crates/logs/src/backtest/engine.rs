//! Decides logged requests with the policies and an in-memory counter store.
//!
//! The clock is the logged time in nanoseconds since 1970, so epoch-aligned windows start where they would on
//! a live node.

use std::sync::Arc;

use tollgate_limit::{
    Attributes, Call, CheckError, Cost, Counted, CounterRequest, Ending, KeyHash, Limit, Mode,
    Nanos, Policies, Rule, Tenant,
};
use tollgate_store::{Store, StoreConfig, StoreStats};

use super::{
    alternatives::{Alternatives, MAX_FORKED_KEYS},
    decision::{LoggedCheck, Refuser, decide},
    input::Details,
    plan::Plan,
};
use crate::access_log::{attributes_as_given, field_value, parse_status, repeated_values};

/// Memory for all counters, and again for those of the alternatives.
pub(super) const STORE_BYTES: u64 = 256 << 20;

/// What nginx and other proxies log if the end user has disconnected, which earns no refund.
const CLIENT_CLOSED: u16 = 499;

/// The policies of a file and their counters.
#[derive(Debug)]
pub(super) struct Engine {
    policies: Policies,
    store: Store,
    alternatives: Alternatives,
    /// Whether logged values are used without normalisation.
    pub(super) as_given: bool,
    /// Whether half and twice each limit are left out.
    pub(super) skips_alternatives: bool,
    pub(super) failure_statuses: Vec<u16>,
}

/// One limit's decision on one check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outcome {
    /// The index of the limit in its policy.
    pub(super) limit: usize,
    /// The counter.
    pub(super) key: KeyHash,
    /// Set if the limit has `fair_by`.
    pub(super) tenant: Option<Tenant>,
    /// What the check costs on this limit.
    pub(super) cost: Cost,
    /// Whether the limit admits it.
    pub(super) is_admitted: bool,
    /// Whether the limit refuses the request. False for a limit in shadow mode.
    pub(super) refuses: bool,
    /// Whether its response was charged to a limit with a ban and `statuses`, and if so whether that began the ban.
    pub(super) starts_ban: Option<bool>,
    /// Whether the limit would refuse it at each size in [`Scale::ALL`](super::alternatives::Scale::ALL).
    pub(super) refused_if_scaled: [bool; 2],
}

impl Engine {
    pub(super) fn new(policies: Policies) -> Self {
        // A policy's only limit shares no counter with its alternatives.
        let may_fork = policies.iter().any(|(_, policy)| policy.limits().len() > 1);
        Self {
            policies,
            store: new_store(STORE_BYTES),
            alternatives: Alternatives::new(if may_fork { MAX_FORKED_KEYS } else { 0 }),
            as_given: false,
            skips_alternatives: false,
            failure_statuses: Vec::new(),
        }
    }

    /// Checks a request against a policy, appends each limit's decision to `outcomes` and returns the
    /// request's attributes. `values` holds the wanted fields. `now` must not decrease.
    pub(super) fn check<'a>(
        &'a self,
        plan: &Plan,
        now: Nanos,
        (values, cost): (&[&'a str], Cost),
        outcomes: &mut Vec<Outcome>,
    ) -> Result<Attributes<'a>, CheckError> {
        let unknown = || CheckError::UnknownPolicy {
            name: plan.policy().to_owned(),
        };
        let policy = self.policies.policy(plan.policy()).ok_or_else(unknown)?;
        let attributes = self.attributes(plan, values);
        let mut selected = Vec::new();
        let select = |limit, CounterRequest { key, rule, cost }| {
            selected.push((limit, CounterRequest { key, rule, cost }));
        };
        match policy.select_each(&attributes, cost, Call::Check, select) {
            // A log does not record when a request ended, so concurrency limits are skipped.
            Err(CheckError::OnlyConcurrency) => return Ok(attributes),
            other => other?,
        }
        let status = parse_status(Details::new(values).status);
        let checks = Vec::from_iter(selected.into_iter().filter_map(|(limit, request)| {
            Some(LoggedCheck {
                limit,
                number: policy
                    .limits()
                    .iter()
                    .position(|it| Arc::ptr_eq(it, limit))?,
                request,
                tenant: limit.fair_share().map(|share| share.tenant_of(&attributes)),
                ending: self.ending(limit, status, &attributes),
                marker: status
                    .and_then(|status| limit.distinct_marker(&request, status, &attributes)),
            })
        }));
        let refused_if_scaled = match self.skips_alternatives {
            true => Vec::new(),
            false => self.alternatives.decide(&self.store, now, &checks),
        };
        let mut refused_if_scaled = refused_if_scaled.into_iter();
        let is_repeat = |marker| !self.store.decide(now, &marker, Mode::Peek).is_allowed();
        let repeats = Vec::from_iter(
            checks
                .iter()
                .filter(|check| check.marker.is_some_and(is_repeat))
                .map(|check| check.number),
        );
        let verdicts = decide(&self.store, now, &checks, Refuser::Nothing);
        for (check, verdict) in checks.iter().zip(verdicts) {
            let is_free = match check.limit.counts_responses() {
                true => check.ending.is_none() || repeats.contains(&check.number),
                false => check.limit.refunds_responses() && check.ending.is_some(),
            };
            let may_ban = check.limit.counts_responses() && check.request.rule.ban.is_some();
            let starts_ban = (may_ban && !is_free && verdict.is_allowed()).then(|| {
                !self
                    .store
                    .decide(now, &check.request, Mode::Peek)
                    .is_allowed()
            });
            outcomes.push(Outcome {
                starts_ban,
                limit: check.number,
                key: check.request.key,
                tenant: check.tenant,
                cost: if is_free {
                    Cost::ZERO
                } else {
                    check.request.cost
                },
                is_admitted: verdict.is_allowed(),
                refuses: !verdict.is_allowed() && check.request.rule.is_enforced(),
                refused_if_scaled: refused_if_scaled.next().unwrap_or_default(),
            });
        }
        Ok(attributes)
    }

    /// What middleware would report to a limit about a response.
    fn ending(
        &self,
        limit: &Limit,
        status: Option<u16>,
        attributes: &Attributes<'_>,
    ) -> Option<Ending> {
        match limit.counted() {
            Counted::Requests if limit.refunds_responses() => status
                .filter(|status| *status != CLIENT_CLOSED && limit.refunds_status(*status))
                .map(|_| Ending::Success),
            Counted::Requests => limit
                .counts_status(status?, attributes)
                .then_some(Ending::Failure),
            Counted::Failures
                if self.failure_statuses.is_empty() || self.failure_statuses.contains(&status?) =>
            {
                Some(Ending::Failure)
            }
            Counted::Failures => (status? < 400).then_some(Ending::Success),
        }
    }

    pub(super) fn alternative_stats(&self) -> StoreStats {
        self.alternatives.stats()
    }

    /// The attributes of a request under a policy.
    pub(super) fn attributes<'a>(&'a self, plan: &Plan, values: &[&'a str]) -> Attributes<'a> {
        let Some(policy) = self.policies.policy(plan.policy()) else {
            return Attributes::new();
        };
        let field = |name: &str| {
            plan.field(name, values)
                .into_iter()
                .flat_map(move |(name, field)| {
                    repeated_values(field).map(move |value| field_value(Some(policy), name, value))
                })
        };
        if !self.as_given {
            return policy.attribute_rules().extract(policy.attributes(), field);
        }
        attributes_as_given(policy.attributes(), |name| {
            if name.starts_with("header.") {
                field(&name.to_ascii_lowercase()).next()
            } else {
                field(name).next()
            }
        })
    }

    pub(super) fn stats(&self) -> StoreStats {
        self.store.stats()
    }
}

pub(super) fn new_store(max_bytes: u64) -> Store {
    Store::new(&StoreConfig {
        // Logged times are already Unix times.
        unix_origin: Nanos::ZERO,
        max_bytes,
        ..StoreConfig::default()
    })
}

/// The rule that the report shows for a limit. `None` for an unlimited one, and for a concurrency limit, which
/// logs cannot evaluate.
pub(super) fn counted_rule(limit: &Limit) -> Option<&Rule> {
    limit
        .representative_rule()
        .filter(|_| !limit.is_concurrency())
}

#[cfg(test)]
mod tests;
