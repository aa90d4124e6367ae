//! Recognises credentials by the name of their attribute, and masks their values for reports.

use std::fmt;

use crate::key::{HashKey, KeyHasher};

/// A masked value shows its last four characters only if it has at least this many.
const MIN_LENGTH_FOR_SUFFIX: usize = 20;
/// Parts of a name that indicate a credential wherever they appear.
const FRAGMENTS: [&str; 13] = [
    "apikey",
    "authentication",
    "authorization",
    "bearer",
    "cookie",
    "credential",
    "jwt",
    "passphrase",
    "passw",
    "secret",
    "sess",
    "signature",
    "token",
];
/// Words that indicate a credential only on their own: `auth`, but not `author`. So does any word that ends in `key`.
const WORDS: [&str; 6] = ["auth", "otp", "pass", "pwd", "sid", "sig"];

/// Whether the name of an attribute suggests a credential, as `header.authorization`, `api_key`,
/// `query.token` and every `cookie.NAME` do.
#[must_use]
pub fn is_credential(attribute: &str) -> bool {
    let name = attribute.to_ascii_lowercase();
    let mut words = name.split(|it: char| !it.is_ascii_alphabetic());
    FRAGMENTS.iter().any(|fragment| name.contains(fragment))
        || words.any(|word| WORDS.contains(&word) || word.ends_with("key"))
}

/// Whether a value has the form of a masked credential.
#[must_use]
pub fn is_mask(value: &str) -> bool {
    Mask::parse(value).is_some()
}

/// A masked credential, written `***SUFFIX#HASH`. A long credential's suffix helps to recognise it, and the keyed hash
/// tells two apart. It is the same for every limit and attribute, so a mask from a report identifies a customer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mask<'a> {
    suffix: &'a str,
    hash: u64,
    /// The hash's length in hexadecimal digits.
    digits: usize,
}

impl<'a> Mask<'a> {
    /// The digits that reports show.
    pub(crate) const SHORT: usize = 8;
    /// The digits that an override stores.
    const FULL: usize = 16;

    /// The mask of a credential, with the full hash.
    pub(crate) fn of(secret: &'a str, hash_key: &HashKey) -> Self {
        // The end of Basic credentials is the end of a password.
        let has_suffix =
            secret.chars().count() >= MIN_LENGTH_FOR_SUFFIX && !secret.starts_with("Basic ");
        let start = secret.char_indices().nth_back(3).filter(|_| has_suffix);
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(b"mask");
        hasher.part(secret.as_bytes());
        Self {
            suffix: start.and_then(|(at, _)| secret.get(at..)).unwrap_or(""),
            hash: hasher.finish().high(),
            digits: Self::FULL,
        }
    }

    /// Parses a mask of either length.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (suffix, hash) = text.strip_prefix("***")?.rsplit_once('#')?;
        let is_valid = [0, 4].contains(&suffix.chars().count())
            && [Self::SHORT, Self::FULL].contains(&hash.len())
            && hash.bytes().all(|it| it.is_ascii_hexdigit());
        Some(Self {
            suffix,
            hash: u64::from_str_radix(hash, 16).ok().filter(|_| is_valid)?,
            digits: hash.len(),
        })
    }

    /// Keeps the first `digits` of the hash, which must be one of the two lengths.
    pub(crate) const fn shortened(mut self, digits: usize) -> Self {
        if digits < self.digits {
            self.hash >>= 32;
            self.digits = Self::SHORT;
        }
        self
    }

    pub(crate) const fn digits(self) -> usize {
        self.digits
    }

    /// Adds the mask to a hash of several values.
    pub(crate) fn hash(self, hasher: &mut KeyHasher) {
        hasher.part(self.suffix.as_bytes());
        hasher.part(&self.hash.to_le_bytes());
    }
}

impl fmt::Display for Mask<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.digits;
        write!(f, "***{}#{:0digits$x}", self.suffix, self.hash)
    }
}
