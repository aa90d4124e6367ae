//! Watches the token files of a listener. An unusable file never holds back a change of another.

use std::sync::Arc;

use tollgate_api::TokenSet;
use tollgate_config::{ConfigError, Digest, Listener, ListenerTokens, TokenFile, TokenText};
use tracing::{info, warn};

use super::{Source, Watch};
use crate::service::Service;

/// The token files of one listener.
pub(crate) struct TokenSource {
    listener: Listener,
    files: Vec<TokenFile>,
    active: TokenSet,
    service: Arc<Service>,
}

impl TokenSource {
    /// Loads the files into their token set, and watches them if there are any.
    pub(crate) fn start(
        listener: Listener,
        tokens: &ListenerTokens,
        service: &Arc<Service>,
    ) -> Option<Watch> {
        let files = &tokens.files;
        let mut source = Self {
            files: files.clone(),
            listener,
            active: tokens.active.clone(),
            service: Arc::clone(service),
        };
        let texts = Vec::from_iter(files.iter().map(TokenFile::read));
        let digest = TokenText::digest(&texts);
        source.activate(texts);
        (!files.is_empty()).then(|| Watch::new(source, digest))
    }

    fn activate(&mut self, texts: Vec<TokenText>) {
        let files = self.files.iter_mut().zip(texts);
        let mut warnings = Vec::from_iter(files.filter_map(|(file, text)| file.update(text)));
        self.active.replace(self.files.iter().map(|file| {
            let (name, mut tokens) = (&file.grant.name, file.tokens.clone());
            // A token in two files has no definite role or author.
            for other in self.files.iter().filter(|it| it.grant.name != *name) {
                if tokens
                    .extract_if(.., |it| other.tokens.contains(it))
                    .count()
                    > 0
                {
                    let other = &other.grant.name;
                    warnings.push(format!(
                        "the token `{name}` is refused: `{other}` has the same value"
                    ));
                }
            }
            (file.grant.clone(), tokens)
        }));
        for warning in &warnings {
            warn!(
                warning,
                "a token file is unusable; fix the file that `warning` names"
            );
        }
        self.service
            .token_warnings
            .lock()
            .insert(self.listener, warnings);
    }
}

impl Source for TokenSource {
    type Text = Vec<TokenText>;

    const NAME: &'static str = "tokens";

    fn read(&self) -> Result<Self::Text, ConfigError> {
        Ok(self.files.iter().map(TokenFile::read).collect())
    }

    fn digest(texts: &Self::Text) -> Digest {
        TokenText::digest(texts)
    }

    fn apply(&mut self, read: Result<Self::Text, ConfigError>) {
        let before = self.files.clone();
        // Each text carries its own error.
        self.activate(read.unwrap_or_default());
        for (old, new) in before.iter().zip(&self.files) {
            if old.tokens != new.tokens {
                info!(
                    token = new.grant.name,
                    values = new.tokens.len(),
                    "reloaded a token"
                );
            }
        }
    }
}
