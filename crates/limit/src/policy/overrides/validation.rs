//! Validates an operator's request, and turns it into an [`Override`] with an id.
//!
//! An override that names no limit is a block.
//!
//! [`compile_override`] checks the request itself, and [`stored_form`] converts its values and hides credentials.
//! [`validate`] tests whether the result fits a node's policies. A new override is refused if it does not. A stored
//! override becomes *inactive* instead, as when a reload renames its limit.

use super::{
    Override, OverrideAttribute, OverrideId, OverrideSpec,
    table::Column,
    value_forms::{Target, stored_form},
};
use crate::{
    key::{HashKey, KeyHasher},
    policy::{
        DEFAULT_POLICY, Limit, Policies, Policy,
        limit::rule_with_limit,
        parse_network,
        spec::{SpecError, TierNumber},
        validation::MAX_KEY_ATTRIBUTES,
    },
    request::{
        AttributeRules, Attributes, WHOLE_QUERY, is_listed, is_mask, is_masked_query, same_name,
    },
};

const MAX_NOTE_BYTES: usize = 500;
/// The most bytes in the names and values of one override's attributes.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;
/// About ten years.
const MAX_LIFETIME_MS: u64 = 3_660 * 86_400_000;
/// Reports such as `top` cut a value after this many characters, and append `…`.
const REPORTED_CHARS: usize = 64;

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
        if attributes
            .iter()
            .any(|(known, _)| known != name && same_name(known, name))
        {
            let expected = "each header once; their names ignore case";
            return Err(SpecError::in_attribute(name, "is given twice", expected));
        }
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
        (None, Some(at)) => (
            "expires_at_ms",
            at,
            "a time within the next 3660 days, in Unix milliseconds (not seconds)",
        ),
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
        _ => expected_key(limit),
    };
    let mut attributes = Vec::new();
    for (first, part) in limit.key().iter().zip(limit.key_parts()) {
        let missing = || SpecError::in_attribute(first, "key attribute is missing", &expected);
        let mut values = part
            .iter()
            .filter_map(|name| Some((name, given.value(name)?)));
        let (name, value) = values.next().ok_or_else(missing)?;
        if let Some((second, _)) = values.next() {
            let problem = format!("is an alternative to {name}, so give only one of them");
            return Err(SpecError::in_attribute(second, problem, &expected));
        }
        check_value(name, value, limit.attribute_rules())?;
        let mut stored = stored_form(name, value, Target::Key(limit), hash_key);
        limit
            .key_builder()
            .counted_name(name)
            .clone_into(&mut stored.name);
        attributes.push(stored);
    }
    let is_in_key = |name: &str| limit.key_parts().any(|part| is_listed(part, name));
    if let Some((name, _)) = given.iter().find(|(name, _)| !is_in_key(name)) {
        let problem = match limit.tier_attribute() {
            Some(tier) if same_name(tier, name) => {
                "is not a key attribute, and an override replaces the number of every tier, so leave it out"
            }
            Some(_) | None => "is not a key attribute",
        };
        return Err(SpecError::in_attribute(name, problem, &expected));
    }
    Ok(attributes)
}

fn expected_key(limit: &Limit) -> String {
    let parts = Vec::from_iter(limit.key_parts().map(|part| part.join(" or ")));
    format!("the limit's key attributes: {}", parts.join(", "))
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
            check_value(name, value, policy.attribute_rules())?;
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

/// Refuses a value that is surely a mistake.
fn check_value(name: &str, value: &str, rules: &AttributeRules) -> Result<(), SpecError> {
    let is_cut = value.ends_with('…') && value.chars().count() == REPORTED_CHARS + 1;
    let is_credential = rules.is_masked(name);
    let (problem, expected) = match name {
        _ if is_credential && is_mask(value) => return Ok(()),
        _ if is_credential && value.starts_with("***") => (
            "is an incomplete mask",
            "the credential, or its whole mask with 8 or 16 digits, such as ***cdef#fbaafe90",
        ),
        WHOLE_QUERY if is_masked_query(value) => (
            "has a masked credential, so it would match no request",
            "`query.NAME` with the credential, or \"url.query\" in `attributes.mask` and then its mask",
        ),
        _ if is_cut => (
            "was cut short by a report",
            "the whole value, which the status page's buttons use and /v1/cluster/traffic lists",
        ),
        "path" if value.contains('*') => (
            "has a *, but overrides and blocks have no wildcards",
            "one exact path with %2A for a literal *, or `route` with a template of the policy",
        ),
        // `normalize_checks` strips the query from every check's path, so not even a caller could match this value.
        "path" if value.contains('?') && rules.normalize_checks => (
            "has a query, which is not part of a path",
            "the path alone, and `query.NAME` for a parameter",
        ),
        _ if !is_credential && rules.has_masked_query(value) => (
            "has a credential in its query, which would be stored and logged in full",
            "the value without the query, and `query.NAME` for the credential",
        ),
        "host" | "method" if value.contains('*') => (
            "has a *, but overrides and blocks have no wildcards",
            "one exact value",
        ),
        _ => return Ok(()),
    };
    Err(SpecError::in_attribute(name, problem, expected))
}

/// Tests whether a new or stored override can apply under these policies.
pub(super) fn validate(entry: &Override, policies: &Policies) -> Result<(), SpecError> {
    if entry.is_block() {
        for policy in entry.distinct_policies(policies)? {
            validate_block(entry, policy)?;
        }
        return Ok(());
    }
    let limit = entry.find_limit(policies)?;
    validate_number(entry.value, limit)?;
    validate_key(entry, limit)?;
    for attribute in &entry.attributes {
        validate_key_network(attribute, limit)?;
    }
    Ok(())
}

/// The limit's algorithm must be able to take the number.
fn validate_number(number: TierNumber, limit: &Limit) -> Result<(), SpecError> {
    let Some(rule) = limit.representative_rule() else {
        let problem = format!(
            "limit `{}` is an exemption and counts nothing",
            limit.name()
        );
        return Err(SpecError::new(
            "value",
            problem,
            "another limit, or a block",
        ));
    };
    if let TierNumber::Units(units) = number {
        rule_with_limit(rule, units)?;
    }
    Ok(())
}

/// An override has either no attributes, or exactly those that its limit counts by. Compiling a new override ensures
/// that, so this fails only if the limit has been edited since.
fn validate_key(entry: &Override, limit: &Limit) -> Result<(), SpecError> {
    let is_whole_key = entry.attributes.len() == limit.key().len()
        && entry.key_attributes(limit).len() == limit.key().len();
    if entry.attributes.is_empty() || is_whole_key {
        return Ok(());
    }
    let expected = expected_key(limit);
    Err(SpecError::new(
        "attributes",
        "the limit's key has changed",
        expected,
    ))
}

/// An override of a limit is for one counter. So it may hold a network only if the limit counts by that very network,
/// such as an IPv6 /64. The limit must then turn the network's first address back into that network.
fn validate_key_network(attribute: &OverrideAttribute, limit: &Limit) -> Result<(), SpecError> {
    let OverrideAttribute { name, value, .. } = attribute;
    if limit.attribute_rules().is_address(name)
        && let Some(network) = parse_network(value)
        && limit.counted_value(name, &network.addr().to_string()) != *value
    {
        let problem = "the limit does not count by this network";
        let expected = "one address; only a block takes networks";
        return Err(SpecError::in_attribute(name, problem, expected));
    }
    Ok(())
}

/// A block has a bounded number of attributes, of which at most one is an address or a network.
fn validate_block(block: &Override, policy: &Policy) -> Result<(), SpecError> {
    if !(1..=MAX_KEY_ATTRIBUTES).contains(&block.attributes.len()) {
        let expected = "from 1 to 16 attributes of the checks to refuse";
        return Err(SpecError::new(
            "attributes",
            "missing, or too many",
            expected,
        ));
    }
    let rules = policy.attribute_rules();
    let mut networks = block
        .attributes
        .iter()
        .filter(|it| Column::for_block(it, rules) == Column::Network);
    if let Some(first) = networks.next()
        && parse_network(&first.value).is_none()
    {
        let expected = "an address, or a network such as 203.0.113.0/24";
        return Err(SpecError::in_attribute(
            &first.name,
            "invalid address",
            expected,
        ));
    }
    if let Some(second) = networks.next() {
        return Err(SpecError::in_attribute(
            &second.name,
            "a second address",
            "only one",
        ));
    }
    Ok(())
}
