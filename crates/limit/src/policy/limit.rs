//! A compiled limit, which maps a check's attributes to a counter's key, a rule and a cost.
//!
//! Take a limit that counts by `user` and allows 60 for `plan = free` and 600 for `plan = pro`, and a
//! check with `user = alice, plan = pro`:
//!
//! - The *key* is a hash of a fixed prefix and `user = alice`. [`Origin`] says what happens if `user` is missing.
//! - The *rule* (the algorithm and its numbers) is that of the check's *tier*, here 600 for `pro`. A
//!   limit may instead read a number from an attribute, as in `limit = { from = "quota" }`.
//! - The *cost* is the check's own, unless the limit states a number or a sum of attributes.
//!
//! Invariant: the key's prefix depends only on the limit's origin, policy, name, algorithm and window. Changing a
//! number therefore keeps the counter, and changing the window starts a new one.

mod inspection;
mod overridden;

use std::{borrow::Cow, sync::Arc};

pub use self::inspection::LimitDescription;
use self::overridden::Overridden;
use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{
        CheckError, Tally,
        attribute_comparison::{Field, Syntax},
        compile,
        cost::CostTerms,
        matching::{Condition, Mismatch, Selector},
        spec::{CostSource, Counted, Fallback, LimitOptions, LimitSpec, SpecError},
        tiers::{TierRules, Tiers},
        per_check::PerCheckRule,
    },
    request::{AttributeRules, Attributes, address, chain, credentials::Mask},
    rule::{Algorithm, Alignment, Rule},
    store::Ask,
    units::Cost,
    verdict::{Outcome, Reason, Verdict},
};

/// A compiled limit.
#[derive(Debug)]
pub struct Limit {
    shared: Arc<Shared>,
    policy: Arc<str>,
    tiers: Tiers,
    /// The settings of the rule that are read from a check's attributes, if any.
    from_attributes: Option<Box<PerCheckRule>>,
    /// Selects the privileged checks, which may use the share of the capacity that `set_aside` reserves.
    privileged: Option<Box<Condition>>,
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
    /// The `match`, `except` and `absent` conditions.
    selector: Selector,
    /// How the policy normalises and masks attribute values.
    attribute_rules: Arc<AttributeRules>,
    key: Vec<String>,
    key_fields: Vec<Field>,
    /// The key attributes that are credentials, which reports must mask.
    masked_key: Vec<String>,
    ipv6_prefix: u8,
    ipv4_prefix: u8,
    /// The rule of the counter of refusals, if they lead to a ban.
    refusals: Option<Rule>,
    /// `None` if the limit charges the check's own cost.
    cost_terms: Option<CostTerms>,
    /// The share that `set_aside` reserves, in millionths.
    set_aside_share: Option<u64>,
    /// A hash of all settings, by which nodes notice that their policy files differ.
    fingerprint: u64,
    /// A hasher that has consumed the fixed parts of the key.
    prefix: KeyHasher,
    hash_key: HashKey,
    description: LimitDescription,
}

/// Where a limit comes from, which determines what a missing key attribute means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// From the policy file. The check skips the limit.
    Configured,
    /// From the policy file, with `required`. The check is invalid.
    Required,
    /// From the check itself, with an empty policy, or internal to the node. The check is invalid.
    Inline,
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
        let origin = if spec.required {
            Origin::Required
        } else {
            Origin::Configured
        };
        Self::compile(policy, origin, spec, options, hash_key)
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
        compile::check_name("name", &spec.name)?;
        compile::check_key(&spec.key)?;
        let tiers = compile::tiers_of(&spec, &options)?;
        let from_attributes = PerCheckRule::compile(&spec, &options)?;
        let refusals = compile::refusal_rule(&tiers, &options)?;
        let mut prefix = key_prefix(policy, origin, &spec.name, &tiers, hash_key);
        if let Some(first) = spec.key.first() {
            prefix.part(first.as_bytes());
        }
        let description = match origin {
            Origin::Configured | Origin::Required => {
                LimitDescription::new(&spec, &options, hash_key)
            }
            Origin::Inline => LimitDescription::default(),
        };
        let (fingerprint, selector) = (
            fingerprint_of(&spec, &options),
            Selector::new(&spec, &options),
        );
        let attribute_rules = options.rules;
        let field = |name: &String| Field::new(name, &attribute_rules);
        let is_masked = |name: &&String| attribute_rules.is_masked(name);
        let privileged = spec.set_aside.as_ref().map(|it| {
            Box::new(Condition::literal(
                &it.attribute,
                &it.values,
                &attribute_rules,
            ))
        });
        let shared = Shared {
            name: spec.name,
            origin,
            selector,
            key_fields: spec.key.iter().map(field).collect(),
            masked_key: spec.key.iter().filter(is_masked).cloned().collect(),
            key: spec.key,
            attribute_rules,
            ipv6_prefix: spec.ipv6_prefix,
            ipv4_prefix: options.ipv4_prefix.unwrap_or(32),
            refusals,
            cost_terms: match &spec.cost {
                CostSource::Request => None,
                CostSource::Attribute(text) => Some(CostTerms::parse(text)),
            },
            set_aside_share: spec.set_aside.as_ref().map(compile::share_of).transpose()?,
            fingerprint,
            prefix,
            hash_key: *hash_key,
            description,
        };
        Ok(Self {
            shared: Arc::new(shared),
            policy: policy.into(),
            tiers,
            from_attributes,
            privileged,
            cost: spec.cost,
            counted: spec.count,
            fallback: spec.fallback,
            falls_back_in_minority: options.falls_back_in_minority,
            tally: Arc::default(),
            overridden: None,
        })
    }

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
        matches!(self.tiers, Tiers::Exempt)
    }

    /// The attributes that it counts by.
    #[must_use]
    pub fn key(&self) -> &[String] {
        &self.shared.key
    }

    /// The attributes that it uses, in arbitrary order and possibly repeated.
    pub fn attributes(&self) -> impl Iterator<Item = &str> {
        let matched = self.shared.selector.attributes();
        let set_aside = self.privileged.iter().map(|it| it.field.name.as_str());
        matched
            .chain(self.tiers.attribute())
            .chain(set_aside)
            .chain(self.from_attributes.iter().flat_map(|it| it.attributes()))
            .chain(self.cost_attributes())
            .chain(self.shared.key.iter().map(String::as_str))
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
        let sizes = self
            .from_attributes
            .iter()
            .flat_map(|it| it.numeric_attributes());
        self.cost_attributes().chain(sizes)
    }

    /// Whether a check has an attribute, or the limit can derive it from the path.
    #[must_use]
    pub fn has_attribute(&self, name: &str, attributes: &Attributes<'_>) -> bool {
        attributes.value(name).is_some()
            || self.shared.selector.reads_path_for(name, attributes)
            || self
                .shared
                .selector
                .route_parameter(name, attributes)
                .is_some()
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

    /// Whether repeated refusals lead to a ban.
    #[must_use]
    pub fn bans_for_refusals(&self) -> bool {
        self.shared.refusals.is_some()
    }

    /// What to apply as a [`Change::Failure`](crate::Change::Failure), if this verdict counts towards a ban.
    #[must_use]
    pub fn refusal_to_count(&self, key: KeyHash, verdict: &Verdict) -> Option<Ask> {
        let counts = !matches!(
            verdict.outcome,
            Outcome::Allow | Outcome::Refuse(Reason::Banned | Reason::Undecided)
        );
        let rule = self.shared.refusals.filter(|_| counts)?;
        Some(Ask {
            key,
            rule,
            cost: Cost::ONE,
        })
    }

    /// The rule of the default tier, or of another tier if the default is unlimited. `None` if every tier is unlimited.
    #[must_use]
    pub fn representative_rule(&self) -> Option<&Rule> {
        self.tiers.representative().map(|rules| &rules.privileged)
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

    /// What it counts.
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
        &self.shared.attribute_rules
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

    /// A hash of the settings that select a check's counter. A limit that replaces one with the same id keeps its counts.
    #[must_use]
    pub fn counters_id(&self) -> u64 {
        let mut hasher = self.shared.prefix.clone();
        for attribute in &self.shared.key {
            hasher.part(attribute.as_bytes());
        }
        hasher.finish().low()
    }

    /// Shares the tally of the limit that this one replaces.
    pub(super) fn inherit(&mut self, before: &Self) {
        self.tally = Arc::clone(&before.tally);
    }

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

    /// The form in which a value enters the key: an address as its network, and anything else normalised by
    /// the policy's attribute rules.
    #[must_use]
    pub fn counted_value<'v>(&self, attribute: &str, value: &'v str) -> Cow<'v, str> {
        self.count_as(&Field::new(attribute, &self.shared.attribute_rules), value)
    }

    /// The names and values that identify the counter of these attributes.
    pub fn counted_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.shared.key_fields.iter().map(|field| {
            let value = self.key_value(field, attributes).unwrap_or_default();
            (
                field.name.as_str(),
                chain(value, |it| self.count_as(field, it)).into_owned(),
            )
        })
    }

    /// [`counted_key`](Self::counted_key) for reports: credentials are masked.
    pub fn display_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.counted_key(attributes).map(|(name, value)| {
            let is_secret = self.shared.masked_key.iter().any(|it| it == name);
            (name, if is_secret { self.mask(&value) } else { value })
        })
    }

    pub(crate) fn mask(&self, secret: &str) -> String {
        let mask = Mask::of(secret, &self.shared.hash_key);
        mask.shortened(Mask::SHORT).to_string()
    }

    #[inline]
    fn key_value<'a>(&self, field: &Field, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        let from_route = || {
            self.shared
                .selector
                .route_parameter(&field.name, attributes)
        };
        field
            .key(attributes)
            .or_else(|| from_route().map(Cow::Owned))
    }

    #[inline]
    fn count_as<'v>(&self, field: &Field, value: &'v str) -> Cow<'v, str> {
        match field.syntax {
            Syntax::Address => address::key_text(
                value.trim_ascii(),
                self.shared.ipv4_prefix,
                self.shared.ipv6_prefix,
            ),
            Syntax::Path | Syntax::Text => field.fold(value),
        }
    }

    /// The rule for these attributes; `None` if their tier is unlimited. If an attribute that the rule is taken from
    /// is invalid, this is the tier's rule, and [`apply`](Self::apply) fails.
    #[must_use]
    pub fn rule_of(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        let tier = self.tiers.rules(attributes)?;
        let rule = self.rule_in_tier(tier, attributes);
        Some(rule.unwrap_or_else(|_invalid| self.rule_by_privilege(tier, attributes)))
    }

    /// The check's rule within its tier, with the settings that the limit reads from attributes.
    #[inline]
    fn rule_in_tier(
        &self,
        tier: &TierRules,
        attributes: &Attributes<'_>,
    ) -> Result<Rule, CheckError> {
        let Some(variable) = &self.from_attributes else {
            return Ok(self.rule_by_privilege(tier, attributes));
        };
        match variable.rules(&tier.privileged, attributes) {
            Ok(rules) => Ok(self.rule_by_privilege(&rules, attributes)),
            Err(invalid) => Err(invalid.in_limit(&self.shared.name).into()),
        }
    }

    /// Picks one of a tier's two rules. Only a privileged check gets the rule that includes the reserved share.
    #[inline]
    fn rule_by_privilege(&self, rules: &TierRules, attributes: &Attributes<'_>) -> Rule {
        let condition = self.privileged.as_ref();
        match condition.is_none_or(|it| it.certainly_holds(attributes)) {
            true => rules.privileged,
            false => rules.others,
        }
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
        self.apply_with_default_cost(attributes, cost, None)
    }

    /// As [`apply`](Self::apply), but a check that has none of the limit's cost attributes costs `default_cost`.
    #[inline]
    pub(super) fn apply_with_default_cost(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        default_cost: Option<Cost>,
    ) -> Result<Option<CounterSelection>, CheckError> {
        let Some(tier) = self.tiers.rules(attributes) else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        let applied = self.rule_in_tier(tier, attributes).and_then(|rule| {
            let cost = match &self.shared.cost_terms {
                None => Some(cost),
                Some(terms) => self.cost_of(terms, attributes, default_cost)?,
            };
            Ok(cost.map(|cost| CounterSelection { key, rule, cost }))
        });
        match applied {
            // An error makes a reverse proxy refuse the end user's request. A shadow limit only
            // observes traffic, so it skips such a check instead.
            Err(_)
                if attributes.are_proxied()
                    && !tier.privileged.is_enforced()
                    && self.shared.origin == Origin::Configured =>
            {
                self.tally.skip();
                Ok(None)
            }
            applied => applied,
        }
    }

    /// The counter's key for these attributes. `None`, tallied as skipped, if an optional attribute is missing.
    ///
    /// # Errors
    /// [`CheckError::Required`] or [`CheckError::EmptyKey`] if the missing attribute is the caller's fault.
    pub fn key_of(&self, attributes: &Attributes<'_>) -> Result<Option<KeyHash>, CheckError> {
        let mut hasher = self.shared.prefix.clone();
        for (at, field) in self.shared.key_fields.iter().enumerate() {
            let Some(value) = self.key_value(field, attributes) else {
                return self.on_missing(&field.name);
            };
            // The prefix already ends with the first attribute's name.
            if at > 0 {
                hasher.part(field.name.as_bytes());
            }
            hasher.part(self.count_as(field, &value).as_bytes());
        }
        Ok(Some(hasher.finish()))
    }

    /// A hasher that has consumed the fixed parts of the key, and the name of the first key attribute.
    pub(super) fn key_prefix(&self) -> KeyHasher {
        self.shared.prefix.clone()
    }

    /// An absent term counts as zero, unless the limit is `required` or inline. If every term is
    /// absent, the cost is `default_cost`; without that, the limit is skipped.
    fn cost_of(
        &self,
        terms: &CostTerms,
        attributes: &Attributes<'_>,
        default_cost: Option<Cost>,
    ) -> Result<Option<Cost>, CheckError> {
        let stated = terms.read(attributes).map_err(|name| CheckError::NoCost {
            limit: self.shared.name.clone(),
            attribute: name.to_owned(),
        })?;
        let cost = stated.cost.or(default_cost);
        match stated.missing {
            Some(name) if cost.is_none() || self.shared.origin != Origin::Configured => {
                self.on_missing(name)
            }
            Some(_) | None => Ok(cost),
        }
    }

    fn on_missing<T>(&self, attribute: &str) -> Result<Option<T>, CheckError> {
        match self.shared.origin {
            Origin::Configured => {
                self.tally.skip();
                Ok(None)
            }
            Origin::Required => Err(CheckError::Required {
                limit: self.shared.name.clone(),
                attribute: attribute.to_owned(),
            }),
            Origin::Inline => Err(CheckError::EmptyKey {
                attribute: attribute.to_owned(),
            }),
        }
    }
}

/// Hashes the fixed parts of a limit's key. Parameters that may change without restarting the counter are left out.
fn key_prefix(
    policy: &str,
    origin: Origin,
    name: &str,
    tiers: &Tiers,
    hash_key: &HashKey,
) -> KeyHasher {
    let origin: &[u8] = match origin {
        Origin::Configured | Origin::Required => b"configured",
        Origin::Inline => b"inline",
    };
    let mut hasher = KeyHasher::new(hash_key);
    hasher.part(origin);
    hasher.part(policy.as_bytes());
    hasher.part(name.as_bytes());
    // All tiers have the same algorithm and window.
    if let Some(rules) = tiers.representative() {
        hash_algorithm(&mut hasher, &rules.privileged.algorithm);
    }
    hasher
}

fn hash_algorithm(hasher: &mut KeyHasher, algorithm: &Algorithm) {
    hasher.part(algorithm.name().as_bytes());
    match algorithm {
        Algorithm::SlidingWindow(rule) => {
            hasher.part(&rule.window.span().as_nanos().to_le_bytes());
            hasher.part(&[rule.slices]);
        }
        Algorithm::FixedWindow(rule) => match rule.alignment {
            Alignment::Epoch(window) => hasher.part(&window.span().as_nanos().to_le_bytes()),
            Alignment::Calendar(unit, zone) => {
                hasher.part(unit.name().as_bytes());
                hasher.part(zone.name().as_bytes());
            }
        },
        Algorithm::SlidingLog(_)
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_)
        | Algorithm::Concurrency(_) => {
            hasher.part(&algorithm.window().span().as_nanos().to_le_bytes());
        }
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
