//! Selects the limits of a check, on the node that received it. Three things decide them, in this order:
//!
//! 1. The policy file, or the one limit that came with the check.
//! 2. The operator's overrides and blocks.
//! 3. The shadow switch.
//!
//! A request to another node carries the resulting rule, so no other node needs to know of an override.
//!
//! An override can leave a limit *uncounted*: it has no counter, only a fixed verdict. An `unlimited` limit always
//! admits, and a block appears as an extra limit that always refuses.

use tollgate_limit::{
    Attributes, Call, CallerProblem, CheckError, CheckRequest, Cost, Enforcement, LimitCheck,
    LimitRole, Nanos, NodeId, Policy, Subject,
};

use super::EntryNode;
use crate::clock::Clock as _;

/// The limits of a check for which one allocation suffices.
const USUAL_LIMITS: usize = 2;

impl EntryNode {
    /// The limits of a check. The list becomes that of its decision.
    #[inline]
    pub(crate) fn select(
        &self,
        now: Nanos,
        request: &CheckRequest<'_>,
    ) -> Result<Vec<LimitCheck>, CheckError> {
        let mut selected = Vec::with_capacity(USUAL_LIMITS);
        let entry = &self.context.local.node;
        let CheckRequest { cost, call, .. } = *request;
        // Read the switch once. If it changed between two reads, a check could be both charged and blocked.
        let is_shadow = self.switches.is_shadow();
        match &request.subject {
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
                    call,
                    is_shadow,
                    entry,
                };
                if let Call::Report(status) = call {
                    self.select_from_policy(now, &query, &mut selected)?;
                    selected.retain(|check| {
                        !check.is_uncounted() && check.limit.counts_status(status, attributes)
                    });
                } else {
                    query.policy.sample_address(now, attributes);
                    self.select_from_policy(now, &query, &mut selected)?;
                }
            }
            Subject::Inline { limit, key }
                if matches!(call, Call::Report(_)) || key.is_charged_by(limit.name()) => {}
            Subject::Inline { limit, key } => {
                // A plain check skips concurrency limits, so it would have no limit left to decide.
                if call != Call::Acquire && limit.is_concurrency() {
                    return Err(CheckError::OnlyConcurrency);
                }
                // Of the overrides, only a block in all policies concerns a limit that came with its check.
                let overrides = self
                    .state
                    .index_if_nonempty()
                    .filter(|_| limit.is_inline() && self.applies_blocks(call));
                let block = overrides.and_then(|overrides| {
                    let policy = ("", Policy::of_inline_limits());
                    overrides.block_check(
                        policy,
                        key,
                        self.context.local.clock.unix_millis(now),
                        entry,
                    )
                });
                if block.is_none() || is_shadow {
                    let selection = limit.apply(key, cost)?;
                    selected.extend(selection.map(|it| LimitCheck::new(limit, it, entry)));
                }
                selected.extend(block);
            }
        }
        if is_shadow {
            for limit_check in &mut selected {
                limit_check.rule.enforcement = Enforcement::Shadow;
            }
        }
        Ok(selected)
    }

    /// Selects no limits for a check that cannot be decided, if a switch says that nothing is refused. Otherwise returns
    /// the error, and counts it as a refusal if an end user gets it as one.
    #[cold]
    pub(crate) fn excuse(
        &self,
        now: Nanos,
        request: &CheckRequest<'_>,
        error: CheckError,
    ) -> Result<Vec<LimitCheck>, CheckError> {
        let is_invalid = error.faulty_attribute().is_some();
        let depends_on_policy = is_invalid
            || matches!(
                error,
                CheckError::UnknownPolicy { .. } | CheckError::OnlyConcurrency
            );
        if depends_on_policy && (self.switches.is_killed() || self.switches.is_shadow()) {
            return Ok(Vec::new());
        }
        if let Subject::Policy { name, attributes } = &request.subject
            && is_invalid
            && attributes.are_proxied()
            && request.call.asks_admission()
        {
            self.count_invalid(now, name, &error);
        }
        Err(error)
    }

    fn count_invalid(&self, now: Nanos, policy: &str, error: &CheckError) {
        self.traffic.count_refusal_without_counter();
        let policies = self.policies.load();
        let failed = policies.policy(policy).zip(error.failed_limit());
        if let Some(limit) = failed.and_then(|(policy, name)| policy.limit(name)) {
            limit.tally().count_invalid();
        }
        if matches!(error, CheckError::Repeated { .. }) {
            let cause = format!("in policy {policy}, {error}");
            let problems = &self.context.local.activity.caller_problems;
            problems.record(now, CallerProblem::RepeatedValue, None, &cause);
        }
    }

    /// Selects a policy's limits under the overrides. Unlimited limits and the block, which have no
    /// counter to decide on, come last.
    #[inline]
    fn select_from_policy(
        &self,
        now: Nanos,
        query: &PolicyQuery<'_, '_>,
        selected: &mut Vec<LimitCheck>,
    ) -> Result<(), CheckError> {
        let Some(overrides) = self.state.index_if_nonempty() else {
            return query.select_without_overrides(selected);
        };
        let (policy, attributes) = ((query.name, query.policy), query.attributes);
        let unix_ms = self.context.local.clock.unix_millis(now);
        let block = match self.applies_blocks(query.call) {
            true => overrides.block_check(policy, attributes, unix_ms, query.entry),
            false => None,
        };
        // A blocked check charges nothing, unless the shadow switch lets it pass.
        if block.is_none() || query.is_shadow {
            query.select_without_overrides(selected)?;
            let terms = (query.cost, query.call);
            overrides.override_limits(policy, attributes, terms, unix_ms, query.entry, selected)?;
        }
        selected.extend(block);
        if query.call == Call::Refund {
            selected.retain(|limit| !limit.is_uncounted());
        }
        Ok(())
    }

    /// The kill switch admits every check, even a blocked one.
    fn applies_blocks(&self, call: Call) -> bool {
        call != Call::Refund && !self.switches.is_killed()
    }

    /// Gives each selected limit the check's tenant and receipt TTL.
    pub(crate) fn set_terms(
        &self,
        attributes: &Attributes<'_>,
        receipt_ttl: Option<Nanos>,
        selected: &mut [LimitCheck],
    ) {
        for limit_check in selected
            .iter_mut()
            .filter(|limit_check| !limit_check.is_uncounted())
        {
            let share = limit_check.limit.fair_share();
            limit_check.tenant = share.map(|share| share.tenant_of(attributes));
            limit_check.receipt_ttl = receipt_ttl;
        }
    }
}

/// The role of a limit in a check that charges.
///
/// A *reservation* is a check whose costs are estimates. A gateway may reserve 0 tokens before it calls a model, and
/// report 1,372 afterwards. A counter admits a cost of zero even when it is full, so such a limit must have room for one
/// unit. In shadow mode it admits the zero, so that the client can still settle.
///
/// An omitted cost attribute counts as an estimate of zero.
#[inline]
pub(super) fn role_of(check: &LimitCheck, call: Call, attributes: &Attributes<'_>) -> LimitRole {
    let limit = &check.limit;
    let is_zero_estimate = call == Call::Reserve
        && check.cost == Cost::ZERO
        && check.rule.is_enforced()
        && (limit.cost_attributes().next().is_some() || limit.has_estimate(attributes));
    match is_zero_estimate || limit.counts_responses() {
        true => LimitRole::NeedsRoom,
        false => LimitRole::Charge,
    }
}

/// A check of a policy that exists.
struct PolicyQuery<'a, 'v> {
    name: &'a str,
    policy: &'a Policy,
    attributes: &'a Attributes<'v>,
    cost: Cost,
    call: Call,
    is_shadow: bool,
    entry: &'a NodeId,
}

impl PolicyQuery<'_, '_> {
    #[inline]
    fn select_without_overrides(&self, selected: &mut Vec<LimitCheck>) -> Result<(), CheckError> {
        if let Call::Report(status) = self.call {
            return self.select_for_response(status, selected);
        }
        self.policy
            .select_each(self.attributes, self.cost, self.call, |limit, selection| {
                selected.push(LimitCheck::new(limit, selection, self.entry));
            })
    }

    /// Ignores the policy's other limits, because a log may lack their attributes.
    fn select_for_response(
        &self,
        status: u16,
        selected: &mut Vec<LimitCheck>,
    ) -> Result<(), CheckError> {
        if self.policy.exemption(self.attributes).is_some() {
            return Ok(());
        }
        for limit in self.policy.limits() {
            if limit.counts_status(status, self.attributes)
                && let Some(selection) = limit.apply(self.attributes, self.cost)?
            {
                selected.push(LimitCheck::new(limit, selection, self.entry));
            }
        }
        Ok(())
    }
}
