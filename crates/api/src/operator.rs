//! The trait through which the operator endpoints inspect and control the node, and the data that
//! it returns.

pub(crate) mod cluster_traffic;
mod events;
pub(crate) mod json;
pub(crate) mod limit_changes;
mod metrics;
pub(crate) mod overrides;
pub(crate) mod policies;
pub(crate) mod refusals;
pub(crate) mod tenants;
pub(crate) mod usage;
pub(crate) mod warnings;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::BoxFuture;
use serde_json::Value;
use thiserror::Error;
pub use tollgate_cluster::snapshot::Switches;
use tollgate_cluster::{
    ForgetError, Switch,
    snapshot::{HotSnapshot, LimitSnapshot, PersistenceSnapshot, StatusSnapshot},
};
use tollgate_limit::{
    AttributeError, Attributes, Cost, CounterRequest, KeyHash, Limit, LimitCheck, Nanos, NodeId,
    Overridden, Override, OverrideChange, OverrideError, OverrideId, OverrideSpec, Rule, SpecError,
    Verdict,
};
pub use tollgate_wire::peer::health::WarningKind;
use tollgate_wire::peer::{
    TrafficSnapshot,
    history::{HistoryQuery, HistoryReply},
};

pub(crate) use self::metrics::ProtocolCount;
pub use self::{
    events::{ClusterEvents, EventMetrics, RecentEvent},
    metrics::{Metrics, ReloadMetrics},
    tenants::{BucketBody, TenantBody, TenantSnapshots, TenantsBody},
    warnings::{
        BannedKey, ClusterWarning, ClusterWarnings, MemberPolicies, PausedKey, UnmatchedChecks,
    },
};
use crate::tap::{TapQuery, TappedChecks};

/// The node, and through it the cluster, as the operator endpoints see them.
pub trait Operator: Send + Sync + 'static {
    /// The cluster as this node sees it: `GET /v1/cluster`.
    fn cluster(&self) -> ClusterView;

    /// The health of persistence, if it is enabled.
    fn persistence(&self) -> Option<PersistenceSnapshot>;

    /// The checks that this node has received: `GET /v1/traffic`.
    fn traffic(&self) -> TrafficView;

    /// The state of one counter: `GET /v1/keys`. Bounded by the check deadline.
    fn counter(&self, query: CounterQuery) -> BoxFuture<'_, Result<CounterView, CounterError>>;

    /// Resets one counter and lifts its ban: `DELETE /v1/keys`. Bounded by the check deadline.
    fn reset(&self, query: CounterQuery) -> BoxFuture<'_, Result<(), CounterError>>;

    /// Sets a cluster-wide switch and returns the state of both: `PUT /v1/switches/*`. The change
    /// applies on this node at once, and on the others within a second.
    fn set_switch(&self, switch: Switch, on: bool) -> Switches;

    /// Stops counting a node that is down as a voter: `DELETE /v1/members/{id}`.
    ///
    /// # Errors
    /// [`ForgetError`].
    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError>;

    /// Whether the node accepts checks: `GET /readyz`.
    fn readiness(&self) -> Readiness;

    /// The node's metrics: `GET /metrics`.
    fn metrics(&self) -> Metrics;

    /// The node's wall clock, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// The traffic of every member, this node first. The history has steps of `step_ms`, and the last complete one
    /// ended `lag_ms` ago.
    fn cluster_traffic(&self, step_ms: u32, lag_ms: u32) -> BoxFuture<'_, Vec<MemberTraffic>>;

    /// Asks every member which tenants use its shared buckets.
    fn cluster_tenants(&self) -> BoxFuture<'_, TenantSnapshots>;

    /// Asks every member for its problems.
    fn cluster_warnings(&self) -> BoxFuture<'_, ClusterWarnings>;

    /// The recent number of warnings of each kind. It does not wait for slow members.
    fn warning_counts(&self) -> BoxFuture<'_, Vec<(&'static str, u64)>>;

    /// Asks every member for its recent events: those of `policies`, or else all.
    fn cluster_events(&self, policies: Option<BTreeSet<String>>) -> BoxFuture<'_, ClusterEvents>;

    /// Asks every member for the checks that it has sampled for a tap.
    fn cluster_tap(&self, query: TapQuery) -> BoxFuture<'_, TappedChecks>;

    /// Shows a call that was rejected before its check to the node's tap, if that is in use.
    fn tap_rejection(&self, protocol: &'static str, message: &str);

    /// Looks a customer up in the history of every member.
    fn cluster_history(&self, query: HistoryQuery) -> BoxFuture<'_, ClusterHistory>;

    /// Has every member remove what has one of these attributes from its history, and waits until that is saved.
    fn erase_history(&self, values: Vec<(String, String)>) -> BoxFuture<'_, ClusterErasure>;

    /// Passes a poll of `tollgate usage` to a member. Returns its JSON, or why that is missing.
    fn member_usage(&self, member: NodeId, poll: String) -> BoxFuture<'_, Result<String, String>>;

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
    fn read_identified(
        &self,
        counter: IdentifiedCounter,
    ) -> BoxFuture<'_, Result<CounterView, CounterError>>;

    /// Resets a counter and lifts its ban.
    fn reset_identified(
        &self,
        counter: IdentifiedCounter,
    ) -> BoxFuture<'_, Result<(), CounterError>>;

    /// Sets all of these overrides or none, and completes when they are saved.
    fn set_overrides(
        &self,
        specs: Vec<OverrideSpec>,
    ) -> BoxFuture<'_, Result<Vec<OverrideChange>, OverrideError>>;

    /// Removes an override, and completes when that is saved.
    fn remove_override(&self, id: OverrideId) -> BoxFuture<'_, Result<(), OverrideError>>;

    /// Completes when the changes of overrides and switches so far are saved.
    fn commit(&self) -> BoxFuture<'_, Result<(), OverrideError>>;

    /// At most `count` overrides in the order of their ids, starting after `after`.
    ///
    /// # Errors
    /// [`OverrideError::CatchingUp`].
    fn overrides(
        &self,
        after: Option<OverrideId>,
        count: usize,
    ) -> Result<Vec<Arc<Override>>, OverrideError>;

    /// Why an override does not apply under this node's policies; `None` if it does.
    fn why_inactive(&self, value: &Override) -> Option<SpecError>;

    /// Why an override may not select the checks that the operator has in mind.
    fn override_warnings(&self, value: &Override) -> Vec<String>;

    /// Further warnings for an override that was just set.
    fn change_warnings(&self, value: &Override) -> Vec<String>;

    /// Why the change that was just made may be missing on most of the cluster.
    fn reach_warning(&self) -> Option<&'static str>;

    /// Whether an override has exactly these attributes, in any spelling.
    fn override_has_attributes(&self, value: &Override, given: &[(String, String)]) -> bool;
}

/// The node's status, and that of the files that configure it.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub this: NodeId,
    pub status: StatusSnapshot,
    /// Why the last policy reload failed, in one line; `None` if it succeeded.
    pub policies_error: Option<String>,
    /// The same for the certificates.
    pub certificates_error: Option<String>,
    /// Time until the active certificate expires; zero after expiry.
    pub certificate_remaining: Nanos,
    /// Whether the node renews its own certificate, so that a near expiry needs no action.
    pub renews_certificate: bool,
}

/// The checks that one node has received, including those that it forwarded.
#[derive(Clone, Debug)]
pub struct TrafficView {
    pub this: NodeId,
    pub limits: Vec<LimitSnapshot>,
    pub hot: HotSnapshot,
}

/// Identifies one counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterQuery {
    /// The policy's name.
    pub policy: String,
    /// The limit's name.
    pub limit: String,
    /// The limit's key attributes, and the attributes that select its tier. Others are ignored.
    pub attributes: Vec<(String, String)>,
}

/// A member, and its traffic or the reason why that is missing.
pub type MemberTraffic = (NodeId, Result<TrafficSnapshot, String>);

/// What the members' histories have for a query.
#[derive(Debug, Default)]
pub struct ClusterHistory {
    /// By member.
    pub replies: BTreeMap<String, HistoryReply>,
    /// The other members, each with the reason.
    pub missing: BTreeMap<String, String>,
}

/// The result of erasing a customer from the members' histories.
#[derive(Debug, Default)]
pub struct ClusterErasure {
    pub removed: u64,
    /// The members that may still have the customer, each with the reason.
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
        let selection = CounterRequest {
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

/// The state and placement of one counter.
#[derive(Clone, Debug)]
pub struct CounterView {
    /// The result of a peek for one unit.
    pub state: LimitCheck,
    /// The owner in this node's placement; `None` if no member is active.
    pub owner: Option<NodeId>,
    /// The standby, if there is a second member.
    pub standby: Option<NodeId>,
}

/// A counter could not be read or reset. Except for [`CounterError::Unreachable`], the query is at fault.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CounterError {
    /// No such policy is configured.
    #[error("policy `{name}` is not configured")]
    UnknownPolicy {
        /// The requested name.
        name: String,
    },
    /// The policy has no such limit.
    #[error("the policy has no limit `{name}`")]
    UnknownLimit {
        /// The requested name.
        name: String,
    },
    /// The limit is unlimited for these attributes, so it counts nothing.
    #[error("limit `{name}` is unlimited for these attributes, so it has no counter")]
    Unlimited {
        /// The limit.
        name: String,
    },
    /// A key attribute of the limit has no value.
    #[error("key attribute `{attribute}` is missing")]
    MissingAttribute {
        /// The attribute.
        attribute: String,
    },
    /// An attribute is invalid.
    #[error(transparent)]
    Attribute(#[from] AttributeError),
    /// Neither the owner nor the standby responded in time. The request can be retried.
    #[error("the request to the key's owner timed out")]
    Unreachable,
}

/// Whether the node accepts checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// The node accepts checks.
    Ready,
    /// Checks should go to another node.
    NotReady {
        /// The reason, in one line.
        why: String,
    },
}
