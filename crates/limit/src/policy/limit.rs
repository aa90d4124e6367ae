//! A compiled limit, which maps a check's attributes to a counter's key, a rule and a cost.
//!
//! The key hashes a fixed prefix, then the name and value of each key attribute. If one is missing, the check skips the
//! limit, or is invalid if the limit is `required` or inline. The rule is that of the check's *tier*: the number that
//! an attribute such as `plan` selects.
//!
//! Invariant: the key's prefix depends only on the limit's origin, policy, name, algorithm and window (with its slices
//! or calendar). Changing `limit` or `hard` keeps the counter, and changing the window starts a new one.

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
        variable::Variable,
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
    name: String,
    policy: String,
    origin: Origin,
    selector: Arc<Selector>,
    rules: Arc<AttributeRules>,
    key: Vec<String>,
    key_fields: Vec<Field>,
    ipv6_prefix: u8,
    ipv4_prefix: u8,
    tiers: Tiers,
    variable: Option<Box<Variable>>,
    /// The rule of the counter of refusals, if they lead to a ban.
    refusals: Option<Rule>,
    /// `None` for the check's cost.
    cost_terms: Option<CostTerms>,
    /// Selects the checks that may use the share that is set aside.
    set_aside: Option<Condition>,
    /// That share, in millionths.
    set_aside_share: Option<u64>,
    cost: CostSource,
    counted: Counted,
    fallback: Fallback,
    falls_back_in_minority: bool,
    fingerprint: u64,
    /// A hasher that has consumed the fixed parts of the key.
    prefix: KeyHasher,
    hash_key: HashKey,
    tally: Arc<Tally>,
    overridden: Option<Overridden>,
    description: LimitDescription,
}

/// Where a limit comes from, which determines what a missing key attribute means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// From the policy file. The check skips the limit.
    Configured,
    /// From the policy file, with `required`. The check is invalid.
    Required,
    /// From the check itself. The check is invalid.
    Inline,
}

/// How a limit applies to a check: its counter, its rule, and what the check costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Application {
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
        let variable = Variable::compile(&spec, &options)?;
        let refusals = compile::refusal_rule(&tiers, &options)?;
        let mut prefix = key_prefix(policy, origin, &spec.name, &tiers, hash_key);
        if let Some(first) = spec.key.first() {
            prefix.part(first.as_bytes());
        }
        let fingerprint = fingerprint_of(&spec, &options);
        let selector = Arc::new(Selector::new(&spec, &options));
        let description = match origin {
            Origin::Configured | Origin::Required => {
                LimitDescription::new(&spec, &options, hash_key)
            }
            Origin::Inline => LimitDescription::default(),
        };
        let rules = options.rules;
        let share = spec.set_aside.as_ref().map(compile::share_of).transpose()?;
        Ok(Self {
            name: spec.name,
            policy: policy.to_owned(),
            origin,
            selector,
            key_fields: spec.key.iter().map(|it| Field::new(it, &rules)).collect(),
            key: spec.key,
            ipv6_prefix: spec.ipv6_prefix,
            ipv4_prefix: options.ipv4_prefix.unwrap_or(32),
            tiers,
            variable,
            refusals,
            cost_terms: match &spec.cost {
                CostSource::Request => None,
                CostSource::Attribute(text) => Some(CostTerms::parse(text)),
            },
            set_aside: spec
                .set_aside
                .map(|share| Condition::literal(&share.attribute, &share.values, &rules)),
            rules,
            cost: spec.cost,
            counted: spec.count,
            fallback: spec.fallback,
            falls_back_in_minority: options.falls_back_in_minority,
            fingerprint,
            prefix,
            set_aside_share: share,
            hash_key: *hash_key,
            tally: Arc::default(),
            overridden: None,
            description,
        })
    }

    /// Its name, unique in its policy.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its policy; empty for an inline limit.
    #[must_use]
    pub fn policy(&self) -> &str {
        &self.policy
    }

    /// Whether it came with a check.
    #[must_use]
    pub fn is_inline(&self) -> bool {
        self.origin == Origin::Inline && self.policy.is_empty()
    }

    /// Whether a check that it matches is exempt from the whole policy.
    #[must_use]
    pub const fn exempts(&self) -> bool {
        matches!(self.tiers, Tiers::Exempt)
    }

    /// The attributes that it counts by.
    #[must_use]
    pub fn key(&self) -> &[String] {
        &self.key
    }

    /// The attributes that it uses, in arbitrary order and possibly repeated.
    pub fn attributes(&self) -> impl Iterator<Item = &str> {
        let matched = self.selector.attributes();
        let set_aside = self.set_aside.iter().map(|it| it.field.name.as_str());
        matched
            .chain(self.tiers.attribute())
            .chain(set_aside)
            .chain(self.variable.iter().flat_map(|it| it.attributes()))
            .chain(self.cost_attributes())
            .chain(self.key.iter().map(String::as_str))
    }

    /// The attributes that its cost is made of.
    pub fn cost_attributes(&self) -> impl Iterator<Item = &str> {
        self.cost_terms
            .iter()
            .flat_map(|it| &it.attributes)
            .map(String::as_str)
    }

    /// The attributes that must hold whole numbers: those of its cost, limit and burst.
    pub fn numeric_attributes(&self) -> impl Iterator<Item = &str> {
        let sizes = self.variable.iter().flat_map(|it| it.numeric_attributes());
        self.cost_attributes().chain(sizes)
    }

    /// Whether a check has an attribute, or the limit can derive it from the path.
    #[must_use]
    pub fn has_attribute(&self, name: &str, attributes: &Attributes<'_>) -> bool {
        attributes.value(name).is_some()
            || self.selector.reads_path_for(name, attributes)
            || self.selector.route_parameter(name, attributes).is_some()
    }

    /// Whether the check states a cost for this limit. A fixed cost is not stated.
    #[must_use]
    pub fn has_estimate(&self, attributes: &Attributes<'_>) -> bool {
        self.cost_terms.is_none()
            || self
                .cost_attributes()
                .any(|it| attributes.value(it).is_some())
    }

    /// Whether repeated refusals lead to a ban.
    #[must_use]
    pub const fn bans_for_refusals(&self) -> bool {
        self.refusals.is_some()
    }

    /// What to apply as a [`Change::Failure`](crate::Change::Failure), if this verdict counts towards a ban.
    #[must_use]
    pub fn refusal_to_count(&self, key: KeyHash, verdict: &Verdict) -> Option<Ask> {
        let counts = !matches!(
            verdict.outcome,
            Outcome::Allow | Outcome::Refuse(Reason::Banned | Reason::Undecided)
        );
        let rule = self.refusals.filter(|_| counts)?;
        Some(Ask {
            key,
            rule,
            cost: Cost::ONE,
        })
    }

    /// The rule of the default tier, or of another tier if the default is unlimited. `None` if every tier is unlimited.
    #[must_use]
    pub fn usual_rule(&self) -> Option<&Rule> {
        self.tiers.representative().map(|rules| &rules.privileged)
    }

    /// Whether it is a concurrency limit, which plain checks skip.
    #[must_use]
    pub fn is_concurrency(&self) -> bool {
        let rule = self.usual_rule();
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

    pub(super) const fn rules(&self) -> &Arc<AttributeRules> {
        &self.rules
    }

    pub(super) const fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The outcomes of its checks on this node.
    #[must_use]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Whether this limit gives a check the same counter as `other` does, so that replacing one keeps its counts.
    #[must_use]
    pub fn shares_counters_with(&self, other: &Self) -> bool {
        self.prefix.finish() == other.prefix.finish() && self.key == other.key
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
        self.selector.mismatch(attributes)
    }

    /// The form in which a value enters the key: an address as its network, and anything else normalised by
    /// the policy's attribute rules.
    #[must_use]
    pub fn counted_value<'v>(&self, attribute: &str, value: &'v str) -> Cow<'v, str> {
        self.count_as(&Field::new(attribute, &self.rules), value)
    }

    /// The names and values that identify the counter of these attributes.
    pub fn counted_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.key_fields.iter().map(|field| {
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
            let is_secret = self.rules.is_masked(name);
            (name, if is_secret { self.mask(&value) } else { value })
        })
    }

    pub(crate) fn mask(&self, secret: &str) -> String {
        let mask = Mask::of(secret, &self.hash_key);
        mask.shortened(Mask::SHORT).to_string()
    }

    #[inline]
    fn key_value<'a>(&self, field: &Field, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        let from_route = || self.selector.route_parameter(&field.name, attributes);
        field
            .key(attributes)
            .or_else(|| from_route().map(Cow::Owned))
    }

    #[inline]
    fn count_as<'v>(&self, field: &Field, value: &'v str) -> Cow<'v, str> {
        match field.syntax {
            Syntax::Address => {
                address::key_text(value.trim_ascii(), self.ipv4_prefix, self.ipv6_prefix)
            }
            Syntax::Path | Syntax::Text => field.fold(value),
        }
    }

    /// The rule for these attributes; `None` if their tier is unlimited. If an attribute that the rule is taken from
    /// is invalid, this is the tier's rule, and [`apply`](Self::apply) fails.
    #[must_use]
    pub fn rule_of(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        let tier = self.tiers.rules(attributes)?;
        let rule = self.vary(tier, attributes);
        Some(rule.unwrap_or_else(|_invalid| self.choose(tier, attributes)))
    }

    #[inline]
    fn vary(&self, tier: &TierRules, attributes: &Attributes<'_>) -> Result<Rule, CheckError> {
        let Some(variable) = &self.variable else {
            return Ok(self.choose(tier, attributes));
        };
        match variable.rules(&tier.privileged, attributes) {
            Ok(rules) => Ok(self.choose(&rules, attributes)),
            Err(invalid) => Err(invalid.in_limit(&self.name).into()),
        }
    }

    /// A check may use the set-aside share of the capacity only under the `privileged` rule.
    #[inline]
    fn choose(&self, rules: &TierRules, attributes: &Attributes<'_>) -> Rule {
        let share = self.set_aside.as_ref();
        match share.is_none_or(|it| it.certainly_holds(attributes)) {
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
    ) -> Result<Option<Application>, CheckError> {
        self.apply_or(attributes, cost, None)
    }

    /// As [`apply`](Self::apply), with the cost for a check that has none of the cost attributes.
    #[inline]
    pub(super) fn apply_or(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        unstated: Option<Cost>,
    ) -> Result<Option<Application>, CheckError> {
        let Some(tier) = self.tiers.rules(attributes) else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        let applied = self.vary(tier, attributes).and_then(|rule| {
            let cost = match &self.cost_terms {
                None => Some(cost),
                Some(terms) => self.cost_of(terms, attributes, unstated)?,
            };
            Ok(cost.map(|cost| Application { key, rule, cost }))
        });
        match applied {
            // A proxy refuses an invalid request, and a shadow limit must not cause that.
            Err(_)
                if attributes.are_proxied()
                    && !tier.privileged.is_enforced()
                    && self.origin == Origin::Configured =>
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
        let mut hasher = self.prefix.clone();
        for (at, field) in self.key_fields.iter().enumerate() {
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

    /// An absent term counts as zero, unless the limit is `required` or inline. If every term is
    /// absent, the cost is `unstated`; without that, the limit is skipped.
    fn cost_of(
        &self,
        terms: &CostTerms,
        attributes: &Attributes<'_>,
        unstated: Option<Cost>,
    ) -> Result<Option<Cost>, CheckError> {
        let stated = terms.read(attributes).map_err(|name| CheckError::NoCost {
            limit: self.name.clone(),
            attribute: name.to_owned(),
        })?;
        let cost = stated.cost.or(unstated);
        match stated.missing {
            Some(name) if cost.is_none() || self.origin != Origin::Configured => {
                self.on_missing(name)
            }
            Some(_) | None => Ok(cost),
        }
    }

    fn on_missing<T>(&self, attribute: &str) -> Result<Option<T>, CheckError> {
        match self.origin {
            Origin::Configured => {
                self.tally.skip();
                Ok(None)
            }
            Origin::Required => Err(CheckError::Required {
                limit: self.name.clone(),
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
