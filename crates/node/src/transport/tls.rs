//! TLS configuration for QUIC: version 1.3 only, `ring` only, no early data, no resumption.
//!
//! One server configuration serves all protocols.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    ClientConfig, ServerConfig,
    client::Resumption,
    crypto::{CryptoProvider, ring as provider},
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};
use tollgate_wire::{
    ALPN_GOSSIP,
    version::{CLIENT, PEER},
};

use crate::{
    clock::TokioClock,
    config::Clients,
    credentials::Credentials,
    tls::{ClockTime, NodeVerifier, TlsError},
};

/// The ALPN id of HTTP/3.
pub(super) const ALPN_HTTP3: &[u8] = b"h3";

/// The server side of all protocols.
pub(super) fn server(
    credentials: &Credentials,
    clients: Clients,
    offers_http3: bool,
    clock: &TokioClock,
) -> Result<QuicServerConfig, TlsError> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(credentials.roots().clone(), ring_provider());
    // Peers without a certificate are turned away after the handshake, where the protocol is known.
    let verifier = match clients {
        Clients::Open => verifier.allow_unauthenticated(),
        Clients::Off | Clients::Certificate => verifier,
    };
    let verifier = verifier.build().map_err(|error| TlsError::new(&error))?;
    let mut config =
        ServerConfig::builder_with_details(ring_provider(), Arc::new(ClockTime::new(clock)))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| TlsError::new(&error))?
            .with_client_cert_verifier(verifier)
            .with_single_cert(credentials.chain(), credentials.key())
            .map_err(|error| TlsError::new(&error))?;
    // rustls selects the first of these that the dialler offers.
    config.alpn_protocols = [
        PEER.alpn_ids(),
        vec![ALPN_GOSSIP.to_vec()],
        CLIENT.alpn_ids(),
    ]
    .concat();
    if offers_http3 {
        config.alpn_protocols.push(ALPN_HTTP3.to_vec());
    }
    config.max_early_data_size = 0;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    QuicServerConfig::try_from(config).map_err(|error| TlsError::new(&error))
}

/// The dialling side of one protocol between nodes.
pub(super) fn client(
    credentials: &Credentials,
    alpn_ids: Vec<Vec<u8>>,
    clock: &TokioClock,
) -> Result<QuicClientConfig, TlsError> {
    let verifier = NodeVerifier::new(credentials.roots().clone(), credentials.cluster().clone());
    let mut config =
        ClientConfig::builder_with_details(ring_provider(), Arc::new(ClockTime::new(clock)))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| TlsError::new(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(credentials.chain(), credentials.key())
            .map_err(|error| TlsError::new(&error))?;
    config.alpn_protocols = alpn_ids;
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    QuicClientConfig::try_from(config).map_err(|error| TlsError::new(&error))
}

fn ring_provider() -> Arc<CryptoProvider> {
    Arc::new(provider::default_provider())
}
