//! The files of the HTTP API's tokens.

use std::path::PathBuf;

use tollgate_api::{Grant, Token};

use super::{ConfigError, Digest, check_no_pipe, source::read_text};

/// The most tokens in the file of a named token. It has more than one during a rotation.
const MAX_TOKENS: usize = 8;

/// A file, and what its tokens grant.
#[derive(Clone, Debug)]
pub struct TokenFile {
    pub grant: Grant,
    /// `None` if it could be read only once, as a pipe can.
    pub path: Option<PathBuf>,
    /// The tokens in use.
    pub tokens: Vec<Token>,
}

/// The content of a [`TokenFile`] at one moment; `None` if it is not watched.
#[expect(missing_debug_implementations, reason = "it holds tokens")]
pub struct TokenText(Option<Result<String, ConfigError>>);

impl TokenFile {
    pub fn read(&self) -> TokenText {
        let path = self.path.as_deref();
        TokenText(path.map(|it| check_no_pipe(it).and_then(|()| read_text(it))))
    }

    /// Applies new content, and returns a warning if it is unusable. A named token is then revoked. The operator token
    /// and the service token stay, because a deployment may remove their files once the node has started.
    pub fn update(&mut self, text: TokenText) -> Option<String> {
        let error = match text.0?.and_then(|it| self.parse(&it)) {
            Ok(tokens) => {
                self.tokens = tokens;
                return None;
            }
            Err(error) => error,
        };
        let name = &self.grant.name;
        if !self.grant.is_named() {
            return Some(format!("`{name}` keeps its previous token: {error}"));
        }
        self.tokens.clear();
        Some(format!("the token `{name}` is refused: {error}"))
    }

    fn parse(&self, text: &str) -> Result<Vec<Token>, ConfigError> {
        let invalid = |reason: String| ConfigError::Secret {
            file: self.path.clone().unwrap_or_default(),
            reason,
        };
        if !self.grant.is_named() {
            let token = Token::new(trimmed(text)).map_err(|it| invalid(it.to_string()))?;
            return Ok(vec![token]);
        }
        let mut tokens = Vec::new();
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r']).map(trimmed))
        {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if tokens.len() == MAX_TOKENS {
                return Err(invalid(format!(
                    "a file can hold at most {MAX_TOKENS} tokens"
                )));
            }
            tokens.push(Token::new(line).map_err(|it| invalid(format!("line {number}: {it}")))?);
        }
        Ok(tokens)
    }
}

impl TokenText {
    pub fn digest(texts: &[Self]) -> Digest {
        let texts = Vec::from_iter(texts.iter().map(|it| format!("{:?}", it.0)));
        Digest::of(texts.iter().map(String::as_str))
    }
}

fn trimmed(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim()
}
