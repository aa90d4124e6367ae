//! The CAs that a command trusts, and the certificate that it presents.

use std::sync::Arc;

use rustls::{
    ClientConfig, Error, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor},
};
use rustls_platform_verifier::BuilderVerifierExt as _;

/// The TLS settings for an `https://` node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// Without these, the system's CAs are trusted.
    pub roots: Option<Vec<TrustAnchor<'static>>>,
    pub identity: Option<(Vec<CertificateDer<'static>>, Arc<PrivateKeyDer<'static>>)>,
}

impl ClientTls {
    pub fn config(&self) -> Result<ClientConfig, Error> {
        let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()?;
        let builder = match self.roots.clone() {
            Some(roots) => builder.with_root_certificates(RootCertStore { roots }),
            None => builder.with_platform_verifier()?,
        };
        match &self.identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key()),
            None => Ok(builder.with_no_client_auth()),
        }
    }
}
