//! Validates an operator's request, and turns it into an [`Override`] with an id.
//!
//! An override either changes the number of one limit, for one key or for all, or names no limit and is a *block*. A
//! block refuses all *checks* (rate limit requests) with certain attributes, such as `user = bob`.
//!
//! This file decides which attributes an override has. [`stored_form`] converts their values, and hides credentials.

use super::{
    Override, OverrideAttribute, OverrideId, OverrideSpec,
    stored_values_and_masks::{Target, stored_form},
    warnings,
};
use crate::{
    key::{HashKey, KeyHasher},
    policy::{DEFAULT_POLICY, Limit, Policies, spec::SpecError},
    request::{Attributes, is_listed},
};

const MAX_NOTE_BYTES: usize = 500;
/// The most bytes in the names and values of one override's attributes.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;
/// About ten years.
const MAX_LIFETIME_MS: u64 = 3_660 * 86_400_000;

pub(super) fn compile_override(
    spec: OverrideSpec,
    policies: &Policies,
    hash_key: &HashKey,
    unix_ms: u64,
) -> Result<Override, SpecError> {
    let given = checked_attributes(spec.attributes.as_deref().unwrap_or_default())?;
    let mut entry = Override {
        expires_at_ms: expiry_of(&spec, unix_ms)?,
        policy: spec.policy,
        limit: spec.limit,
        value: spec.value,
        set_at_ms: unix_ms,
        note: checked_note(spec.note)?,
        ..Override::new(OverrideId(0))
    };
    if entry.is_block() {
        entry.attributes = block_attributes(&given, &entry, policies, hash_key)?;
    } else {
        entry
            .policy
            .get_or_insert_with(|| DEFAULT_POLICY.to_owned());
        // An override without attributes is for all keys.
        if spec.attributes.is_some() {
            entry.attributes = key_attributes(&given, entry.find_limit(policies)?, hash_key)?;
        }
    }
    entry.attributes.sort_by(|a, b| a.name.cmp(&b.name));
    entry.id = id_of(&entry, hash_key);
    Ok(entry)
}

/// Hashes the policy, limit and sorted attributes. An override replaces an earlier one that has the same id. The values
/// are hashed as stored, so blocks on `Bob` and `bob` are two overrides, even under `ignore_case`.
fn id_of(entry: &Override, hash_key: &HashKey) -> OverrideId {
    let mut hasher = KeyHasher::new(hash_key);
    hasher.part(b"override");
    for name in [&entry.policy, &entry.limit] {
        hasher.part(name.as_deref().unwrap_or_default().as_bytes());
    }
    for attribute in &entry.attributes {
        hasher.part(attribute.name.as_bytes());
        hasher.part(attribute.value.as_bytes());
    }
    // The lower numbers identify the cluster's switches, which nodes keep in the same map as overrides.
    OverrideId(hasher.finish().high().max(OverrideId::FIRST))
}

fn checked_attributes(pairs: &[(String, String)]) -> Result<Attributes<'_>, SpecError> {
    let mut attributes = Attributes::new();
    for (name, value) in pairs {
        let inserted = attributes.insert(name.as_str(), value.as_str());
        inserted
            .map_err(|it| SpecError::new("attributes", it.to_string(), "names and their values"))?;
        if value.is_empty() {
            let expected = "a non-empty value";
            return Err(SpecError::in_attribute(name, "is empty", expected));
        }
    }
    let texts = pairs.iter().flat_map(|(name, value)| [name, value]);
    if texts.map(String::len).sum::<usize>() > MAX_ATTRIBUTE_BYTES {
        let expected = format!("at most {MAX_ATTRIBUTE_BYTES} bytes of names and values");
        return Err(SpecError::new("attributes", "too long", expected));
    }
    Ok(attributes)
}

fn checked_note(note: String) -> Result<String, SpecError> {
    if note.len() > MAX_NOTE_BYTES || note.contains(char::is_control) {
        let expected = format!("one line of at most {MAX_NOTE_BYTES} bytes");
        let problem = "too long, or has a control character";
        return Err(SpecError::new("note", problem, expected));
    }
    Ok(note)
}

fn expiry_of(spec: &OverrideSpec, unix_ms: u64) -> Result<Option<u64>, SpecError> {
    let (field, expiry, expected) = match (spec.lifetime, spec.expires_at_ms) {
        (Some(span), _) => (
            "for",
            unix_ms.saturating_add(span.ceil_millis()),
            "a duration from 1ms to 3660d",
        ),
        (None, Some(at)) => ("expires_at_ms", at, "a time within the next 3660 days"),
        (None, None) => return Ok(None),
    };
    if !(1..=MAX_LIFETIME_MS).contains(&expiry.saturating_sub(unix_ms)) {
        return Err(SpecError::new(field, "out of range", expected));
    }
    Ok(Some(expiry))
}

/// The attributes of one key of a limit. They must be exactly those that the limit counts by.
fn key_attributes(
    given: &Attributes<'_>,
    limit: &Limit,
    hash_key: &HashKey,
) -> Result<Vec<OverrideAttribute>, SpecError> {
    let expected = match limit.key() {
        [] => "no attributes, because the limit has one counter".to_owned(),
        key => format!("the limit's key attributes: {}", key.join(", ")),
    };
    let mut attributes = Vec::new();
    for name in limit.key() {
        let missing = || SpecError::in_attribute(name, "key attribute is missing", &expected);
        let value = given.value(name).ok_or_else(missing)?;
        warnings::check_value(name, value, limit.attribute_rules())?;
        attributes.push(stored_form(name, value, Target::Key(limit), hash_key));
    }
    if let Some((name, _)) = given.iter().find(|(name, _)| !is_listed(limit.key(), name)) {
        let problem = "is not a key attribute";
        return Err(SpecError::in_attribute(name, problem, &expected));
    }
    Ok(attributes)
}

/// The attributes of a block. A block that names no policy applies in all of them, but stores each value only once. So
/// the policies must agree on the stored form. They do not if, say, only one of them ignores the case of a credential.
fn block_attributes(
    given: &Attributes<'_>,
    block: &Override,
    policies: &Policies,
    hash_key: &HashKey,
) -> Result<Vec<OverrideAttribute>, SpecError> {
    let policies = block.distinct_policies(policies)?;
    let mut attributes = Vec::new();
    for (name, value) in given.iter() {
        let mut forms = Vec::new();
        for policy in &policies {
            warnings::check_value(name, value, policy.attribute_rules())?;
            forms.push(stored_form(name, value, Target::Block(policy), hash_key));
        }
        if forms.iter().any(|form| Some(form) != forms.first()) {
            let problem = "the policies compare or mask this attribute differently";
            let expected = "one block for each policy";
            return Err(SpecError::in_attribute(name, problem, expected));
        }
        attributes.extend(forms.pop());
    }
    Ok(attributes)
}
