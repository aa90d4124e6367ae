//! A compiled limit, which maps a check's attributes to a counter's key, a rule and a cost.
//!
//! Take a limit that counts by `user` and allows 60 for `plan = free` and 600 for `plan = pro`, and a
//! check with `user = alice, plan = pro`. [`Limit::apply`] finds:
//!
//! - the *key*, a hash of the limit's identity and `user = alice`, from its [`KeyBuilder`];
//! - the *rule* (the algorithm and its numbers) from its [`RuleSelector`], here 600 for the *tier* `pro`;
//! - the *cost*, which is the check's own unless the limit has [`CostTerms`], such as `read+written`.
//!
//! A limit is *configured* in the policy file, sent *inline* with a check, or *internal* to the node. A configured
//! limit is *optional* unless the file marks it as `required`. This matters when a check's attributes are incomplete:
//!
//! | The check | Optional limit | Any other limit |
//! | --- | --- | --- |
//! | lacks an attribute of the key | is skipped | error |
//! | has no value for any term of the cost | is skipped, or [costs zero](Limit::apply_with) | error |
//! | has a value for only some terms of the cost | charges those terms | error |
//! | has an invalid value, such as a cost of `abc` | error, with [one exception](Limit::on_invalid_value) | error |
//!
//! A skipped limit neither counts nor refuses the check. The skip is recorded in the limit's metrics, its [`Tally`].

mod counter_identity;
mod inspection;
mod overridden_rule;
mod rule_selector;

use std::{borrow::Cow, sync::Arc};

pub use self::inspection::LimitDescription;
pub(super) use self::{counter_identity::KeyBuilder, rule_selector::rule_with_limit};
use self::{
    counter_identity::{KeySettings, LimitIdentity, Origin},
    overridden_rule::Overridden,
    rule_selector::RuleSelector,
};
use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{
        CheckError, Tally,
        defaults_and_bounds::{compile_refusal_ban, validate_key, validate_name},
        fixed_and_summed_costs::{CostTerms, MissingCost},
        matching_and_exemptions::{Matcher, Mismatch},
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
    /// Chooses the rule for each check.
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
    /// Decides which checks the limit applies to, by its `match`, `except` and `absent` conditions.
    matcher: Matcher,
    key_builder: KeyBuilder,
    /// `None` if the limit charges the check's own cost.
    cost_terms: Option<CostTerms>,
    /// Set if repeated refusals ban a key. The refusals are counted in a second counter, which has this rule.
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
        // An inline limit is compiled like an internal one. Only its empty policy name tells the two apart.
        Self::internal("", spec, hash_key)
    }

    /// Compiles a limit that the node uses itself. `policy` must not be a valid policy name, so that no other
    /// limit can share its counters.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn internal(policy: &str, spec: LimitSpec, hash_key: &HashKey) -> Result<Self, SpecError> {
        let options = LimitOptions::default();
        Self::compile(policy, Origin::InlineOrInternal, spec, options, hash_key)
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
        let matcher = Matcher::new(&spec, &options);
        let on_missing = match origin {
            Origin::Configured if spec.required => OnMissing::RejectAsRequired,
            Origin::Configured => OnMissing::Skip,
            Origin::InlineOrInternal => OnMissing::RejectAsEmptyKey,
        };
        let description = match origin {
            Origin::Configured => LimitDescription::new(&spec, &options, hash_key),
            Origin::InlineOrInternal => LimitDescription::default(),
        };
        let identity = LimitIdentity {
            origin,
            policy,
            name: &spec.name,
            // All tiers have the same algorithm and window.
            algorithm: rules.representative().map(|rule| &rule.algorithm),
        };
        let key_settings = KeySettings {
            names: spec.key,
            routes: matcher.routes(),
            ipv4_prefix: options.ipv4_prefix.unwrap_or(32),
            ipv6_prefix: spec.ipv6_prefix,
            attribute_rules: options.rules,
        };
        let key_builder = KeyBuilder::new(&identity, key_settings, hash_key);
        let shared = Shared {
            name: spec.name,
            origin,
            on_missing,
            matcher,
            key_builder,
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
        self.shared.origin == Origin::InlineOrInternal && self.policy.is_empty()
    }

    /// Whether a check that it matches is exempt from the whole policy.
    #[must_use]
    pub const fn exempts(&self) -> bool {
        matches!(self.rules.tiers, Tiers::Exempt)
    }

    /// The names of the attributes that it counts by, such as `user`.
    #[must_use]
    pub fn key(&self) -> &[String] {
        self.shared.key_builder.names()
    }

    /// The attributes that it uses, in arbitrary order and possibly repeated.
    pub fn attributes(&self) -> impl Iterator<Item = &str> {
        let matched = self.shared.matcher.attributes();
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

    /// The attributes that must hold whole numbers: those from which a check supplies its cost, limit or burst.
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

    /// The rule that describes the limit outside a check: that of the default tier, or of the largest tier if the
    /// default is unlimited. `None` if every tier is unlimited.
    #[must_use]
    pub fn representative_rule(&self) -> Option<&Rule> {
        self.rules.representative()
    }

    /// Whether it is a concurrency limit, which applies only to calls that acquire permits.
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

    /// What to do when neither the node that owns a counter nor its standby responds.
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
        self.shared.key_builder.attribute_rules()
    }

    pub(super) fn key_builder(&self) -> &KeyBuilder {
        &self.shared.key_builder
    }

    pub(super) fn route_templates(&self) -> impl Iterator<Item = &str> {
        self.shared.matcher.route_templates()
    }

    pub(super) fn fingerprint(&self) -> u64 {
        self.shared.fingerprint
    }

    /// The outcomes of its checks on this node.
    #[must_use]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Identifies the limit's whole set of counters. If a reload leaves this id unchanged, the limit keeps its counts.
    #[must_use]
    pub fn counters_id(&self) -> u64 {
        self.shared.key_builder.counters_id()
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
        self.shared.matcher.mismatch(attributes)
    }

    /// Whether a check has an attribute, or the limit can derive it from the path.
    #[must_use]
    pub fn has_attribute(&self, name: &str, attributes: &Attributes<'_>) -> bool {
        attributes.value(name).is_some() || self.shared.matcher.can_derive(name, attributes)
    }

    /// Whether the check gives an estimate of its cost on this limit, which the client may correct afterwards.
    ///
    /// The estimate is the check's own cost if the limit charges that. Otherwise the check must have at least one of
    /// the limit's cost attributes. A cost that is a fixed number is not an estimate.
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
        self.shared.key_builder.canonicalize(attribute, value)
    }

    /// The key in readable form: the names and values that [`key_of`](Self::key_of) hashes.
    pub fn counted_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.shared.key_builder.canonical_values(attributes)
    }

    /// [`counted_key`](Self::counted_key) for reports: credentials are masked.
    pub fn display_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.shared.key_builder.masked_values(attributes)
    }

    /// The redacted form in which reports show a credential.
    pub(crate) fn mask(&self, secret: &str) -> String {
        self.shared.key_builder.mask(secret)
    }

    /// The rule for these attributes; `None` if their tier is unlimited.
    ///
    /// A check may supply some of the rule's numbers in its attributes. If such a value is invalid, this returns the
    /// rule as configured, whereas [`apply`](Self::apply) fails.
    #[must_use]
    pub fn rule_of(&self, attributes: &Attributes<'_>) -> Option<Rule> {
        let tier = self.rules.tiers.select(attributes)?;
        let rule = self.rules.rule_for_check(tier, attributes);
        Some(rule.unwrap_or_else(|_invalid| self.rules.configured_rule(tier, attributes)))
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

    /// As [`apply`](Self::apply). `missing_cost` says what an optional limit does if no term of its cost has a value.
    /// Charging zero is for a client that will report the actual cost later.
    #[inline]
    pub(super) fn apply_with(
        &self,
        attributes: &Attributes<'_>,
        check_cost: Cost,
        missing_cost: MissingCost,
    ) -> Result<Option<CounterSelection>, CheckError> {
        let Some(tier) = self.rules.tiers.select(attributes) else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        let rule = match self.rules.rule_for_check(tier, attributes) {
            Ok(rule) => rule,
            Err(invalid) => {
                let error = invalid.to_error(self.name()).into();
                return self.on_invalid_value(error, tier, attributes);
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
            // This includes a missing term of a limit that is not optional, which stays an error.
            Err(error) => self.on_invalid_value(error, tier, attributes),
        }
    }

    /// The counter's key for these attributes. `None`, tallied as skipped, if an optional attribute is missing.
    ///
    /// # Errors
    /// [`CheckError::Required`] or [`CheckError::EmptyKey`] if the missing attribute is the caller's fault.
    pub fn key_of(&self, attributes: &Attributes<'_>) -> Result<Option<KeyHash>, CheckError> {
        match self.shared.key_builder.hash(attributes) {
            Ok(key) => Ok(Some(key)),
            Err(missing) => self.skip_or_reject(missing.name),
        }
    }

    /// The charge that counts a refusal towards a ban of `key`. The caller applies it to the store as a
    /// [`Change::Failure`](crate::Change::Failure).
    ///
    /// `None` if the limit does not ban for refusals, or the check was admitted. A refusal also does not count if the
    /// key is banned already, or if no node could decide the check.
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

    /// Adds up the terms of the cost, as the table at the top of this file says. `None` if the limit is skipped.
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
        // `sum.cost` adds up the terms that have a value. It is `None` if no term has one.
        let cost = match missing_cost {
            MissingCost::SkipLimit => sum.cost,
            MissingCost::ChargeZero => sum.cost.or(Some(Cost::ZERO)),
        };
        let Some(missing_attribute) = sum.first_missing else {
            return Ok(cost);
        };
        if self.is_optional() && cost.is_some() {
            return Ok(cost);
        }
        self.skip_or_reject(missing_attribute)
    }

    fn is_optional(&self) -> bool {
        self.shared.on_missing == OnMissing::Skip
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

    /// Handles an invalid value: returns `error`, except in one case.
    ///
    /// A reverse proxy may send a check for each request that it receives. If that check fails, the proxy refuses the
    /// end user's request. A limit in *shadow mode* is meant to observe traffic without refusing any. So if such a
    /// limit is optional, it is skipped for a proxy's check instead.
    fn on_invalid_value(
        &self,
        error: CheckError,
        tier: &TierRules,
        attributes: &Attributes<'_>,
    ) -> Result<Option<CounterSelection>, CheckError> {
        if tier.is_shadow() && self.is_optional() && attributes.are_proxied() {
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
