//! Reads the lifetime and the role (node or client, from the `tollgate://` URI name) from a certificate chain.
//!
//! Nothing here verifies signatures or reads the clock, so the results are trustworthy only for a verified chain.

use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tollgate_cluster::{ClusterName, Role};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _, time::ASN1Time};

use super::Lifetime;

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

/// The cluster and role in the first certificate of a chain.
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
pub(super) fn lifetime_of(chain: &[CertificateDer<'_>]) -> Result<Lifetime, RoleError> {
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
