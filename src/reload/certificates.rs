//! The files that a node proves itself with, as they are watched; and the warning before its certificate expires.

use std::sync::Arc;

use tollgate_node::{
    TokioClock,
    credentials::{CredentialsError, Lifetime},
};

use super::{
    Source,
    expiry::{Expiry, Warning},
};
use crate::{
    config::{ConfigError, CredentialFiles, CredentialTexts, Digest},
    wiring::Edge,
};

/// The credentials of a running node.
#[derive(Debug)]
pub(crate) struct CertificateSource {
    files: CredentialFiles,
    edge: Arc<Edge>,
    expiry: Expiry,
    /// What was refused for no other reason than that its time has not come.
    early: Option<CredentialTexts>,
}

impl CertificateSource {
    pub(crate) fn new(files: CredentialFiles, edge: Arc<Edge>) -> Self {
        Self {
            files,
            edge,
            expiry: Expiry::default(),
            early: None,
        }
    }

    /// Whether it was put in force.
    fn put_in_force(&self, texts: &CredentialTexts) -> Result<(), ConfigError> {
        let credentials = self.edge.check_credentials(texts)?;
        self.edge.replace_credentials(&credentials);
        Ok(())
    }
}

impl Source for CertificateSource {
    type Text = CredentialTexts;

    const NAME: &'static str = "certificates";

    fn read(&self) -> Result<CredentialTexts, ConfigError> {
        self.files.read()
    }

    fn digest(texts: &CredentialTexts) -> Digest {
        texts.digest()
    }

    fn take(&mut self, read: Result<CredentialTexts, ConfigError>) {
        self.early = None;
        let taken = read.and_then(|texts| {
            let taken = self.put_in_force(&texts);
            if let Err(ConfigError::Credentials {
                reason: CredentialsError::NotValidYet,
                ..
            }) = &taken
            {
                self.early = Some(texts);
            }
            taken
        });
        if let Err(error) = taken {
            self.edge.reject_credentials(&error);
        }
    }

    fn looked(&mut self) {
        // The authority's clock may be ahead of this one by a moment.
        if let Some(texts) = self
            .early
            .take_if(|texts| self.edge.check_credentials(texts).is_ok())
        {
            self.take(Ok(texts));
        }
        let lifetime = self.edge.certificate();
        let Lifetime {
            until_unix_seconds, ..
        } = lifetime;
        let now = TokioClock::system_unix_seconds();
        match self.expiry.due(now, lifetime) {
            Some(Warning::Soon { days }) => tracing::warn!(
                days,
                until_unix_seconds,
                "this node's certificate expires soon: issue a new one"
            ),
            Some(Warning::Expired) => tracing::error!(
                until_unix_seconds,
                "this node's certificate has expired: no new connection is made with it"
            ),
            None => {}
        }
    }
}
