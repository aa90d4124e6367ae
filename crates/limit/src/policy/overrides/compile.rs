//! Validates an operator's request, and turns it into an [`Override`] with an id.
//!
//! An override either changes the number of one limit, or names no limit and is a *block*. A block refuses all *checks*
//! (rate limit requests) with certain attributes, such as `user = bob`.
//!
//! An operator's value can differ from a check's value and still mean the same. Two conversions close that gap:
//!
//! 1. [`http_spelling`] does what reading an HTTP request would do: the host `Example.org:80` becomes `example.org`.
//! 2. *Canonicalizing* applies the policy's settings, such as `ignore_case`, as is done to every check's value.
//!
//! Plain text goes through both in `OverrideTable`, which matches it with and without the first. A credential is
//! converted here, because only its *mask* is stored: a suffix and a keyed hash, such as `***0001#fbaafe90c1d2e3f4`.

use percent_encoding::percent_decode_str;

use super::{Override, OverrideAttribute, OverrideId, OverrideSpec, mistakes};
use crate::{
    key::{HashKey, KeyHasher},
    policy::{
        DEFAULT_POLICY, Limit, Policies, Policy, attribute_reader::AttributeReader, parse_network,
        spec::SpecError,
    },
    request::{AttributeRules, Attributes, credentials::Mask, headers, path, same_name},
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
        // Of the policies that the block covers, one for each way of comparing values.
        let covered = entry.distinct_policies(policies)?;
        for (name, value) in given.iter() {
            entry
                .attributes
                .push(block_attribute(name, value, &covered, hash_key)?);
        }
    } else {
        entry
            .policy
            .get_or_insert_with(|| DEFAULT_POLICY.to_owned());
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
    OverrideId(hasher.finish().high().max(OverrideId::FIRST))
}

fn checked_attributes(pairs: &[(String, String)]) -> Result<Attributes<'_>, SpecError> {
    let mut attributes = Attributes::new();
    for (name, value) in pairs {
        let inserted = attributes.insert(name.as_str(), value.as_str());
        inserted
            .map_err(|it| SpecError::new("attributes", it.to_string(), "names and their values"))?;
        if value.is_empty() {
            return Err(SpecError::in_attribute(
                name,
                "is empty",
                "a non-empty value",
            ));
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
        return Err(SpecError::new(
            "note",
            "too long, or has a control character",
            expected,
        ));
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
    let rules = limit.attribute_rules();
    let mut attributes = Vec::new();
    for name in limit.key() {
        let missing = || SpecError::in_attribute(name, "key attribute is missing", &expected);
        let value = given.value(name).ok_or_else(missing)?;
        // Refuses values that are surely mistakes, such as a path with a wildcard.
        mistakes::check_value(name, value, rules)?;
        // Store the value that the limit counts by: canonicalized, and with an address turned into its network.
        let canonicalize = |value: &str| limit.counted_value(name, value).into_owned();
        attributes.push(if rules.is_masked(name) {
            masked_attribute(name, value, rules, canonicalize, hash_key)
        } else {
            plain_attribute(name, canonicalize(value))
        });
    }
    let is_key = |name: &str| limit.key().iter().any(|it| same_name(it, name));
    match given.iter().find(|(name, _)| !is_key(name)) {
        Some((name, _)) => Err(SpecError::in_attribute(
            name,
            "is not a key attribute",
            &expected,
        )),
        None => Ok(attributes),
    }
}

/// One attribute of a block. The block stores one value for all its policies, so they must all yield the same value.
fn block_attribute(
    name: &str,
    value: &str,
    policies: &[&Policy],
    hash_key: &HashKey,
) -> Result<OverrideAttribute, SpecError> {
    let mut candidates = Vec::new();
    for policy in policies {
        let rules = policy.attribute_rules();
        mistakes::check_value(name, value, rules)?;
        candidates.push(block_attribute_under(name, value, rules, hash_key));
    }
    candidates.dedup();
    let Ok([agreed]) = <[_; 1]>::try_from(candidates) else {
        let problem = "the policies compare or mask this attribute differently";
        return Err(SpecError::in_attribute(
            name,
            problem,
            "one block for each policy",
        ));
    };
    Ok(agreed)
}

/// What a block stores under one policy's rules. An address or network is never masked: matching needs its bits.
fn block_attribute_under(
    name: &str,
    value: &str,
    rules: &AttributeRules,
    hash_key: &HashKey,
) -> OverrideAttribute {
    if rules.is_address(name)
        && let Some(network) = parse_network(value)
    {
        let is_one_address = network.prefix_len() == network.max_prefix_len();
        let text = if is_one_address {
            network.addr().to_string()
        } else {
            network.to_string()
        };
        return plain_attribute(name, text);
    }
    if rules.is_masked(name) {
        let reader = AttributeReader::new(name, rules);
        let canonicalize = |value: &str| reader.canonicalize(value).into_owned();
        return masked_attribute(name, value, rules, canonicalize, hash_key);
    }
    plain_attribute(name, value.to_owned())
}

/// Spells a value as it would be read from an HTTP request. Used for credentials here, and for text by `OverrideTable`.
pub(super) fn http_spelling(name: &str, written: &str, rules: &AttributeRules) -> String {
    match name.split_once('.') {
        // A request's path loses its query, but this value keeps it. Otherwise `/a?x=1` would match all of `/a`.
        None if name == "path" && !rules.raw_path => path::normalize(written).into_owned(),
        None if name == "host" => headers::host(written).into_owned(),
        None if name == "method" => headers::method(written).into_owned(),
        // A route parameter, such as `id` in `/users/{id}`, is cut out of the path after the path's own settings have
        // been applied (`apply_folds`: lowercasing and the like). So convert it as a path: `josé` becomes `jos%C3%A9`.
        Some(("route", _)) => {
            let normalized = http_spelling("path", &format!("/{written}"), rules);
            let path = AttributeReader::new("path", rules).apply_folds(normalized.into());
            path.strip_prefix('/').unwrap_or(&path).to_owned()
        }
        Some(("header", _)) if headers::is_authorization(name) => {
            headers::authorization(written).into_owned()
        }
        Some(("header", _)) => written.trim().to_owned(),
        Some(("query" | "cookie", _)) => percent_decode_str(written).decode_utf8_lossy().into(),
        Some(_) | None => written.to_owned(),
    }
}

fn plain_attribute(name: &str, value: String) -> OverrideAttribute {
    OverrideAttribute {
        name: name.to_owned(),
        value,
        is_masked: false,
    }
}

/// Converts and masks a credential, so that `bearer x` and `Bearer x` get one mask. A `given` mask is kept as it is.
fn masked_attribute(
    name: &str,
    given: &str,
    rules: &AttributeRules,
    canonicalize: impl Fn(&str) -> String,
    hash_key: &HashKey,
) -> OverrideAttribute {
    let credential = canonicalize(&http_spelling(name, given, rules));
    let mask = Mask::parse(given).unwrap_or_else(|| Mask::of(&credential, hash_key));
    OverrideAttribute {
        name: name.to_owned(),
        value: mask.to_string(),
        is_masked: true,
    }
}
