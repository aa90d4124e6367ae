//! Works out the *rule* (the algorithm and its numbers) by which a limit decides one check.
//!
//! The starting point is the check's *tier*, such as 600 a minute for `plan = pro`, which the caller has looked up in
//! [`RuleSelector::tiers`]. The tier's number can then be replaced:
//!
//! - by the check itself, if the limit has a setting such as `limit = { from = "quota" }`;
//! - by an *override*, which is a number that an operator sets at run time.
//!
//! A limit may also *set aside* a share of its capacity for listed callers. With a share of 20%, all other callers can
//! use only 480 of the 600. Whenever the number is replaced, that share is computed anew.

use crate::{
    policy::{
        defaults_and_bounds::{
            compile_set_aside, compile_tiers, validate_log_limit, validate_permit_limit,
            validate_units,
        },
        limit_from_request::{InvalidValue, PerCheckRule, set_limit},
        match_patterns::Condition,
        spec::{LimitOptions, LimitSpec, SpecError},
        tiers::{SetAsideShare, TierRules, Tiers},
    },
    request::Attributes,
    rule::{Algorithm, Rule},
};

#[derive(Debug)]
pub(super) struct RuleSelector {
    pub(super) tiers: Tiers,
    /// `None` unless checks may state their own numbers.
    pub(super) per_check: Option<Box<PerCheckRule>>,
    set_aside: Option<Box<SetAside>>,
}

#[derive(Debug)]
struct SetAside {
    share: SetAsideShare,
    /// Matches the checks that may use the share.
    listed_callers: Condition,
}

impl RuleSelector {
    pub(super) fn compile(spec: &LimitSpec, options: &LimitOptions) -> Result<Self, SpecError> {
        let tiers = compile_tiers(spec, options)?;
        let per_check = PerCheckRule::compile(spec, options)?;
        let set_aside = match &spec.set_aside {
            Some(it) => Some(Box::new(SetAside {
                share: compile_set_aside(it)?,
                listed_callers: Condition::literal(&it.attribute, &it.values, &options.rules),
            })),
            None => None,
        };
        Ok(Self {
            tiers,
            per_check,
            set_aside,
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
            set_aside: None,
        }
    }

    /// The rule that describes the limit outside a check, with nothing set aside. `None` if every tier is unlimited.
    pub(super) fn representative(&self) -> Option<&Rule> {
        self.tiers.representative().map(|tier| &tier.full)
    }

    /// The attributes that the choice depends on.
    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        let of_tiers = self.tiers.attribute().into_iter();
        let of_callers = self
            .set_aside
            .iter()
            .map(|it| it.listed_callers.attribute());
        let of_per_check = self.per_check.iter().flat_map(|it| it.attributes());
        of_tiers.chain(of_callers).chain(of_per_check)
    }

    /// The tier's rule, with any numbers that the check states.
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
        Ok(self.apply_set_aside(rule, attributes))
    }

    /// The tier's rule, ignoring any numbers that the check states. The tier holds it ready in two versions: `full` for
    /// listed callers, and `restricted`, with the share set aside, for the others.
    #[inline]
    pub(super) fn configured_rule(&self, tier: &TierRules, attributes: &Attributes<'_>) -> Rule {
        match self.share_denied_to(attributes) {
            Some(_) => tier.restricted,
            None => tier.full,
        }
    }

    #[inline]
    fn apply_set_aside(&self, rule: Rule, attributes: &Attributes<'_>) -> Rule {
        let share = self.share_denied_to(attributes);
        share.map_or(rule, |share| share.withhold_from(rule))
    }

    /// The share that this check may not use. `None` if nothing is set aside, or if the check is clearly listed.
    #[inline]
    fn share_denied_to(&self, attributes: &Attributes<'_>) -> Option<SetAsideShare> {
        let set_aside = self.set_aside.as_ref()?;
        let is_listed = set_aside.listed_callers.certainly_holds(attributes);
        (!is_listed).then_some(set_aside.share)
    }

    /// A check's `rule`, with an override's number as its limit. `None` if the algorithm cannot take that number.
    #[inline]
    pub(super) fn overridden_rule(
        &self,
        rule: &Rule,
        limit: u64,
        attributes: &Attributes<'_>,
    ) -> Option<Rule> {
        let overridden = rule_with_limit(rule, limit).ok()?;
        Some(self.apply_set_aside(overridden, attributes))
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
