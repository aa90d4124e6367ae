//! What the endpoint proves itself with, as QUIC takes it; replaced while it runs.
//!
//! Invariants: whoever dials or accepts uses one whole set of credentials, never parts of two; connections that stand
//! keep the set that they were made with. The keys of connection ids, resets and tokens are those of the start: what
//! was given out by them stays good.

use std::sync::Arc;

use arc_swap::ArcSwap;
use quinn::{Endpoint, ServerConfig, crypto::rustls::QuicClientConfig};
use ring::hkdf;
use tollgate_wire::{ALPN_GOSSIP, version::PEER};

use super::{http3::Http3Queue, keys, settings, tls};
use crate::{clock::TokioClock, config::Clients, credentials::Credentials, tls::TlsError};

/// The credentials in force.
#[derive(Debug)]
pub(super) struct Proof {
    dialling: ArcSwap<Dialling>,
    accepting: Accepting,
}

/// The dialling side, by protocol.
pub(super) struct Dialling {
    pub(super) peer: Arc<QuicClientConfig>,
    pub(super) gossip: Arc<QuicClientConfig>,
    pub(super) expires_unix_seconds: u64,
}

/// What the accepting side needs beside credentials.
#[derive(Debug)]
struct Accepting {
    clients: Clients,
    http3: Arc<Http3Queue>,
    clock: TokioClock,
    token_key: hkdf::Prk,
}

impl Proof {
    /// The first credentials, and the accepting side of them.
    pub(super) fn new(
        credentials: &Credentials,
        clients: Clients,
        clock: &TokioClock,
    ) -> Result<(Self, ServerConfig), TlsError> {
        let accepting = Accepting {
            clients,
            http3: Arc::default(),
            clock: clock.clone(),
            token_key: keys::token_key(credentials),
        };
        let server = accepting.config(credentials)?;
        let dialling = ArcSwap::from_pointee(Dialling::new(credentials, clock)?);
        let proof = Self {
            dialling,
            accepting,
        };
        Ok((proof, server))
    }

    /// The queue that decides whether new server configurations offer HTTP/3.
    pub(super) const fn http3(&self) -> &Arc<Http3Queue> {
        &self.accepting.http3
    }

    /// What to dial with now.
    pub(super) fn dialling(&self) -> Arc<Dialling> {
        self.dialling.load_full()
    }

    /// Uses other credentials for all connections that are made from now on.
    pub(super) fn replace(
        &self,
        endpoint: &Endpoint,
        credentials: &Credentials,
    ) -> Result<(), TlsError> {
        let server = self.accepting.config(credentials)?;
        let dialling = Dialling::new(credentials, &self.accepting.clock)?;
        endpoint.set_server_config(Some(server));
        self.dialling.store(Arc::new(dialling));
        Ok(())
    }
}

impl std::fmt::Debug for Dialling {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dialling").finish_non_exhaustive()
    }
}

impl Dialling {
    fn new(credentials: &Credentials, clock: &TokioClock) -> Result<Self, TlsError> {
        Ok(Self {
            expires_unix_seconds: credentials.lifetime().until_unix_seconds,
            peer: Arc::new(tls::client(credentials, PEER.alpn_ids(), clock)?),
            gossip: Arc::new(tls::client(credentials, vec![ALPN_GOSSIP.to_vec()], clock)?),
        })
    }
}

impl Accepting {
    fn config(&self, credentials: &Credentials) -> Result<ServerConfig, TlsError> {
        let tls = tls::server(credentials, self.clients, self.http3.is_open(), &self.clock)?;
        Ok(settings::server(tls, self.token_key.clone(), &self.clock))
    }
}
