//! Policies: named groups of compiled limits. `matcher` selects those that apply to a check.
//!
//! A [`Limit`] is compiled once from its `spec`: the rule is validated, patterns are parsed and the fixed
//! part of the key is hashed. A check therefore looks up only its policy by name.

mod address_sample;
mod algorithm_fields;
mod attribute_reader;
mod condition;
pub(crate) mod cost_terms;
pub(crate) mod duties;
mod key_attributes;
mod limit;
mod limit_check;
mod match_recorder;
mod matcher;
mod networks;
pub(crate) mod overrides;
mod pattern;
mod per_check_rule;
mod route;
mod set_aside;
pub(crate) mod share;
mod skip_cause;
pub(crate) mod spec;
mod tally;
mod tiers;
mod validation;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use self::address_sample::AddressSampler;
pub(crate) use self::limit::period_at;
pub use self::{
    address_sample::RecentAddresses,
    algorithm_fields::AlgorithmFields,
    key_attributes::{KeyAttributes, KeyValue},
    limit::{FairShare, HASHED_SETTING, Limit, LimitDescription, MeteredCheck, SHORT_WAIT, Usage},
    limit_check::{ChargedAt, Decider, LimitCheck, LimitRole, Overridden, RefusalCause},
    match_recorder::{MatchSnapshot, MiscasedTier},
    matcher::{Mismatch, MismatchCause},
    networks::{NetworkList, PRIVATE_NETWORKS, is_private, overlap, parse_network},
    pattern::Pattern,
    route::{
        loses_route_parameter, moved_templates, route_parameters, supplies as template_supplies,
    },
    skip_cause::SkipCause,
    tally::Tally,
    validation::{
        DEFAULT_POLICY, DEFAULT_SLICES, MAX_LIMITS_PER_POLICY, PolicyError, RECIPE_POLICY,
    },
};
use crate::{
    Fingerprint,
    call::Call,
    policy::{spec::SpecError, validation::validate_new_limit},
    request::{AttributeError, AttributeRules, is_body_size},
};

/// A named group of limits that are checked together.
#[derive(Debug, Default)]
pub struct Policy {
    limits: Vec<Arc<Limit>>,
    attributes: Vec<String>,
    attribute_rules: Arc<AttributeRules>,
    /// Built at its first use, because it shares the limits, which [`Policies::inherit`] must own.
    key_attributes: OnceLock<KeyAttributes>,
    /// `None` unless a limit uses `ip`.
    addresses: Option<Arc<AddressSampler>>,
    takes_reports: bool,
    /// A fingerprint of how its decisions are reported.
    response_settings: u64,
}

impl Policy {
    /// An empty policy, whose default rules read the attributes of a check with an inline limit.
    #[must_use]
    pub fn of_inline_limits() -> &'static Self {
        static EMPTY: std::sync::LazyLock<Policy> = std::sync::LazyLock::new(Policy::default);
        &EMPTY
    }

    /// Its limits, in the order of the file.
    #[must_use]
    pub fn limits(&self) -> &[Arc<Limit>] {
        &self.limits
    }

    /// The attributes that its limits use, each once, in the order of the file.
    #[must_use]
    pub fn attributes(&self) -> &[String] {
        &self.attributes
    }

    /// The attributes that its limits count or share by.
    #[inline]
    #[must_use]
    pub fn key_attributes(&self) -> &KeyAttributes {
        self.key_attributes
            .get_or_init(|| KeyAttributes::new(&self.limits))
    }

    /// The settings by which the policy derives, compares and displays attributes.
    #[must_use]
    pub fn attribute_rules(&self) -> &AttributeRules {
        &self.attribute_rules
    }

    /// The route templates that its limits match, possibly repeated.
    fn route_templates(&self) -> impl Iterator<Item = &str> {
        self.limits.iter().flat_map(|limit| limit.route_templates())
    }

    /// The raw fields of a request that its limits depend on. See [`AttributeRules::fields`].
    #[must_use]
    pub fn request_fields(&self) -> Vec<String> {
        AttributeRules::fields(&self.attributes)
    }

    /// Whether a limit counts responses or failures.
    #[must_use]
    pub const fn takes_reports(&self) -> bool {
        self.takes_reports
    }

    /// A [`Fingerprint`] of every setting that affects its decisions or their responses.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let limits = self.limits.iter().map(|limit| limit.fingerprint());
        let all = Fingerprint::new().each(limits, Fingerprint::number);
        all.number(self.response_settings).finish()
    }

    /// The limit of this name.
    #[must_use]
    pub fn limit(&self, name: &str) -> Option<&Arc<Limit>> {
        self.limits.iter().find(|limit| limit.name() == name)
    }
}

/// All policies of a node. Immutable once built.
#[derive(Debug, Default)]
pub struct Policies {
    /// Not a hash map: there are few policies, and comparing a few names is faster than hashing one.
    policies: BTreeMap<String, Policy>,
    /// Caches the names of [`Self::with_distinct_rules`].
    distinct: OnceLock<Vec<String>>,
    /// The names of [`Self::with_key_alternatives`], which spare each imported block a walk over all policies.
    with_key_alternatives: BTreeSet<String>,
    /// The names of the limits with `refund_statuses`.
    refunding_limits: BTreeSet<String>,
    /// The names of the limits under which middleware may refund a redirect.
    redirect_refunding_limits: BTreeSet<String>,
}

impl Policies {
    /// An empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a limit to a policy, creating the policy if necessary.
    ///
    /// # Errors
    /// [`PolicyError`] if the policy is full or the name is taken. The limit is not added.
    pub fn add(&mut self, policy: &str, limit: Limit) -> Result<(), PolicyError> {
        self.distinct.take();
        if limit.refunds_responses() {
            self.refunding_limits.insert(limit.name().to_owned());
        }
        if limit.may_refund_redirects() {
            self.redirect_refunding_limits
                .insert(limit.name().to_owned());
        }
        if limit.key_parts().any(|part| part.len() > 1) {
            self.with_key_alternatives.insert(policy.to_owned());
        }
        let policy = self.policies.entry(policy.to_owned()).or_default();
        validate_new_limit(policy, limit.name())?;
        for name in limit.attributes() {
            if !policy.attributes.iter().any(|known| known == name) {
                policy.attributes.push(name.to_owned());
            }
        }
        if limit.attributes().any(|it| it == "ip") {
            policy.addresses.get_or_insert_default();
        }
        policy.takes_reports |=
            limit.counts_responses() || limit.counted() == spec::Counted::Failures;
        // All limits of a policy have the same attribute rules.
        policy.attribute_rules = Arc::clone(limit.attribute_rules());
        policy.key_attributes.take();
        policy.limits.push(Arc::new(limit));
        Ok(())
    }

    /// Whether a limit of this name, in any policy, has `refund_statuses`.
    #[must_use]
    pub fn refunds_responses(&self, limit: &str) -> bool {
        self.refunding_limits.contains(limit)
    }

    /// Whether a limit of this name, in any policy, can [refund a redirect](Limit::refunds_redirect).
    #[must_use]
    pub fn refunds_redirects(&self, limit: &str) -> bool {
        self.redirect_refunding_limits.contains(limit)
    }

    /// Carries over the [`Tally`] (the metrics) of each limit of the same name from `previous`, after a reload.
    pub fn inherit(&mut self, previous: &Self) {
        for (name, policy) in &mut self.policies {
            let Some(previous) = previous.policies.get(name) else {
                continue;
            };
            if policy.attribute_rules == previous.attribute_rules
                && let (Some(new), Some(old)) = (&mut policy.addresses, &previous.addresses)
            {
                new.clone_from(old);
            }
            for limit in &mut policy.limits {
                if let Some(known) = previous.limit(limit.name())
                    && let Some(limit) = Arc::get_mut(limit)
                {
                    limit.share_tally_of(known);
                }
            }
        }
    }

    /// Includes the settings of a policy's responses, which this crate does not hold, in its fingerprint.
    pub fn set_response_settings(&mut self, policy: &str, fingerprint: &Fingerprint) {
        if let Some(policy) = self.policies.get_mut(policy) {
            policy.response_settings = fingerprint.finish();
        }
    }

    /// A [`Fingerprint`] of all policies. That of a limit covers its policy's name.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let policies = self.policies.values().map(Policy::fingerprint);
        Fingerprint::new()
            .each(policies, Fingerprint::number)
            .finish()
    }

    /// The fingerprint of each policy as 16 hexadecimal digits, by name.
    #[must_use]
    pub fn fingerprints(&self) -> BTreeMap<String, String> {
        let policies = self.policies.iter();
        policies
            .map(|(name, policy)| (name.clone(), format!("{:016x}", policy.fingerprint())))
            .collect()
    }

    /// The policy of this name.
    #[must_use]
    pub fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.get(name)
    }

    /// One policy for each distinct `[attributes]` table.
    fn with_distinct_rules(&self) -> impl Iterator<Item = &Policy> {
        let names = self.distinct.get_or_init(|| {
            let mut distinct: Vec<(&str, &AttributeRules)> = Vec::new();
            for (name, policy) in self.iter() {
                if !distinct.iter().any(|it| it.1 == policy.attribute_rules()) {
                    distinct.push((name, policy.attribute_rules()));
                }
            }
            distinct.iter().map(|it| it.0.to_owned()).collect()
        });
        names.iter().filter_map(|name| self.policy(name))
    }

    /// The policies in which a limit's key has alternatives.
    fn with_key_alternatives(&self) -> impl Iterator<Item = (&str, &Policy)> {
        let names = self.with_key_alternatives.iter();
        names.filter_map(|name| Some((name.as_str(), self.policy(name)?)))
    }

    /// Whether there are no policies.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// All policies with their names, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Policy)> {
        self.policies
            .iter()
            .map(|(name, policy)| (name.as_str(), policy))
    }
}

/// An invalid check. The caller's fault; nothing was counted.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum CheckError {
    /// No such policy is configured.
    #[error("policy `{name}` is not configured")]
    UnknownPolicy {
        /// The requested name.
        name: String,
    },
    /// Inline limits are switched off on this node.
    #[error("inline limits are switched off on this node")]
    InlineOff,
    /// An attribute is invalid.
    #[error(transparent)]
    Attribute(#[from] AttributeError),
    /// A limit requires an attribute that the check does not have.
    #[error("limit `{limit}` requires attribute `{attribute}`")]
    Required {
        /// The limit.
        limit: String,
        /// The attribute.
        attribute: String,
    },
    /// The attribute that holds a limit's cost is not a valid cost.
    #[error(
        "limit `{limit}` takes its cost from attribute `{attribute}`, which is not a whole number from 0 to 2^53"
    )]
    NoCost {
        /// The limit.
        limit: String,
        /// The attribute.
        attribute: String,
    },
    /// A request has two different values for a limit's key or cost.
    #[error("limit `{limit}` counts by attribute `{attribute}`, which has two different values")]
    Repeated {
        /// The limit.
        limit: String,
        /// The attribute.
        attribute: String,
    },
    /// Only concurrency limits match the check.
    #[error("only concurrency limits match this check")]
    OnlyConcurrency,
    /// An inline limit's key attribute has no value.
    #[error("key attribute `{attribute}` of an inline limit must have a value")]
    EmptyKey {
        /// The attribute.
        attribute: String,
    },
    /// The inline limit is invalid, or a configured limit reads an invalid setting from the check.
    #[error(transparent)]
    Spec(#[from] SpecError),
}

impl CheckError {
    /// The configured limit that a [faulty attribute](Self::faulty_attribute) has failed, if the error names it.
    #[must_use]
    pub fn failed_limit(&self) -> Option<&str> {
        match self {
            Self::Required { limit, .. }
            | Self::Repeated { limit, .. }
            | Self::NoCost { limit, .. } => Some(limit),
            Self::Spec(_)
            | Self::UnknownPolicy { .. }
            | Self::InlineOff
            | Self::Attribute(_)
            | Self::OnlyConcurrency
            | Self::EmptyKey { .. } => None,
        }
    }

    /// Whether a limit needs the length of a request's body, and the request does not state it.
    #[must_use]
    pub fn lacks_body_size(&self) -> bool {
        matches!(self, Self::Required { attribute, .. } if is_body_size(attribute))
    }

    /// The attribute that a configured limit needs, and that the check lacks or has a wrong value for.
    #[must_use]
    pub fn faulty_attribute(&self) -> Option<&str> {
        match self {
            Self::Required { attribute, .. }
            | Self::Repeated { attribute, .. }
            | Self::NoCost { attribute, .. } => Some(attribute),
            Self::Spec(error) => error.field.strip_prefix("attributes."),
            Self::UnknownPolicy { .. }
            | Self::InlineOff
            | Self::Attribute(_)
            | Self::OnlyConcurrency
            | Self::EmptyKey { .. } => None,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
