//! A compiled limit, which maps a check's attributes to a counter's key, a rule and a cost.
//!
//! Take a limit that counts by `user` and allows 60 for `plan = free` and 600 for `plan = pro`, and a
//! check with `user = alice, plan = pro`. [`Limit::apply`] finds:
//!
//! - the *key*, a hash of the limit's identity and `user = alice`, from its [`KeyBuilder`];
//! - the *rule* (the algorithm and its numbers) from its [`RuleSelector`], here 600 for the tier `pro`;
//! - the *cost*, which is the check's own unless the limit has [`CostTerms`], such as `read+written`.
//!
//! A limit is *configured* in the policy file, sent *inline* with a check, or *internal* to the node.

mod fair_share;
mod identity;
mod inspection;
mod key_builder;
mod max_wait;
mod metering;
mod on_missing;
mod overridden_rule;
mod refunds;
mod refusal_ban;
mod settings;
mod statuses;

use std::{borrow::Cow, sync::Arc};

pub(crate) use self::metering::period_at;
pub use self::{
    fair_share::FairShare,
    inspection::LimitDescription,
    max_wait::SHORT_WAIT,
    metering::{MeteredCheck, Usage},
    settings::HASHED_SETTING,
};
use self::{
    identity::{LimitIdentity, Origin},
    key_builder::KeySettings,
    max_wait::compile_max_wait,
    metering::Metering,
    on_missing::OnMissing,
    refunds::Refunds,
    refusal_ban::compile_refusal_ban,
    settings::fingerprint_of,
    statuses::CountedStatus,
};
pub(super) use self::{
    key_builder::{KeyBuilder, PartialKey},
    overridden_rule::rule_with_limit,
};
use crate::{
    CounterRequest,
    key::HashKey,
    lease::Lease,
    policy::{
        CheckError, Tally,
        cost_terms::{CostTerms, CostTiers, MissingCost},
        matcher::{Matcher, Mismatch},
        per_check_rule::{InvalidValue, PerCheckRule},
        route::ROUTE,
        set_aside::{SetAside, SetAsideShare},
        share::{self, Share},
        spec::{CostSource, Counted, Fallback, LimitSpec, SpecError},
        tiers::{TierRules, Tiers, compile_tiers, lists_templates},
        validation::{validate_key, validate_name},
    },
    request::{AttributeRules, Attributes},
    rule::{Algorithm, Rule},
    units::{Cost, Nanos},
};

/// A compiled limit.
#[derive(Debug)]
pub struct Limit {
    policy: Arc<str>,
    rules: RuleSelector,
    cost: CostSource,
    counted: Counted,
    fallback: Fallback,
    falls_back_in_minority: bool,
    tally: Arc<Tally>,
    name: String,
    origin: Origin,
    on_missing: OnMissing,
    /// Decides which checks the limit applies to, by its `match`, `except` and `absent` conditions.
    matcher: Matcher,
    key_builder: KeyBuilder,
    /// `None` if the limit charges the check's own cost.
    cost_terms: Option<CostTerms>,
    cost_tiers: Option<Box<CostTiers>>,
    /// Whether a setting with `by = "route"` compares the path with templates.
    lists_templates: bool,
    /// Set if repeated refusals ban a key. The refusals are counted in a second counter, which has this rule.
    refusal_ban_rule: Option<Rule>,
    /// Empty unless the limit counts responses.
    statuses: Vec<CountedStatus>,
    refunds: Option<Box<Refunds>>,
    refusal_message: Option<String>,
    /// A hash of all settings, by which nodes notice that their policy files differ. Zero unless
    /// the limit is configured.
    fingerprint: u64,
    description: LimitDescription,
    tolerance: Option<Share>,
    lease: Option<Lease>,
    max_wait: Nanos,
    notify_at: Vec<Share>,
    metering: Option<Box<Metering>>,
    fair_share: Option<Box<FairShare>>,
}

/// Compiling.
impl Limit {
    /// Compiles a limit of a configured policy.
    ///
    /// # Errors
    /// [`SpecError`] names the first field that is wrong.
    pub fn new(policy: &str, spec: LimitSpec, hash_key: &HashKey) -> Result<Self, SpecError> {
        Self::compile(policy, Origin::Configured, spec, hash_key)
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
        Self::compile(policy, Origin::InlineOrInternal, spec, hash_key)
    }

    fn compile(
        policy: &str,
        origin: Origin,
        mut spec: LimitSpec,
        hash_key: &HashKey,
    ) -> Result<Self, SpecError> {
        validate_name("name", &spec.name)?;
        validate_key(&spec.key)?;
        validate_key(&spec.key_alternatives.concat())?;
        let statuses = CountedStatus::compile_all(&spec)?;
        let refunds = Refunds::compile(&spec)?;
        fair_share::validate(&spec)?;
        share::validate(&spec)?;
        let rules = RuleSelector::compile(&spec)?;
        let max_wait = compile_max_wait(&spec)?;
        let lease = spec.algorithm.lease();
        let refusal_ban_rule = compile_refusal_ban(&rules.tiers, &spec)?;
        let metering = (spec.is_metered || spec.meters_tenants).then(|| Metering::compile(&spec));
        let matcher = Matcher::new(&spec);
        let lists_templates = lists_templates(&spec);
        let on_missing = OnMissing::of(origin, &spec);
        let identity = LimitIdentity {
            origin,
            policy,
            name: &spec.name,
            // All tiers have the same algorithm and window.
            algorithm: rules.representative().map(|rule| &rule.algorithm),
        };
        // An inline limit is compiled for each check, and no node compares or lists it.
        let (fingerprint, description) = match origin {
            Origin::Configured => {
                let description = LimitDescription::new(&spec, hash_key);
                (
                    fingerprint_of(&identity, &spec, &description.settings),
                    description,
                )
            }
            Origin::InlineOrInternal => (0, LimitDescription::default()),
        };
        let cost = spec.cost.source();
        let key_settings = KeySettings {
            names: std::mem::take(&mut spec.key),
            alternatives: &spec.key_alternatives,
            routes: matcher.routes(),
            ipv4_prefix: spec.ipv4_prefix.unwrap_or(32),
            ipv6_prefix: spec.ipv6_prefix,
            attribute_rules: Arc::clone(&spec.attribute_rules),
        };
        let key_builder = KeyBuilder::new(&identity, key_settings, hash_key);
        Ok(Self {
            fair_share: FairShare::compile(&spec, &key_builder)?,
            cost_tiers: CostTiers::compile(&spec)?,
            falls_back_in_minority: spec.falls_back_in_minority(),
            name: spec.name,
            origin,
            on_missing,
            matcher,
            key_builder,
            cost_terms: CostTerms::of(&cost),
            lists_templates,
            refusal_ban_rule,
            statuses,
            refunds,
            refusal_message: spec.refusal_message,
            fingerprint,
            description,
            tolerance: spec.tolerance,
            lease,
            max_wait,
            notify_at: spec.notify_at,
            metering,
            policy: policy.into(),
            rules,
            cost,
            counted: spec.count,
            fallback: spec.fallback,
            tally: Arc::default(),
        })
    }

    /// Shares the tally of another limit, such as the one that this one replaces.
    pub(super) fn share_tally_of(&mut self, other: &Self) {
        self.tally = Arc::clone(&other.tally);
        self.tally.skips.invalidate();
        if self.fingerprint() != other.fingerprint() {
            self.tally.matches.reset();
            self.reset_duties();
        }
    }
}

/// Its settings.
impl Limit {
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
        self.origin == Origin::InlineOrInternal && self.policy.is_empty()
    }

    /// Whether a check that it matches is exempt from the whole policy.
    #[must_use]
    pub const fn exempts(&self) -> bool {
        matches!(self.rules.tiers, Tiers::Exempt)
    }

    /// The names of the attributes that it counts by, such as `user`. Of a list of alternatives, this has the first.
    #[must_use]
    pub fn key(&self) -> &[String] {
        self.key_builder.names()
    }

    /// For each name in [`key`](Self::key), the attributes that can supply its value. The first that is present counts.
    pub fn key_parts(&self) -> impl Iterator<Item = &[String]> {
        self.key_builder.parts()
    }

    /// The attribute that selects a fixed cost, such as `method`.
    #[must_use]
    pub fn cost_tier_attribute(&self) -> Option<&str> {
        Some(self.cost_tiers.as_ref()?.listed.attribute())
    }

    /// The attributes that it uses, in arbitrary order and possibly repeated.
    pub fn attributes(&self) -> impl Iterator<Item = &str> {
        let matched = self.matcher.attributes();
        let statuses = self.statuses.iter();
        matched
            .chain(statuses.flat_map(CountedStatus::attributes))
            .chain(self.rules.attributes())
            .chain(self.cost_attributes())
            .chain(self.cost_tier_attribute())
            .chain(self.lists_templates.then_some("path"))
            .chain(self.key_parts().flatten().map(String::as_str))
            .chain(
                self.fair_share()
                    .into_iter()
                    .flat_map(FairShare::attributes),
            )
    }

    /// The attributes that its cost is made of.
    pub fn cost_attributes(&self) -> impl Iterator<Item = &str> {
        self.cost_terms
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

    /// What an end user whom it refuses reads in place of the policy's message.
    #[must_use]
    pub fn refusal_message(&self) -> Option<&str> {
        self.refusal_message.as_deref()
    }

    /// Whether repeated refusals lead to a ban.
    #[must_use]
    pub fn bans_for_refusals(&self) -> bool {
        self.refusal_ban_rule.is_some()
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

    /// The lease of its permits, for a caller that renews them.
    #[must_use]
    pub const fn lease(&self) -> Option<Lease> {
        self.lease
    }

    /// How long middleware holds a request that it would refuse.
    #[must_use]
    pub const fn max_wait(&self) -> Nanos {
        self.max_wait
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

    /// The share of the capacity that entry nodes may admit on credit.
    #[must_use]
    pub fn tolerance(&self) -> Option<Share> {
        self.tolerance
    }

    /// The least that a check costs if it costs anything.
    #[must_use]
    pub fn smallest_cost(&self) -> u64 {
        if let Some(tiers) = &self.cost_tiers {
            return tiers.smallest;
        }
        let terms = self.cost_terms.as_ref();
        terms.map_or(1, |it| it.fixed.max(1))
    }

    /// The least capacity of its tiers, apart from those that admit nothing.
    #[must_use]
    pub fn smallest_capacity(&self) -> Option<u64> {
        self.rules.tiers.smallest_capacity()
    }

    /// The shares of the capacity at which a key causes an event, in ascending order.
    #[must_use]
    pub fn notify_at(&self) -> &[Share] {
        &self.notify_at
    }

    /// Its `fair_by` and `fair_weight` settings.
    #[inline]
    #[must_use]
    pub fn fair_share(&self) -> Option<&FairShare> {
        self.fair_share.as_deref()
    }

    /// Whether events report each key's usage.
    #[must_use]
    pub fn is_metered(&self) -> bool {
        self.metering.is_some()
    }

    /// How its policy reads attributes.
    #[must_use]
    pub fn attribute_rules(&self) -> &Arc<AttributeRules> {
        self.key_builder.attribute_rules()
    }

    pub(super) fn key_builder(&self) -> &KeyBuilder {
        &self.key_builder
    }

    pub(super) fn matcher(&self) -> &Matcher {
        &self.matcher
    }

    /// The templates in its `match`, in order and possibly repeated.
    pub fn route_templates(&self) -> impl Iterator<Item = &str> {
        self.matcher.route_templates()
    }

    /// A [`Fingerprint`](crate::Fingerprint) of all its settings.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.fingerprint
    }

    /// The outcomes of its checks on this node.
    #[must_use]
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Identifies the limit's whole set of counters. If a reload leaves this id unchanged, the limit keeps its counts.
    #[must_use]
    pub fn counters_id(&self) -> u64 {
        self.key_builder.counters_id()
    }
}

/// Applying it to a check.
impl Limit {
    /// Whether `match`, `except` and `absent` select these attributes, and no other limiter has applied it to their
    /// request.
    #[must_use]
    pub fn matches(&self, attributes: &Attributes<'_>) -> bool {
        self.mismatch(attributes).is_none() && !attributes.is_charged_by(self.name())
    }

    /// The first attribute that does not match; `None` if all do.
    #[must_use]
    pub fn mismatch(&self, attributes: &Attributes<'_>) -> Option<&str> {
        self.explain_mismatch(attributes).map(|it| it.attribute)
    }

    /// Why the limit does not select these attributes; `None` if it does.
    #[must_use]
    pub fn explain_mismatch(&self, attributes: &Attributes<'_>) -> Option<Mismatch<'_>> {
        self.matcher.mismatch(attributes)
    }

    /// Whether a check has an attribute, or the limit can derive it from the path.
    #[must_use]
    pub fn has_attribute(&self, name: &str, attributes: &Attributes<'_>) -> bool {
        attributes.value(name).is_some()
            || self.matcher.can_derive(name, attributes)
            || (name == ROUTE && self.lists_templates && attributes.value("path").is_some())
    }

    /// Whether the check gives an estimate of its cost on this limit, which the client may correct afterwards.
    ///
    /// The estimate is the check's own cost if the limit charges that. Otherwise the check must have at least one of
    /// the limit's cost attributes. A cost that is a fixed number is not an estimate.
    #[must_use]
    pub fn has_estimate(&self, attributes: &Attributes<'_>) -> bool {
        self.cost_terms.is_none()
            || self
                .cost_attributes()
                .any(|it| attributes.value(it).is_some())
    }

    /// The form in which a value enters the key: an address as its network, and anything else normalised by
    /// the policy's attribute rules.
    #[must_use]
    pub fn counted_value<'v>(&self, attribute: &str, value: &'v str) -> Cow<'v, str> {
        self.key_builder.canonicalize(attribute, value)
    }

    /// The key in readable form: the names and values that [`key_of`](Self::key_of) hashes.
    pub fn counted_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.key_builder.canonical_values(attributes)
    }

    /// [`counted_key`](Self::counted_key) for reports: credentials are masked.
    pub fn display_key(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = (&str, String)> {
        self.key_builder.masker().masked_values(attributes)
    }

    /// The redacted form in which reports show a credential.
    pub(crate) fn mask(&self, secret: &str) -> String {
        self.key_builder.masker().mask(secret)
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

    /// Whether the limit has tiers, and the value that selects one is missing or not listed.
    #[must_use]
    pub fn has_no_tier_for(&self, attributes: &Attributes<'_>) -> bool {
        let mut is_unlisted = false;
        self.rules
            .tiers
            .select_or_else(attributes, |_| is_unlisted = true);
        is_unlisted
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
    ) -> Result<Option<CounterRequest>, CheckError> {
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
    ) -> Result<Option<CounterRequest>, CheckError> {
        let tier = self.rules.tiers.select_or_else(attributes, |tiers| {
            if let Some((sent, listed)) = tiers.find_in_other_case(attributes) {
                self.record_miscased_tier(tiers.attribute(), sent, listed);
            } else if self.is_metered() {
                self.record_unlisted_tier(tiers.attribute(), attributes);
            }
        });
        let Some(tier) = tier else {
            return Ok(None);
        };
        let Some(key) = self.key_of(attributes)? else {
            return Ok(None);
        };
        if attributes.has_repeats()
            && let Some(error) = self.repeated_value(attributes)
        {
            return self.on_invalid_value(error, tier, attributes);
        }
        let rule = match self.rules.rule_for_check(tier, attributes) {
            Ok(rule) => rule,
            Err(invalid) => {
                let error = invalid.to_error(self.name()).into();
                return self.on_invalid_value(error, tier, attributes);
            }
        };
        match self.cost_for(attributes, check_cost, missing_cost) {
            Ok(cost) => Ok(cost.map(|cost| CounterRequest { key, rule, cost })),
            // This includes a missing term of a limit that is not optional, which stays an error.
            Err(error) => self.on_invalid_value(error, tier, attributes),
        }
    }

    /// What a check costs on this limit. `None` if the limit is skipped.
    #[inline]
    fn cost_for(
        &self,
        attributes: &Attributes<'_>,
        check_cost: Cost,
        missing_cost: MissingCost,
    ) -> Result<Option<Cost>, CheckError> {
        match &self.cost_terms {
            Some(terms) => self.cost_of(terms, attributes, missing_cost),
            None if self.counts_responses() => Ok(Some(Cost::ONE)),
            None => Ok(Some(check_cost)),
        }
    }
}

/// Works out the rule for one check. It starts from the check's tier, applies any numbers that the check states, as
/// with `limit = { from = "quota" }`, and then withholds the share that is set aside for other callers.
#[derive(Debug)]
struct RuleSelector {
    tiers: Tiers,
    /// `None` unless checks may state their own numbers.
    per_check: Option<Box<PerCheckRule>>,
    set_aside: Option<Box<SetAside>>,
}

impl RuleSelector {
    fn compile(spec: &LimitSpec) -> Result<Self, SpecError> {
        let tiers = compile_tiers(spec)?;
        let per_check = PerCheckRule::compile(spec)?;
        let set_aside = match &spec.set_aside {
            Some(it) => Some(Box::new(SetAside::compile(it, &spec.attribute_rules)?)),
            None => None,
        };
        Ok(Self {
            tiers,
            per_check,
            set_aside,
        })
    }

    /// The rule that describes the limit outside a check, with nothing set aside. `None` if every tier is unlimited.
    fn representative(&self) -> Option<&Rule> {
        self.tiers.representative().map(|tier| &tier.full)
    }

    /// The attributes that the choice depends on.
    fn attributes(&self) -> impl Iterator<Item = &str> {
        let of_tiers = self.tiers.attribute().into_iter();
        let of_callers = self.set_aside.iter().map(|it| it.attribute());
        let of_per_check = self.per_check.iter().flat_map(|it| it.attributes());
        of_tiers.chain(of_callers).chain(of_per_check)
    }

    /// The tier's rule, with any numbers that the check states.
    #[inline]
    fn rule_for_check(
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
    fn configured_rule(&self, tier: &TierRules, attributes: &Attributes<'_>) -> Rule {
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

    #[inline]
    fn share_denied_to(&self, attributes: &Attributes<'_>) -> Option<SetAsideShare> {
        self.set_aside.as_ref()?.share_denied_to(attributes)
    }
}

#[cfg(test)]
mod tests;
