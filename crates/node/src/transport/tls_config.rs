//! TLS configuration for QUIC: version 1.3 only, no early data, no resumption.
//!
//! One server configuration serves all protocols, and the credentials can be replaced at run time.
//!
//! Invariants: a handshake uses one complete set of credentials; an existing connection keeps the set that it
//! was made with. The keys of connection ids, resets and address tokens are those from startup, so the values
//! already issued stay valid.

use std::sync::Arc;

use arc_swap::ArcSwap;
use quinn::{
    Endpoint, ServerConfig,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use rustls::{
    ClientConfig,
    client::Resumption,
    server::{NoServerSessionStorage, WebPkiClientVerifier},
};
use thiserror::Error;
use tollgate_tls::NodeVerifier;
use tollgate_tls::provider;
use tollgate_wire::{
    ALPN_GOSSIP,
    version::{CLIENT, PEER},
};

use super::{client_queues::Http3Queue, quic_settings};
use crate::{
    clock::{ClockTime, TokioClock},
    config::Clients,
    credentials::Credentials,
};

pub(super) const ALPN_HTTP3: &[u8] = b"h3";

/// The server side of all protocols.
pub(super) fn server(
    credentials: &Credentials,
    clients: Clients,
    offers_http3: bool,
    clock: &TokioClock,
) -> Result<QuicServerConfig, TlsError> {
    let verifier =
        WebPkiClientVerifier::builder_with_provider(credentials.roots().clone(), provider());
    // Open clients need no certificate. A node that sends none is then refused later, once ALPN
    // shows that it is no client.
    let verifier = match clients {
        Clients::Open => verifier.allow_unauthenticated(),
        Clients::Off | Clients::Certificate => verifier,
    };
    let verifier = verifier.build().map_err(TlsError::new)?;
    let mut config =
        rustls::ServerConfig::builder_with_details(provider(), Arc::new(ClockTime::new(clock)))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::new)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(credentials.chain(), credentials.key())
            .map_err(TlsError::new)?;
    // rustls selects the first of these that the dialler offers.
    config.alpn_protocols = [
        PEER.alpn_ids(),
        vec![ALPN_GOSSIP.to_vec()],
        CLIENT.alpn_ids(),
        // Only to refuse these clients with a reason, which a failed handshake cannot give.
        CLIENT.retired_alpn_ids(),
    ]
    .concat();
    if offers_http3 {
        config.alpn_protocols.push(ALPN_HTTP3.to_vec());
    }
    config.max_early_data_size = 0;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    QuicServerConfig::try_from(config).map_err(TlsError::new)
}

/// The dialling side of one protocol between nodes.
pub(super) fn client(
    credentials: &Credentials,
    alpn_ids: Vec<Vec<u8>>,
    clock: &TokioClock,
) -> Result<QuicClientConfig, TlsError> {
    let verifier = NodeVerifier::new(credentials.roots().clone(), credentials.cluster().clone());
    let mut config =
        ClientConfig::builder_with_details(provider(), Arc::new(ClockTime::new(clock)))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::new)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_auth_cert(credentials.chain(), credentials.key())
            .map_err(TlsError::new)?;
    config.alpn_protocols = alpn_ids;
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    QuicClientConfig::try_from(config).map_err(TlsError::new)
}

#[derive(Debug)]
pub(super) struct TlsConfigs {
    client_configs: ArcSwap<ClientConfigs>,
    clients: Clients,
    /// The queue of accepted HTTP/3 connections. New server configurations offer HTTP/3 only if it is open.
    pub(super) http3: Arc<Http3Queue>,
    clock: TokioClock,
    /// Every later configuration is a copy of this one, and so has its key for address tokens.
    first_server_config: ServerConfig,
}

pub(super) struct ClientConfigs {
    pub(super) peer: Arc<QuicClientConfig>,
    pub(super) gossip: Arc<QuicClientConfig>,
    pub(super) expires_unix_seconds: u64,
}

impl TlsConfigs {
    pub(super) fn new(
        credentials: &Credentials,
        clients: Clients,
        clock: &TokioClock,
    ) -> Result<Self, TlsError> {
        Ok(Self {
            client_configs: ArcSwap::from_pointee(ClientConfigs::new(credentials, clock)?),
            clients,
            http3: Arc::default(),
            clock: clock.clone(),
            first_server_config: quic_settings::server(
                server(credentials, clients, false, clock)?,
                credentials,
                clock,
            ),
        })
    }

    pub(super) fn server_config(
        &self,
        credentials: &Credentials,
    ) -> Result<ServerConfig, TlsError> {
        let tls = server(credentials, self.clients, self.http3.is_open(), &self.clock)?;
        let mut config = self.first_server_config.clone();
        config.crypto = Arc::new(tls);
        Ok(config)
    }

    pub(super) fn client_configs(&self) -> Arc<ClientConfigs> {
        self.client_configs.load_full()
    }

    /// Uses new credentials for future connections.
    pub(super) fn replace(
        &self,
        endpoint: &Endpoint,
        credentials: &Credentials,
    ) -> Result<(), TlsError> {
        let server = self.server_config(credentials)?;
        let client_configs = ClientConfigs::new(credentials, &self.clock)?;
        endpoint.set_server_config(Some(server));
        self.client_configs.store(Arc::new(client_configs));
        Ok(())
    }
}

impl std::fmt::Debug for ClientConfigs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientConfigs").finish_non_exhaustive()
    }
}

impl ClientConfigs {
    fn new(credentials: &Credentials, clock: &TokioClock) -> Result<Self, TlsError> {
        Ok(Self {
            expires_unix_seconds: credentials.lifetime().until_unix_seconds,
            peer: Arc::new(client(credentials, PEER.alpn_ids(), clock)?),
            gossip: Arc::new(client(credentials, vec![ALPN_GOSSIP.to_vec()], clock)?),
        })
    }
}

/// rustls rejected credentials that had passed validation, which indicates a bug or a library limit.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("TLS cannot be configured: {reason}")]
pub struct TlsError {
    /// The library's error message.
    pub reason: String,
}

impl TlsError {
    fn new(error: impl std::fmt::Display) -> Self {
        Self {
            reason: error.to_string(),
        }
    }
}
