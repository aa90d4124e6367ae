//! Reads the certificates or the private key in a PEM file.

use std::{
    fmt,
    path::{Path, PathBuf},
};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::ParsedCertificate,
};

use super::{ConfigError, Secret, source::read_text};

/// A PEM file at one moment.
#[derive(Debug)]
pub struct Pem {
    file: PathBuf,
    /// The setting or flag that names the file.
    setting: String,
    pub(super) text: Secret,
}

impl Pem {
    pub fn read(file: &Path, setting: String) -> Result<Self, ConfigError> {
        // A bundle made with `cat` can have a byte order mark before each part.
        let text = Secret(read_text(file)?.replace('\u{feff}', ""));
        Ok(Self {
            file: file.to_owned(),
            setting,
            text,
        })
    }

    /// The certificates, as CAs to trust.
    pub fn roots(&self) -> Result<RootCertStore, ConfigError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots
                .add(certificate)
                .map_err(|error| self.invalid(error))?;
        }
        Ok(roots)
    }

    /// The certificates, as a chain to present.
    pub fn chain(&self) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        let chain = self.certificates()?;
        ParsedCertificate::try_from(&chain[0]).map_err(|error| self.invalid(error))?;
        Ok(chain)
    }

    pub fn key(&self) -> Result<PrivateKeyDer<'static>, ConfigError> {
        // The parser's own errors can quote the key.
        PrivateKeyDer::from_pem_slice(self.text.0.as_bytes())
            .map_err(|_secret| self.invalid("expected an unencrypted private key in PEM format"))
    }

    /// Returns at least one certificate.
    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        match CertificateDer::pem_slice_iter(self.text.0.as_bytes()).collect::<Result<Vec<_>, _>>()
        {
            Ok(certificates) if !certificates.is_empty() => Ok(certificates),
            Ok(_) | Err(_) => Err(self.invalid("expected one or more certificates in PEM format")),
        }
    }

    pub(super) fn invalid(&self, reason: impl fmt::Display) -> ConfigError {
        ConfigError::Unreadable {
            file: self.file.clone(),
            reason: format!("{}: {reason}", self.setting),
        }
    }
}
