//! The serde form of `node.toml`, before validation.

use std::ops::Range;

use serde::Deserialize;
use toml::Spanned;

use super::{persistence::RawPersistence, tokens::RawToken};
use crate::raw::{Span, Whole};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawNode {
    pub(super) node_id: Option<Spanned<String>>,
    pub(super) data_dir: Option<String>,
    pub(super) cluster: Option<Spanned<String>>,
    pub(super) secret_file: Option<String>,
    pub(super) policies: Option<String>,
    #[serde(default)]
    pub(super) seeds: Vec<Spanned<String>>,
    pub(super) weight: Option<Spanned<Whole>>,
    pub(super) min_members: Option<Spanned<Whole>>,
    pub(super) workers: Option<Spanned<Whole>>,
    pub(super) max_memory_mb: Option<Spanned<Whole>>,
    pub(super) inline_limits: Option<bool>,
    pub(super) check_deadline_ms: Option<Spanned<Whole>>,
    pub(super) forward_timeout_ms: Option<Spanned<Whole>>,
    pub(super) standby_timeout_ms: Option<Spanned<Whole>>,
    pub(super) join_timeout: Option<Span>,
    pub(super) dns_ttl: Option<Spanned<String>>,
    pub(super) history: Option<Spanned<String>>,
    pub(super) zone: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) http: RawHttp,
    #[serde(default = "no_quic_table")]
    pub(super) quic: Spanned<RawQuic>,
    #[serde(default)]
    pub(super) grpc: RawGrpc,
    #[serde(default)]
    pub(super) redis: RawRedis,
    pub(super) envoy: Option<RawEnvoy>,
    #[serde(default)]
    pub(super) open_refunds: bool,
    pub(super) persistence: Option<RawPersistence>,
    #[cfg(feature = "http-client")]
    #[serde(default)]
    pub(super) events: super::events::RawEvents,
    pub(super) log: Option<RawLog>,
    #[cfg(feature = "http-client")]
    pub(super) traces: Option<RawTraces>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawHttp {
    pub(super) listen: Option<Spanned<String>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<String>>,
    pub(super) authority: Option<Spanned<String>>,
    pub(super) advertise: Option<Spanned<String>>,
    pub(super) token_file: Option<Spanned<String>>,
    pub(super) service_token_file: Option<Spanned<String>>,
    #[serde(default)]
    pub(super) token: Vec<RawToken>,
    pub(super) require_token: Option<Spanned<bool>>,
    #[serde(default)]
    pub(super) open_on_loopback: bool,
    #[serde(default)]
    pub(super) proxy_passes_close: bool,
    pub(super) trusted_proxies: Option<Vec<Spanned<String>>>,
    pub(super) max_wait_ms: Option<Spanned<Whole>>,
    pub(super) socket: Option<Spanned<String>>,
    pub(super) socket_mode: Option<Spanned<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawGrpc {
    pub(super) listen: Option<Spanned<String>>,
    pub(super) advertise: Option<Spanned<String>>,
    pub(super) socket: Option<Spanned<String>>,
    pub(super) socket_mode: Option<Spanned<String>>,
    pub(super) token_file: Option<Spanned<String>>,
    pub(super) require_token: Option<Spanned<bool>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<String>>,
    pub(super) authority: Option<Spanned<String>>,
    pub(super) client_names: Option<Spanned<Vec<Spanned<String>>>>,
    pub(super) max_connection_age: Option<Spanned<Span>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawRedis {
    pub(super) listen: Option<Spanned<String>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<String>>,
    pub(super) authority: Option<Spanned<String>>,
    pub(super) socket: Option<Spanned<String>>,
    pub(super) socket_mode: Option<Spanned<String>>,
    pub(super) token_file: Option<Spanned<String>>,
    pub(super) require_token: Option<Spanned<bool>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawEnvoy {
    pub(super) config: String,
    #[serde(default)]
    pub(super) charge_refused: ChargeRefused,
    #[serde(default)]
    pub(super) merge_domains: bool,
    #[serde(default)]
    pub(super) metadata: bool,
    pub(super) shadow_mode: Option<bool>,
    pub(super) near_limit_ratio: Option<Spanned<f64>>,
    pub(super) response_headers: Option<bool>,
    pub(super) limit_header: Option<Spanned<String>>,
    pub(super) remaining_header: Option<Spanned<String>>,
    pub(super) reset_header: Option<Spanned<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawQuic {
    pub(super) listen: Option<Spanned<String>>,
    pub(super) advertise: Option<Spanned<String>>,
    pub(super) authority: Option<Spanned<String>>,
    pub(super) certificate: Option<Spanned<String>>,
    pub(super) key: Option<Spanned<String>>,
    pub(super) certificate_lifetime: Option<Spanned<Span>>,
    pub(super) max_connection_age: Option<Spanned<Span>>,
    pub(super) clients: Option<Spanned<String>>,
    pub(super) http3: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLog {
    pub(super) format: Option<Spanned<String>>,
    pub(super) level: Option<Spanned<String>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawTraces {
    pub(super) collector: Spanned<String>,
}

fn no_quic_table() -> Spanned<RawQuic> {
    Spanned::new(0..0, RawQuic::default())
}

impl RawNode {
    pub(super) fn quic_span(&self) -> Range<usize> {
        self.quic.span()
    }
}

/// The values of `envoy.charge_refused`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChargeRefused {
    /// Every counter of the request.
    #[default]
    All,
    /// Only the counters that refused it.
    Exceeded,
}

/// The values of `events.webhook_types`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventType {
    #[serde(alias = "tollgate.threshold")]
    Threshold,
    /// A refusal below a threshold.
    #[serde(alias = "tollgate.cutoff")]
    Cutoff,
    #[serde(alias = "tollgate.ban")]
    Ban,
    #[serde(alias = "tollgate.audit")]
    Audit,
    #[serde(alias = "tollgate.pause")]
    Pause,
    /// Includes the checkpoints.
    #[serde(alias = "tollgate.usage")]
    Usage,
}

impl EventType {
    pub const ALL: [Self; 6] = [
        Self::Usage,
        Self::Threshold,
        Self::Cutoff,
        Self::Ban,
        Self::Pause,
        Self::Audit,
    ];
}
