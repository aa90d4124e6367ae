//! A node's metrics and traffic statistics, as plain numbers.
//!
//! Invariant: the number of metric series depends on policies and members, never on keys. All
//! inline limits share one [`LimitMetrics`].

use std::collections::BTreeMap;

use serde::Serialize;
use tollgate_limit::{DecidedBy, LimitMemory, Nanos, NodeId, Reason, ReceiptMemory, Tally};
use utoipa::ToSchema;

use super::{ConnectivityView, EventMetrics, OverrideMetrics, PersistenceView, Switches};

/// Every source of a decision, in the order of the metrics.
const DECIDERS: [DecidedBy; 5] = [
    DecidedBy::Owner,
    DecidedBy::Standby,
    DecidedBy::Cached,
    DecidedBy::Fallback,
    DecidedBy::Switch,
];

/// Everything that a scrape reads from the node. A new metric is a field here.
#[derive(Debug, Default)]
pub struct Metrics {
    /// One entry per limit.
    pub limits: Vec<LimitMetrics>,
    /// The counter store.
    pub store: StoreMetrics,
    /// Time from queueing a check for a peer to reading its reply.
    pub forward_latency: LatencyHistogram,
    /// One entry per peer.
    pub peers: Vec<PeerMetrics>,
    /// Checks that peers forwarded to this node.
    pub owner: OwnerMetrics,
    /// Handoff and replication.
    pub replicas: ReplicaMetrics,
    /// Keys in the negative cache.
    pub known_denials: u64,
    /// The state of the cluster's switches.
    pub switches: Switches,
    /// Limit decisions of a standby or fallback that admitted a request with possibly incomplete counts.
    pub degraded_admissions: u64,
    /// Local fallback counters, for keys that were decided without their owner.
    pub local_shares: u64,
    /// Process pauses detected.
    pub pauses: u64,
    /// Members that are joining.
    pub members_joining: u64,
    /// Members that are active.
    pub members_active: u64,
    /// Members that are leaving.
    pub members_leaving: u64,
    /// Reloads of the policy file.
    pub policies: ReloadMetrics,
    /// Reloads of this node's certificate files.
    pub certificates: ReloadMetrics,
    /// Time until this node's certificate expires; negative after expiry.
    pub certificate_remaining_seconds: f64,
    /// Log lines dropped because the log buffer was full.
    pub dropped_log_lines: u64,
    /// The program's version.
    pub version: &'static str,
    pub connectivity: ConnectivityView,
    pub persistence: Option<PersistenceView>,
    pub overrides: Option<OverrideMetrics>,
    pub renews_certificate: bool,
    /// The seconds until the certificate of each listener with TLS expires.
    pub listener_certificates: Vec<(String, f64)>,
    /// By policy and limit.
    pub limit_memory: BTreeMap<(String, String), LimitMemory>,
    pub receipt_memory: ReceiptMemory,
    /// The checks that another node decided, by policy and limit.
    pub remote_checks: BTreeMap<(String, String), u64>,
    /// The refusals in shadow mode, by policy and limit.
    pub shadow_refusals: BTreeMap<(String, String), u64>,
    /// The requests that clients admitted without a check.
    pub unchecked_requests: u64,
    /// The admissions that were rolled back because the caller withdrew the check.
    pub withdrawn_admissions: u64,
    /// The adjustments that were dropped, or may have been applied twice.
    pub lost_adjustments: u64,
    /// The degraded decisions that this node has made, by the name of their cause.
    pub degraded_decisions: Vec<(&'static str, u64)>,
    /// `None` if events are off.
    pub events: Option<EventMetrics>,
}

/// The outcomes of one limit's checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitMetrics {
    /// The policy's name. Empty for inline limits; no policy has an empty name.
    pub policy: String,
    /// The limit's name, or `inline` for inline limits.
    pub limit: String,
    /// Checks admitted, by the source of the decision.
    pub allowed: Vec<(DecidedBy, u64)>,
    /// Checks refused, by the source of the decision.
    pub refused: Vec<(DecidedBy, u64)>,
    /// Checks refused, by reason.
    pub reasons: Vec<(Reason, u64)>,
    /// Checks that skipped the limit because a key attribute was absent.
    pub skipped: u64,
}

impl LimitMetrics {
    /// The metrics of a configured limit, all zero.
    #[must_use]
    pub fn new(policy: &str, limit: &str) -> Self {
        Self {
            policy: policy.to_owned(),
            limit: limit.to_owned(),
            allowed: DECIDERS.map(|decided_by| (decided_by, 0)).to_vec(),
            refused: DECIDERS.map(|decided_by| (decided_by, 0)).to_vec(),
            reasons: Reason::ALL.map(|reason| (reason, 0)).to_vec(),
            skipped: 0,
        }
    }

    /// The shared metrics of all inline limits, all zero.
    #[must_use]
    pub fn inline() -> Self {
        Self::new("", "inline")
    }

    /// Adds a limit's totals.
    pub fn add(&mut self, tally: &Tally) {
        for (decided_by, count) in &mut self.allowed {
            *count = count.saturating_add(tally.allowed(*decided_by));
        }
        for (decided_by, count) in &mut self.refused {
            *count = count.saturating_add(tally.refused(*decided_by));
        }
        for (reason, count) in &mut self.reasons {
            *count = count.saturating_add(tally.refused_because(*reason));
        }
        self.skipped = self.skipped.saturating_add(tally.skipped());
    }
}

/// The counter store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreMetrics {
    /// Counters in the store.
    pub keys: u64,
    /// Memory used by counters, in bytes.
    pub bytes: u64,
    /// Memory budget for counters, in bytes.
    pub bytes_max: u64,
    /// Counters evicted after they expired.
    pub expired: u64,
    /// Live counters below their limit that were evicted under memory pressure.
    pub evicted_live: u64,
    /// Counters at their limit that were evicted under memory pressure (P7).
    pub evicted_at_limit: u64,
}

/// Transfers of counts between nodes: handoff, replication to standbys, and reports to owners.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMetrics {
    /// Slots assigned to this node whose counts have not fully arrived.
    pub incoming_slots: u64,
    /// Slots that this node still serves and is handing off.
    pub outgoing_slots: u64,
    /// Series sent to other nodes, for any purpose.
    pub sent: u64,
    /// Slots whose final delta was sent to their new owner.
    pub handed_over_slots: u64,
    /// Received series that contained new counts.
    pub taken_in: u64,
    /// The part of `taken_in` that another node counted without holding the slot.
    pub reconciled: u64,
    /// Received series that could not be stored. Their counts are missing on this node.
    pub lost: u64,
    /// Slots with local counts that the owner has not acknowledged.
    pub owed_slots: u64,
    /// Stored series that other nodes wrote: replicas, and their contributions to this node's counters.
    pub foreign_counters: u64,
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

/// A histogram of seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LatencyHistogram {
    /// Each bucket's upper bound in seconds, ascending, and its count (not cumulative). Values
    /// above the last bound appear only in `count`.
    pub buckets: Vec<(f64, u64)>,
    /// Sum of all values, in seconds.
    pub sum_seconds: f64,
    /// Number of all values.
    pub count: u64,
}

/// The metrics of one peer.
#[derive(Clone, Debug, PartialEq)]
pub struct PeerMetrics {
    /// The peer.
    pub node: NodeId,
    /// The state of its circuit breaker.
    pub breaker: Breaker,
    /// Checks forwarded to it.
    pub forwarded: u64,
    /// Forwarded checks that timed out.
    pub timeouts: u64,
    /// Times that its breaker opened.
    pub openings: u64,
    /// Connections made to it.
    pub connects: u64,
    /// Its replication backlog; `None` if it holds no replica for this node.
    pub follower: Option<FollowerMetrics>,
}

/// The replication backlog of one follower.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct FollowerMetrics {
    /// Age of the oldest change not yet replicated, in seconds.
    pub lag_seconds: f64,
    /// Series queued for replication.
    pub waiting_series: u64,
    /// Slots queued for a full copy.
    pub slots_to_copy: u64,
}

/// Checks that peers sent to this node as the owner of their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnerMetrics {
    /// Checks decided.
    pub decided: u64,
    /// Duplicate requests, which got the stored result.
    pub repeated: u64,
    /// Checks for a key that this node does not own.
    pub not_owner: u64,
    /// Checks rejected as late because they waited while this node was paused.
    pub too_late: u64,
    /// Charges refunded or rolled back.
    pub given_back: u64,
}

/// The state of a peer's circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Breaker {
    /// Checks are forwarded to the peer.
    Closed,
    /// No checks are forwarded until the peer responds to a ping.
    Open,
}

/// The checks that one node has received, including those that it forwarded.
///
/// The totals in `limits` only grow, so a viewer derives rates from the difference between two readings.
#[derive(Clone, Debug)]
pub struct TrafficView {
    /// The node.
    pub this: NodeId,
    /// Totals by limit since the node started.
    pub limits: Vec<LimitTraffic>,
    /// The period that `keys` covers.
    pub counted: Nanos,
    /// The most frequently checked keys, in descending order. The counts are sampled and approximate.
    pub keys: Vec<KeyTraffic>,
}

/// The totals of one limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitTraffic {
    /// The policy's name. Empty for inline limits, which share one entry.
    pub policy: String,
    /// The limit.
    pub limit: String,
    /// Checks that it admitted.
    pub admitted: u64,
    /// Checks that it refused.
    pub refused: u64,
    /// Admitted and refused checks that the fallback decided because neither owner nor standby responded.
    pub by_fallback: u64,
}

/// The approximate counts of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyTraffic {
    /// The policy's name. Empty for an inline limit.
    pub policy: String,
    /// The limit.
    pub limit: String,
    /// The key attributes, as `name=value, ...`. Clients choose the values, so escape them for display.
    pub key: String,
    /// Checks of the key.
    pub checks: u64,
    /// Refused checks of the key.
    pub refused: u64,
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
