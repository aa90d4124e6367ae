//! `node.toml`: the settings of one node.

mod absent;
mod data_dir;
#[cfg(feature = "http-client")]
pub(super) mod events;
mod fields;
mod front_ends;
mod identity;
pub mod own_address;
mod persistence;
mod ratelimit_variables;
mod raw;
mod require_token;
mod tokens;

use std::{
    net::{Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use tollgate_cluster::Zone;
use tollgate_limit::{Nanos, NodeId};
use tollgate_node::{Clients, History, InlineLimits, PeerTimeout, Seed, Timeouts};

pub use self::front_ends::{
    Addresses, EnvoySettings, FrontEndOptions, GrpcSettings, GrpcTlsFiles, HttpSettings,
    RedisSettings, SocketSettings,
};
pub use self::identity::{Identity, SecretOrigin};
use self::raw::RawNode;
pub use self::{
    absent::AbsentSetting,
    persistence::PersistenceSettings,
    ratelimit_variables::unsupported_ratelimit_variables,
    raw::{ChargeRefused, EventType},
};
use super::{
    ClusterFile, DEFAULTS, NodeOverrides, PolicyFile,
    error::ConfigError,
    source::Source,
    values::{self, ValueError},
};
#[cfg(feature = "http-client")]
use crate::http_client::NodeUrl;

/// The validated `node.toml`, and the files that it names. A new setting is a field here.
#[derive(Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "the settings are independent"
)]
pub struct NodeSettings {
    /// The node's id. If `None`, the node generates one and keeps it in its data directory.
    pub node_id: Option<NodeId>,
    /// The data directory. An embedded node without a `node.toml` has none.
    pub data_dir: Option<PathBuf>,
    /// Whether that directory outlives the process but not its pod, as an `emptyDir` does.
    pub is_data_dir_temporary: bool,
    /// `cluster.toml`.
    pub cluster: ClusterFile,
    /// `policies.toml`.
    pub policies: PolicyFile,
    /// The path of the policy file, unless it was given as text.
    pub policies_path: Option<PathBuf>,
    /// The addresses that the node contacts to join the cluster.
    pub seeds: Vec<Seed>,
    /// The node's share of slots, relative to other members.
    pub weight: u8,
    /// The cluster size below which the node warns.
    pub min_members: Option<usize>,
    /// Threads that serve connections.
    pub workers: u8,
    /// Memory for counters, in bytes.
    pub max_memory_bytes: u64,
    /// Whether checks may bring their own limit.
    pub inline_limits: InlineLimits,
    /// The check deadline and the other timeouts.
    pub timeouts: Timeouts,
    /// Whether the file sets `check_deadline_ms`, which neither distance nor throttling then extends.
    pub is_deadline_explicit: bool,
    /// The failure domain.
    pub zone: Option<Zone>,
    /// How old a cached DNS answer for the seeds may be.
    pub dns_ttl: Option<Duration>,
    /// The HTTP listener.
    pub http: HttpSettings,
    /// Its TCP address. An embedded node has one only if that is configured.
    pub http_port: Option<SocketAddr>,
    /// The QUIC port.
    pub quic: QuicSettings,
    /// How counters are saved, if they are.
    pub persistence: Option<PersistenceSettings>,
    /// How long refusals and events stay in the history; zero if it is off.
    pub history: Nanos,
    /// Where events go.
    #[cfg(feature = "http-client")]
    pub events: events::EventSettings,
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
    #[cfg(feature = "http-client")]
    pub collector: Option<NodeUrl>,
}

/// What a service gives its embedded node as text instead of as files, and what its build lacks.
#[derive(Clone)]
#[expect(missing_debug_implementations, reason = "it holds the secret")]
pub struct Embedding {
    pub policies: Option<String>,
    pub secret: Option<String>,
    pub absent: &'static [AbsentSetting],
}

/// The QUIC port and the node's TLS identity.
#[derive(Clone, Debug)]
pub struct QuicSettings {
    /// The listen address.
    pub listen: SocketAddr,
    /// The address that peers connect to.
    pub advertise: SocketAddr,
    /// Whether that address was detected, and so may be detected again.
    pub is_detected: bool,
    /// The source of this node's certificate.
    pub identity: Identity,
    /// Which clients may use the client protocol.
    pub clients: Clients,
    /// Whether the port offers HTTP/3.
    pub http3: bool,
}

/// The log's filter and format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogSettings {
    /// The format of the lines.
    pub format: LogFormat,
    /// A level, or directives such as `info,tollgate_node=debug`.
    pub level: String,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object for each line.
    Json,
}

impl NodeSettings {
    /// Loads a `node.toml` and the files that it names.
    pub fn load(file: &Path, overrides: &NodeOverrides) -> Result<Self, ConfigError> {
        Self::parse(Source::read(file)?, overrides)
    }

    /// Loads the `node.toml` that the overrides name, or else applies them to the built-in one.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn from_overrides(overrides: &NodeOverrides) -> Result<Self, ConfigError> {
        match (&overrides.config, &overrides.policies) {
            (Some(file), _) => Self::load(file, overrides),
            (None, Some(_)) => Self::parse(Source::new(Path::new(""), ""), overrides),
            (None, None) => Err(ConfigError::NoPolicies),
        }
    }

    /// Unlike a node of its own, an embedded node has a data directory, persistence and an HTTP port
    /// only if it is configured to. Without a cluster's secret, it takes a free UDP port.
    ///
    /// # Errors
    /// A file is unreadable or invalid.
    pub fn for_embedding(
        overrides: &NodeOverrides,
        embedding: &Embedding,
    ) -> Result<Self, ConfigError> {
        let source = match &overrides.config {
            Some(file) => Source::read(file)?,
            None => Source::new(Path::new(""), ""),
        };
        absent::reject(&source, embedding.absent)?;
        let raw: RawNode = source.parse()?;
        let mut settings = Self::validate(&source, &raw, overrides, Some(embedding))?;

        if overrides.http.is_none() && raw.http.listen.is_none() {
            settings.http_port = None;
            settings.http.advertise.set_port(0);
        }
        let quic = &mut settings.quic;
        let is_alone =
            matches!(quic.identity, Identity::Secret { .. }) && !quic.identity.is_shared_secret();
        if is_alone && overrides.quic.is_none() && raw.quic.get_ref().listen.is_none() {
            quic.listen.set_port(0);
            quic.advertise.set_port(0);
        }
        Ok(settings)
    }

    pub(crate) fn parse(source: Source, environment: &NodeOverrides) -> Result<Self, ConfigError> {
        let raw = source.parse()?;
        Self::validate(&source, &raw, environment, None)
    }

    fn validate(
        source: &Source,
        raw: &RawNode,
        environment: &NodeOverrides,
        embedding: Option<&Embedding>,
    ) -> Result<Self, ConfigError> {
        let data_dir = data_dir::choose(source, raw, environment, embedding.is_some())?;
        let in_file = || source.resolve(raw.policies.as_deref().unwrap_or(DEFAULTS.policy_file));
        let policies_path = environment.policies.clone().unwrap_or_else(in_file);
        let policy_text = embedding.and_then(|given| given.policies.as_deref());
        let node_id = match &environment.node_id {
            Some(name) => Some(name.clone()),
            None => fields::node_id(source, raw.node_id.as_ref())?,
        };
        let seeds = match &environment.join {
            Some(seeds) => fields::joined(seeds)?,
            None => fields::seeds(source, &raw.seeds)?,
        };
        let identity = Identity::load(
            source,
            raw,
            environment,
            node_id.as_ref(),
            data_dir.as_deref(),
            embedding.and_then(|given| given.secret.as_deref()),
        )?;
        let cluster = identity.cluster(source, raw)?;
        let policies = load_policies(policy_text, &policies_path, data_dir.as_deref(), &cluster)?;
        let quic = quic_settings(source, raw, environment, identity, &seeds)?;
        let http = front_ends::http(source, raw, environment, quic.advertise)?;
        let grpc = front_ends::grpc(source, &raw.grpc, quic.advertise)?;
        let redis = front_ends::redis(source, &raw.redis)?;
        let persistence = match &raw.persistence {
            Some(written) => written.validate(source)?,
            None => embedding.is_none().then(PersistenceSettings::default),
        };
        ratelimit_variables::require_settings(raw)?;
        let workers = fields::workers(source, raw.workers.as_ref())?;
        let zone = parsed(source, "zone", raw.zone.as_ref(), values::zone);
        let dns_ttl = parsed(source, "dns_ttl", raw.dns_ttl.as_ref(), values::dns_ttl);
        Ok(Self {
            node_id,
            data_dir,
            is_data_dir_temporary: environment.is_data_dir_temporary.unwrap_or(false),
            cluster,
            policies,
            policies_path: policy_text.is_none().then_some(policies_path),
            seeds,
            weight: fields::weight(source, raw.weight.as_ref())?,
            min_members: fields::min_members(source, raw.min_members.as_ref())?,
            workers: environment.workers.unwrap_or(workers),
            max_memory_bytes: fields::max_memory_bytes(source, raw.max_memory_mb.as_ref())?,
            inline_limits: match raw.inline_limits {
                Some(false) => InlineLimits::Refuse,
                Some(true) | None => InlineLimits::Allow,
            },
            timeouts: timeouts(source, raw)?,
            is_deadline_explicit: raw.check_deadline_ms.is_some(),
            zone: environment.zone.clone().or(zone?),
            dns_ttl: environment.dns_ttl.or(dns_ttl?),
            #[cfg(feature = "http-client")]
            events: raw.events.validate(source)?,
            front_ends: front_ends::options(source, raw, environment, &http, &grpc, &redis)?,
            http_port: Some(http.listen),
            http,
            grpc,
            redis,
            envoy: raw.envoy.as_ref().map(|raw| front_ends::envoy(source, raw)),
            persistence,
            history: history(source, raw)?,
            open_refunds: raw.open_refunds,
            quic,
            log: log_settings(source, raw, environment)?,
            #[cfg(feature = "http-client")]
            collector: fields::collector(source, raw.traces.as_ref())?,
        })
    }
}

fn history(source: &Source, raw: &RawNode) -> Result<Nanos, ConfigError> {
    let length = parsed(source, "history", raw.history.as_ref(), values::history)?;
    Ok(length.unwrap_or(History::DEFAULT_RETENTION))
}

fn load_policies(
    text: Option<&str>,
    path: &Path,
    data_dir: Option<&Path>,
    cluster: &ClusterFile,
) -> Result<PolicyFile, ConfigError> {
    match (text, data_dir) {
        (Some(text), _) => PolicyFile::parse(Path::new("policies"), text, &cluster.hash_key),
        (None, Some(data_dir)) => PolicyFile::load_at_startup(path, &cluster.hash_key, data_dir),
        (None, None) => PolicyFile::load(path, &cluster.hash_key),
    }
}

fn log_settings(
    source: &Source,
    raw: &RawNode,
    environment: &NodeOverrides,
) -> Result<LogSettings, ConfigError> {
    let mut log = fields::log_settings(source, raw.log.as_ref())?;
    if let Some(level) = &environment.log_level {
        log.level.clone_from(level);
    }
    Ok(log)
}

fn quic_settings(
    source: &Source,
    raw: &RawNode,
    overrides: &NodeOverrides,
    identity: Identity,
    seeds: &[Seed],
) -> Result<QuicSettings, ConfigError> {
    let table = raw.quic.get_ref();
    let listen = fields::address(
        source,
        table.listen.as_ref(),
        "quic.listen",
        DEFAULTS.quic_listen,
    )?;
    let mut listen = overrides.quic.unwrap_or(listen);
    // With a shared secret, the default is every interface of the advertised address's family.
    let is_automatic =
        overrides.quic.is_none() && table.listen.is_none() && identity.is_shared_secret();
    if is_automatic {
        listen.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    let advertise = match (overrides.quic_advertise, &table.advertise) {
        (Some(advertised), _) => advertised.of(listen),
        (None, Some(written)) => fields::advertised(source, written)?,
        (None, None) if listen.ip().is_unspecified() => {
            SocketAddr::new(own_address::detect(listen.ip(), seeds)?, listen.port())
        }
        (None, None) => listen,
    };
    if is_automatic {
        listen.set_ip(own_address::wildcard_for(advertise.ip()));
    }
    Ok(QuicSettings {
        listen,
        advertise,
        is_detected: overrides.quic_advertise.is_none()
            && table.advertise.is_none()
            && listen.ip().is_unspecified(),
        identity,
        clients: fields::clients(source, table.clients.as_ref())?,
        http3: table.http3.unwrap_or(true),
    })
}

fn parsed<T>(
    source: &Source,
    name: &str,
    value: Option<&toml::Spanned<String>>,
    parse: fn(&str) -> Result<T, ValueError>,
) -> Result<Option<T>, ConfigError> {
    let parse = |value: &toml::Spanned<String>| {
        parse(value.get_ref())
            .map_err(|error| source.mistake(&value.span(), name, error.wrong, error.right))
    };
    value.map(parse).transpose()
}

fn timeouts(source: &Source, raw: &RawNode) -> Result<Timeouts, ConfigError> {
    let deadline = raw.check_deadline_ms.as_ref();
    let check_deadline = fields::millis(
        source,
        deadline,
        "check_deadline_ms",
        DEFAULTS.check_deadline_ms,
    )?;
    let within = |named: Option<&_>, name| {
        let Some(span) = named.map(toml::Spanned::span) else {
            return Ok(PeerTimeout::Adaptive);
        };
        let timeout = fields::millis(source, named, name, 0)?;
        if timeout <= check_deadline {
            return Ok(PeerTimeout::Fixed(timeout));
        }
        let wrong = format!(
            "{} ms is longer than check_deadline_ms",
            timeout.as_millis()
        );
        let right = format!("the maximum is {}", check_deadline.as_millis());
        Err(source.mistake(&span, name, wrong, right))
    };
    let forward = within(raw.forward_timeout_ms.as_ref(), "forward_timeout_ms")?;
    let standby = within(raw.standby_timeout_ms.as_ref(), "standby_timeout_ms")?;
    let join = raw
        .join_timeout
        .map_or(DEFAULTS.join_timeout, |span| Duration::from(span.0));
    Ok(Timeouts {
        check_deadline,
        forward,
        standby,
        join,
        connection_age: fields::connection_age(
            source,
            raw.quic.get_ref().max_connection_age.as_ref(),
            DEFAULTS.max_connection_age,
        )?,
    })
}
