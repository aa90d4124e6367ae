//! The trait through which the operator endpoints read the traffic of all members and the counters of one customer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tollgate_limit::{
    Attributes, Cost, CounterSelection, KeyHash, Limit, LimitCheck, NodeId, Overridden, Override,
    OverrideId, Rule, Verdict,
};
use tollgate_wire::peer::{KeyRefusals, TrafficReport};

use super::{ClusterEvents, ClusterWarnings, CounterError, CounterView, TenantReports};
use crate::tap::{Tap, TapQuery, TappedChecks};

/// A member, and its traffic or the reason why that is missing.
pub type MemberTraffic = (NodeId, Result<TrafficReport, String>);

/// The recent refusals of some counters.
#[derive(Debug, Default)]
pub struct ClusterRefusals {
    /// One entry from each member that responded.
    pub by_key: BTreeMap<KeyHash, Vec<KeyRefusals>>,
    /// The other members, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// A counter that an operator reads or resets.
#[derive(Clone, Debug)]
pub struct IdentifiedCounter {
    pub limit: Arc<Limit>,
    pub key: KeyHash,
    pub rule: Rule,
    /// The override that gave the rule its number.
    pub override_id: Option<OverrideId>,
}

impl IdentifiedCounter {
    /// The counter as a peek for one unit at `owner` shows it.
    #[must_use]
    pub fn reading(&self, verdict: Verdict, owner: &NodeId) -> LimitCheck {
        let selection = CounterSelection {
            key: self.key,
            rule: self.rule,
            cost: Cost::ZERO,
        };
        LimitCheck {
            verdict,
            overridden: self.override_id.map(Overridden::Number),
            ..LimitCheck::new(&self.limit, selection, owner)
        }
    }
}

/// The whole cluster, through one node.
pub trait Inspector: Send + Sync {
    /// The node's wall clock, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// The traffic of every member, this node first. The history has steps of `step_ms`, and the last complete one
    /// ended `lag_ms` ago.
    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>>;

    /// Asks every member who uses its shared buckets.
    fn cluster_tenants(&self) -> BoxFuture<'_, TenantReports>;

    /// Asks every member for its problems.
    fn cluster_warnings(&self) -> BoxFuture<'_, ClusterWarnings>;

    /// The recent number of warnings of each kind. It does not wait for slow members.
    fn warning_counts(&self) -> BoxFuture<'_, Vec<(&'static str, u64)>>;

    /// Asks every member for its recent events: those of `policies`, or else all.
    fn cluster_events(&self, policies: Option<BTreeSet<String>>) -> BoxFuture<'_, ClusterEvents>;

    /// Asks every member for the checks that it has sampled for a tap.
    fn cluster_tap(&self, query: TapQuery) -> BoxFuture<'_, TappedChecks>;

    /// The node's tap, while it is in use.
    fn tap(&self) -> Option<&Arc<Tap>>;

    /// Asks every member for its recent refusals of these counters.
    fn cluster_refusals(&self, keys: Vec<KeyHash>) -> BoxFuture<'_, ClusterRefusals>;

    /// Records that a client admitted this many requests without a check.
    fn count_unchecked(&self, requests: u32);

    /// Records that a client gave up on this many refunds and settlements.
    fn count_undelivered(&self, adjustments: u32);

    /// Publishes an operator's change. `data` is called only if events are on.
    fn audit(&self, data: &dyn Fn() -> Value);

    /// The counters of those [aliases](Limit::alias_of) that a member knows.
    fn resolve_aliases(&self, aliases: Vec<KeyHash>) -> BoxFuture<'_, BTreeMap<KeyHash, KeyHash>>;

    /// The longer form in which an override stores a mask from a report, if one does.
    fn full_mask(&self, mask: &str) -> Option<String>;

    /// The override that sets a limit's number for these attributes.
    fn override_for(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Arc<Override>>;

    /// The block that refuses checks of a policy with these attributes.
    fn block_for(&self, policy: &str, attributes: &Attributes<'_>) -> Option<Arc<Override>>;

    /// Reads a counter at its owner.
    fn read(&self, counter: IdentifiedCounter) -> BoxFuture<'_, Result<CounterView, CounterError>>;

    /// Resets a counter and lifts its ban.
    fn clear(&self, counter: IdentifiedCounter) -> BoxFuture<'_, Result<(), CounterError>>;
}
