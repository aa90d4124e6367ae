//! Gives a limit's rule the number of an operator's override.

use super::Limit;
use crate::{
    CounterRequest, Override, TierNumber,
    policy::{
        CheckError,
        cost_terms::MissingCost,
        per_check_rule::set_limit,
        spec::SpecError,
        tiers::TierRules,
        validation::{validate_log_limit, validate_permit_limit, validate_units},
    },
    request::Attributes,
    rule::{Algorithm, Rule},
    units::Cost,
};

impl Limit {
    /// The rule that an override gives these attributes; `None` if it is `unlimited`, or its number is invalid.
    #[must_use]
    pub fn rule_under(&self, by: &Override, attributes: &Attributes<'_>) -> Option<Rule> {
        let TierNumber::Units(number) = by.value else {
            return None;
        };
        let of_tier = self.rule_of(attributes);
        let rule = of_tier.as_ref().or_else(|| self.representative_rule())?;
        self.overridden_rule(rule, number, attributes)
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

    /// As [`apply`](Self::apply), for a check whose tier is unlimited but which an override gives a number.
    pub(in crate::policy) fn apply_to_unlimited_tier(
        &self,
        number: u64,
        attributes: &Attributes<'_>,
        check_cost: Cost,
    ) -> Result<Option<CounterRequest>, CheckError> {
        let tier = self.rules.tiers.representative();
        let rule = tier.and_then(|tier| self.rules.rule_for_check(tier, attributes).ok());
        let Some(rule) = rule.and_then(|rule| self.overridden_rule(&rule, number, attributes))
        else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        match self.cost_for(attributes, check_cost, MissingCost::SkipLimit) {
            Ok(cost) => Ok(cost.map(|cost| CounterRequest { key, rule, cost })),
            Err(error) => self.on_invalid_value(error, &TierRules::new(rule, None), attributes),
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
    // The ceiling is the largest capacity that any check may give this bucket. An override must not lower it,
    // because the bucket would then forget its usage above the new ceiling.
    let ceiling = algorithm.ceiling().max(algorithm.capacity());
    Ok(Rule {
        algorithm: algorithm.with_ceiling(ceiling),
        set_aside: 0,
        ..*rule
    })
}
