//! Reads and validates the configuration files and `TOLLGATE_*` variables.
//!
//! There are two layers: cluster-wide settings ([`ClusterFile`], [`PolicyFile`]) and per-node settings
//! ([`NodeSettings`]). Each file is deserialized into a raw struct and then converted
//! to a validated one. A [`ConfigError`] names the file, line, column, field and expected form. All files are
//! read before any port is bound.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![cfg_attr(
    not(feature = "default"),
    allow(dead_code, unused_imports, reason = "the full build reports these")
)]

mod change_detector;
#[cfg(feature = "http-client")]
mod client_tls;
mod cluster_file;
mod credential_files;
mod data_dir;
mod environment;
#[cfg(feature = "envoy")]
mod envoy_folder;
mod error;
mod folder;
pub mod generated_token;
#[cfg(feature = "http-client")]
mod http_client;
mod listener_tls;
pub mod network_list;
mod node_file;
mod pem;
mod policy_file;
mod raw;
mod secret_file;
mod source;
mod token_file;
mod values;
mod writable;

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use ipnet::IpNet;
use tollgate_cluster::JOIN_TIMEOUT;

#[cfg(feature = "envoy")]
pub use self::envoy_folder::EnvoyTexts;
#[cfg(feature = "envoy")]
pub use self::envoy_folder::SkippedFile;
#[cfg(feature = "http-client")]
pub use self::http_client::{NodeUrl, UrlError};
pub use self::{
    change_detector::ChangeDetector,
    cluster_file::ClusterFile,
    credential_files::{CredentialFiles, CredentialTexts},
    data_dir::{DataDir, DataDirError},
    environment::NodeOverrides,
    error::{ConfigError, Mistake},
    listener_tls::{Listener, ListenerTls, TlsTexts},
    node_file::{
        AbsentSetting, Embedding, EventType, own_address, unsupported_ratelimit_variables,
    },
    node_file::{
        Addresses, ChargeRefused, EnvoySettings, FrontEndOptions, GrpcSettings, GrpcTlsFiles,
        HttpSettings, Identity, LogFormat, LogSettings, NodeSettings, PersistenceSettings,
        QuicSettings, RedisSettings, SecretOrigin, SocketSettings,
    },
    pem::Pem,
    policy_file::{FolderTexts, NetworkFiles, PolicyFolder, RejectedFile},
    policy_file::{PolicyFile, PolicySettings, PolicyText, Settings},
    secret_file::SecretFile,
    source::{Digest, Secret, check_no_pipe},
    token_file::{ListenerTokens, TokenFile, TokenText},
    values::{Advertised, NotReachable},
    values::{ValueError, advertised, dns_ttl, listen, node_id, seed, zone},
    writable::check_writable_file,
};
#[cfg(feature = "http-client")]
pub use self::{
    client_tls::ClientTls,
    http_client::{TlsFailure, client_builder, root_cause},
    node_file::events::{EventFile, EventSettings, WebhookSettings},
};

/// The values of settings that a file omits.
#[derive(Clone, Copy, Debug)]
pub struct Defaults {
    /// The HTTP listen address.
    pub http_listen: &'static str,
    /// The proxies whose forwarded client addresses are trusted: loopback.
    pub trusted_proxies: [IpNet; 2],
    /// The longest delay of a check with `?wait=true`.
    pub max_wait_ms: u64,
    /// The QUIC listen address.
    pub quic_listen: &'static str,
    /// Memory for counters, in MiB.
    pub max_memory_mb: u64,
    /// The node's share of slots, relative to other members.
    pub weight: u8,
    /// The time limit of a check.
    pub check_deadline_ms: u64,
    /// How long a joining node looks for others.
    pub join_timeout: Duration,
    /// How long a QUIC connection is used before it is replaced.
    pub max_connection_age: Duration,
    /// The node's data directory.
    pub data_dir: &'static str,
    /// The path of the cluster-wide settings.
    pub cluster_file: &'static str,
    /// The path of the policy file.
    pub policy_file: &'static str,
    /// The log filter.
    pub log_level: &'static str,
}

/// The defaults of every setting.
pub const DEFAULTS: Defaults = Defaults {
    http_listen: "127.0.0.1:7600",
    trusted_proxies: [
        IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
        IpNet::new_assert(IpAddr::V6(Ipv6Addr::LOCALHOST), 128),
    ],
    max_wait_ms: 5000,
    quic_listen: "127.0.0.1:7601",
    max_memory_mb: 256,
    weight: 1,
    check_deadline_ms: 50,
    join_timeout: Duration::from_nanos(JOIN_TIMEOUT.as_nanos()),
    max_connection_age: Duration::from_secs(12 * 3600),
    data_dir: "tollgate-data",
    cluster_file: "cluster.toml",
    policy_file: "policies.toml",
    log_level: "info",
};
