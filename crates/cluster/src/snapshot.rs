//! A node's snapshots, as plain data: `tollgate_node` fills them, and `tollgate_api` renders them.
//!
//! A snapshot is not read atomically, so related counts may disagree slightly. The size of a snapshot
//! depends on the policies and the members, never on the keys.

mod status;

use std::sync::atomic::{AtomicU64, Ordering};

use tollgate_limit::{DecidedBy, Nanos, Reason, Tally};
use tollgate_store::{ReceiptMemory, StoreStats};

pub use self::status::{
    FollowerSnapshot, LATENCY_BOUNDS_MICROS, LatencyReading, LinkSnapshot, MemberSnapshot,
    OverridesSnapshot, PersistenceSnapshot, ReplicaSnapshot, StatusSnapshot, Switches,
    TimeoutAdvice,
};
use crate::Cause;

/// Every source of a decision, in the order of the metrics.
const DECIDERS: [DecidedBy; 5] = [
    DecidedBy::Owner,
    DecidedBy::Standby,
    DecidedBy::Cached,
    DecidedBy::Fallback,
    DecidedBy::Switch,
];

/// The numbers of a node that only its metrics show.
#[derive(Clone, Debug, Default)]
pub struct NodeSnapshot {
    pub counters: Counters,
    /// `keys` covers only the slots that the node decides, and the evictions include saved counters
    /// that did not fit.
    pub store: StoreStats,
    pub receipts: ReceiptMemory,
    /// The keys with a fallback counter.
    pub fallback_keys: u64,
    /// The keys in the negative cache.
    pub cached_refusals: usize,
    /// The adjustments that were dropped, or may have been applied twice.
    pub lost_adjustments: u64,
    pub degraded_decisions: Vec<(Cause, u64)>,
}

/// Totals since the node started. The node increments its own value, and a snapshot has a clone.
#[derive(Clone, Debug, Default)]
pub struct Counters {
    /// Checks that peers forwarded and this node decided.
    pub decided_for_peers: Counter,
    /// Duplicate checks from peers that were answered with the earlier decision.
    pub repeated: Counter,
    /// Checks from peers for keys that this node does not own.
    pub not_owner: Counter,
    /// Checks that were rejected because they had waited too long, as during a stall.
    pub too_late: Counter,
    /// Stalls of this process that lasted longer than a check deadline.
    pub stalls: Counter,
    /// Admissions, one per limit, that were marked degraded, meaning that the count may be inexact.
    pub degraded_admissions: Counter,
    /// Charges that this node rolled back at a peer's request.
    pub rollbacks: Counter,
}

/// A total that any thread can increment.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    #[must_use]
    pub const fn new(value: u64) -> Self {
        Self(AtomicU64::new(value))
    }

    #[inline]
    pub fn increment(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    #[must_use]
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Clone for Counter {
    fn clone(&self) -> Self {
        Self::new(self.value())
    }
}

/// The checks of one limit that a node has received since it started. All inline limits share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitSnapshot {
    /// Empty for inline limits; no policy has an empty name.
    pub policy: String,
    /// The limit's name, or `inline`.
    pub limit: String,
    pub allowed: [(DecidedBy, u64); DECIDERS.len()],
    pub refused: [(DecidedBy, u64); DECIDERS.len()],
    pub reasons: [(Reason, u64); Reason::ALL.len()],
    /// The requests that were refused as invalid, which is not among the `reasons`.
    pub invalid: u64,
    /// The checks that skipped the limit because a key attribute was absent.
    pub skipped: u64,
    /// The checks that another node decided.
    pub remote: u64,
    pub shadow_refusals: u64,
}

impl LimitSnapshot {
    #[must_use]
    pub fn new(policy: &str, limit: &str, tally: &Tally) -> Self {
        Self {
            policy: policy.to_owned(),
            limit: limit.to_owned(),
            allowed: DECIDERS.map(|decider| (decider, tally.allowed(decider))),
            refused: DECIDERS.map(|decider| (decider, tally.refused(decider))),
            reasons: Reason::ALL.map(|reason| (reason, tally.refused_because(reason))),
            invalid: tally.invalid(),
            skipped: tally.skipped(),
            remote: tally.remote(),
            shadow_refusals: tally.shadow_refusals(),
        }
    }

    /// The admissions and then the refusals, by the source of the decision.
    pub fn decisions(&self) -> impl Iterator<Item = (DecidedBy, u64)> {
        self.allowed.into_iter().chain(self.refused)
    }
}

/// A frequently checked key.
#[derive(Clone, Debug)]
pub struct HotKey {
    /// The name of its policy; empty for an inline limit.
    pub policy: String,
    /// The name of its limit.
    pub limit: String,
    /// Its key attributes as comma-separated `name=value` pairs. Long values are truncated.
    pub name: String,
    /// The estimated number of checks.
    pub checks: u64,
    /// The estimated number of those that this limit refused.
    pub refused: u64,
}

/// A node's most frequently checked keys.
#[derive(Clone, Debug, Default)]
pub struct HotSnapshot {
    /// The time that the snapshot covers.
    pub length: Nanos,
    /// The keys, most frequent first.
    pub keys: Vec<HotKey>,
}
