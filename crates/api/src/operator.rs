//! The trait through which the operator endpoints inspect and control the node, and the data that
//! it returns.

mod cluster;
pub(crate) mod cluster_traffic;
mod events;
mod inspector;
pub(crate) mod json;
pub(crate) mod limit_changes;
mod metrics;
pub(crate) mod overrides;
pub(crate) mod policies;
pub(crate) mod refusals;
pub(crate) mod tenants;
pub(crate) mod usage;
pub(crate) mod warnings;

use std::pin::Pin;

use thiserror::Error;
use tollgate_limit::{AttributeError, LimitCheck, NodeId};

pub(crate) use self::metrics::ProtocolCount;
pub use self::{
    cluster::{
        ClusterView, ConnectivityView, HandoffView, MemberView, PathView, PersistenceView,
        ShortTimeout,
    },
    events::{ClusterEvents, EventMetrics, RecentEvent},
    inspector::{ClusterRefusals, IdentifiedCounter, Inspector, MemberTraffic},
    metrics::{
        Breaker, FollowerMetrics, KeyTraffic, LatencyHistogram, LimitMetrics, LimitTraffic,
        Metrics, OwnerMetrics, PeerMetrics, ReloadMetrics, ReplicaMetrics, StoreMetrics,
        TrafficView,
    },
    overrides::{OverrideMetrics, OverrideStore},
    tenants::{BucketBody, TenantBody, TenantReports, TenantsBody},
    warnings::{
        BannedKey, ClusterWarning, ClusterWarnings, MemberPolicies, PausedKey, UnmatchedChecks,
        WarningKind,
    },
};

/// The node as the operator endpoints see it.
pub trait Operator: Send + Sync + 'static {
    /// The cluster as this node sees it: `GET /v1/cluster`.
    fn cluster(&self) -> ClusterView;

    /// Round trips and partitions, for `GET /v1/cluster` and `GET /metrics`.
    fn connectivity(&self) -> ConnectivityView;

    /// Whether the node renews its own certificate, so that a near expiry needs no action.
    fn renews_certificate(&self) -> bool;

    /// The health of persistence, for `GET /v1/cluster` and `GET /metrics`.
    fn persistence(&self) -> Option<PersistenceView>;

    /// The checks that this node has received: `GET /v1/traffic`.
    fn traffic(&self) -> TrafficView;

    /// The state of one counter: `GET /v1/keys`. Bounded by the check deadline.
    fn counter(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>>;

    /// Resets one counter and lifts its ban: `DELETE /v1/keys`. Bounded by the check deadline.
    fn reset(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>>;

    /// Sets a cluster-wide switch and returns the state of both: `PUT /v1/switches/*`. The change
    /// applies on this node at once, and on the others within a second.
    fn set_switch(&self, switch: Switch, on: bool) -> Switches;

    /// The overrides and blocks: `/v1/overrides`.
    fn overrides(&self) -> Option<&dyn OverrideStore>;

    /// The view of all members: `/v1/cluster/traffic`, `/v1/usage`, and masked keys.
    fn inspector(&self) -> Option<&dyn Inspector>;

    /// Stops counting a node that is down as a voter: `DELETE /v1/members/{id}`.
    ///
    /// # Errors
    /// [`ForgetError`].
    fn forget_member(&self, id: &NodeId) -> Result<(), ForgetError>;

    /// Whether the node accepts checks: `GET /readyz`.
    fn readiness(&self) -> Readiness;

    /// The node's metrics: `GET /metrics`.
    fn metrics(&self) -> Metrics;
}

/// One of the cluster's switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    /// Admits every check without counting it.
    Kill,
    /// Counts and decides checks, but refuses none.
    Shadow,
}

/// The state of the cluster's switches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Switches {
    /// Admits every check without counting it.
    pub kill: bool,
    /// Counts and decides checks, but refuses none.
    pub shadow: bool,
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

/// A member that was not forgotten. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum ForgetError {
    /// It is running, or has not been declared down yet.
    #[error(
        "the node is still a member; stop it, and wait until `tollgate status` no longer lists it"
    )]
    StillMember,
    /// The id is wrong, or the cluster has a majority without that node.
    #[error(
        "no member is waiting for a node with this id; `tollgate status` names the missing nodes, and the host by which to forget a silent seed"
    )]
    NotMissing,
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
