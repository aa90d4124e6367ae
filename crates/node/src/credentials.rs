//! Parses and validates a node's TLS credentials: the cluster's CA, the node's certificate and its key.
//!
//! The caller reads the files. Every detectable mistake is rejected here, with the file at fault. Invariant:
//! a [`Credentials`] has a key that matches its certificate, a valid chain to the CA, and the role of this
//! node in this cluster.

use std::{sync::Arc, time::Duration};

use rustls::{
    CertificateError, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime, pem::PemObject as _},
    sign::CertifiedKey,
};
use thiserror::Error;
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::NodeId;
use tollgate_tls::verify_chain;
use tollgate_tls::{digest, hmac};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, time::ASN1Time};

#[cfg(test)]
pub(crate) mod tests;

/// The most certificates in a chain or a CA bundle.
pub const MAX_CERTIFICATES: usize = 16;

/// PEM text of the three files.
#[derive(Clone, Copy)]
pub struct CredentialPem<'a> {
    /// The CA certificate, or several during a rotation.
    pub authority: &'a str,
    /// The node's certificate, followed by any intermediates.
    pub certificate: &'a str,
    /// The node's private key.
    pub key: &'a str,
}

impl std::fmt::Debug for CredentialPem<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CredentialPem").finish_non_exhaustive()
    }
}

/// The node that the credentials must name, and the time at which they must be valid.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    /// This node's cluster.
    pub cluster: &'a ClusterName,
    /// This node.
    pub node: &'a NodeId,
    /// The Unix time now, in seconds.
    pub unix_seconds: u64,
}

/// One of the three files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The CA certificate.
    Authority,
    /// The node's certificate.
    Certificate,
    /// The node's key.
    Key,
}

impl std::fmt::Display for Part {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Authority => "the CA certificate",
            Self::Certificate => "the node's certificate",
            Self::Key => "the node's key",
        })
    }
}

/// Invalid credentials, which the operator must correct.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CredentialsError {
    /// The text is not PEM of the expected kind.
    #[error("{part} cannot be read: {reason}")]
    Unreadable {
        /// Which file.
        part: Part,
        /// The parser's error message.
        reason: String,
    },
    /// The file has more than [`MAX_CERTIFICATES`].
    #[error("{part} file contains more than {MAX_CERTIFICATES} certificates")]
    TooMany {
        /// Which file.
        part: Part,
    },
    /// The key does not match the certificate.
    #[error("the node's key does not match its certificate, which must be the first in its file")]
    KeyMismatch,
    /// The certificate has expired.
    #[error("the node's certificate has expired; renew it with `tollgate certs issue --replace`")]
    Expired,
    /// The certificate is not valid yet, which suggests a wrong clock.
    #[error("the node's certificate is not valid yet; check the system clock")]
    NotValidYet,
    /// The CA did not issue the certificate.
    #[error(
        "the node's certificate was not issued by the configured CA ({reason}); issue one with \
         `tollgate certs issue --node`"
    )]
    NotIssued {
        /// The verifier's error message.
        reason: String,
    },
    /// The certificate has no valid role.
    #[error("not a node certificate: {0}")]
    Role(#[from] RoleError),
    /// The certificate belongs to another cluster.
    #[error("the certificate is for cluster '{found}', but this node is in cluster '{expected}'")]
    OtherCluster {
        /// The name in the certificate.
        found: ClusterName,
        /// The configured cluster.
        expected: ClusterName,
    },
    /// The certificate is a client's.
    #[error(
        "this is a client certificate for '{name}'; issue a node certificate with `tollgate \
         certs issue --node`"
    )]
    Client {
        /// The client.
        name: String,
    },
    /// The certificate is another node's.
    #[error("the certificate is for node '{found}', but this node's id is '{expected}'")]
    OtherNode {
        /// The name in the certificate.
        found: NodeId,
        /// This node.
        expected: NodeId,
    },
}

impl CredentialsError {
    /// The file to examine first.
    #[must_use]
    pub const fn part(&self) -> Part {
        match self {
            Self::Unreadable { part, .. } | Self::TooMany { part } => *part,
            Self::KeyMismatch => Part::Key,
            Self::Expired
            | Self::NotValidYet
            | Self::NotIssued { .. }
            | Self::Role(_)
            | Self::OtherCluster { .. }
            | Self::Client { .. }
            | Self::OtherNode { .. } => Part::Certificate,
        }
    }
}

/// A certificate has no valid role.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum RoleError {
    /// There is no certificate.
    #[error("there is no certificate")]
    NoCertificate,
    /// The certificate is not valid X.509.
    #[error("the certificate cannot be parsed")]
    Unparsable,
    /// It has no valid `tollgate://` URI name.
    #[error("no tollgate:// name is in the certificate")]
    NoRole,
    /// It has several roles.
    #[error("more than one tollgate:// name is in the certificate")]
    SeveralRoles,
}

/// The period in which all certificates of a node's chain are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lifetime {
    /// The first second, Unix time.
    pub from_unix_seconds: u64,
    /// The last second, Unix time.
    pub until_unix_seconds: u64,
}

/// A node's validated credentials.
#[derive(Clone)]
pub struct Credentials {
    cluster: ClusterName,
    node: NodeId,
    lifetime: Lifetime,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: Arc<PrivateKeyDer<'static>>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Credentials");
        shown
            .field("cluster", &self.cluster)
            .field("node", &self.node)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Reads and checks the credentials of a node.
    ///
    /// # Errors
    /// [`CredentialsError`] identifies the problem and the file.
    pub fn from_pem(
        pem: &CredentialPem<'_>,
        holder: &Holder<'_>,
    ) -> Result<Self, CredentialsError> {
        let roots = roots(pem.authority)?;
        let chain = certificates(pem.certificate, Part::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(pem.key.as_bytes())
            .map_err(|error| unreadable(Part::Key, &error))?;
        let credentials = Self {
            cluster: holder.cluster.clone(),
            node: holder.node.clone(),
            lifetime: lifetime_of(&chain)?,
            roots: Arc::new(roots),
            chain,
            key: Arc::new(key),
        };
        credentials.check_key()?;
        // Check the role first: for a client certificate, its error is more helpful than the chain's.
        credentials.check_role()?;
        credentials.check_chain(holder.unix_seconds)?;
        Ok(credentials)
    }

    /// The cluster.
    #[must_use]
    pub const fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// The node.
    #[must_use]
    pub const fn node(&self) -> &NodeId {
        &self.node
    }

    /// When its certificate is valid.
    #[must_use]
    pub const fn lifetime(&self) -> Lifetime {
        self.lifetime
    }

    pub(crate) const fn roots(&self) -> &Arc<RootCertStore> {
        &self.roots
    }

    /// The fingerprint of the CA that issued the certificate, and those of all trusted CAs.
    pub(crate) fn ca_fingerprints(&self) -> (u64, Vec<u64>) {
        let fingerprint = |ca: &TrustAnchor<'_>| {
            let hash = digest::digest(&digest::SHA256, &ca.subject_public_key_info);
            hash.as_ref()
                .first_chunk()
                .copied()
                .map_or(0, u64::from_le_bytes)
        };
        let valid_at = Duration::from_secs(self.lifetime.from_unix_seconds);
        let has_issued = |ca: &&TrustAnchor<'static>| {
            let only = RootCertStore {
                roots: vec![(*ca).clone()],
            };
            verify_chain(&only, &self.chain, UnixTime::since_unix_epoch(valid_at)).is_ok()
        };
        let roots = &self.roots.roots;
        let issuer = roots.iter().find(has_issued).map_or(0, fingerprint);
        (issuer, roots.iter().map(fingerprint).collect())
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }

    /// Derives a secret for `purpose` from the private key alone, so that it survives restarts.
    pub(crate) fn secret(&self, purpose: &[u8]) -> [u8; 32] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.key.secret_der());
        let mut secret = [0; 32];
        for (to, from) in secret.iter_mut().zip(hmac::sign(&key, purpose).as_ref()) {
            *to = *from;
        }
        secret
    }

    fn check_key(&self) -> Result<(), CredentialsError> {
        match CertifiedKey::from_der(self.chain(), self.key(), &tollgate_tls::provider()) {
            Ok(_key) => Ok(()),
            Err(rustls::Error::InconsistentKeys(_)) => Err(CredentialsError::KeyMismatch),
            Err(error) => Err(unreadable(Part::Key, &error)),
        }
    }

    fn check_chain(&self, unix_seconds: u64) -> Result<(), CredentialsError> {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_seconds));
        match verify_chain(&self.roots, &self.chain, now) {
            Ok(()) => Ok(()),
            Err(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Err(CredentialsError::Expired),
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            )) => Err(CredentialsError::NotValidYet),
            Err(error) => Err(CredentialsError::NotIssued {
                reason: error.to_string(),
            }),
        }
    }

    fn check_role(&self) -> Result<(), CredentialsError> {
        let (cluster, role) = role_of(&self.chain)?;
        if cluster != self.cluster {
            let expected = self.cluster.clone();
            return Err(CredentialsError::OtherCluster {
                found: cluster,
                expected,
            });
        }
        match role {
            Role::Client(name) => Err(CredentialsError::Client { name }),
            Role::Node(found) if found != self.node => Err(CredentialsError::OtherNode {
                found,
                expected: self.node.clone(),
            }),
            Role::Node(_) => Ok(()),
        }
    }
}

/// The cluster and role in the first certificate of a chain, from its `tollgate://` URI name. This verifies no
/// signature, so the result is trustworthy only for a verified chain.
///
/// # Errors
/// [`RoleError`] if that certificate has no valid role.
pub(crate) fn role_of(chain: &[CertificateDer<'_>]) -> Result<(ClusterName, Role), RoleError> {
    let certificate = chain.first().ok_or(RoleError::NoCertificate)?;
    tollgate_tls::role_of(certificate).map_err(|error| match error {
        tollgate_tls::RoleError::Unparsable => RoleError::Unparsable,
        tollgate_tls::RoleError::Missing | tollgate_tls::RoleError::Malformed => RoleError::NoRole,
        tollgate_tls::RoleError::Ambiguous => RoleError::SeveralRoles,
    })
}

/// The period in which all certificates of a chain are valid.
///
/// # Errors
/// [`RoleError`] if the chain is empty or cannot be parsed.
fn lifetime_of(chain: &[CertificateDer<'_>]) -> Result<Lifetime, RoleError> {
    if chain.is_empty() {
        return Err(RoleError::NoCertificate);
    }
    let (mut from, mut until) = (0, u64::MAX);
    for certificate in chain {
        let (_rest, parsed) =
            X509Certificate::from_der(certificate).map_err(|_error| RoleError::Unparsable)?;
        let validity = parsed.validity();
        // Times before 1970 are clamped to zero.
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        from = seconds(validity.not_before).max(from);
        until = seconds(validity.not_after).min(until);
    }
    Ok(Lifetime {
        from_unix_seconds: from,
        until_unix_seconds: until,
    })
}

fn roots(pem: &str) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(pem, Part::Authority)? {
        roots
            .add(certificate)
            .map_err(|error| unreadable(Part::Authority, &error))?;
    }
    Ok(roots)
}

/// Parses between one and [`MAX_CERTIFICATES`] certificates.
fn certificates(pem: &str, part: Part) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let mut found = Vec::new();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        if found.len() == MAX_CERTIFICATES {
            return Err(CredentialsError::TooMany { part });
        }
        found.push(certificate.map_err(|error| unreadable(part, &error))?);
    }
    if found.is_empty() {
        let reason = "it holds no certificate".to_owned();
        return Err(CredentialsError::Unreadable { part, reason });
    }
    Ok(found)
}

fn unreadable(part: Part, error: &impl std::fmt::Display) -> CredentialsError {
    CredentialsError::Unreadable {
        part,
        reason: match error.to_string() {
            // The parser's message would go on to list the bytes that it expected.
            cut if cut.starts_with("missing section end marker") => {
                "the PEM data is truncated".to_owned()
            }
            key if key.contains("as RSA, ECDSA, or EdDSA") => {
                format!("{key}; ECDSA needs the curve P-256 or P-384, and RSA 2048 to 4096 bits")
            }
            reason => reason,
        },
    }
}
