//! Keeps an attribute's value within the node's bounds.

use std::{borrow::Cow, hash::Hasher as _};

use siphasher::sip128::{Hasher128 as _, SipHasher13};
use tollgate_limit::MAX_VALUE_LENGTH;

/// The length of a hash and its delimiters: `~`, 32 digits, `~`.
const HASH_LENGTH: usize = 34;
/// Bytes that are kept at each end of a value.
const KEPT: usize = (MAX_VALUE_LENGTH - HASH_LENGTH) / 2;

/// Makes any text a valid attribute value. Use it for a value that an end user chooses, such as a login name.
///
/// A node rejects a value with control characters or of over 1,024 bytes. This replaces such a value with its prefix,
/// a hash and its suffix. Distinct values stay distinct, so first normalise a name as your application does.
#[must_use]
pub fn fit_value<'a>(value: impl Into<Cow<'a, str>>) -> Cow<'a, str> {
    let value = value.into();
    match value.len() <= MAX_VALUE_LENGTH && !value.chars().any(char::is_control) {
        true => value,
        false => shortened(&value).into(),
    }
}

/// Returns the value's prefix, hash and suffix, without control characters.
fn shortened(value: &str) -> String {
    let hash = hash(value.as_bytes());
    let legal: String = value.chars().filter(|it| !it.is_control()).collect();
    let head_end = legal.floor_char_boundary(KEPT);
    let tail_start = legal.ceil_char_boundary(legal.len().saturating_sub(KEPT).max(head_end));
    let head = legal.get(..head_end).unwrap_or_default();
    let tail = legal.get(tail_start..).unwrap_or_default();
    format!("{head}~{hash:032x}~{tail}")
}

/// An unkeyed hash, which must be the same in every process and release.
fn hash(bytes: &[u8]) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish128().as_u128()
}
