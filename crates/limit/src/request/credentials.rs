//! Recognises attributes that hold credentials.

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
/// Words that indicate a credential only on their own: `auth`, but not `author`.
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
