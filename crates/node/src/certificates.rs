//! Creates a cluster's certificate authority (CA) and issues node and client certificates.
//!
//! Keys are Ed25519, whose fixed signature length gives handshakes a fixed size. Only a CA can have
//! another kind, for clients that follow the web's rules. This module reads no
//! files and no clock: the caller supplies PEM text and Unix time.
//!
//! Invariants: a certificate's role is in exactly one URI name, `tollgate://<cluster>/node/<id>` or
//! `tollgate://<cluster>/client/<name>`; a client certificate is not valid for a server.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};
use thiserror::Error;
use tollgate_cluster::{ClusterName, Role};
use tollgate_limit::NodeId;
use tollgate_tls::{
    digest,
    rand::{SecureRandom as _, SystemRandom},
};

pub use self::cluster_secret::{ClusterSecret, SecretError};

mod cluster_secret;
#[cfg(test)]
mod tests;

/// The default validity of a CA: ten years.
pub const AUTHORITY_SPAN: Duration = Duration::from_secs(3653 * DAY_SECONDS);
/// The default validity of a node or client certificate: one year.
pub const LEAF_SPAN: Duration = Duration::from_secs(366 * DAY_SECONDS);

/// Certificates are backdated by this much, to tolerate clock skew.
const BACKDATE: Duration = Duration::from_secs(300);
/// The latest time that X.509 can represent: the end of the year 9999.
const LAST_UNIX_SECOND: u64 = 253_402_300_799;
const DAY_SECONDS: u64 = 86_400;
/// The longest label of a DNS name, in bytes.
const MAX_DNS_LABEL: usize = 63;

/// A certificate and its private key, as PEM text. The key is secret, so `Debug` omits it.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    /// The certificate.
    pub certificate: String,
    /// The private key, PKCS #8.
    pub key: String,
}

impl std::fmt::Debug for Pem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut shown = f.debug_struct("Pem");
        shown
            .field("certificate", &self.certificate)
            .finish_non_exhaustive()
    }
}

/// A certificate's validity period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    unix_seconds: u64,
    span: Duration,
}

impl Validity {
    /// Valid from five minutes before `unix_seconds` (for clock skew) until `span` after it, at most the year 9999.
    #[must_use]
    pub const fn new(unix_seconds: u64, span: Duration) -> Self {
        Self { unix_seconds, span }
    }

    fn first_second(self) -> u64 {
        self.unix_seconds
            .saturating_sub(BACKDATE.as_secs())
            .min(LAST_UNIX_SECOND)
    }

    fn last_second(self) -> u64 {
        self.unix_seconds
            .saturating_add(self.span.as_secs())
            .min(LAST_UNIX_SECOND)
    }

    fn apply(self, parameters: &mut CertificateParams) {
        let epoch = rcgen::date_time_ymd(1970, 1, 1);
        parameters.not_before = epoch + Duration::from_secs(self.first_second());
        parameters.not_after = epoch + Duration::from_secs(self.last_second());
    }
}

/// A CA could not be loaded, or a certificate could not be issued.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum IssueError {
    /// The CA key cannot be parsed.
    #[error("the CA's key cannot be read: {0}")]
    AuthorityKey(rcgen::Error),
    /// The CA certificate cannot be parsed, or is not that of a cluster's CA.
    #[error("the CA's certificate cannot be read: {0}")]
    AuthorityCertificate(String),
    /// The CA key does not match the CA certificate.
    #[error("the CA's key does not belong to its certificate")]
    AuthorityMismatch,
    /// The client name is invalid.
    #[error("a client's name must be 1 to 64 letters, digits, '.', '_' or '-'")]
    ClientName,
    /// The certificate library failed, for lack of randomness or because of a bug.
    #[error("the certificate cannot be made: {0}")]
    Failed(#[from] rcgen::Error),
}

/// A cluster's CA. The holder of its key controls membership.
#[derive(Debug)]
pub struct Authority {
    cluster: ClusterName,
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Authority {
    /// Generates a CA for a cluster.
    ///
    /// # Errors
    /// [`IssueError::Failed`] if the system has no randomness.
    pub fn new(cluster: &ClusterName, validity: Validity) -> Result<Self, IssueError> {
        Self::with_key(cluster, generate_key()?, validity)
    }

    /// As [`new`](Self::new), with an ECDSA P-256 key. Verifiers that follow the web's rules, such
    /// as aioquic's, reject a certificate that an Ed25519 key has signed.
    pub fn with_p256_key(cluster: &ClusterName, validity: Validity) -> Result<Self, IssueError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        Self::with_key(cluster, key, validity)
    }

    fn with_key(
        cluster: &ClusterName,
        key: KeyPair,
        validity: Validity,
    ) -> Result<Self, IssueError> {
        let mut parameters = parameters(cluster, "authority", &key, validity);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = parameters.self_signed(&key)?.pem();
        let issuer = Issuer::new(parameters, key);
        Ok(Self {
            cluster: cluster.clone(),
            issuer,
            certificate,
        })
    }

    /// Loads a CA. The cluster name comes from the certificate.
    ///
    /// # Errors
    /// [`IssueError`] identifies the invalid file.
    pub fn from_pem(pem: &Pem) -> Result<Self, IssueError> {
        let key = KeyPair::from_pem(&pem.key).map_err(IssueError::AuthorityKey)?;
        let (_rest, der) =
            x509_parser::pem::parse_x509_pem(pem.certificate.as_bytes()).map_err(unreadable)?;
        let parsed = der.parse_x509().map_err(unreadable)?;
        if parsed.public_key().subject_public_key.data != key.public_key_raw() {
            return Err(IssueError::AuthorityMismatch);
        }
        if !parsed.is_ca() {
            return Err(unreadable("it is not a CA certificate"));
        }
        let organization = parsed.subject().iter_organization().next();
        let cluster = organization
            .and_then(|name| name.as_str().ok())
            .and_then(ClusterName::new)
            .ok_or_else(|| {
                unreadable("its subject has no cluster name in the organization field")
            })?;
        let issuer = Issuer::from_ca_cert_pem(&pem.certificate, key).map_err(unreadable)?;
        Ok(Self {
            cluster,
            issuer,
            certificate: pem.certificate.clone(),
        })
    }

    /// The CA's cluster.
    #[must_use]
    pub const fn cluster(&self) -> &ClusterName {
        &self.cluster
    }

    /// Its certificate and its key.
    #[must_use]
    pub fn pem(&self) -> Pem {
        Pem {
            certificate: self.certificate.clone(),
            key: self.issuer.key().serialize_pem(),
        }
    }

    /// The same CA, issuing certificates that name another cluster.
    #[cfg(test)]
    pub(crate) fn with_cluster_name(mut self, cluster: ClusterName) -> Self {
        self.cluster = cluster;
        self
    }

    /// Issues a node certificate, which is valid for both server and client authentication.
    ///
    /// # Errors
    /// [`IssueError::Failed`] if the system has no randomness.
    pub fn issue_node(&self, node: &NodeId, validity: Validity) -> Result<Pem, IssueError> {
        self.certify_node(node, &generate_key()?, validity)
    }

    fn certify_node(
        &self,
        node: &NodeId,
        key: &KeyPair,
        validity: Validity,
    ) -> Result<Pem, IssueError> {
        let uris = vec![Role::Node(node.clone()).uri(&self.cluster)];
        let usages = [
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.issue(uris, node.as_str(), &usages, key, validity)
    }

    /// Issues a client certificate.
    ///
    /// # Errors
    /// [`IssueError::ClientName`] if the name is not `[A-Za-z0-9._-]{1,64}`, [`IssueError::Failed`]
    /// if the system has no randomness.
    pub fn issue_client(&self, name: &str, validity: Validity) -> Result<Pem, IssueError> {
        self.issue_client_with(name, None, validity)
    }

    /// Issues a certificate for a client that may also reserve, settle, refund, acquire, release and report.
    ///
    /// # Errors
    /// As [`Self::issue_client`].
    pub fn issue_adjusting_client(
        &self,
        name: &str,
        validity: Validity,
    ) -> Result<Pem, IssueError> {
        let right = tollgate_tls::adjust_right_uri(&self.cluster);
        self.issue_client_with(name, Some(right), validity)
    }

    fn issue_client_with(
        &self,
        name: &str,
        right: Option<String>,
        validity: Validity,
    ) -> Result<Pem, IssueError> {
        // Client names have the same syntax as node ids.
        NodeId::new(name).ok_or(IssueError::ClientName)?;
        let mut uris = vec![Role::Client(name.to_owned()).uri(&self.cluster)];
        uris.extend(right);
        self.issue(
            uris,
            name,
            &[ExtendedKeyUsagePurpose::ClientAuth],
            &generate_key()?,
            validity,
        )
    }

    fn issue(
        &self,
        uris: Vec<String>,
        name: &str,
        usages: &[ExtendedKeyUsagePurpose],
        key: &KeyPair,
        validity: Validity,
    ) -> Result<Pem, IssueError> {
        let mut parameters = parameters(&self.cluster, name, key, validity);
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = usages.to_vec();
        parameters.use_authority_key_identifier_extension = true;
        for uri in uris {
            parameters
                .subject_alt_names
                .push(SanType::URI(uri.try_into()?));
        }
        let is_server = usages.contains(&ExtendedKeyUsagePurpose::ServerAuth);
        let dns_names = [name, self.cluster.as_str()];
        for dns_name in dns_names
            .iter()
            .filter(|name| is_server && is_dns_name(name))
        {
            let dns_name = SanType::DnsName((*dns_name).try_into()?);
            if !parameters.subject_alt_names.contains(&dns_name) {
                parameters.subject_alt_names.push(dns_name);
            }
        }
        let certificate = parameters.signed_by(key, &self.issuer)?;
        Ok(Pem {
            certificate: certificate.pem(),
            key: key.serialize_pem(),
        })
    }
}

fn unreadable(reason: impl std::fmt::Display) -> IssueError {
    IssueError::AuthorityCertificate(reason.to_string())
}

fn generate_key() -> Result<KeyPair, rcgen::Error> {
    ed25519_key(&random_bytes()?)
}

fn random_bytes() -> Result<[u8; 32], rcgen::Error> {
    let mut bytes = [0; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_unspecified| rcgen::Error::RingUnspecified)?;
    Ok(bytes)
}

/// An Ed25519 key in PKCS #8 version 1. The libraries' own generators write version 2, which includes the
/// public key and which OpenSSL 3.0 rejects.
fn ed25519_key(seed: &[u8; 32]) -> Result<KeyPair, rcgen::Error> {
    /// The DER that precedes the 32 key bytes (RFC 8410, section 7).
    const HEADER: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
    KeyPair::try_from([HEADER, seed].concat())
}

fn parameters(
    cluster: &ClusterName,
    name: &str,
    key: &KeyPair,
    validity: Validity,
) -> CertificateParams {
    let mut parameters = CertificateParams::default();
    validity.apply(&mut parameters);
    parameters.serial_number = Some(serial_number(key));
    parameters.distinguished_name = DistinguishedName::new();
    parameters
        .distinguished_name
        .push(DnType::OrganizationName, cluster.as_str());
    parameters.distinguished_name.push(DnType::CommonName, name);
    parameters
}

/// A serial number from the key's digest. Its first byte is 0x40 to 0x7f, so its DER encoding has a fixed length.
fn serial_number(key: &KeyPair) -> SerialNumber {
    let digest = digest::digest(&digest::SHA256, key.public_key_raw());
    let mut bytes: Vec<u8> = digest.as_ref().iter().copied().take(16).collect();
    if let Some(first) = bytes.first_mut() {
        *first = (*first & 0x3f) | 0x40;
    }
    SerialNumber::from_slice(&bytes)
}

/// Whether the name is a legal DNS name: one that a stock TLS client accepts.
fn is_dns_name(name: &str) -> bool {
    let is_address = name.parse::<std::net::IpAddr>().is_ok();
    !is_address
        && name.split('.').all(|label| {
            let legal = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
            (1..=MAX_DNS_LABEL).contains(&label.len())
                && label.bytes().all(legal)
                && !label.starts_with('-')
                && !label.ends_with('-')
        })
}
