//! The released forms of `NodeSettings` and `NodeOverrides`, which cannot gain fields.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_cluster::Zone;
use tollgate_limit::NodeId;
use tollgate_node::{InlineLimits, NodeOptions, Seed, Timeouts};

use crate::{source::Source, *};

/// A struct literal that takes the listed fields from another struct.
macro_rules! convert {
    ($from:ident => $to:ident { $($field:ident),*; $($rest:tt)* }) => {
        $to { $($field: $from.$field,)* $($rest)* }
    };
}

/// The validated `node.toml`, and the files that it names.
#[derive(Debug)]
pub struct NodeFile {
    /// The node's id. If `None`, the node generates one and keeps it in its data directory.
    pub node_id: Option<NodeId>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// `cluster.toml`.
    pub cluster: ClusterFile,
    /// `policies.toml`.
    pub policies: PolicyFile,
    /// The path of the policy file.
    pub policies_path: PathBuf,
    /// The addresses that the node contacts to join the cluster.
    pub seeds: Vec<Seed>,
    /// The node's share of slots, relative to other members.
    pub weight: u8,
    /// Threads that serve connections.
    pub workers: u8,
    /// Memory for counters, in bytes.
    pub max_memory_bytes: u64,
    /// Whether checks may bring their own limit.
    pub inline_limits: InlineLimits,
    /// The check deadline and the other timeouts.
    pub timeouts: Timeouts,
    /// The zone and the DNS cache time.
    pub options: NodeOptions,
    /// The HTTP listener.
    pub http: HttpSettings,
    /// The QUIC port.
    pub quic: QuicSettings,
    /// How counters are saved, if they are.
    pub persistence: Option<PersistenceSettings>,
    /// The gRPC listener.
    pub grpc: GrpcSettings,
    /// The Redis listener.
    pub redis: RedisSettings,
    /// Envoy's rate limit service, if it is enabled.
    pub envoy: Option<EnvoySettings>,
    /// Further settings of the listeners and of Envoy's service.
    pub front_ends: FrontEndOptions,
    /// Whether untrusted Envoy and Redis callers may refund.
    pub open_refunds: bool,
    /// The log's filter and format.
    pub log: LogSettings,
    /// The OTLP/HTTP collector for trace spans, if the file names one.
    pub collector: Option<NodeUrl>,
}

impl NodeFile {
    /// Reads the file and the files that it names.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn load(file: &Path, environment: &Environment) -> Result<Self, ConfigError> {
        let settings = NodeSettings::parse(Source::read(file)?, &environment.clone().into())?;
        let mut options = NodeOptions::default();
        options.zone = settings.zone;
        options.dns_ttl = settings.dns_ttl;
        options.is_deadline_explicit = settings.is_deadline_explicit;
        Ok(convert!(settings => Self {
            node_id, cluster, policies, seeds, weight, workers, max_memory_bytes, inline_limits,
            timeouts, http, quic, persistence, grpc, redis, envoy, front_ends, open_refunds, log,
            collector;
            options,
            data_dir: settings.data_dir.unwrap_or_default(),
            policies_path: settings.policies_path.unwrap_or_default()
        }))
    }
}

/// Overrides of `node.toml`. Relative paths start at the working directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `TOLLGATE_CONFIG`.
    pub config: Option<PathBuf>,
    /// `TOLLGATE_POLICIES`.
    pub policies: Option<PathBuf>,
    /// `TOLLGATE_SECRET_FILE`.
    pub secret_file: Option<PathBuf>,
    /// `TOLLGATE_TOKEN_FILE`.
    pub token_file: Option<PathBuf>,
    /// `TOLLGATE_DATA_DIR`.
    pub data_dir: Option<PathBuf>,
    /// `TOLLGATE_JOIN`.
    pub join: Option<Vec<Seed>>,
    /// `TOLLGATE_HTTP`.
    pub http: Option<SocketAddr>,
    /// `TOLLGATE_QUIC`.
    pub quic: Option<SocketAddr>,
    /// `TOLLGATE_NODE_ID`.
    pub node_id: Option<NodeId>,
    /// `TOLLGATE_QUIC_ADVERTISE`.
    pub quic_advertise: Option<Advertised>,
    /// `TOLLGATE_ZONE`.
    pub zone: Option<Zone>,
    /// `TOLLGATE_DNS_TTL`.
    pub dns_ttl: Option<Duration>,
    /// `TOLLGATE_LOG`.
    pub log_level: Option<String>,
}

impl Environment {
    /// Fills the unset fields from the process's environment. An empty variable counts as unset.
    ///
    /// # Errors
    /// [`ConfigError::Environment`] if a variable that is needed is invalid.
    pub fn or_variables(self) -> Result<Self, ConfigError> {
        let overrides = NodeOverrides::from(self).or_variables()?;
        Ok(convert!(overrides => Self {
            config, policies, secret_file, token_file, data_dir, join, http, quic, node_id,
            quic_advertise, zone, dns_ttl, log_level;
        }))
    }
}

impl From<Environment> for NodeOverrides {
    fn from(environment: Environment) -> Self {
        convert!(environment => Self {
            config, policies, secret_file, token_file, data_dir, join, http, quic, node_id,
            quic_advertise, zone, dns_ttl, log_level; ..Self::default()
        })
    }
}
