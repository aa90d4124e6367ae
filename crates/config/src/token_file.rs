//! Token files, as nodes and commands read them.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use tollgate_api::{Grant, Token, TokenError, TokenSet};

use super::{ConfigError, Digest, check_no_pipe, source::read_lossy};

/// The most tokens in the file of a named token. It has more than one during a rotation.
const MAX_TOKENS: usize = 8;

/// The token files of one listener.
#[derive(Clone, Debug)]
pub struct ListenerTokens {
    pub files: Vec<TokenFile>,
    /// The tokens in those files. The set is empty until the node starts to watch them.
    pub active: TokenSet,
}

impl ListenerTokens {
    pub(crate) fn new(files: impl IntoIterator<Item = TokenFile>) -> Self {
        Self {
            files: files.into_iter().collect(),
            active: TokenSet::default(),
        }
    }
}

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
    /// The token that a command sends. Of several, as during a rotation, it takes the first.
    pub fn first_token(path: &Path) -> Result<String, ConfigError> {
        let text = read_lossy(path)?;
        let mut lines = text.split(['\n', '\r']).map(str::trim);
        // An operator token may itself start with `#`.
        let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
        let written = first.unwrap_or(&text).trim();
        // A node before release 0.5.0 that reads the same file accepts only the form as written.
        let token = Token::new(written).map_or_else(|_wrapped| unwrapped(written), |_| written);
        if !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let reason = TokenError::Characters.to_string();
            return Err(ConfigError::Secret {
                file: path.to_owned(),
                reason,
            });
        }
        Ok(token.to_owned())
    }

    pub fn read(&self) -> TokenText {
        let path = self.path.as_deref();
        TokenText(path.map(|it| check_no_pipe(it).and_then(|()| read_lossy(it))))
    }

    /// Applies new content, and returns a warning if it is unusable. A named token is then revoked. Other tokens
    /// stay, because a deployment may remove their files once the node has started.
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
            return spellings(text).map_err(|error| invalid(error.to_string()));
        }
        let mut tokens = Vec::new();
        for (number, line) in (1..).zip(
            text.replace("\r\n", "\n")
                .split(['\n', '\r'])
                .map(str::trim),
        ) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if tokens.len() == MAX_TOKENS {
                return Err(invalid(format!(
                    "a file can hold at most {MAX_TOKENS} tokens"
                )));
            }
            tokens
                .push(spellings(line).map_err(|error| invalid(format!("line {number}: {error}")))?);
        }
        Ok(tokens.concat())
    }
}

impl TokenText {
    pub fn digest(texts: &[Self]) -> Digest {
        let texts = Vec::from_iter(texts.iter().map(|it| format!("{:?}", it.0)));
        Digest::of(texts.iter().map(String::as_str))
    }
}

/// The token in a text, and the text itself if that is valid too, because a caller may send the file as it is.
fn spellings(text: &str) -> Result<Vec<Token>, TokenError> {
    let mut tokens = vec![Token::new(unwrapped(text))?];
    tokens.extend(Token::new(text.trim()));
    tokens.dedup();
    Ok(tokens)
}

fn names_a_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && ["token", "password", "secret", "api_key"]
            .iter()
            .any(|end| name.ends_with(end))
}

/// A token without what is often copied with it: quotes, `Authorization: Bearer`, a variable's name, or a JSON object.
pub(crate) fn unwrapped(text: &str) -> &str {
    let mut token = text.trim();
    if let Ok(object) = serde_json::from_str::<BTreeMap<&str, &str>>(token)
        && let Some((_, value)) = object.into_iter().find(|(name, _)| names_a_secret(name))
    {
        token = value;
    } else if let Some((name, value)) = token.split_once('=')
        && names_a_secret(name.trim_start_matches("export "))
    {
        token = value;
    }
    for quote in ['"', '\''] {
        token = token
            .strip_prefix(quote)
            .and_then(|rest| rest.strip_suffix(quote))
            .unwrap_or(token);
    }
    for prefix in ["authorization: ", "bearer "] {
        if let Some((start, rest)) = token.split_at_checked(prefix.len())
            && start.eq_ignore_ascii_case(prefix)
        {
            token = rest.trim_start();
        }
    }
    if Token::new(token).is_ok() {
        token
    } else {
        text.trim()
    }
}
