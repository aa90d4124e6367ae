//! Writes keys and tenants as short text for operators.

use tollgate_limit::{Attributes, Limit};
use tollgate_wire::peer::health::KeyLabel;

/// The most characters that are kept of each attribute value.
pub(crate) const MAX_VALUE_CHARS: usize = 64;
/// The most characters of a key or a tenant, so that a full snapshot fits a frame.
const MAX_TEXT_CHARS: usize = 160;

/// The name of the key that `limit` gives these attributes, with credentials masked.
pub fn key_label(limit: &Limit, attributes: &Attributes<'_>) -> KeyLabel {
    label(limit, &display(limit.display_key(attributes)))
}

pub(crate) fn label(limit: &Limit, key_text: &str) -> KeyLabel {
    KeyLabel {
        policy: limit.policy().to_owned(),
        limit: limit.name().to_owned(),
        key: shortened(key_text),
    }
}

/// A key's display name, from the attributes that its limit counts by.
pub(crate) fn text_of(attributes: &[(String, String)]) -> String {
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

pub(crate) fn display<'a>(pairs: impl Iterator<Item = (&'a str, String)>) -> String {
    let pairs: Vec<_> = pairs
        .map(|(name, value)| (name.to_owned(), value))
        .collect();
    shortened(&text_of(&pairs))
}

fn shortened(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
