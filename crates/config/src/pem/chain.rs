//! Orders certificates as TLS presents them: the leaf, and then the issuer of each.

use rustls::{pki_types::CertificateDer, server::ParsedCertificate};
use thiserror::Error;
use x509_parser::{
    certificate::X509Certificate, error::X509Error, nom, parse_x509_certificate, x509::X509Version,
};

/// Why the operator's certificates make no chain.
#[derive(Debug, Error)]
pub(super) enum ChainError {
    #[error("a certificate is damaged: {0}")]
    Damaged(nom::Err<X509Error>),
    #[error("no certificate has the key")]
    NoLeaf,
    #[error(
        "the certificate must have X.509 version 3; issue it again with a subjectAltName, \
         such as with `openssl x509 -req -copy_extensions copy` or `-extfile`"
    )]
    OldVersion,
    #[error(transparent)]
    InvalidLeaf(rustls::Error),
}

struct Certificate<'a> {
    der: &'a CertificateDer<'static>,
    parsed: X509Certificate<'a>,
}

/// The chain of the leaf that has `public_key`. Certificates outside its path of issuers follow in their given order.
pub(super) fn build(
    certificates: &[CertificateDer<'static>],
    public_key: Option<&[u8]>,
) -> Result<Vec<CertificateDer<'static>>, ChainError> {
    let mut candidates = Vec::new();
    for der in certificates {
        let (_, parsed) = parse_x509_certificate(der).map_err(ChainError::Damaged)?;
        candidates.push(Certificate { der, parsed });
    }
    let mut last = take_leaf(&mut candidates, public_key)?;
    let mut chain = vec![last.der.clone()];
    while let Some(issuer) = take_issuer(&mut candidates, &last) {
        chain.push(issuer.der.clone());
        last = issuer;
    }
    chain.extend(candidates.iter().map(|unrelated| unrelated.der.clone()));
    Ok(chain)
}

/// Removes every certificate with the key, and returns the one that expires last. A renewed certificate may have been
/// appended to its predecessor.
fn take_leaf<'a>(
    candidates: &mut Vec<Certificate<'a>>,
    public_key: Option<&[u8]>,
) -> Result<Certificate<'a>, ChainError> {
    let leaf = candidates
        .extract_if(.., |candidate| {
            Some(candidate.parsed.public_key().raw) == public_key
        })
        .max_by_key(|leaf| leaf.parsed.validity.not_after)
        .ok_or(ChainError::NoLeaf)?;
    if leaf.parsed.version() != X509Version::V3 {
        return Err(ChainError::OldVersion);
    }
    ParsedCertificate::try_from(leaf.der).map_err(ChainError::InvalidLeaf)?;
    Ok(leaf)
}

fn take_issuer<'a>(
    candidates: &mut Vec<Certificate<'a>>,
    issued: &Certificate<'_>,
) -> Option<Certificate<'a>> {
    let index = candidates
        .iter()
        .position(|candidate| candidate.parsed.subject() == issued.parsed.issuer())?;
    Some(candidates.remove(index))
}
