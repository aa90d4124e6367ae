//! Reads the role and rights from a certificate's URI names, without verifying the certificate.

use rustls::pki_types::CertificateDer;
use thiserror::Error;
use tollgate_wire::name::{ClusterName, Role};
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
    let mut uris = uri_names(certificate)?.into_iter();
    let mut roles = uris.clone().filter_map(Role::parse_uri);
    match (roles.next(), roles.next()) {
        (Some(role), None) => Ok(role),
        (Some(_), Some(_)) => Err(RoleError::Ambiguous),
        (None, _) if uris.any(|uri| uri.starts_with("tollgate://")) => Err(RoleError::Malformed),
        (None, _) => Err(RoleError::Missing),
    }
}

/// The URI name that grants a client the calls that can lift a limit.
///
/// It is a second name beside the role, so nodes that do not know it still accept the certificate.
#[must_use]
pub fn adjust_right_uri(cluster: &ClusterName) -> String {
    format!("tollgate://{cluster}/right/adjust")
}

/// Whether a certificate has [`adjust_right_uri`] for the cluster of its role.
#[must_use]
pub fn has_adjust_right(certificate: &CertificateDer<'_>) -> bool {
    let (Ok((cluster, _role)), Ok(uris)) = (role_of(certificate), uri_names(certificate)) else {
        return false;
    };
    uris.contains(&adjust_right_uri(&cluster).as_str())
}

fn uri_names<'a>(certificate: &'a CertificateDer<'_>) -> Result<Vec<&'a str>, RoleError> {
    let (_rest, parsed) =
        X509Certificate::from_der(certificate).map_err(|_error| RoleError::Unparsable)?;
    let names = parsed
        .subject_alternative_name()
        .map_err(|_error| RoleError::Unparsable)?;
    let names = names.map(|extension| extension.value.general_names.as_slice());
    let uris = names.unwrap_or_default().iter().filter_map(|name| {
        let GeneralName::URI(uri) = name else {
            return None;
        };
        Some(*uri)
    });
    Ok(uris.collect())
}
