//! Selects the limits of a check, on the node that received it. Three things decide them, in this order:
//!
//! 1. The policy file, or the one limit that came with the check.
//! 2. The operator's overrides and blocks.
//! 3. The shadow switch.
//!
//! A request to another node carries the resulting rule, so no other node needs to know of an override.
//!
//! An override can leave a limit *uncounted*: it has no counter, only a fixed verdict. An `unlimited` limit always
//! admits, and a block appears as an extra limit that always refuses. Say that a check has the limits `per-ip` and
//! `per-user`, and `per-user` is unlimited. [`Checker::run`] decides `per-ip` as usual, and the fixed verdict of
//! `per-user` is then appended to the decision.

use std::sync::Arc;

use tollgate_limit::{
    AppliedLimit, AppliedLimits, Attributes, CallKind, CheckError, Cost, CounterSelection,
    DecidedBy, Decision, Enforcement, LimitDecision, Mode, Nanos, Policy, Question, SpecError,
    Subject,
};
use tollgate_wire::peer::sharing;

use super::{
    Checked, Checker, Observers,
    running_check::{CheckParams, Purpose},
};
use crate::clock::Clock as _;

/// The peer protocol version that carries the start of a calendar period.
const PERIOD_START_VERSION: u8 = 3;

/// `DecidedBy` has no variant for an override. The closest is `Switch`, for an operator's cluster-wide switches.
const DECIDED_BY: DecidedBy = DecidedBy::Switch;

/// What the caller will do with the limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Charge or read them. A cost of zero tests whether one unit fits.
    Check,
    /// Charge them an estimate, which may be zero, and correct it later.
    Reserve,
    /// Subtract the cost from their counters. A block does not prevent that.
    Refund,
}

impl Checker {
    /// Adds the limits of a check to `selected`, which must be empty. The list is large, so it is not returned.
    #[inline]
    pub(crate) fn select(
        &self,
        now: Nanos,
        question: &Question<'_>,
        intent: Intent,
        selected: &mut AppliedLimits,
    ) -> Result<(), CheckError> {
        let cost = match intent {
            Intent::Check => question.cost.max(Cost::ONE),
            Intent::Reserve | Intent::Refund => question.cost,
        };
        // Read the switch once. If it changed between two reads, a check could be both charged and blocked.
        let is_shadow = self.switches.is_shadow();
        match &question.subject {
            Subject::Policy { name, attributes } => {
                let policies = self.policies.load();
                let unknown = || CheckError::UnknownPolicy {
                    name: (*name).to_owned(),
                };
                let query = PolicyQuery {
                    name,
                    policy: policies.policy(name).ok_or_else(unknown)?,
                    attributes,
                    cost,
                    call: question.call,
                    intent,
                    is_shadow,
                };
                query.policy.sample_address(now, attributes);
                self.select_from_policy(now, &query, selected)?;
            }
            // Overrides do not concern a limit that came with its check.
            Subject::Inline { limit, key } => {
                // A plain check skips concurrency limits, so it would have no limit left to decide.
                if question.call == CallKind::Check && limit.is_concurrency() {
                    return Err(CheckError::OnlyConcurrency);
                }
                if let Some(CounterSelection { key, rule, cost }) = limit.apply(key, cost)? {
                    let limit = Arc::clone(limit);
                    selected.push(AppliedLimit {
                        limit,
                        key,
                        rule,
                        cost,
                    });
                }
            }
        }
        self.reject_unsupported_rules(selected)?;
        if is_shadow {
            for applied in selected {
                applied.rule.enforcement = Enforcement::Shadow;
            }
        }
        Ok(())
    }

    /// Selects a policy's limits under the overrides. Unlimited limits and the block, which have no
    /// counter to decide on, come last.
    #[inline]
    fn select_from_policy(
        &self,
        now: Nanos,
        query: &PolicyQuery<'_, '_>,
        selected: &mut AppliedLimits,
    ) -> Result<(), CheckError> {
        let Some(overrides) = self.state.index_if_nonempty() else {
            return query.select_without_overrides(selected);
        };
        let (policy, attributes) = ((query.name, query.policy), query.attributes);
        let unix_ms = self.clock.unix_millis(now);
        // The kill switch admits every check, even a blocked one.
        let block = match query.intent != Intent::Refund && !self.switches.is_killed() {
            true => overrides.find_block(policy, attributes, unix_ms),
            false => None,
        };
        // A blocked check charges nothing, unless the shadow switch lets it pass.
        if block.is_none() || query.is_shadow {
            query.select_without_overrides(selected)?;
            let terms = (query.cost, query.call);
            // `apply` changes the limits in `selected`, and returns those that are overridden to `unlimited`.
            for unlimited in overrides.apply(policy, attributes, terms, unix_ms, selected)? {
                selected.push(unlimited.applied);
            }
        }
        if let Some(block) = block {
            selected.push(block.applied);
        }
        if query.intent == Intent::Refund {
            selected.retain(|it| !is_uncounted(it));
        }
        Ok(())
    }

    /// Gives each selected limit the check's tenant and receipt TTL. While any member is too old to know tenants, checks
    /// have none, so that every owner decides a plain bucket and can read the receipts.
    pub(crate) fn set_terms(
        &self,
        attributes: &Attributes<'_>,
        receipt_ttl: Option<Nanos>,
        selected: &mut [AppliedLimit],
    ) {
        let has_tenants = self.pipeline.routes.load().cluster_version >= sharing::VERSION;
        for applied in selected.iter_mut().filter(|applied| !is_uncounted(applied)) {
            let share = applied.limit.fair_share().filter(|_| has_tenants);
            applied.set_terms(share.map(|share| share.tenant_of(attributes)), receipt_ttl);
        }
    }

    /// Rejects a check whose rule some member of the cluster could not decide.
    #[inline]
    fn reject_unsupported_rules(&self, selected: &[AppliedLimit]) -> Result<(), CheckError> {
        let Some(applied) = selected.iter().find(|it| it.rule.has_period_start()) else {
            return Ok(());
        };
        if self.pipeline.routes.load().cluster_version >= PERIOD_START_VERSION {
            return Ok(());
        }
        Err(CheckError::Spec(SpecError {
            field: "starts".to_owned(),
            wrong: format!(
                "limit `{}` has `starts`, which a member older than 0.3.0 cannot decide",
                applied.limit.name()
            ),
            right: "a cluster whose nodes are all upgraded".to_owned(),
        }))
    }

    /// Decides the limits of any kind of check. While the operator's *kill switch* is on, it admits them uncounted.
    #[inline]
    pub(super) fn run(
        self: &Arc<Self>,
        params: CheckParams,
        applied: &mut AppliedLimits,
        observers: Observers,
    ) -> Checked {
        // An operator's override can give a limit a constant verdict. `select` puts such limits last.
        if applied.last().is_some_and(is_uncounted) {
            return self.run_with_uncounted(params, applied, observers);
        }
        if self.switches.is_killed() {
            return Checked::Now(self.pipeline.bypass(params, std::mem::take(applied)));
        }
        let checked = self.pipeline.run(params, applied);
        if observers.sample.is_none() && observers.span.is_none() {
            return checked;
        }
        let checker = Arc::clone(self);
        checked.on_decision(move |decision| checker.notify(observers, decision))
    }

    /// Decides the counted limits, and appends the uncounted ones to their decision.
    #[cold]
    fn run_with_uncounted(
        self: &Arc<Self>,
        mut params: CheckParams,
        applied: &mut AppliedLimits,
        observers: Observers,
    ) -> Checked {
        let (uncounted, mut counted): (AppliedLimits, _) =
            applied.drain(..).partition(is_uncounted);
        // A block that is not enforced is a dry run: the response shows it, but the check is not refused.
        let is_enforced_block = |it: &AppliedLimit| it.limit.is_block() && it.rule.is_enforced();
        if uncounted.iter().any(is_enforced_block) {
            // A blocked check must charge nothing, so `select` has left `counted` empty. `run` still records the check
            // in the traffic statistics, and must be told to record it as blocked.
            params.purpose = Purpose::Blocked;
        }
        let checker = Arc::clone(self);
        // The observers must see the whole decision, so `run` gets none. They are notified below.
        let checked = self.run(params, &mut counted, Observers::default());
        checked.on_decision(move |decision: &mut Decision| {
            let decide = |applied| checker.decide_uncounted(applied, params.mode);
            decision
                .limits
                .extend(uncounted.into_iter().filter_map(decide));
            checker.notify(observers, decision);
        })
    }

    fn decide_uncounted(&self, applied: AppliedLimit, mode: Mode) -> Option<LimitDecision> {
        let verdict = *applied.limit.fixed_verdict()?;
        if mode == Mode::Consume {
            // Update the limit's metrics, unless the check only reads.
            applied.limit.tally().count(&verdict, DECIDED_BY);
        }
        Some(LimitDecision {
            limit: applied.limit,
            key: applied.key,
            rule: applied.rule,
            charged: Cost::ZERO,
            verdict,
            decided_by: DECIDED_BY,
            node: self.pipeline.local.node.clone(),
            boot: self.boot.0,
            degraded: false,
        })
    }
}

/// A check of a policy that exists.
struct PolicyQuery<'a, 'v> {
    name: &'a str,
    policy: &'a Policy,
    attributes: &'a Attributes<'v>,
    cost: Cost,
    call: CallKind,
    intent: Intent,
    is_shadow: bool,
}

impl PolicyQuery<'_, '_> {
    #[inline]
    fn select_without_overrides(&self, selected: &mut AppliedLimits) -> Result<(), CheckError> {
        let (policy, attributes) = (self.policy, self.attributes);
        match self.intent {
            Intent::Check | Intent::Refund => {
                policy.select_into(attributes, self.cost, self.call, selected)
            }
            Intent::Reserve => {
                *selected = policy.select_for_reservation(attributes, self.cost)?;
                Ok(())
            }
        }
    }
}

pub(super) fn is_uncounted(applied: &AppliedLimit) -> bool {
    applied.limit.fixed_verdict().is_some()
}
