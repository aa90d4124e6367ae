//! Reads the certificates or the private key in a PEM file.

mod chain;

use std::{
    fmt,
    path::{Path, PathBuf},
};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
};

use self::chain::ChainError;
use super::{ConfigError, Secret, folder::unreadable, source::read_lossy};

const NOT_PEM: &str = "it is binary, but PEM is expected; convert PKCS#12 (.pfx, .p12) with \
    `openssl pkcs12 -nodes -in FILE`, or DER with `openssl x509 -inform der -in FILE` (`openssl pkey` for a key)";
const UNSUPPORTED_KEY: &str = "unsupported key; use ECDSA on the curve P-256 or P-384, RSA with 2048 to 4096 bits, or Ed25519";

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
        let text = Secret(read_pem(file)?);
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

    /// The chain to present, and its key. The file may have the certificates in any order.
    pub fn identity(
        &self,
        key_file: &Self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), ConfigError> {
        let certificates = self.certificates()?;
        let key = key_file.key()?;
        let signer = tollgate_tls::provider()
            .key_provider
            .load_private_key(key.clone_key())
            .map_err(|_vague| key_file.invalid(UNSUPPORTED_KEY))?;
        let chain = chain::build(&certificates, signer.public_key().as_deref());
        let chain = chain.map_err(|error| match error {
            ChainError::NoLeaf => key_file.invalid(format!(
                "cannot be used with `{}`: it is the key of no certificate in {}",
                self.setting,
                self.file.display()
            )),
            ChainError::Damaged(_) | ChainError::OldVersion | ChainError::InvalidLeaf(_) => {
                self.invalid(error)
            }
        })?;
        Ok((chain, key))
    }

    fn key(&self) -> Result<PrivateKeyDer<'static>, ConfigError> {
        let remedy = match self.text.0.contains("ENCRYPTED") {
            true => "; remove the password with `openssl pkey -in FILE`",
            false => "",
        };
        // The parser's own errors can quote the key.
        PrivateKeyDer::from_pem_slice(self.text.0.as_bytes()).map_err(|_secret| {
            self.invalid(format!(
                "expected an unencrypted private key in PEM format{remedy}"
            ))
        })
    }

    /// Returns at least one certificate.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, ConfigError> {
        let text = &self.text.0;
        let begun = text
            .lines()
            .filter(|line| line.starts_with("-----BEGIN CERTIFICATE-"))
            .count();
        let remedy =
            match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
                // The parser silently drops a certificate that the next one interrupts.
                Ok(certificates) if begun > 0 && certificates.len() == begun => {
                    return Ok(certificates);
                }
                _ if begun > 0 => {
                    "; the file is truncated or has lost its line breaks, so copy it again"
                }
                _ if text.contains("BEGIN TRUSTED") => "; convert it with `openssl x509 -in FILE`",
                _ if text.contains("BEGIN PKCS7") => {
                    "; convert it with `openssl pkcs7 -print_certs -in FILE`"
                }
                _ if text.contains("CERTIFICATE REQUEST") => {
                    "; this is a signing request, so use the certificate that the CA returned"
                }
                _ if text.starts_with("LS0tLS1") => "; decode it with `base64 -d`",
                _ => "",
            };
        Err(self.invalid(format!(
            "expected one or more certificates in PEM format{remedy}"
        )))
    }

    pub(super) fn invalid(&self, reason: impl fmt::Display) -> ConfigError {
        ConfigError::Unreadable {
            file: self.file.clone(),
            reason: format!("{}: {reason}", self.setting),
        }
    }
}

/// Reads a PEM file, and repairs what copying does to it: indentation, escaped line breaks, and parts joined on one line.
pub(super) fn read_pem(file: &Path) -> Result<String, ConfigError> {
    let text = read_lossy(file)?;
    if text.contains('\u{fffd}') && !text.contains("-----BEGIN") {
        return Err(unreadable(file, NOT_PEM));
    }
    let text = text.trim().trim_matches('"').replace("\\n", "\n");
    let mut lines = Vec::new();
    for line in text.split(['\n', '\r']).map(str::trim) {
        match line
            .find("-----BEGIN")
            .filter(|_| line.starts_with("-----END"))
        {
            Some(start) => lines.extend(<[&str; 2]>::from(line.split_at(start))),
            None => lines.push(line),
        }
    }
    Ok(lines.join("\n"))
}
