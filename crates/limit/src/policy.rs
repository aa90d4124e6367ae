//! Policies: named groups of compiled limits, and the selection of those that apply to a check.
//!
//! Every limit that matches the check's attributes applies, unless one of them is an *exemption* (`unlimited = true`),
//! which lifts the whole policy. Concurrency limits apply only when the caller acquires permits.
//!
//! A [`Limit`] is compiled once from its `spec`: the rule is validated, patterns are parsed and the fixed
//! part of the key is hashed. A check therefore looks up only its policy by name.

mod defaults_and_bounds;
pub(crate) mod fixed_and_summed_costs;
mod ignore_case_and_trim;
mod limit;
mod limit_from_request;
mod match_patterns;
mod matching_and_exemptions;
mod networks;
mod outcome_metrics;
pub(crate) mod overrides;
mod route;
pub(crate) mod spec;
mod tiers;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use smallvec::SmallVec;

pub use self::{
    limit::{CounterSelection, Limit, LimitDescription},
    match_patterns::Pattern,
    matching_and_exemptions::{Mismatch, MismatchCause},
    networks::parse_network,
    outcome_metrics::Tally,
    route::route_parameters,
};
use crate::{
    key::{HashKey, KeyHash, KeyHasher},
    policy::{fixed_and_summed_costs::MissingCost, spec::SpecError},
    request::{AttributeError, AttributeRules, Attributes},
    rule::Rule,
    store::Ask,
    units::Cost,
};

/// The policy of a check that names none.
pub const DEFAULT_POLICY: &str = "default";

/// The maximum number of limits in a policy.
pub const MAX_LIMITS_PER_POLICY: usize = 64;

/// The kind of call, which determines whether a policy's concurrency limits apply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum CallKind {
    /// A plain check. It skips concurrency limits, because the caller would never release their permits.
    #[default]
    Check,
    /// A call that also acquires permits, so that concurrency limits apply too.
    Acquire,
}

/// A limit that applies to a check, and the key of its counter.
#[derive(Clone, Debug)]
pub struct AppliedLimit {
    /// The limit.
    pub limit: Arc<Limit>,
    /// The counter's key.
    pub key: KeyHash,
    /// The algorithm and its numbers for this check, which may depend on an attribute such as `plan`.
    pub rule: Rule,
    /// What the check costs on this limit.
    pub cost: Cost,
}

impl AppliedLimit {
    const fn new(limit: Arc<Limit>, selection: CounterSelection) -> Self {
        let CounterSelection { key, rule, cost } = selection;
        Self {
            limit,
            key,
            rule,
            cost,
        }
    }

    /// The request to send to the key's owner, the node that holds its counter.
    #[must_use]
    pub const fn ask(&self) -> Ask {
        Ask {
            key: self.key,
            rule: self.rule,
            cost: self.cost,
        }
    }
}

/// The limits that apply to one check.
pub type AppliedLimits = SmallVec<[AppliedLimit; 2]>;

/// A named group of limits that are checked together.
#[derive(Debug, Default)]
pub struct Policy {
    limits: Vec<Arc<Limit>>,
    attributes: Vec<String>,
    attribute_rules: Arc<AttributeRules>,
}

impl Policy {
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

    /// The attributes of an HTTP request under this policy. See [`AttributeRules::extract`].
    pub fn request_attributes<'a, I>(&'a self, field: impl Fn(&str) -> I) -> Attributes<'a>
    where
        I: IntoIterator<Item = Cow<'a, str>>,
    {
        self.attribute_rules.extract(&self.attributes, field)
    }

    /// The limits that apply to a check, in the order of the file; none if an exemption matches. A limit that
    /// needs a missing attribute is left out and tallied as skipped.
    ///
    /// # Errors
    /// Those of [`Limit::apply`], or [`CheckError::OnlyConcurrency`] if only concurrency limits match a
    /// [`CallKind::Check`]. Both are the caller's fault.
    pub fn select(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: CallKind,
    ) -> Result<AppliedLimits, CheckError> {
        let mut applied = AppliedLimits::new();
        self.select_into(attributes, cost, call, &mut applied)?;
        Ok(applied)
    }

    /// As [`select`](Self::select), but fills an empty list, which saves copying it.
    ///
    /// # Errors
    /// Those of [`select`](Self::select).
    pub fn select_into(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: CallKind,
        applied: &mut AppliedLimits,
    ) -> Result<(), CheckError> {
        self.select_with(attributes, cost, call, MissingCost::SkipLimit, applied)
    }

    /// As [`select`](Self::select), for a check whose costs are estimates. A limit whose cost attribute is missing
    /// applies with a cost of zero, so that the caller can report the actual cost later.
    ///
    /// # Errors
    /// Those of [`select`](Self::select).
    pub fn select_for_reservation(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
    ) -> Result<AppliedLimits, CheckError> {
        let mut applied = AppliedLimits::new();
        self.select_with(
            attributes,
            cost,
            CallKind::Check,
            MissingCost::ChargeZero,
            &mut applied,
        )?;
        Ok(applied)
    }

    #[inline]
    fn select_with(
        &self,
        attributes: &Attributes<'_>,
        cost: Cost,
        call: CallKind,
        missing_cost: MissingCost,
        applied: &mut AppliedLimits,
    ) -> Result<(), CheckError> {
        // An exemption wins wherever it is in the file, so an exempt check need not have required attributes.
        if self.exemption(attributes).is_some() {
            return Ok(());
        }
        let mut skipped_concurrency = false;
        for limit in self.limits.iter().filter(|limit| limit.matches(attributes)) {
            if call == CallKind::Check && limit.is_concurrency() {
                skipped_concurrency = true;
                continue;
            }
            if let Some(selection) = limit.apply_with(attributes, cost, missing_cost)? {
                applied.push(AppliedLimit::new(Arc::clone(limit), selection));
            }
        }
        if skipped_concurrency && applied.is_empty() && self.rejects_concurrency_only(attributes) {
            return Err(CheckError::OnlyConcurrency);
        }
        Ok(())
    }

    /// Whether it is an error that only concurrency limits match a plain check. A reverse proxy sends a check for every
    /// request that it receives, and cannot choose. For its checks, it is an error only if the policy has no other
    /// limits.
    fn rejects_concurrency_only(&self, attributes: &Attributes<'_>) -> bool {
        !attributes.are_proxied() || self.limits.iter().all(|limit| limit.is_concurrency())
    }

    /// The limit that exempts these attributes from the whole policy, if any.
    #[must_use]
    pub fn exemption(&self, attributes: &Attributes<'_>) -> Option<&Limit> {
        let mut exempting = self.limits.iter().filter(|limit| limit.exempts());
        let found = exempting.find(|limit| limit.matches(attributes));
        found.map(AsRef::as_ref)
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
        let policy = self.policies.entry(policy.to_owned()).or_default();
        if policy.limit(limit.name()).is_some() {
            return Err(PolicyError::NameTwice);
        }
        if policy.limits.len() >= MAX_LIMITS_PER_POLICY {
            return Err(PolicyError::TooManyLimits);
        }
        for name in limit.attributes() {
            if !policy.attributes.iter().any(|known| known == name) {
                policy.attributes.push(name.to_owned());
            }
        }
        // All limits of a policy have the same attribute rules.
        policy.attribute_rules = Arc::clone(limit.attribute_rules());
        policy.limits.push(Arc::new(limit));
        Ok(())
    }

    /// Carries over the [`Tally`] (the metrics) of each limit of the same name from `previous`, after a reload.
    pub fn inherit(&mut self, previous: &Self) {
        for (name, policy) in &mut self.policies {
            let Some(previous) = previous.policies.get(name) else {
                continue;
            };
            for limit in &mut policy.limits {
                if let Some(known) = previous.limit(limit.name())
                    && let Some(limit) = Arc::get_mut(limit)
                {
                    limit.share_tally_of(known);
                }
            }
        }
    }

    /// A hash of every setting that affects decisions. Nodes with equal policies have equal fingerprints.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let mut hasher = KeyHasher::new(&HashKey::new(*b"policies of node"));
        for (name, policy) in &self.policies {
            hasher.part(name.as_bytes());
            for limit in policy.limits() {
                hasher.part(&limit.fingerprint().to_le_bytes());
            }
        }
        hasher.finish().high()
    }

    /// The policy of this name.
    #[must_use]
    pub fn policy(&self, name: &str) -> Option<&Policy> {
        self.policies.get(name)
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
    /// The attribute that a configured limit needs, and that the check lacks or has a wrong value for.
    #[must_use]
    pub fn faulty_attribute(&self) -> Option<&str> {
        match self {
            Self::Required { attribute, .. } | Self::NoCost { attribute, .. } => Some(attribute),
            Self::Spec(error) => error.field.strip_prefix("attributes."),
            Self::UnknownPolicy { .. }
            | Self::InlineOff
            | Self::Attribute(_)
            | Self::OnlyConcurrency
            | Self::EmptyKey { .. } => None,
        }
    }
}

/// A limit that cannot be added to a policy. A configuration error; nothing was changed.
#[derive(Clone, Copy, Debug, thiserror::Error, PartialEq, Eq)]
pub enum PolicyError {
    /// The policy already has a limit with this name.
    #[error("two limits of a policy must not have the same name")]
    NameTwice,
    /// The policy is full.
    #[error("a policy must have at most {MAX_LIMITS_PER_POLICY} limits")]
    TooManyLimits,
}

#[cfg(test)]
pub(crate) mod tests;
