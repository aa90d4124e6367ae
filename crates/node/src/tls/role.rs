//! Whose certificate it is: the role in its URI names.
//!
//! Knows nothing of chains and signatures: what it reads is as true as the chain that was verified.

use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tollgate_cluster::{ClusterName, Role};

/// A certificate that gives no role: its issuer's fault.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum RoleError {
    /// There is no certificate.
    #[error("there is no certificate")]
    NoCertificate,
    /// It is not one.
    #[error("the certificate cannot be parsed")]
    Unparsable,
    /// No URI name of ours is in it.
    #[error("no tollgate:// name is in the certificate")]
    NoRole,
    /// It says two things.
    #[error("more than one tollgate:// name is in the certificate")]
    SeveralRoles,
}

/// The cluster and role of the holder of a chain, whose certificate comes first.
///
/// # Errors
/// [`RoleError`]: the chain gives nobody a role.
pub(crate) fn role_of(chain: &[CertificateDer<'_>]) -> Result<(ClusterName, Role), RoleError> {
    let certificate = chain.first().ok_or(RoleError::NoCertificate)?;
    tollgate_tls::role_of(certificate).map_err(|error| match error {
        tollgate_tls::RoleError::Unparsable => RoleError::Unparsable,
        tollgate_tls::RoleError::Missing | tollgate_tls::RoleError::Malformed => RoleError::NoRole,
        tollgate_tls::RoleError::Ambiguous => RoleError::SeveralRoles,
    })
}
