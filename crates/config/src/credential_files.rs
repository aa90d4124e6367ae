//! Reads a node's TLS files: the CA certificate, its own certificate and its private key.
//!
//! `tollgate-node` validates their content, and this module attributes an error to its file. The three are
//! always read together, one right after the other.

use std::path::PathBuf;

use tollgate_node::credentials::{CredentialPem, Credentials, CredentialsError, Holder, Part};

use super::{
    error::ConfigError,
    pem::read_pem,
    source::{Digest, Secret, check_no_pipe},
};

/// The paths of a node's TLS files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The CA certificate. The file holds several during a CA rotation.
    pub authority: PathBuf,
    /// This node's certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The content of the files at one moment, not yet validated.
#[derive(Clone, Debug)]
pub struct CredentialTexts {
    files: CredentialFiles,
    authority: String,
    certificate: String,
    key: Secret,
}

impl CredentialFiles {
    /// Reads all three files.
    ///
    /// # Errors
    /// A file is missing, a pipe, binary or too large.
    pub fn read(&self) -> Result<CredentialTexts, ConfigError> {
        for file in [&self.authority, &self.certificate, &self.key] {
            check_no_pipe(file)?;
        }
        Ok(CredentialTexts {
            authority: read_pem(&self.authority)?,
            certificate: read_pem(&self.certificate)?,
            key: Secret(read_pem(&self.key)?),
            files: self.clone(),
        })
    }

    fn of(&self, part: Part) -> &PathBuf {
        match part {
            Part::Authority => &self.authority,
            Part::Certificate => &self.certificate,
            Part::Key => &self.key,
        }
    }
}

impl CredentialTexts {
    /// The paths that were read.
    #[must_use]
    pub const fn files(&self) -> &CredentialFiles {
        &self.files
    }

    /// A hash of the content, for detecting changes.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of([&*self.authority, &*self.certificate, &*self.key.0])
    }

    /// Validates the files as credentials of `holder`.
    ///
    /// # Errors
    /// [`ConfigError::Credentials`] names the invalid file.
    pub fn check(&self, holder: &Holder<'_>) -> Result<Credentials, ConfigError> {
        let pem = CredentialPem {
            authority: &self.authority,
            certificate: &self.certificate,
            key: &self.key.0,
        };
        let checked = Credentials::from_pem(&pem, holder);
        checked.map_err(|reason: CredentialsError| ConfigError::Credentials {
            file: self.files.of(reason.part()).clone(),
            reason,
        })
    }
}
