//! Token files, as nodes and commands read them.
//!
//! In a JSON object, a secret is a text member whose name ends in `token`, `api_key`, `secret` or `password`. Of
//! several different ones, the first by name is used, but only if it is clearly the token, as `api_token` is beside
//! `db_password`. Any other object is rejected, such as one with `admin_token` and `read_token`, or with
//! `refresh_token` and `token`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde_json::{Map, Value};
use thiserror::Error;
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
pub struct TokenText(Option<Content>);

#[derive(Debug)]
enum Content {
    Text(String),
    Missing(ConfigError),
    Unreadable(ConfigError),
}

impl Content {
    fn read(path: &Path) -> Self {
        let error = match check_no_pipe(path).and_then(|()| read_lossy(path)) {
            Ok(text) => return Self::Text(text),
            Err(error) => error,
        };
        match fs::metadata(path) {
            // Root may revoke a token with an empty file that only root can read.
            Ok(found) if found.is_file() && found.len() == 0 => Self::Text(String::new()),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => Self::Missing(error),
            Ok(_) | Err(_) => Self::Unreadable(error),
        }
    }
}

impl TokenFile {
    /// The token that a command sends. Of several, as during a rotation, it takes the first.
    pub fn first_token(path: &Path) -> Result<String, ConfigError> {
        let text = read_lossy(path)?;
        // An operator token may itself start with `#`.
        let first = entries(&text).first().map_or(&*text, |entry| entry.text);
        let token = preferred(first).and_then(|token| {
            match token.bytes().all(|byte| byte.is_ascii_graphic()) {
                true => Ok(token),
                false => Err(TokenError::Characters.into()),
            }
        });
        token.map_err(|error| ConfigError::Secret {
            file: path.to_owned(),
            reason: error.to_string(),
        })
    }

    /// The token inside the [first token](Self::first_token), if that is wrapped, as in `API_TOKEN=value`.
    pub fn inner_token(first_token: &str) -> Option<String> {
        let inner = unwrapped(first_token).ok();
        inner.filter(|inner| inner != first_token)
    }

    /// Reads the file of a named token at a start. An empty one gives a token without a value.
    pub(crate) fn load(grant: Grant, path: PathBuf) -> Result<Self, ConfigError> {
        let content = Content::read(&path);
        let mut file = Self {
            grant,
            path: Some(path),
            tokens: Vec::new(),
        };
        let tokens = match content {
            Content::Text(text) => file.parse(&text),
            Content::Missing(error) | Content::Unreadable(error) => Err(error),
        };
        file.tokens = tokens.map_err(|cause| ConfigError::NamedToken {
            name: file.grant.name.clone(),
            cause: Box::new(cause),
        })?;
        Ok(file)
    }

    pub fn read(&self) -> TokenText {
        TokenText(self.path.as_deref().map(Content::read))
    }

    /// Applies new content, and returns a warning if the operator must act.
    ///
    /// An empty file revokes its tokens, and an unreadable or invalid one keeps them. Deleting the file revokes only a
    /// named token, because a deployment may remove the other files once the node has started.
    pub fn update(&mut self, text: TokenText) -> Option<String> {
        let name = &self.grant.name;
        let parsed = match text.0? {
            Content::Text(text) => self.parse(&text),
            Content::Missing(error) if self.grant.is_named() => {
                self.tokens.clear();
                return Some(format!(
                    "`{name}` is revoked: {error}; restore the file or create an empty one, or the node cannot restart"
                ));
            }
            Content::Missing(error) | Content::Unreadable(error) => Err(error),
        };
        match parsed {
            Ok(tokens) => {
                self.tokens = tokens;
                let is_closed = self.tokens.is_empty() && !self.grant.is_named();
                is_closed.then(|| format!("`{name}` is revoked, because its file is empty"))
            }
            Err(error) if self.tokens.is_empty() => {
                Some(format!("`{name}` stays revoked: {error}"))
            }
            Err(error) => Some(format!(
                "`{name}` keeps its previous token: {error}; fix the file before a restart, or empty it to revoke the token"
            )),
        }
    }

    fn parse(&self, text: &str) -> Result<Vec<Token>, ConfigError> {
        let invalid = |reason: String| ConfigError::Secret {
            file: self.path.clone().unwrap_or_default(),
            reason,
        };
        if !self.grant.is_named() && !text.trim().is_empty() {
            return spellings(text).map_err(|error| invalid(error.to_string()));
        }
        let mut tokens = Vec::new();
        for Entry { line, text } in entries(text) {
            if tokens.len() == MAX_TOKENS {
                return Err(invalid(format!(
                    "a file can hold at most {MAX_TOKENS} tokens"
                )));
            }
            tokens.push(spellings(text).map_err(|error| invalid(format!("line {line}: {error}")))?);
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

/// The text of a token is unusable. The messages do not quote it.
#[derive(Debug, Error)]
pub(crate) enum EntryError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error(
        "the JSON object must have one secret that is clearly the token, but has {0} secrets; save only the token"
    )]
    Ambiguous(usize),
}

/// One token as its file has it.
struct Entry<'a> {
    line: usize,
    text: &'a str,
}

/// Splits a file that may hold several tokens: one on each line, or one JSON object on any number of lines.
fn entries(text: &str) -> Vec<Entry<'_>> {
    if json_object(text).is_some() {
        return vec![Entry { line: 1, text }];
    }
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let entries = (1..).zip(lines).map(|(line, text)| Entry {
        line,
        text: text.trim(),
    });
    entries
        .filter(|entry| !entry.text.is_empty() && !entry.text.starts_with('#'))
        .collect()
}

/// The form of an entry that a command sends: as written if that is valid.
pub(crate) fn preferred(text: &str) -> Result<String, EntryError> {
    let token = unwrapped(text)?;
    Ok(Token::new(text.trim()).map_or(token, |_valid| text.trim().to_owned()))
}

/// The forms of an entry that a node accepts.
fn spellings(text: &str) -> Result<Vec<Token>, EntryError> {
    let mut tokens = vec![
        Token::new(&unwrapped(text)?)?,
        Token::new(&preferred(text)?)?,
    ];
    tokens.dedup();
    Ok(tokens)
}

fn json_object(text: &str) -> Option<Map<String, Value>> {
    serde_json::from_str(text).ok()
}

fn names_a_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && ["token", "password", "secret", "api_key"]
            .iter()
            .any(|end| name.ends_with(end))
}

/// How clearly a secret's name marks the token that callers send. Lower is clearer.
fn rank(name: &str) -> u8 {
    match name.to_ascii_lowercase().replace('_', "").as_str() {
        name if name.ends_with("accesstoken") => 0,
        name if name.ends_with("refreshtoken") || name == "idtoken" => 4,
        name if name.ends_with("token") => 1,
        name if name.ends_with("apikey") => 2,
        _ => 3,
    }
}

/// Takes the first secret in the order of names, so that all nodes agree, and fails
/// unless that one is clearly the token.
fn token_member(object: &Map<String, Value>) -> Result<&str, EntryError> {
    let named = object.iter().filter(|(name, _)| names_a_secret(name));
    let secrets = Vec::from_iter(named.filter_map(|(name, value)| Some((name, value.as_str()?))));
    let &(first, token) = secrets.iter().min().ok_or(EntryError::Ambiguous(0))?;
    let mut others = secrets
        .iter()
        .filter(|(_, value)| *value != token && !value.is_empty());
    match others.all(|(name, _)| !token.is_empty() && rank(first) < rank(name)) {
        true => Ok(token),
        false => Err(EntryError::Ambiguous(secrets.len())),
    }
}

/// A token without what is often copied with it: quotes, `Authorization: Bearer`, a variable's name, or a JSON object.
fn unwrapped(text: &str) -> Result<String, EntryError> {
    let mut token = text.trim();
    let object = json_object(token);
    if let Some(object) = &object {
        token = token_member(object)?;
    } else if let Some((name, value)) = token.split_once('=')
        && names_a_secret(name.trim_start_matches("export "))
    {
        token = value;
    }
    for quote in ['"', '\''] {
        token = token.strip_circumfix(quote, quote).unwrap_or(token);
    }
    for prefix in ["authorization: ", "bearer "] {
        if let Some((start, rest)) = token.split_at_checked(prefix.len())
            && start.eq_ignore_ascii_case(prefix)
        {
            token = rest.trim_start();
        }
    }
    let is_wrapped = object.is_some() || Token::new(token).is_ok();
    Ok(if is_wrapped { token } else { text.trim() }.to_owned())
}
