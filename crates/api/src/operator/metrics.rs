//! The numbers of one scrape.

use std::collections::BTreeMap;

use serde::Serialize;
use tollgate_cluster::snapshot::{LimitSnapshot, NodeSnapshot, StatusSnapshot};
use tollgate_store::LimitMemory;
use utoipa::ToSchema;

use super::EventMetrics;

/// The node's snapshots, and the numbers of the parts around it.
#[derive(Debug, Default)]
pub struct Metrics {
    pub status: StatusSnapshot,
    pub node: NodeSnapshot,
    pub limits: Vec<LimitSnapshot>,
    /// By policy and limit.
    pub limit_memory: BTreeMap<(String, String), LimitMemory>,
    pub policies: ReloadMetrics,
    pub certificates: ReloadMetrics,
    /// Time until this node's certificate expires; negative after expiry.
    pub certificate_remaining_seconds: f64,
    pub renews_certificate: bool,
    /// The seconds until the certificate of each listener with TLS expires.
    pub listener_certificates: Vec<(String, f64)>,
    /// Log lines dropped because the log buffer was full.
    pub dropped_log_lines: u64,
    /// The program's version.
    pub version: &'static str,
    /// The requests that clients admitted without a check.
    pub unchecked_requests: u64,
    /// The admissions that were rolled back because the caller withdrew the check.
    pub withdrawn_admissions: u64,
    /// `None` if events are off.
    pub events: Option<EventMetrics>,
}

/// Reloads of a watched file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReloadMetrics {
    /// Successful reloads, excluding the initial load.
    pub reloads: u64,
    /// Failed reloads.
    pub failures: u64,
    /// Whether the last reload failed.
    pub is_rejected: bool,
}

/// Totals for one protocol since the node started.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[schema(as = ProtocolTraffic)]
pub(crate) struct ProtocolCount {
    /// `http`, `http3`, `grpc` or `redis`.
    pub(crate) protocol: &'static str,
    pub(crate) calls: u64,
    /// Calls that failed. A rate limit refusal is not an error.
    pub(crate) errors: u64,
}
