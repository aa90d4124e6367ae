//! Recognises credentials by the name of their attribute, and masks their values for reports.

use crate::key::KeyHasher;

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

/// Masks a secret as `***SUFFIX#HASH`. A long secret's suffix helps to recognise it; the keyed hash tells two apart.
pub(crate) fn mask(secret: &str, mut hasher: KeyHasher) -> String {
    let length = secret.chars().count();
    // The end of Basic credentials is the end of a password.
    let shown = if length < MIN_LENGTH_FOR_SUFFIX || secret.starts_with("Basic ") {
        0
    } else {
        4
    };
    let suffix: String = secret.chars().skip(length.saturating_sub(shown)).collect();
    hasher.part(secret.as_bytes());
    hasher.part(b"mask");
    format!("***{suffix}#{:08x}", hasher.finish().high() >> 32)
}
