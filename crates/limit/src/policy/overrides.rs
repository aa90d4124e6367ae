//! Overrides: an operator's run-time changes to the policies.
//!
//! An override either gives a limit another number, for one key or for all, or is a *block*, which refuses every check
//! with certain attributes. This file turns an operator's [`OverrideSpec`] into an [`Override`], `mistakes` finds
//! values that would not match, and `index` and `blocks` apply overrides to checks.
//!
//! Invariants:
//! - An override's id depends only on its *target*: its policy, limit and attributes. A second override of the same
//!   target replaces the first.
//! - An override never holds a credential, only its *mask*: a short suffix and a keyed hash.

mod blocks;
mod index;
mod mistakes;
mod table;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use thiserror::Error;

pub use self::index::OverrideIndex;
use crate::{
    key::{HashKey, KeyHasher},
    policy::{
        AppliedLimit, DEFAULT_POLICY, Limit, Policies, Policy,
        attribute_comparison::{Field, as_in_http},
        parse_network,
        spec::{SpecError, TierNumber},
    },
    request::{AttributeRules, Attributes, credentials::Mask, same_name},
    rule::Rule,
    units::Nanos,
    verdict::{Outcome, Verdict},
};

/// The most overrides, including blocks, that a cluster accepts.
pub const MAX_OVERRIDES: usize = 200_000;
/// The longest note, in bytes.
const MAX_NOTE_BYTES: usize = 500;
/// The most bytes in the names and values of one override's attributes.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;
const MAX_LIFETIME_MS: u64 = 3_660 * 86_400_000;

/// The id of an override, written as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OverrideId(u64);

impl OverrideId {
    /// No override has a lower number. The lower ones identify other operator state.
    pub const FIRST: u64 = 256;

    /// The id with this number.
    #[must_use]
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Parses the form that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_valid = text.len() == 16 && text.bytes().all(|it| it.is_ascii_hexdigit());
        let number = u64::from_str_radix(text, 16).ok();
        number.filter(|_| is_valid).map(Self)
    }

    /// Its number.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }
}

impl fmt::Display for OverrideId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A validated override, as nodes replicate and save it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Override {
    /// Its id.
    pub id: OverrideId,
    /// Its policy; `None` for a block in all policies.
    pub policy: Option<String>,
    /// The limit that it changes; `None` for a block.
    pub limit: Option<String>,
    /// The limit's new number; 0 for a block.
    pub value: TierNumber,
    /// The attributes that it selects checks by; none if it applies to all keys of its limit.
    pub attributes: Vec<OverrideAttribute>,
    /// When it was set, in Unix milliseconds.
    pub set_at_ms: u64,
    /// When it expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The operator's note.
    pub note: String,
}

/// An attribute that an override selects checks by.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrideAttribute {
    /// The attribute's name.
    pub name: String,
    /// A value, a network, or the mask of a credential.
    pub value: String,
    /// Whether `value` is a mask.
    pub is_masked: bool,
}

impl OverrideAttribute {
    /// An attribute with these fields.
    #[must_use]
    pub const fn new(name: String, value: String, is_masked: bool) -> Self {
        Self {
            name,
            value,
            is_masked,
        }
    }
}

/// A limit that an override decides without a counter: a block, or a limit that is overridden to `unlimited`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FixedVerdict {
    /// The limit, which has the override's [id](Limit::override_id). Its cost is never charged.
    pub applied: AppliedLimit,
    /// The verdict.
    pub verdict: Verdict,
}

/// An override as an operator requests it, before validation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverrideSpec {
    /// The policy. `None` means the default policy for a limit, and all policies for a block.
    pub policy: Option<String>,
    /// The limit to change; `None` for a block.
    pub limit: Option<String>,
    /// The limit's new number.
    pub value: TierNumber,
    /// The key, or what to block. `None` means all keys. A credential may be given as its mask.
    pub attributes: Option<Vec<(String, String)>>,
    /// How long it lasts.
    pub lifetime: Option<Nanos>,
    /// When it expires, in Unix milliseconds, unless it has a `lifetime`.
    pub expires_at_ms: Option<u64>,
    /// Free text.
    pub note: String,
}

impl OverrideSpec {
    /// Changes a limit of the default policy for all keys, permanently.
    #[must_use]
    pub fn limit(name: &str, value: TierNumber) -> Self {
        Self {
            limit: Some(name.to_owned()),
            value,
            ..Self::block()
        }
    }

    /// A permanent block in all policies. It still needs its attributes.
    #[must_use]
    pub const fn block() -> Self {
        Self {
            policy: None,
            limit: None,
            value: TierNumber::Units(0),
            attributes: None,
            lifetime: None,
            expires_at_ms: None,
            note: String::new(),
        }
    }

    /// Sets the attributes.
    #[must_use]
    pub fn with_attributes(mut self, attributes: &[(&str, &str)]) -> Self {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        self.attributes = Some(attributes.iter().map(owned).collect());
        self
    }
}

/// A change of the overrides failed. Except for [`NotSaved`](Self::NotSaved), nothing was changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum OverrideError {
    /// A field is invalid.
    #[error("{error}")]
    Invalid {
        /// The override's position in its batch.
        index: usize,
        /// The field, and how to correct it.
        error: SpecError,
    },
    /// The policy or the limit does not exist on this node.
    #[error("{error}")]
    UnknownTarget {
        /// The override's position in its batch.
        index: usize,
        /// The field, and the valid names.
        error: SpecError,
    },
    /// There is no override to remove.
    #[error("no override has this id; it may have expired or been removed")]
    UnknownId,
    /// The change would exceed [`MAX_OVERRIDES`].
    #[error("a cluster holds at most {MAX_OVERRIDES} overrides and blocks; remove some first")]
    Full,
    /// These members would not apply the override.
    #[error(
        "overrides need release 0.3.0 or later on every member; upgrade {}",
        .0.join(", ")
    )]
    OlderMembers(Vec<String>),
    /// The node is joining. Retry, or use another node.
    #[error("this node has not received the cluster's overrides yet")]
    CatchingUp,
    /// The change applies, but this node could not write it to disk. The node keeps trying.
    #[error("the change is in effect, but this node has not saved it: {0}")]
    NotSaved(String),
}

impl Override {
    /// A permanent override with no attributes, which is a block until it gets a `limit`.
    #[must_use]
    pub const fn new(id: OverrideId) -> Self {
        Self {
            id,
            policy: None,
            limit: None,
            value: TierNumber::Units(0),
            attributes: Vec::new(),
            set_at_ms: 0,
            expires_at_ms: None,
            note: String::new(),
        }
    }

    /// Whether it is a block.
    #[must_use]
    pub const fn is_block(&self) -> bool {
        self.limit.is_none()
    }

    /// Whether it has expired at this Unix time.
    #[must_use]
    pub fn has_expired(&self, unix_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at| at <= unix_ms)
    }

    /// Normalises a spec's attributes, masks its credentials and derives its id.
    fn from_spec(
        spec: OverrideSpec,
        policies: &Policies,
        hash_key: &HashKey,
        unix_ms: u64,
    ) -> Result<Self, SpecError> {
        let given = checked_attributes(spec.attributes.as_deref().unwrap_or_default())?;
        let mut new = Self {
            expires_at_ms: expiry_of(&spec, unix_ms)?,
            policy: spec.policy,
            limit: spec.limit,
            value: spec.value,
            set_at_ms: unix_ms,
            note: checked_note(spec.note)?,
            ..Self::new(OverrideId(0))
        };
        if new.is_block() {
            let scope = new.scope(policies)?;
            new.attributes = block_attributes(&given, &scope, hash_key)?;
        } else {
            new.policy.get_or_insert_with(|| DEFAULT_POLICY.to_owned());
            if spec.attributes.is_some() {
                new.attributes = key_attributes(&given, new.target(policies)?, hash_key)?;
            }
        }
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(b"override");
        for name in [&new.policy, &new.limit] {
            hasher.part(name.as_deref().unwrap_or_default().as_bytes());
        }
        new.attributes.sort_by(|a, b| a.name.cmp(&b.name));
        for attribute in &new.attributes {
            hasher.part(attribute.name.as_bytes());
            hasher.part(attribute.value.as_bytes());
        }
        new.id = OverrideId(hasher.finish().high().max(OverrideId::FIRST));
        Ok(new)
    }

    /// Whether it applies in the policy of this name.
    fn covers(&self, policy: &str) -> bool {
        self.policy.as_deref().is_none_or(|it| it == policy)
    }

    /// Its policy, or all policies. Of policies with equal attribute rules, only one is returned.
    fn scope<'p>(&self, policies: &'p Policies) -> Result<Vec<&'p Policy>, SpecError> {
        let Some(name) = &self.policy else {
            let mut distinct: Vec<&Policy> = Vec::new();
            for (_, policy) in policies.iter() {
                if distinct
                    .iter()
                    .all(|it| it.attribute_rules() != policy.attribute_rules())
                {
                    distinct.push(policy);
                }
            }
            if distinct.is_empty() {
                let right = "a node with a policy file";
                return Err(error("policy", "no policy is configured", right));
            }
            return Ok(distinct);
        };
        let policy = policies.policy(name).ok_or_else(|| {
            let wrong = format!("policy `{name:.64}` is not configured");
            error("policy", wrong, one_of(policies.iter().map(|it| it.0)))
        })?;
        Ok(vec![policy])
    }

    /// The limit that it changes.
    fn target<'p>(&self, policies: &'p Policies) -> Result<&'p Arc<Limit>, SpecError> {
        let name = self.limit.as_deref().unwrap_or_default();
        let scope = self.scope(policies)?;
        let limits = || scope.iter().copied().flat_map(Policy::limits);
        limits().find(|it| it.name() == name).ok_or_else(|| {
            let wrong = format!("the policy has no limit `{name:.64}`");
            error("limit", wrong, one_of(limits().map(|it| it.name())))
        })
    }
}

fn checked_attributes(pairs: &[(String, String)]) -> Result<Attributes<'_>, SpecError> {
    let mut attributes = Attributes::new();
    for (name, value) in pairs {
        let inserted = attributes.insert(name.as_str(), value.as_str());
        inserted.map_err(|it| error("attributes", it.to_string(), "names and their values"))?;
        if value.is_empty() {
            return Err(attribute_error(name, "is empty", "a non-empty value"));
        }
    }
    let texts = pairs.iter().flat_map(|(name, value)| [name, value]);
    if texts.map(String::len).sum::<usize>() > MAX_ATTRIBUTE_BYTES {
        let right = format!("at most {MAX_ATTRIBUTE_BYTES} bytes of names and values");
        return Err(error("attributes", "too long", right));
    }
    Ok(attributes)
}

fn checked_note(note: String) -> Result<String, SpecError> {
    if note.len() > MAX_NOTE_BYTES || note.contains(char::is_control) {
        let right = format!("one line of at most {MAX_NOTE_BYTES} bytes");
        return Err(error("note", "too long, or has a control character", right));
    }
    Ok(note)
}

fn expiry_of(spec: &OverrideSpec, unix_ms: u64) -> Result<Option<u64>, SpecError> {
    let (field, expiry, right) = match (spec.lifetime, spec.expires_at_ms) {
        (Some(span), _) => (
            "for",
            unix_ms.saturating_add(span.ceil_millis()),
            "a duration from 1ms to 3660d",
        ),
        (None, Some(at)) => ("expires_at_ms", at, "a time within the next 3660 days"),
        (None, None) => return Ok(None),
    };
    if !(1..=MAX_LIFETIME_MS).contains(&expiry.saturating_sub(unix_ms)) {
        return Err(error(field, "out of range", right));
    }
    Ok(Some(expiry))
}

/// The attributes of one key of a limit. They must be exactly its key attributes.
fn key_attributes(
    given: &Attributes<'_>,
    limit: &Limit,
    hash_key: &HashKey,
) -> Result<Vec<OverrideAttribute>, SpecError> {
    let right = match limit.key() {
        [] => "no attributes, because the limit has one counter".to_owned(),
        key => format!("the limit's key attributes: {}", key.join(", ")),
    };
    let mut attributes = Vec::new();
    for name in limit.key() {
        let missing = || attribute_error(name, "key attribute is missing", &right);
        let value = given.value(name).ok_or_else(missing)?;
        let rules = limit.attribute_rules();
        mistakes::check_value(name, value, rules)?;
        let counted = |value: &str| limit.counted_value(name, value).into_owned();
        attributes.push(match rules.is_masked(name) {
            true => masked(name, value, rules, counted, hash_key),
            false => OverrideAttribute::new(name.clone(), counted(value), false),
        });
    }
    let is_key = |name: &str| limit.key().iter().any(|it| same_name(it, name));
    match given.iter().find(|(name, _)| !is_key(name)) {
        Some((name, _)) => Err(attribute_error(name, "is not a key attribute", &right)),
        None => Ok(attributes),
    }
}

fn block_attributes(
    given: &Attributes<'_>,
    scope: &[&Policy],
    hash_key: &HashKey,
) -> Result<Vec<OverrideAttribute>, SpecError> {
    let attribute = |(name, value): (&str, &str)| {
        for policy in scope {
            mistakes::check_value(name, value, policy.attribute_rules())?;
        }
        let mut forms = scope
            .iter()
            .map(|policy| block_attribute(name, value, policy.attribute_rules(), hash_key));
        let first = forms.next();
        // A mask cannot be normalised again for each policy.
        let wrong = "the policies compare or mask this attribute differently";
        let agreed = first.filter(|first| forms.all(|other| other == *first));
        agreed.ok_or_else(|| attribute_error(name, wrong, "one block for each policy"))
    };
    given.iter().map(attribute).collect()
}

fn block_attribute(
    name: &str,
    value: &str,
    rules: &AttributeRules,
    hash_key: &HashKey,
) -> OverrideAttribute {
    let network = parse_network(value).filter(|_| rules.is_address(name));
    let plain = match network {
        Some(it) if it.prefix_len() < it.max_prefix_len() => it.to_string(),
        Some(it) => it.addr().to_string(),
        None if rules.is_masked(name) => {
            let folded = |value: &str| Field::new(name, rules).fold(value).into_owned();
            return masked(name, value, rules, folded, hash_key);
        }
        None => value.to_owned(),
    };
    OverrideAttribute::new(name.to_owned(), plain, false)
}

/// Masks a credential, unless the `given` text is a mask already. A mask stands for only one spelling, so the
/// credential is first normalised as in an HTTP request, and then by `compared_form`.
fn masked(
    name: &str,
    given: &str,
    rules: &AttributeRules,
    compared_form: impl Fn(&str) -> String,
    hash_key: &HashKey,
) -> OverrideAttribute {
    let credential = compared_form(&as_in_http(name, given, rules));
    let mask = Mask::parse(given).unwrap_or_else(|| Mask::of(&credential, hash_key));
    OverrideAttribute::new(name.to_owned(), mask.to_string(), true)
}

fn one_of<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.dedup();
    names.truncate(super::MAX_LIMITS_PER_POLICY);
    format!("one of: {}", names.join(", "))
}

fn attribute_error(name: &str, wrong: &str, right: &str) -> SpecError {
    error(&format!("attributes.{name}"), wrong, right)
}

fn error(field: &str, wrong: impl Into<String>, right: impl Into<String>) -> SpecError {
    SpecError {
        field: field.to_owned(),
        wrong: wrong.into(),
        right: right.into(),
    }
}

/// The verdict of a limit that admits without counting.
const fn admitted(rule: &Rule) -> Verdict {
    Verdict {
        outcome: Outcome::Allow,
        used: 0,
        remaining: rule.open_capacity(),
        retry_after: Some(Nanos::ZERO),
        more_after: Nanos::ZERO,
        reset_after: Nanos::ZERO,
        delay: Nanos::ZERO,
        charged_slice: 0,
    }
}
