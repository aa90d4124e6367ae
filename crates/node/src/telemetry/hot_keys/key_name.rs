//! Describes a counter's key for reports, from the attributes of a check that used it. Credentials appear only masked.

use std::sync::Arc;

use tollgate_limit::{Attributes, KeyHash, Limit, MAX_VALUE_LENGTH};

/// The most characters that are kept of each attribute value.
const MAX_VALUE_CHARS: usize = 64;
/// The most bytes of attributes that are kept in full for one key. An operator's override accepts no more.
const MAX_ATTRIBUTE_BYTES: usize = 2_048;

/// What a report says about a key.
#[derive(Clone, Debug, Default)]
pub(super) struct KeyName {
    /// The key for display, such as `user=alice, path=/search`.
    pub(super) text: String,
    /// The names and values from which an operator can make an override. Empty if that override would be rejected.
    pub(super) attributes: Vec<(String, String)>,
    /// The name and value of the attribute that selects the limit's tier, such as a plan.
    pub(super) tier: Option<(String, String)>,
    /// Each counter of the sampled check whose key has a credential. With them, an operator can read all limits of a
    /// customer who is reported under only one.
    pub(super) aliases: Arc<[AliasedKey]>,
}

/// A key that contains a credential.
#[derive(Clone, Copy, Debug)]
pub(super) struct AliasedKey {
    /// A second hash of the key, which can also be computed from the masked credential. An operator who has only the
    /// mask finds `key` through it.
    pub(super) alias: KeyHash,
    pub(super) key: KeyHash,
}

impl KeyName {
    pub(super) fn new(limit: &Limit, given: &Attributes<'_>, aliases: Arc<[AliasedKey]>) -> Self {
        // `display_key` masks the credentials.
        let pairs = limit.display_key(given);
        let mut attributes: Vec<_> = pairs
            .map(|(name, value)| (name.to_owned(), value))
            .collect();
        let text = text_of(&attributes);
        if !are_valid_in_override(&attributes) {
            attributes = Vec::new();
        }
        Self {
            text,
            attributes,
            tier: tier_of(limit, given),
            aliases,
        }
    }
}

fn tier_of(limit: &Limit, given: &Attributes<'_>) -> Option<(String, String)> {
    let name = limit.tier_attribute().filter(|it| !limit.masks(it))?;
    let value = given.value(name).filter(|it| is_valid_in_override(it))?;
    Some((name.to_owned(), value.to_owned()))
}

fn are_valid_in_override(attributes: &[(String, String)]) -> bool {
    let lengths = attributes
        .iter()
        .map(|(name, value)| name.len() + value.len());
    lengths.sum::<usize>() <= MAX_ATTRIBUTE_BYTES
        && attributes
            .iter()
            .all(|(_, value)| is_valid_in_override(value))
}

/// Whether an operator's request accepts this value. A proxied request may have any value.
fn is_valid_in_override(value: &str) -> bool {
    value.len() <= MAX_VALUE_LENGTH && !value.contains(char::is_control)
}

/// A key's display name, from the attributes that its limit counts by.
fn text_of(attributes: &[(String, String)]) -> String {
    let mut name = String::new();
    for (attribute, value) in attributes {
        if !name.is_empty() {
            name.push_str(", ");
        }
        name.push_str(attribute);
        name.push('=');
        let mut chars = value.chars().map(|it| {
            if it.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                it
            }
        });
        name.extend(chars.by_ref().take(MAX_VALUE_CHARS));
        if chars.next().is_some() {
            name.push('…');
        }
    }
    name
}
