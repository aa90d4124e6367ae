//! A compiled limit, which maps a check's attributes to a counter's key, a rule and a cost.
//!
//! Take a limit that counts by `user` and allows 60 for `plan = free` and 600 for `plan = pro`, and a
//! check with `user = alice, plan = pro`. [`Limit::apply`] finds:
//!
//! - the *key*, a hash of the limit's identity and `user = alice`, from its [`KeyBuilder`];
//! - the *rule* (the algorithm and its numbers) from its [`RuleSelector`], here 600 for the *tier* `pro`;
//! - the *cost*, which is the check's own unless the limit has [`CostTerms`].

mod inspection;
mod key;
mod overridden;
mod rule_selector;

use std::{borrow::Cow, sync::Arc};

pub use self::inspection::LimitDescription;
pub(super) use self::{key::KeyBuilder, rule_selector::rule_with_limit};
use self::{
    key::{KeySettings, LimitIdentity, Origin},
    overridden::Overridden,
    rule_selector::RuleSelector,
};
use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{
        CheckError, Tally,
        compile::{compile_refusal_ban, validate_key, validate_name},
        cost::{CostTerms, MissingCost},
        matching::{Mismatch, Selector},
        spec::{CostSource, Counted, Fallback, LimitOptions, LimitSpec, SpecError},
        tiers::{TierRules, Tiers},
    },
    request::{AttributeRules, Attributes},
    rule::{Algorithm, Rule},
    store::Ask,
    units::Cost,
    verdict::{Outcome, Reason, Verdict},
};

/// A compiled limit.
#[derive(Debug)]
pub struct Limit {
    shared: Arc<Shared>,
    policy: Arc<str>,
    rules: RuleSelector,
    cost: CostSource,
    counted: Counted,
    fallback: Fallback,
    falls_back_in_minority: bool,
    tally: Arc<Tally>,
    /// Set only in a copy that an operator's override makes for one check.
    overridden: Option<Overridden>,
}

/// The parts of a limit that no override changes. Sharing them makes a copy cheap.
#[derive(Debug)]
struct Shared {
    name: String,
    origin: Origin,
    on_missing: OnMissing,
    /// The `match`, `except` and `absent` conditions.
    selector: Selector,
    key: KeyBuilder,
    /// `None` if the limit charges the check's own cost.
    cost_terms: Option<CostTerms>,
    /// The rule of the counter of refusals, if they lead to a ban.
    refusal_ban_rule: Option<Rule>,
    /// A hash of all settings, by which nodes notice that their policy files differ.
    fingerprint: u64,
    description: LimitDescription,
}

/// What happens to a check that lacks an attribute of the limit's key or cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OnMissing {
    /// The check skips the limit.
    Skip,
    /// The check is invalid, because the policy file marks the limit as `required`.
    RejectAsRequired,
    /// The check is invalid, because the limit is inline or internal.
    RejectAsEmptyKey,
}

/// How a limit applies to a check: its counter, its rule, and what the check costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CounterSelection {
    /// The counter's key.
    pub key: KeyHash,
    /// The rule of the check's tier.
    pub rule: Rule,
    /// What the check costs on this limit; with [`Cost::ZERO`] it is admitted and not counted.
    pub cost: Cost,
}

/// Compiling.
impl Limit {
    /// Compiles a limit of a configured policy.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn new(policy: &str, spec: LimitSpec, hash_key: &HashKey) -> Result<Self, SpecError> {
        Self::with_options(policy, spec, LimitOptions::default(), hash_key)
    }

    /// Compiles a limit of a configured policy, with further settings such as exceptions.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn with_options(
        policy: &str,
        spec: LimitSpec,
        options: LimitOptions,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        Self::compile(policy, Origin::Configured, spec, options, hash_key)
    }

    /// Compiles a limit that came with a check. It can never touch a configured limit's counter.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn inline(spec: LimitSpec, hash_key: &HashKey) -> Result<Self, SpecError> {
        Self::internal("", spec, hash_key)
    }

    /// Compiles a limit that the node uses itself. `policy` must not be a valid policy name, so that no other
    /// limit can share its counters.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn internal(policy: &str, spec: LimitSpec, hash_key: &HashKey) -> Result<Self, SpecError> {
        let options = LimitOptions::default();
        Self::compile(policy, Origin::Inline, spec, options, hash_key)
    }

    fn compile(
        policy: &str,
        origin: Origin,
        spec: LimitSpec,
        options: LimitOptions,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        validate_name("name", &spec.name)?;
        validate_key(&spec.key)?;
        let rules = RuleSelector::compile(&spec, &options)?;
        let refusal_ban_rule = compile_refusal_ban(&rules.tiers, &options)?;
        let fingerprint = fingerprint_of(&spec, &options);
        let selector = Selector::new(&spec, &options);
        let on_missing = match origin {
            Origin::Configured if spec.required => OnMissing::RejectAsRequired,
            Origin::Configured => OnMissing::Skip,
            Origin::Inline => OnMissing::RejectAsEmptyKey,
        };
        let description = match origin {
            Origin::Configured => LimitDescription::new(&spec, &options, hash_key),
            Origin::Inline => LimitDescription::default(),
        };
        let identity = LimitIdentity {
            origin,
            policy,
            name: &spec.name,
            // All tiers have the same algorithm and window.
            algorithm: rules
                .tiers
                .representative()
                .map(|tier| &tier.full.algorithm),
        };
        let key_settings = KeySettings {
            names: spec.key,
            routes: selector.routes(),
            ipv4_prefix: options.ipv4_prefix.unwrap_or(32),
            ipv6_prefix: spec.ipv6_prefix,
            attribute_rules: options.rules,
        };
        let key = KeyBuilder::new(&identity, key_settings, hash_key);
        let shared = Shared {
            name: spec.name,
            origin,
            on_missing,
            selector,
            key,
            cost_terms: CostTerms::of(&spec.cost),
            refusal_ban_rule,
            fingerprint,
            description,
        };
        Ok(Self {
            shared: Arc::new(shared),
            policy: policy.into(),
            rules,
            cost: spec.cost,
            counted: spec.count,
            fallback: spec.fallback,
            falls_back_in_minority: options.falls_back_in_minority,
            tally: Arc::default(),
            overridden: None,
        })
    }

    /// Shares the tally of another limit, such as the one that this one replaces.
    pub(super) fn share_tally_of(&mut self, other: &Self) {
        self.tally = Arc::clone(&other.tally);
    }
}

/// Its settings.
impl Limit {
    /// Its name, unique in its policy.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.shared.name
    }

    /// Its policy; empty for an inline limit.
    #[must_use]
    pub fn policy(&self) -> &str {
        &self.policy
    }

    /// Whether it came with a check.
    #[must_use]
    pub fn is_inline(&self) -> bool {
        self.shared.origin == Origin::Inline && self.policy.is_empty()
    }

    /// Whether a check that it matches is exempt from the whole policy.
    #[must_use]
    pub const fn exempts(&self) -> bool {
        matches!(self.rules.tiers, Tiers::Exempt)
    }

    /// The attributes that it counts by.
    #[must_use]
    pub fn key(&self) -> &[String] {
        self.shared.key.names()
    }

    /// The attributes that it uses, in arbitrary order and possibly repeated.
    pub fn attributes(&self) -> impl Iterator<Item = &str> {
        let matched = self.shared.selector.attributes();
        matched
            .chain(self.rules.attributes())
            .chain(self.cost_attributes())
            .chain(self.key().iter().map(String::as_str))
    }

    /// The attributes that its cost is made of.
    pub fn cost_attributes(&self) -> impl Iterator<Item = &str> {
        self.shared
            .cost_terms
            .iter()
            .flat_map(|it| &it.attributes)
            .map(String::as_str)
    }

    /// The attributes that must hold whole numbers: those of its cost, limit and burst.
    pub fn numeric_attributes(&self) -> impl Iterator<Item = &str> {
        let per_check = self.rules.per_check.iter();
        self.cost_attributes()
            .chain(per_check.flat_map(|it| it.numeric_attributes()))
    }

    /// Whether repeated refusals lead to a ban.
    #[must_use]
    pub fn bans_for_refusals(&self) -> bool {
        self.shared.refusal_ban_rule.is_some()
    }

    /// The rule of the default tier, or of the largest tier if the default is unlimited. `None` if every tier is unlimited.
    #[must_use]
    pub fn representative_rule(&self) -> Option<&Rule> {
        self.rules.tiers.representative().map(|tier| &tier.full)
    }

    /// Whether it is a concurrency limit, which plain checks skip.
    #[must_use]
    pub fn is_concurrency(&self) -> bool {
        let rule = self.representative_rule();
        rule.is_some_and(|rule| matches!(rule.algorithm, Algorithm::Concurrency(_)))
    }

    /// Where the cost of a check comes from.
    #[must_use]
    pub const fn cost_source(&self) -> &CostSource {
        &self.cost
    }

    /// Whether it counts all requests, or only those that fail.
    #[must_use]
    pub const fn counted(&self) -> Counted {
        self.counted
    }

    /// What to do when neither owner nor standby responds.
    #[must_use]
    pub const fn fallback(&self) -> Fallback {
        self.fallback
    }

    /// Whether a node on the minority side of a partition applies the fallback instead of deciding.
    #[must_use]
    pub const fn falls_back_in_minority(&self) -> bool {
        self.falls_back_in_minority
    }

    pub(super) fn attribute_rules(&self) -> &Arc<AttributeRules> {
        self.shared.key.attribute_rules()
    }

    pub(super) fn key_builder(&self) -> &KeyBuilder {
        &self.shared.key
    }

    pub(super) fn route_templates(&self) -> impl Iterator<Item = &str> {
        self.shared.selector.route_templates()
    }

    pub(super) fn fingerprint(&self) -> u64 {
        self.shared.fingerprint
    }

    /// The outcomes of its checks on this node.
    #[must_use]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// A hash of the settings that select a check's counter. A new limit with the same id keeps the counts.
    #[must_use]
    pub fn counters_id(&self) -> u64 {
        self.shared.key.counters_id()
    }
}

/// Applying it to a check.
impl Limit {
    /// Whether `match`, `except` and `absent` select these attributes.
    #[must_use]
    pub fn matches(&self, attributes: &Attributes<'_>) -> bool {
        self.mismatch(attributes).is_none()
    }

    /// The first attribute that does not match; `None` if all do.
    #[must_use]
    pub fn mismatch(&self, attributes: &Attributes<'_>) -> Option<&str> {
        self.explain_mismatch(attributes).map(|it| it.attribute)
    }

    /// Why the limit does not select these attributes; `None` if it does.
    #[must_use]
    pub fn explain_mismatch(&self, attributes: &Attributes<'_>) -> Option<Mismatch<'_>> {
        self.shared.selector.mismatch(attributes)
    }

    /// Whether a check has an attribute, or the limit can derive it from the path.
    #[must_use]
    pub fn has_attribute(&self, name: &str, attributes: &Attributes<'_>) -> bool {
        attributes.value(name).is_some() || self.shared.selector.can_derive(name, attributes)
    }

    /// Whether the check states a cost for this limit: its own cost if the limit charges that, or
    /// else at least one of the limit's cost attributes. False if the limit's cost is a fixed number.
    #[must_use]
    pub fn has_estimate(&self, attributes: &Attributes<'_>) -> bool {
        self.shared.cost_terms.is_none()
            || self
                .cost_attributes()
                .any(|it| attributes.value(it).is_some())
    }

    /// The form in which a value enters the key: an address as its network, and anything else normalised by
    /// the policy's attribute rules.
    #[must_use]
    pub fn counted_value<'v>(&self, attribute: &str, value: &'v str) -> Cow<'v, str> {
        self.shared.key.canonicalize(attribute, value)
    }

    /// The names and values that identify the counter of these attributes.
    pub fn counted_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.shared.key.values(attributes)
    }

    /// [`counted_key`](Self::counted_key) for reports: credentials are masked.
    pub fn display_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.shared.key.masked_values(attributes)
    }

    pub(crate) fn mask(&self, secret: &str) -> String {
        self.shared.key.mask(secret)
    }

    /// The rule for these attributes; `None` if their tier is unlimited. If an attribute that the rule is taken from
    /// is invalid, this is the tier's rule, and [`apply`](Self::apply) fails.
    #[must_use]
    pub fn rule_of(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        let tier = self.rules.tiers.rules(attributes)?;
        let rule = self.rules.rule_in_tier(tier, attributes);
        Some(rule.unwrap_or_else(|_invalid| self.rules.rule_for_caller(tier, attributes)))
    }

    /// The key, rule and cost of a check. `None` if its tier is unlimited, or if a needed attribute is
    /// missing, which is tallied as skipped.
    ///
    /// # Errors
    /// [`CheckError`] if a required attribute is missing, or one that holds a cost or a setting is invalid.
    pub fn apply(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
    ) -> Result<Option<CounterSelection>, CheckError> {
        self.apply_with(attributes, cost, MissingCost::SkipLimit)
    }

    /// As [`apply`](Self::apply), with a choice for a check that has none of the limit's cost attributes.
    #[inline]
    pub(super) fn apply_with(
        &self,
        attributes: &Attributes<'_>,
        check_cost: Cost,
        missing_cost: MissingCost,
    ) -> Result<Option<CounterSelection>, CheckError> {
        let Some(tier) = self.rules.tiers.rules(attributes) else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        let rule = match self.rules.rule_in_tier(tier, attributes) {
            Ok(rule) => rule,
            Err(invalid) => {
                return self.on_invalid_value(
                    invalid.in_limit(self.name()).into(),
                    tier,
                    attributes,
                );
            }
        };
        let Some(terms) = &self.shared.cost_terms else {
            return Ok(Some(CounterSelection {
                key,
                rule,
                cost: check_cost,
            }));
        };
        match self.cost_of(terms, attributes, missing_cost) {
            Ok(cost) => Ok(cost.map(|cost| CounterSelection { key, rule, cost })),
            Err(error) => self.on_invalid_value(error, tier, attributes),
        }
    }

    /// The counter's key for these attributes. `None`, tallied as skipped, if an optional attribute is missing.
    ///
    /// # Errors
    /// [`CheckError::Required`] or [`CheckError::EmptyKey`] if the missing attribute is the caller's fault.
    pub fn key_of(&self, attributes: &Attributes<'_>) -> Result<Option<KeyHash>, CheckError> {
        match self.shared.key.hash(attributes) {
            Ok(key) => Ok(Some(key)),
            Err(missing) => self.skip_or_reject(missing.name),
        }
    }

    /// What to apply as a [`Change::Failure`](crate::Change::Failure), if this verdict counts towards a ban.
    #[must_use]
    pub fn refusal_to_count(&self, key: KeyHash, verdict: &Verdict) -> Option<Ask> {
        let rule = self.shared.refusal_ban_rule?;
        if matches!(
            verdict.outcome,
            Outcome::Allow | Outcome::Refuse(Reason::Banned | Reason::Undecided)
        ) {
            return None;
        }
        Some(Ask {
            key,
            rule,
            cost: Cost::ONE,
        })
    }

    /// Adds up the cost's terms. If only some are absent, an optional limit counts them as zero.
    fn cost_of(
        &self,
        terms: &CostTerms,
        attributes: &Attributes<'_>,
        missing_cost: MissingCost,
    ) -> Result<Option<Cost>, CheckError> {
        let sum = terms
            .read(attributes)
            .map_err(|invalid| CheckError::NoCost {
                limit: self.shared.name.clone(),
                attribute: invalid.attribute.to_owned(),
            })?;
        let cost = match missing_cost {
            MissingCost::SkipLimit => sum.cost,
            MissingCost::ChargeZero => sum.cost.or(Some(Cost::ZERO)),
        };
        let is_optional = self.shared.on_missing == OnMissing::Skip;
        match sum.first_missing {
            Some(attribute) if cost.is_none() || !is_optional => self.skip_or_reject(attribute),
            Some(_) | None => Ok(cost),
        }
    }

    /// Handles a missing attribute: tallies the check as skipped and returns `None`, or fails it.
    fn skip_or_reject<T>(&self, attribute: &str) -> Result<Option<T>, CheckError> {
        match self.shared.on_missing {
            OnMissing::Skip => {
                self.tally.skip();
                Ok(None)
            }
            OnMissing::RejectAsRequired => Err(CheckError::Required {
                limit: self.shared.name.clone(),
                attribute: attribute.to_owned(),
            }),
            OnMissing::RejectAsEmptyKey => Err(CheckError::EmptyKey {
                attribute: attribute.to_owned(),
            }),
        }
    }

    /// Fails the check, which makes a reverse proxy refuse the end user's request. An optional limit in shadow mode
    /// only observes traffic, so it tallies a proxy's check as skipped instead.
    fn on_invalid_value(
        &self,
        error: CheckError,
        tier: &TierRules,
        attributes: &Attributes<'_>,
    ) -> Result<Option<CounterSelection>, CheckError> {
        let only_observes = !tier.full.is_enforced() && self.shared.on_missing == OnMissing::Skip;
        if only_observes && attributes.are_proxied() {
            self.tally.skip();
            return Ok(None);
        }
        Err(error)
    }
}

/// Equal on all nodes of one build. It hashes `Debug` output, so it changes if a field is added or renamed.
fn fingerprint_of(spec: &LimitSpec, options: &LimitOptions) -> u64 {
    let mut hasher = KeyHasher::new(&HashKey::new(*b"a limit's fields"));
    hasher.part(format!("{spec:?}").as_bytes());
    // A file without options has the same fingerprint on a 0.1.0 node.
    if *options != LimitOptions::default() {
        hasher.part(format!("{options:?}").as_bytes());
    }
    hasher.finish().high()
}

#[cfg(test)]
mod tests;
