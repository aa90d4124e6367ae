//! The bearer token that authenticates operators over HTTP, gRPC and Redis.

mod set;

use std::{fmt, hint::black_box, iter::zip};

use http::{HeaderMap, header};
use thiserror::Error;

pub use self::set::{Grant, Role, TokenSet};

/// The shared secret that authorizes operator requests.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(String);

impl Token {
    /// The shortest token, in bytes.
    pub const MIN_LENGTH: usize = 16;
    /// The longest token, in bytes.
    pub const MAX_LENGTH: usize = 1024;

    /// The header of a 401 response that says where the node keeps its generated token.
    pub const HINT_HEADER: &str = "tollgate-token-file";

    /// Validates a token.
    ///
    /// # Errors
    /// [`TokenError`] if it is short enough to guess, too long, or cannot be sent in a header.
    pub fn new(text: &str) -> Result<Self, TokenError> {
        if !(Self::MIN_LENGTH..=Self::MAX_LENGTH).contains(&text.len()) {
            return Err(TokenError::Length);
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(TokenError::Characters);
        }
        Ok(Self(text.to_owned()))
    }

    /// Whether `presented` is the token. The comparison takes constant time for input of the
    /// token's length.
    #[must_use]
    pub fn is(&self, presented: &[u8]) -> bool {
        if self.0.len() != presented.len() {
            return false;
        }
        let (our_words, our_rest) = self.0.as_bytes().as_chunks();
        let (their_words, their_rest) = presented.as_chunks();
        let words = zip(our_words, their_words)
            .map(|(ours, theirs)| u64::from_ne_bytes(*ours) ^ u64::from_ne_bytes(*theirs));
        let rest = zip(our_rest, their_rest).map(|(ours, theirs)| u64::from(ours ^ theirs));
        let difference = words
            .chain(rest)
            .fold(0, |found, bits| black_box(found | bits));
        black_box(difference) == 0
    }

    /// As [`Self::is`], unless reloadable tokens replace this one.
    pub(crate) fn accepts(&self, reloaded: Option<&TokenSet>, presented: &[u8]) -> bool {
        reloaded.map_or_else(
            || self.is(presented),
            |tokens| tokens.find(presented).is_some(),
        )
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(secret)")
    }
}

/// An invalid token in the configuration.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum TokenError {
    /// Too short or too long.
    #[error(
        "a token must have {} to {} characters",
        Token::MIN_LENGTH,
        Token::MAX_LENGTH
    )]
    Length,
    /// A character that a header cannot carry.
    #[error("a token must consist of visible ASCII characters, without spaces or line breaks")]
    Characters,
}

/// The token in the header `Authorization: Bearer <token>`.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let value = headers.get(header::AUTHORIZATION)?.as_bytes();
    let (scheme, token) = value.split_at_checked(SCHEME.len())?;
    (scheme.eq_ignore_ascii_case(SCHEME) && token.starts_with(b" ")).then(|| token.trim_ascii())
}

const SCHEME: &[u8] = b"Bearer";
