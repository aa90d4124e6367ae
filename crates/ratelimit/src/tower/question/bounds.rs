//! Keeps a check's values and cost within the node's bounds.
//!
//! The layer fails open on an invalid check, so an oversized value could otherwise bypass every limit.
//! Distinct values stay distinct.

use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128 as _, SipHasher13};
use tollgate_limit::{MAX_UNITS, MAX_VALUE_LENGTH};

use crate::{Check, Pairs, Subject};

/// The length of a hash and its delimiters: `~`, 32 digits, `~`.
const HASH_LENGTH: usize = 34;
/// Bytes that are kept at each end of a value.
const KEPT: usize = (MAX_VALUE_LENGTH - HASH_LENGTH) / 2;

/// Caps the cost and shortens invalid values. A valid check is unchanged.
pub(super) fn fit(check: &mut Check<'_>) {
    check.cost = check.cost.min(MAX_UNITS);
    match &mut check.subject {
        Subject::Policy { attributes, .. } => fit_values(attributes),
        Subject::Inline { key, .. } => fit_values(key),
    }
}

fn fit_values(pairs: &mut Pairs<'_>) {
    if pairs.iter().all(|(_, value)| fits(value)) {
        return;
    }
    let all = std::mem::take(pairs).into_iter();
    *pairs = all
        .map(|(name, value)| {
            let value = if fits(&value) {
                value
            } else {
                shortened(&value).into()
            };
            (name, value)
        })
        .collect();
}

fn fits(value: &str) -> bool {
    value.len() <= MAX_VALUE_LENGTH && !value.chars().any(char::is_control)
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
