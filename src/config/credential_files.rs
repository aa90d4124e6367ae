//! The three files that a node proves itself with.
//!
//! Reads them and names the one that is wrong; what makes them right is for `tollgate-node` to say. Invariant: texts
//! that are kept together were read one right after the other.

use std::path::PathBuf;

use tollgate_node::credentials::{CredentialPem, Credentials, CredentialsError, Holder, Part};

use super::{
    error::ConfigError,
    source::{Digest, Secret, check_no_pipe, read_text},
};

/// Where the files are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The authority's certificate; several in one file while authorities change.
    pub authority: PathBuf,
    /// This node's certificate.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
}

/// The files as they were read at one moment, not checked yet.
#[derive(Clone, Debug)]
pub struct CredentialTexts {
    files: CredentialFiles,
    authority: String,
    certificate: String,
    key: Secret,
}

impl CredentialFiles {
    /// Reads all three.
    ///
    /// # Errors
    /// [`ConfigError`]: one is not there, a pipe, not UTF-8 or too long. The operator's fault.
    pub fn read(&self) -> Result<CredentialTexts, ConfigError> {
        for file in [&self.authority, &self.certificate, &self.key] {
            check_no_pipe(file)?;
        }
        Ok(CredentialTexts {
            authority: read_text(&self.authority)?,
            certificate: read_text(&self.certificate)?,
            key: Secret(read_text(&self.key)?),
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
    /// Where they were read.
    #[must_use]
    pub const fn files(&self) -> &CredentialFiles {
        &self.files
    }

    /// What tells them from others.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of([&*self.authority, &*self.certificate, &*self.key.0])
    }

    /// Makes sure that the holder can prove itself with them.
    ///
    /// # Errors
    /// [`ConfigError::Credentials`]: the operator's fault.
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
