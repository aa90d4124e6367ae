//! Converts untrusted log text for use in attributes and messages.

use std::borrow::Cow;

use encoding_rs::WINDOWS_1252;
use tollgate_limit::{Attributes, HashKey, KeyHasher, MAX_VALUE_LENGTH};

use crate::format::printable;

/// The most characters of a value or field name that a message quotes.
const MAX_QUOTED: usize = 64;
const MASK: &str = "***";

/// Decodes UTF-8. Invalid bytes are read as Windows-1252, so that distinct keys stay distinct.
pub(super) fn decode(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.push_str(&WINDOWS_1252.decode_without_bom_handling(chunk.invalid()).0);
    }
    text.into()
}

/// Shortens a value and replaces its control characters, so that `/v1/check` accepts it.
/// A shortened value ends with a hash of the whole, so that distinct keys stay distinct.
pub(crate) fn fit_value(value: &str) -> Cow<'_, str> {
    let mut cut = Cow::Borrowed(value);
    if value.len() > MAX_VALUE_LENGTH {
        let mut hasher = KeyHasher::new(&HashKey::new([0; 16]));
        hasher.part(value.as_bytes());
        let hash = format!("~{:016x}", hasher.finish().low());
        let (start, _) = value.split_at(value.floor_char_boundary(MAX_VALUE_LENGTH - hash.len()));
        cut = format!("{start}{hash}").into();
    }
    if cut.contains(char::is_control) {
        return cut.replace(char::is_control, "?").into();
    }
    cut
}

/// The attributes that a caller would pass to `/v1/check`: made to fit, but not normalised.
pub(crate) fn attributes_as_given<'a>(
    names: &'a [String],
    field: impl Fn(&str) -> Option<Cow<'a, str>>,
) -> Attributes<'a> {
    let mut attributes = Attributes::new();
    for name in names {
        if let Some(value) = field(name) {
            // Repeated, illegal and surplus names are left out, as for a proxied request.
            drop(attributes.insert(name, fit_value(&value).into_owned()));
        }
    }
    attributes
}

/// An invalid time or cost, for a message. A shifted column can put a credential in its place, so
/// only short words and numbers are quoted.
pub(super) fn quotable_value(text: &str) -> String {
    let letters = text.chars().filter(|it| it.is_alphabetic()).count();
    let is_plain = |word: &str| {
        word.chars().all(char::is_alphabetic)
            || word
                .chars()
                .all(|it| matches!(it, '0'..='9' | 'T' | 'Z' | 'E' | 'e'))
    };
    if letters <= 9 && text.split(|it: char| !it.is_alphanumeric()).all(is_plain) {
        text.chars().take(MAX_QUOTED).collect()
    } else {
        MASK.to_owned()
    }
}

/// A field name, for a message. Names that look like data are masked: the header row may be missing.
pub(super) fn quotable_name(name: &str) -> String {
    let digits = name.bytes().filter(u8::is_ascii_digit).count();
    let scheme = name.split_once(' ').map(|(it, _)| it.to_ascii_lowercase());
    let is_credential = matches!(scheme.as_deref(), Some("bearer" | "basic"));
    if digits > 3 || is_credential || name.contains('=') || name.len() > MAX_QUOTED {
        MASK.to_owned()
    } else {
        printable(name)
    }
}

/// Whether `text` consists of one or more ASCII digits.
pub(super) fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
