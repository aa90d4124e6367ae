//! Turns an operator's request into an [`Override`]: checks its bounds, brings its attributes into the form in which
//! checks are compared, and derives its id.
//!
//! An override either changes a limit's number, or is a *block*, which refuses all checks with certain attributes. It
//! never stores a credential, only its *mask*: a short suffix and a keyed hash, such as `***0001#fbaafe90c1d2e3f4`.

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

/// The longest note, in bytes.
const MAX_NOTE_BYTES: usize = 500;
/// The most bytes in the names and values of one override's attributes.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;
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
        // The attributes and the id follow below.
        ..Override::new(OverrideId(0))
    };
    if entry.is_block() {
        let policies = entry.distinct_policies(policies)?;
        for (name, value) in given.iter() {
            entry
                .attributes
                .push(block_attribute(name, value, &policies, hash_key)?);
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

/// Hashes the policy, limit and sorted attributes. A second override of the same checks thus replaces the first.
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
        mistakes::check_value(name, value, rules)?;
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

/// One attribute of a block. The block stores one value for all its policies, so they must agree on its form. A mask is
/// a hash, and cannot be adapted to each policy afterwards.
fn block_attribute(
    name: &str,
    value: &str,
    policies: &[&Policy],
    hash_key: &HashKey,
) -> Result<OverrideAttribute, SpecError> {
    let mut forms = Vec::new();
    for policy in policies {
        let rules = policy.attribute_rules();
        mistakes::check_value(name, value, rules)?;
        forms.push(stored_form(name, value, rules, hash_key));
    }
    // Exactly one form remains if all are equal.
    forms.dedup();
    let Ok([agreed]) = <[_; 1]>::try_from(forms) else {
        let problem = "the policies compare or mask this attribute differently";
        return Err(SpecError::in_attribute(
            name,
            problem,
            "one block for each policy",
        ));
    };
    Ok(agreed)
}

/// The form in which a block stores an attribute under one policy's rules.
fn stored_form(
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
    // Other text is stored as written. The table that holds the block makes it canonical.
    plain_attribute(name, value.to_owned())
}

/// Respells an operator's value as it would be extracted from an HTTP request: `Example.org:80` becomes `example.org`.
pub(super) fn http_spelling(name: &str, written: &str, rules: &AttributeRules) -> String {
    match name.split_once('.') {
        // The path keeps its query. Otherwise the override would extend to other requests.
        None if name == "path" && !rules.raw_path => path::normalize(written).into_owned(),
        None if name == "host" => headers::host(written).into_owned(),
        None if name == "method" => headers::method(written).into_owned(),
        // A check's route parameter is cut out of its canonical path, so treat this value as a path of one segment.
        // `josé` becomes `jos%C3%A9`.
        Some(("route", _)) => {
            let normalized = http_spelling("path", &format!("/{written}"), rules);
            let folded = AttributeReader::new("path", rules).apply_folds(normalized.into());
            folded.strip_prefix('/').unwrap_or(&folded).to_owned()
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

/// Masks a credential, unless the `given` text is a mask already. `bearer x` and `Bearer x` have different masks. So
/// the credential is first spelled as in an HTTP request, and `canonicalize` then applies settings such as
/// `ignore_case`.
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
