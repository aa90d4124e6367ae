//! The client's settings, with their defaults and bounds.

mod environment;
mod tls;

use std::{net::SocketAddr, time::Duration};

use thiserror::Error;

use crate::credentials::{Credentials, Trust};

const MAX_SERVERS: usize = 256;
const MAX_IN_FLIGHT: usize = 1 << 20;
/// The least deadline for which a node waits for distant and throttled owners.
pub(crate) const DEFAULT_DEADLINE: Duration =
    Duration::from_millis(tollgate_wire::client::LONG_TIMEOUT_MS);
/// The shortest and the longest [`ClientConfig::deadline`].
const DEADLINES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_secs(60));

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The cluster's name, as in the nodes' certificates.
    pub cluster: String,
    /// The nodes' QUIC addresses, 1 to 256. The client connects to one at a time, and moves to the next when
    /// the connection is lost.
    pub servers: Vec<SocketAddr>,
    /// The CAs that a node's certificate must chain to.
    pub trust: Trust,
    /// The client's certificate and key. Required unless the nodes accept clients without certificates.
    pub credentials: Option<Credentials>,
    /// The TLS server name (SNI); defaults to the cluster's name. It does not affect verification, which uses
    /// the CA and the role in the node's certificate.
    pub server_name: Option<String>,
    /// The timeout of each call: 1 ms to 60 s, default 450 ms. With less, a node does not wait for a throttled
    /// owner, and waits at most 90 ms for a distant one, unless it has a `check_deadline_ms`.
    pub deadline: Duration,
    /// The maximum number of calls in flight: 1 to 1,048,576, default 65,536. Further calls fail immediately.
    pub max_in_flight: usize,
    /// The seed of the backoff jitter. By default it comes from the operating system.
    pub seed: Option<u64>,
}

impl ClientConfig {
    /// Creates the default configuration, without a client certificate.
    #[must_use]
    pub fn new(cluster: &str, servers: Vec<SocketAddr>, trust: Trust) -> Self {
        Self {
            cluster: cluster.to_owned(),
            servers,
            trust,
            credentials: None,
            server_name: None,
            deadline: DEFAULT_DEADLINE,
            max_in_flight: 1 << 16,
            seed: None,
        }
    }

    /// Creates the default configuration for the nodes in `TOLLGATE_URL`, a comma-separated list such as
    /// `http://node1:7600,http://node2:7600`, or else for the local node. It resolves their names, and so may block.
    ///
    /// Each node's QUIC port must follow its HTTP port, as it does by default. QUIC takes [`credentials`](Self::credentials)
    /// in place of `TOLLGATE_TOKEN`.
    ///
    /// # Errors
    /// [`ConfigError::Url`] if an entry is invalid, or none of the names resolves.
    pub fn from_env(cluster: &str, trust: Trust) -> Result<Self, ConfigError> {
        Ok(Self::new(cluster, environment::servers()?, trust))
    }

    /// Builds the quinn configuration, for callers that write frames themselves, such as load generators.
    ///
    /// # Errors
    /// [`ConfigError::Tls`] if a certificate or the key is unusable.
    pub fn quic(&self) -> Result<quinn::ClientConfig, ConfigError> {
        tls::quic_config(self)
    }

    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        let (shortest, longest) = DEADLINES;
        if !(1..=MAX_SERVERS).contains(&self.servers.len()) {
            return Err(ConfigError::Servers);
        }
        if !(shortest..=longest).contains(&self.deadline) {
            return Err(ConfigError::Deadline);
        }
        if !(1..=MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            return Err(ConfigError::InFlight);
        }
        Ok(())
    }
}

/// Why a client could not start.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The list of servers is empty or too long.
    #[error("servers: expected 1 to {MAX_SERVERS} addresses")]
    Servers,
    /// `TOLLGATE_URL` names no node.
    #[error("TOLLGATE_URL: cannot use {url:?}: {reason}")]
    Url {
        /// The entry.
        url: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The deadline is out of range.
    #[error("deadline: must be between 1 ms and 60 s")]
    Deadline,
    /// `max_in_flight` is out of range.
    #[error("max_in_flight: must be between 1 and {MAX_IN_FLIGHT}")]
    InFlight,
    /// The server name is not a valid DNS name.
    #[error("server_name: {name:?} is not a DNS name")]
    ServerName {
        /// The rejected name.
        name: String,
    },
    /// A certificate or key cannot be used.
    #[error("certificates: {0}")]
    Tls(#[from] rustls::Error),
    /// The client was started outside a tokio runtime.
    #[error("a client must be started inside a tokio runtime")]
    NoRuntime,
    /// The operating system could not provide a thread, a UDP socket or a random seed.
    #[error("cannot start: {0}")]
    System(#[from] std::io::Error),
}
