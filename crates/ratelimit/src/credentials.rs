//! The trusted CAs, and the client's certificate and key.

use std::fmt;

use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use thiserror::Error;

/// The CAs that a node's certificate must chain to.
#[derive(Clone, Debug)]
pub struct Trust {
    /// The CA certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

impl Trust {
    /// Reads the certificates in a PEM file, and ignores its other sections.
    ///
    /// # Errors
    /// [`PemError`] if the file has no certificate, or an invalid one.
    pub fn from_pem(pem: &[u8]) -> Result<Self, PemError> {
        let authorities = certificates(pem)?;
        Ok(Self { authorities })
    }
}

/// A certificate with the client role, and its private key.
pub struct Credentials {
    /// The client's certificate, followed by any intermediates.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key.
    pub key: PrivateKeyDer<'static>,
}

impl Credentials {
    /// Reads a certificate chain and a key from PEM. Both may come from the same file.
    ///
    /// # Errors
    /// [`PemError`] if either is missing or invalid.
    pub fn from_pem(chain: &[u8], key: &[u8]) -> Result<Self, PemError> {
        Ok(Self {
            chain: certificates(chain)?,
            key: PrivateKeyDer::from_pem_slice(key).map_err(|_error| PemError::NoKey)?,
        })
    }
}

impl Clone for Credentials {
    fn clone(&self) -> Self {
        Self {
            chain: self.chain.clone(),
            key: self.key.clone_key(),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Credentials(secret)")
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    read.ok()
        .filter(|certificates| !certificates.is_empty())
        .ok_or(PemError::NoCertificate)
}

/// Why a PEM file could not be used.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum PemError {
    /// A certificate is missing or invalid.
    #[error("missing or invalid PEM certificate")]
    NoCertificate,
    /// The private key is missing or invalid.
    #[error("missing or invalid PEM private key")]
    NoKey,
}
