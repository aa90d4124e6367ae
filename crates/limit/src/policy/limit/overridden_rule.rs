//! Builds the copy of a limit that represents an operator's override in one check.
//!
//! A response is built from the [`Limit`]s in the decision. So when an override applies, the check
//! gets a copy of the limit that carries the override's id. There are three kinds:
//!
//! | Override | The copy has |
//! | --- | --- |
//! | A number, such as 500 instead of 100 | One rule, with that number, and a default `burst` or `queue` resized |
//! | `unlimited` | A fixed verdict that admits |
//! | A block | A fixed verdict that refuses |
//!
//! A copy shares the original's counters and metrics.

use std::sync::Arc;

use super::{Limit, RuleSelector};
use crate::{
    policy::{
        overrides::{Override, OverrideId},
        per_check_rule::set_limit,
        spec::{SpecError, TierNumber},
        validation::{validate_log_limit, validate_permit_limit, validate_units},
    },
    request::Attributes,
    rule::{Algorithm, Rule},
    verdict::Verdict,
};

/// The override that a copy was made for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Overridden {
    id: OverrideId,
    /// Set for a block and for an `unlimited` override, which no counter decides.
    fixed_verdict: Option<Verdict>,
}

impl Limit {
    /// The override that this copy was made for; `None` for an original limit.
    #[must_use]
    pub fn override_id(&self) -> Option<OverrideId> {
        self.overridden.map(|it| it.id)
    }

    /// Whether it stands for an operator's block.
    #[must_use]
    pub fn is_block(&self) -> bool {
        self.fixed_verdict().is_some_and(|it| !it.is_allowed())
    }

    /// The verdict, if an override has decided it without a counter: for a block, or an `unlimited` override.
    #[must_use]
    #[inline]
    pub fn fixed_verdict(&self) -> Option<&Verdict> {
        self.overridden.as_ref()?.fixed_verdict.as_ref()
    }

    /// A copy of this limit for a check to which an override applies. `rule` is what the check would get without the
    /// override. `None` if its number is invalid, or if it is `unlimited` and so needs a fixed verdict instead.
    #[must_use]
    pub fn with_override(
        &self,
        entry: &Override,
        rule: &Rule,
        attributes: &Attributes<'_>,
    ) -> Option<Self> {
        let TierNumber::Units(number) = entry.value else {
            return None;
        };
        let rule = self.overridden_rule(rule, number, attributes)?;
        Some(self.with_rule(entry.id, rule))
    }

    /// `rule` with an override's number; `None` if the algorithm cannot take that number.
    #[inline]
    pub(in crate::policy) fn overridden_rule(
        &self,
        rule: &Rule,
        number: u64,
        attributes: &Attributes<'_>,
    ) -> Option<Rule> {
        let overridden = rule_with_limit(rule, number).ok()?;
        Some(self.rules.apply_set_aside(overridden, attributes))
    }

    /// The rule that an override starts from if the check has none, because its tier is unlimited.
    pub(in crate::policy) fn rule_for_unlimited_tier(
        &self,
        attributes: &Attributes<'_>,
    ) -> Option<Rule> {
        let tier = self.rules.tiers.representative()?;
        self.rules.rule_for_check(tier, attributes).ok()
    }

    /// A copy with a fixed verdict. It names the check's `policy`, because one block may cover all policies.
    pub(in crate::policy) fn with_fixed_verdict(
        &self,
        policy: &str,
        id: OverrideId,
        rule: Rule,
        verdict: Verdict,
    ) -> Self {
        Self {
            policy: policy.into(),
            overridden: Some(Overridden {
                id,
                fixed_verdict: Some(verdict),
            }),
            ..self.with_rule(id, rule)
        }
    }

    /// A copy whose only rule is `rule`, which already reflects the check's attributes.
    #[inline]
    pub(in crate::policy) fn with_rule(&self, id: OverrideId, rule: Rule) -> Self {
        Self {
            overridden: Some(Overridden {
                id,
                fixed_verdict: None,
            }),
            ..self.copy_for_check(rule)
        }
    }

    #[inline]
    pub(super) fn copy_for_check(&self, rule: Rule) -> Self {
        Self {
            rules: RuleSelector::always(rule),
            shared: Arc::clone(&self.shared),
            policy: Arc::clone(&self.policy),
            cost: self.cost.clone(),
            tally: Arc::clone(&self.tally),
            usage: None,
            ..*self
        }
    }
}

/// `rule` with an override's number as its `limit`, and nothing set aside.
///
/// By default, a bucket's burst equals its limit, and its queue is one less. A burst or queue of that default size
/// follows the new limit. Any other size is kept, except that a limit of 0 has no burst.
pub(in crate::policy) fn rule_with_limit(rule: &Rule, limit: u64) -> Result<Rule, SpecError> {
    // Errors name the override's field that holds the number.
    const FIELD: &str = "value";
    validate_units(FIELD, limit)?;
    let mut algorithm = rule.algorithm;
    match &mut algorithm {
        Algorithm::SlidingWindow(_) | Algorithm::FixedWindow(_) => {}
        Algorithm::SlidingLog(_) => validate_log_limit(FIELD, limit)?,
        Algorithm::Concurrency(_) => validate_permit_limit(FIELD, limit)?,
        Algorithm::TokenBucket(bucket) => {
            if bucket.burst == bucket.limit || limit == 0 {
                bucket.burst = limit;
            }
        }
        Algorithm::LeakyBucket(bucket) => {
            if bucket.queue == bucket.limit.saturating_sub(1) {
                bucket.queue = limit.saturating_sub(1);
            }
        }
    }
    set_limit(&mut algorithm, limit);
    Ok(Rule {
        algorithm,
        set_aside: 0,
        // The ceiling is the largest capacity that any check may give this bucket. An override must not lower it,
        // because the bucket would then forget its usage above the new ceiling.
        ceiling: rule.ceiling.max(algorithm.capacity()),
        ..*rule
    })
}
