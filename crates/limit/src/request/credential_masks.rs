//! Recognises credentials by the name of their attribute, and masks their values for reports.

use std::fmt;

use crate::key::{HashKey, KeyHasher};

/// A mask shows this many of a credential's last characters, or none.
const SUFFIX_CHARS: usize = 4;
/// A mask has a suffix only if the credential has at least this many characters.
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

/// Whether a value has the form of a query whose credential is masked, such as `q=a&api_key=***#fbaafe90c1d2e3f4`.
#[must_use]
pub fn is_masked_query(value: &str) -> bool {
    let end = value.rsplit_once('=').and_then(|(_, end)| Mask::parse(end));
    end.is_some_and(|mask| mask.suffix.is_empty() && mask.length == MaskLength::Full)
}

/// A masked credential, written `***SUFFIX#HASH`. A long credential's suffix helps to recognise it, and the keyed hash
/// tells two apart. A credential has the same mask in every limit and attribute, so a mask identifies a customer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mask<'a> {
    suffix: &'a str,
    hash: u64,
    length: MaskLength,
}

/// How much of its hash a mask has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum MaskLength {
    /// The upper 32 bits, which reports show.
    Short,
    /// All 64 bits, which are stored when an operator blocks a credential or changes its limit.
    Full,
}

impl MaskLength {
    const fn hex_digits(self) -> usize {
        match self {
            Self::Short => 8,
            Self::Full => 16,
        }
    }
}

impl<'a> Mask<'a> {
    /// The mask of a credential, with the full hash.
    pub(crate) fn of(secret: &'a str, hash_key: &HashKey) -> Self {
        // The end of Basic credentials is the end of a password.
        let has_suffix =
            secret.chars().count() >= MIN_LENGTH_FOR_SUFFIX && !secret.starts_with("Basic ");
        let suffix = match secret.char_indices().nth_back(SUFFIX_CHARS - 1) {
            Some((start, _)) if has_suffix => secret.get(start..).unwrap_or(""),
            Some(_) | None => "",
        };
        let mut hasher = KeyHasher::new(hash_key);
        hasher.part(b"mask");
        hasher.part(secret.as_bytes());
        Self {
            suffix,
            hash: hasher.finish().high(),
            length: MaskLength::Full,
        }
    }

    /// Parses a mask of either length.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (suffix, digits) = text.strip_prefix("***")?.rsplit_once('#')?;
        let mut lengths = [MaskLength::Short, MaskLength::Full].into_iter();
        let length = lengths.find(|it| it.hex_digits() == digits.len())?;
        let is_valid = matches!(suffix.chars().count(), 0 | SUFFIX_CHARS)
            && digits.bytes().all(|it| it.is_ascii_hexdigit());
        let hash = u64::from_str_radix(digits, 16).ok()?;
        is_valid.then_some(Self {
            suffix,
            hash,
            length,
        })
    }

    /// The hash alone, for a text whose last characters may be those of a short password.
    pub(crate) const fn without_suffix(self) -> Self {
        Self { suffix: "", ..self }
    }

    /// The form that reports show.
    pub(crate) const fn short(self) -> Self {
        match self.length {
            MaskLength::Short => self,
            MaskLength::Full => Self {
                hash: self.hash >> 32,
                length: MaskLength::Short,
                ..self
            },
        }
    }

    /// The part of the hash that both lengths have.
    pub(crate) const fn short_hash(self) -> u64 {
        self.short().hash
    }

    pub(crate) const fn length(self) -> MaskLength {
        self.length
    }

    /// Adds the mask to a hash of several values.
    pub(crate) fn write_to(self, hasher: &mut KeyHasher) {
        hasher.part(self.suffix.as_bytes());
        hasher.part(&self.hash.to_le_bytes());
    }
}

impl fmt::Display for Mask<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = self.length.hex_digits();
        write!(f, "***{}#{:0digits$x}", self.suffix, self.hash)
    }
}
