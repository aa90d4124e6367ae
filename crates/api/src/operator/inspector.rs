//! The trait through which the operator endpoints read the traffic of all members and the counters of one customer.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use tollgate_limit::{AppliedLimit, Attributes, KeyHash, Limit, NodeId, Override};
use tollgate_wire::peer::{KeyRefusals, TrafficReport};

use super::{ClusterEvents, ClusterWarnings, CounterError, CounterView, TenantReports};
use crate::tap::{Tap, TapQuery, TappedChecks};

/// A member, and its traffic or the reason why that is missing.
pub type MemberTraffic = (NodeId, Result<TrafficReport, String>);

/// The recent refusals of some counters.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct ClusterRefusals {
    /// One entry from each member that responded.
    pub by_key: BTreeMap<KeyHash, Vec<KeyRefusals>>,
    /// The other members, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// The whole cluster, through one node.
pub trait Inspector: Send + Sync {
    /// The node's wall clock, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// The traffic of every member, this node first. The history has steps of `step_ms`, and the last complete one
    /// ended `lag_ms` ago.
    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>>;

    /// Asks every member who uses its shared buckets.
    #[doc(hidden)]
    fn cluster_tenants(&self) -> BoxFuture<'_, TenantReports> {
        Box::pin(async { TenantReports::default() })
    }

    /// Asks every member for its problems.
    #[doc(hidden)]
    fn cluster_warnings(&self) -> BoxFuture<'_, ClusterWarnings> {
        Box::pin(async { ClusterWarnings::default() })
    }

    /// The recent number of warnings of each kind. It does not wait for slow members.
    #[doc(hidden)]
    fn warning_counts(&self) -> BoxFuture<'_, Vec<(&'static str, u64)>> {
        Box::pin(async { Vec::new() })
    }

    /// Asks every member for its recent events: those of `policies`, or else all.
    #[doc(hidden)]
    fn cluster_events(&self, _policies: Option<BTreeSet<String>>) -> BoxFuture<'_, ClusterEvents> {
        Box::pin(async { ClusterEvents::default() })
    }

    /// Asks every member for the checks that it has sampled for a tap.
    #[doc(hidden)]
    fn cluster_tap(&self, _query: TapQuery) -> BoxFuture<'_, TappedChecks> {
        Box::pin(async { TappedChecks::default() })
    }

    /// The node's tap, while it is in use.
    #[doc(hidden)]
    fn tap(&self) -> Option<&Arc<Tap>> {
        None
    }

    /// Asks every member for its recent refusals of these counters.
    #[doc(hidden)]
    fn cluster_refusals(&self, _keys: Vec<KeyHash>) -> BoxFuture<'_, ClusterRefusals> {
        Box::pin(async { ClusterRefusals::default() })
    }

    /// Records that a client admitted this many requests without a check.
    #[doc(hidden)]
    fn count_unchecked(&self, _requests: u32) {}

    /// Records that a client gave up on this many refunds and settlements.
    #[doc(hidden)]
    fn count_undelivered(&self, _adjustments: u32) {}

    /// Publishes an operator's change. `data` is called only if events are on.
    #[doc(hidden)]
    fn audit(&self, _data: &dyn Fn() -> Value) {}

    /// The counters of those [aliases](Limit::alias_of) that a member knows.
    fn resolve_aliases(&self, aliases: Vec<KeyHash>) -> BoxFuture<'_, BTreeMap<KeyHash, KeyHash>>;

    /// The longer form in which an override stores a mask from a report, if one does.
    fn full_mask(&self, mask: &str) -> Option<String>;

    /// The override that sets a limit's number for these attributes.
    fn override_for(&self, limit: &Limit, attributes: &Attributes<'_>) -> Option<Arc<Override>>;

    /// The block that refuses checks of a policy with these attributes.
    fn block_for(&self, policy: &str, attributes: &Attributes<'_>) -> Option<Arc<Override>>;

    /// Reads a counter at its owner.
    fn read(&self, counter: AppliedLimit) -> BoxFuture<'_, Result<CounterView, CounterError>>;

    /// Resets a counter and lifts its ban.
    fn clear(&self, counter: AppliedLimit) -> BoxFuture<'_, Result<(), CounterError>>;
}
