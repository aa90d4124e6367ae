//! The certificates in force, and how they came to be.

use std::{sync::Arc, time::Duration};

use arc_swap::ArcSwap;
use tollgate_node::{
    TokioClock,
    credentials::{Credentials, Holder, Lifetime},
};
use tracing::{error, info};

use super::{Edge, reloads::Reloads};
use crate::config::{ConfigError, CredentialTexts, Identity};

/// When the certificate in force is valid, and what became of newer ones.
#[derive(Debug)]
pub(super) struct Certificates {
    lifetime: ArcSwap<Lifetime>,
    pub(super) reloads: Reloads,
    pub(super) renews: bool,
}

impl Certificates {
    pub(super) fn new(lifetime: Lifetime, identity: &Identity) -> Self {
        Self {
            lifetime: ArcSwap::from_pointee(lifetime),
            reloads: Reloads::default(),
            renews: matches!(identity, Identity::Secret { .. }),
        }
    }

    /// Until it expires, in seconds; below zero once it has.
    pub(super) fn remaining_seconds(&self) -> i64 {
        let until = self.lifetime.load().until_unix_seconds;
        until.cast_signed() - TokioClock::system_unix_seconds().cast_signed()
    }

    /// Until it expires; zero once it has.
    pub(super) fn remaining(&self) -> Duration {
        Duration::from_secs(u64::try_from(self.remaining_seconds()).unwrap_or(0))
    }
}

impl Edge {
    /// When the certificate in force is valid.
    pub(crate) fn certificate(&self) -> Lifetime {
        **self.certificates.lifetime.load()
    }

    /// Whether this node can prove itself with that now.
    pub(crate) fn check_credentials(
        &self,
        texts: &CredentialTexts,
    ) -> Result<Credentials, ConfigError> {
        texts.check(&self.holder())
    }

    /// This node, now.
    pub(crate) fn holder(&self) -> Holder<'_> {
        let config = self.node.config();
        Holder {
            cluster: &config.cluster,
            node: &config.node,
            unix_seconds: TokioClock::system_unix_seconds(),
        }
    }

    /// Uses a certificate that this node issued. This is no reload, so a rejected file stays reported.
    pub(crate) fn renew_credentials(&self, credentials: &Credentials) {
        if self.activate(credentials) {
            info!("renewed this node's certificate");
        }
    }

    /// Returns whether the credentials are now in use.
    fn activate(&self, credentials: &Credentials) -> bool {
        if let Err(error) = self.node.replace_credentials(credentials) {
            // They were checked: a bug, which must not end the node.
            error!(%error, "checked certificates cannot be used");
            return false;
        }
        self.certificates
            .lifetime
            .store(Arc::new(credentials.lifetime()));
        true
    }

    /// Uses reloaded credentials from now on.
    pub(crate) fn replace_credentials(&self, credentials: &Credentials) {
        if !self.activate(credentials) {
            return;
        }
        self.certificates.reloads.take();
        let days = self.certificates.remaining().as_secs() / 86_400;
        info!(days, "new certificates are in force");
    }

    /// Tells of credentials that cannot be put in force.
    pub(crate) fn reject_credentials(&self, error: &ConfigError) {
        self.certificates.reloads.reject(error);
        error!(%error, "the new certificates are wrong: the last good ones stay in force");
    }
}
