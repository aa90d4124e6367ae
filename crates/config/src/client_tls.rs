//! The CAs that an HTTPS client trusts, and the certificate that it presents.

use std::sync::Arc;

use rustls::{
    ClientConfig, Error, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor},
};
use rustls_platform_verifier::Verifier;
use webpki_root_certs::TLS_SERVER_ROOT_CERTS;

/// The TLS settings for an `https://` server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTls {
    /// Without these, the system's CAs are trusted.
    pub roots: Option<Vec<TrustAnchor<'static>>>,
    /// CAs to trust besides the system's.
    pub extra_roots: Vec<CertificateDer<'static>>,
    pub identity: Option<(Vec<CertificateDer<'static>>, Arc<PrivateKeyDer<'static>>)>,
}

impl ClientTls {
    /// Also trusts the public CAs, if the system has no CA store, as in the image, and no variable names one.
    #[must_use]
    pub fn or_public_roots(mut self) -> Self {
        let is_named = ["SSL_CERT_FILE", "SSL_CERT_DIR"]
            .iter()
            .any(|name| std::env::var_os(name).is_some());
        if !is_named && self.roots.is_none() && Self::default().config().is_err() {
            self.extra_roots.extend_from_slice(TLS_SERVER_ROOT_CERTS);
        }
        self
    }

    pub fn config(&self) -> Result<ClientConfig, Error> {
        let provider = tollgate_tls::provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()?;
        let builder = match self.roots.clone() {
            Some(roots) => builder.with_root_certificates(RootCertStore { roots }),
            None => {
                let verifier = match self.extra_roots.is_empty() {
                    true => Verifier::new(provider)?,
                    false => Verifier::new_with_extra_roots(self.extra_roots.clone(), provider)?,
                };
                builder
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(verifier))
            }
        };
        match &self.identity {
            Some((chain, key)) => builder.with_client_auth_cert(chain.clone(), key.clone_key()),
            None => Ok(builder.with_no_client_auth()),
        }
    }
}
