//! Reads the role from a certificate's URI names, without verifying the certificate.

use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tollgate_cluster::{ClusterName, Role};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer as _};

/// A certificate does not name exactly one role. Its issuer has to replace it.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum RoleError {
    /// It is not valid X.509.
    #[error("the certificate cannot be parsed")]
    Unparsable,
    /// It has no `tollgate://` name.
    #[error("the certificate has no tollgate:// name")]
    Missing,
    /// None of its `tollgate://` names is a role.
    #[error("the certificate's tollgate:// name is malformed")]
    Malformed,
    /// It names several roles.
    #[error("the certificate has more than one tollgate:// name")]
    Ambiguous,
}

/// The cluster and role of a certificate's holder. Names that are not roles are ignored.
///
/// # Errors
/// [`RoleError`] unless there is exactly one role.
pub fn role_of(certificate: &CertificateDer<'_>) -> Result<(ClusterName, Role), RoleError> {
    let (_rest, parsed) =
        X509Certificate::from_der(certificate).map_err(|_error| RoleError::Unparsable)?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|_error| RoleError::Unparsable)?;
    let names = names.map(|extension| extension.value.general_names.as_slice());
    let mut uris = names.unwrap_or_default().iter().filter_map(|name| {
        let GeneralName::URI(uri) = name else {
            return None;
        };
        Some(*uri)
    });
    let mut roles = uris.clone().filter_map(Role::parse_uri);
    match (roles.next(), roles.next()) {
        (Some(role), None) => Ok(role),
        (Some(_), Some(_)) => Err(RoleError::Ambiguous),
        (None, _) if uris.any(|uri| uri.starts_with("tollgate://")) => Err(RoleError::Malformed),
        (None, _) => Err(RoleError::Missing),
    }
}
