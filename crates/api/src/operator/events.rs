//! The body of `GET /v1/cluster/events`, and the metrics of events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

/// The cluster's recent thresholds, bans and changes, as far as the caller may see them.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
pub struct ClusterEvents {
    /// Newest first.
    pub events: Vec<RecentEvent>,
    /// The members whose events are missing, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// One event.
#[derive(Clone, Debug, Deserialize, Serialize, ToSchema)]
pub struct RecentEvent {
    pub id: String,
    /// Such as `tollgate.threshold`. Later releases may add others.
    #[serde(rename = "type")]
    pub kind: String,
    /// RFC 3339, in UTC and with milliseconds.
    pub time: String,
    /// The member that reported it first.
    pub node: String,
    /// What happened, for people. The wording may change.
    #[serde(default)]
    pub summary: String,
    /// The fields depend on the type.
    #[schema(value_type = BTreeMap<String, Value>)]
    pub data: Value,
}

/// One node's counts since it started.
#[derive(Clone, Debug)]
pub struct EventMetrics {
    pub created: u64,
    /// Those in memory, once for each destination.
    pub pending: u64,
    /// By reason.
    pub dropped: Vec<(&'static str, u64)>,
    pub spool_bytes: u64,
}
