//! Verifies a server: its chain leads to a trusted CA, and its role is a node of the cluster.
//!
//! Host names are ignored, so a node can be reached at any address. A caller that needs a particular
//! node checks the role after the handshake.

use std::{fmt, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::ParsedCertificate,
};
use thiserror::Error as ThisError;
use tollgate_wire::name::Role;

use crate::role::{RoleError, role_of};

/// Accepts any node of one cluster, over TLS 1.3.
#[derive(Debug)]
pub struct NodeVerifier {
    roots: Arc<RootCertStore>,
    cluster: String,
}

/// Why a certificate from a trusted CA is rejected.
#[derive(ThisError)]
enum Rejection {
    #[error(transparent)]
    Unparsable(RoleError),
    #[error("the certificate has no tollgate:// name, or more than one")]
    NotOneRole,
    #[error("the certificate does not identify a node of this cluster: its name is {0}")]
    NotANode(String),
}

impl fmt::Debug for Rejection {
    /// Prints the message, because rustls shows a custom error with `Debug`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl NodeVerifier {
    /// A verifier for the nodes of `cluster` whose chains end in `roots`.
    #[must_use]
    pub fn new(roots: Arc<RootCertStore>, cluster: impl fmt::Display) -> Self {
        Self {
            roots,
            cluster: cluster.to_string(),
        }
    }

    fn check_role(&self, certificate: &CertificateDer<'_>) -> Result<(), Rejection> {
        match role_of(certificate) {
            Ok((cluster, Role::Node(_))) if cluster.as_str() == self.cluster => Ok(()),
            Ok((cluster, role)) => Err(Rejection::NotANode(role.uri(&cluster))),
            Err(RoleError::Malformed) => Err(Rejection::NotANode("malformed".to_owned())),
            Err(RoleError::Missing | RoleError::Ambiguous) => Err(Rejection::NotOneRole),
            Err(error @ RoleError::Unparsable) => Err(Rejection::Unparsable(error)),
        }
    }
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        verify(&self.roots, end_entity, intermediates, now)?;
        self.check_role(end_entity).map_err(|reason| {
            Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(reason))))
        })?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        // Unreachable: nodes and clients enable TLS 1.3 only.
        Err(Error::General("TLS 1.2 is off".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

/// Whether the first certificate of `chain` is valid at `now` as a server's and leads to `roots`.
///
/// # Errors
/// The error of rustls if the chain is empty, expired or untrusted.
pub fn verify_chain(
    roots: &RootCertStore,
    chain: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    match chain.split_first() {
        Some((end_entity, intermediates)) => verify(roots, end_entity, intermediates, now),
        None => Err(Error::NoCertificatesPresented),
    }
}

fn verify(
    roots: &RootCertStore,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> Result<(), Error> {
    let parsed = ParsedCertificate::try_from(end_entity)?;
    let algorithms = algorithms().all;
    verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)
}

fn algorithms() -> WebPkiSupportedAlgorithms {
    crate::provider().signature_verification_algorithms
}
