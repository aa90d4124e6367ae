//! When a chain of certificates is valid.
//!
//! Knows nothing of what time it is: whether a chain is valid now is the verifier's to say.

use rustls::pki_types::CertificateDer;
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::Lifetime;
use crate::tls::RoleError;

/// When all certificates of a chain are valid.
///
/// # Errors
/// [`RoleError`]: it is no chain.
pub(super) fn lifetime_of(chain: &[CertificateDer<'_>]) -> Result<Lifetime, RoleError> {
    if chain.is_empty() {
        return Err(RoleError::NoCertificate);
    }
    let mut lifetime = Lifetime {
        from_unix_seconds: 0,
        until_unix_seconds: u64::MAX,
    };
    for certificate in chain {
        let (_rest, parsed) =
            X509Certificate::from_der(certificate).map_err(|_error| RoleError::Unparsable)?;
        let validity = parsed.validity();
        // Before 1970 is as good as never.
        let seconds =
            |time: x509_parser::time::ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let Lifetime {
            from_unix_seconds: from,
            until_unix_seconds: until,
        } = &mut lifetime;
        *from = seconds(validity.not_before).max(*from);
        *until = seconds(validity.not_after).min(*until);
    }
    Ok(lifetime)
}
