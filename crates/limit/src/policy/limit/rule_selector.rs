//! Chooses the rule (the algorithm and its numbers) by which a limit decides one check, in three steps:
//!
//! 1. An attribute selects a *tier*, such as 600 a minute for `plan = pro`.
//! 2. The check may state numbers itself, as with `limit = { from = "quota" }`.
//! 3. The `set_aside` setting may *reserve* a share of the capacity for listed callers. Other callers lose that share.
//!
//! An operator's override then replaces the number, here 600, in the chosen rule.

use crate::{
    policy::{
        compile::{
            compile_reserved_share, compile_tiers, validate_log_limit, validate_permit_limit,
            validate_units,
        },
        condition::Condition,
        per_check::{InvalidValue, PerCheckRule, set_limit},
        spec::{LimitOptions, LimitSpec, SpecError},
        tiers::{ReservedShare, TierRules, Tiers},
    },
    request::Attributes,
    rule::{Algorithm, Rule},
};

#[derive(Debug)]
pub(super) struct RuleSelector {
    pub(super) tiers: Tiers,
    pub(super) per_check: Option<Box<PerCheckRule>>,
    reserve: Option<Box<Reserve>>,
}

/// The compiled `set_aside` setting.
#[derive(Debug)]
struct Reserve {
    share: ReservedShare,
    /// Selects the checks that may use the share.
    callers: Condition,
}

impl RuleSelector {
    pub(super) fn compile(spec: &LimitSpec, options: &LimitOptions) -> Result<Self, SpecError> {
        let tiers = compile_tiers(spec, options)?;
        let per_check = PerCheckRule::compile(spec, options)?;
        let reserve = match &spec.set_aside {
            Some(set_aside) => Some(Box::new(Reserve {
                share: compile_reserved_share(set_aside)?,
                callers: Condition::literal(
                    &set_aside.attribute,
                    &set_aside.values,
                    &options.rules,
                ),
            })),
            None => None,
        };
        Ok(Self {
            tiers,
            per_check,
            reserve,
        })
    }

    /// Chooses `rule` for every check.
    #[inline]
    pub(super) const fn always(rule: Rule) -> Self {
        Self {
            tiers: Tiers::One(TierRules {
                full: rule,
                restricted: rule,
            }),
            per_check: None,
            reserve: None,
        }
    }

    /// The rule that describes the limit outside a check, with nothing reserved. `None` if every tier is unlimited.
    pub(super) fn representative(&self) -> Option<&Rule> {
        self.tiers.representative().map(|tier| &tier.full)
    }

    /// The attributes that the choice depends on.
    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        let of_tiers = self.tiers.attribute().into_iter();
        let of_reserve = self.reserve.iter().map(|it| it.callers.attribute());
        let of_per_check = self.per_check.iter().flat_map(|it| it.attributes());
        of_tiers.chain(of_reserve).chain(of_per_check)
    }

    /// The rule of a check in this tier: steps 2 and 3.
    #[inline]
    pub(super) fn rule_for_check(
        &self,
        tier: &TierRules,
        attributes: &Attributes<'_>,
    ) -> Result<Rule, InvalidValue<'_>> {
        let Some(per_check) = &self.per_check else {
            return Ok(self.configured_rule(tier, attributes));
        };
        let rule = per_check.resolve(&tier.full, attributes)?;
        Ok(self.apply_reserve(rule, attributes))
    }

    /// The tier's rule with its configured numbers: step 3 without step 2. A caller whose path servers read in two ways
    /// does not *certainly* match a listed path, and so does not get the reserved share.
    #[inline]
    pub(super) fn configured_rule(&self, tier: &TierRules, attributes: &Attributes<'_>) -> Rule {
        match &self.reserve {
            Some(reserve) if !reserve.callers.certainly_holds(attributes) => tier.restricted,
            Some(_) | None => tier.full,
        }
    }

    /// Step 3 for a rule whose numbers were not known when the limit was compiled.
    #[inline]
    fn apply_reserve(&self, rule: Rule, attributes: &Attributes<'_>) -> Rule {
        match &self.reserve {
            Some(reserve) => {
                self.configured_rule(&TierRules::new(rule, Some(reserve.share)), attributes)
            }
            None => rule,
        }
    }

    /// `rule` with an override's number, of which the same share is reserved. `None` if the algorithm cannot take it.
    #[inline]
    pub(super) fn overridden_rule(
        &self,
        rule: &Rule,
        limit: u64,
        attributes: &Attributes<'_>,
    ) -> Option<Rule> {
        let overridden = rule_with_limit(rule, limit).ok()?;
        Some(self.apply_reserve(overridden, attributes))
    }
}

/// `rule` with an override's number as its `limit`, and nothing reserved. A burst or queue of the default size follows
/// that number. One of another size is kept, except that a `limit` of 0 has no burst.
pub(in crate::policy) fn rule_with_limit(rule: &Rule, limit: u64) -> Result<Rule, SpecError> {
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
        // Only buckets use the ceiling. A lower one would make a bucket forget the usage above it, so it never falls.
        ceiling: rule.ceiling.max(algorithm.capacity()),
        ..*rule
    })
}
