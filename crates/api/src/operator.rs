//! What runs the cluster, as the operators' calls see it: plain structs, filled by the node.
//!
//! Knows nothing of how the node comes by them.

mod cluster;
pub(crate) mod json;
mod metrics;

use std::pin::Pin;

use thiserror::Error;
use tollgate_limit::{AttributeError, LimitDecision, NodeId};

pub(crate) use self::metrics::ProtocolCount;
pub use self::{
    cluster::{
        ClusterView, ConnectivityView, MemberView, MotionView, PathView, PersistenceView,
        ShortTimeout,
    },
    metrics::{
        Breaker, FollowerMetrics, KeyTraffic, LatencyHistogram, LimitMetrics, LimitTraffic,
        MetricsSnapshot, OwnerMetrics, PeerMetrics, ReloadMetrics, ReplicaMetrics, StoreMetrics,
        TrafficView,
    },
};

/// Answers what operators ask.
pub trait Operator: Send + Sync + 'static {
    /// The cluster as this node sees it: `GET /v1/cluster`.
    fn cluster(&self) -> ClusterView;

    /// Round trips and partitions, for `GET /v1/cluster` and `GET /metrics`. Empty by default.
    fn connectivity(&self) -> ConnectivityView {
        ConnectivityView::default()
    }

    /// Whether the node renews its own certificate, so that a near expiry needs no action.
    fn renews_certificate(&self) -> bool {
        false
    }

    /// The health of persistence, for `GET /v1/cluster` and `GET /metrics`. Disabled by default.
    fn persistence(&self) -> Option<PersistenceView> {
        None
    }

    /// What this node is asked for: `GET /v1/traffic`.
    fn traffic(&self) -> TrafficView;

    /// The state of one counter: `GET /v1/keys`. Bounded by the check deadline.
    fn counter(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<CounterView, CounterError>> + Send>>;

    /// Resets one counter, its ban too: `DELETE /v1/keys`. Bounded by the check deadline.
    fn reset(
        &self,
        query: CounterQuery,
    ) -> Pin<Box<dyn Future<Output = Result<(), CounterError>> + Send>>;

    /// Sets a switch of the whole cluster: `PUT /v1/switches/*`. At once in force on this node, and on the
    /// others within a second; how both stand then.
    fn set_switch(&self, switch: Switch, on: bool) -> Switches;

    /// Stops counting a node that is down as a voter: `DELETE /v1/members/{id}`.
    ///
    /// # Errors
    /// [`ForgetError`]; by default no node is missing.
    fn forget_member(&self, _id: &NodeId) -> Result<(), ForgetError> {
        Err(ForgetError::NotMissing)
    }

    /// Whether the node takes checks: `GET /readyz`.
    fn readiness(&self) -> Readiness;

    /// What the node has counted: `GET /metrics`.
    fn metrics(&self) -> MetricsSnapshot;
}

/// One of the cluster's switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    /// Admit all, count nothing.
    Kill,
    /// Decide as if enforced, deny nothing.
    Shadow,
}

/// How the cluster's switches stand.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Switches {
    /// Admit all, count nothing.
    pub kill: bool,
    /// Decide as if enforced, deny nothing.
    pub shadow: bool,
}

/// Names one counter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CounterQuery {
    /// The policy.
    pub policy: String,
    /// The limit in it.
    pub limit: String,
    /// Attributes by name: those that the limit counts by, and those that choose its numbers. Others are
    /// ignored.
    pub attributes: Vec<(String, String)>,
}

/// One counter.
#[derive(Clone, Debug)]
pub struct CounterView {
    /// What a peek for one unit says, and who said it.
    pub state: LimitDecision,
    /// The owner by this node's placement; `None` if no member is active.
    pub owner: Option<NodeId>,
    /// The standby, if there is a second member.
    pub standby: Option<NodeId>,
}

/// A counter that cannot be told. The caller's fault, but for [`CounterError::Unreachable`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum CounterError {
    /// No such policy is configured.
    #[error("policy `{name}` is not configured")]
    UnknownPolicy {
        /// The name asked for.
        name: String,
    },
    /// The policy has no such limit.
    #[error("the policy has no limit `{name}`")]
    UnknownLimit {
        /// The name asked for.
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
    /// An attribute breaks a bound.
    #[error(transparent)]
    Attribute(#[from] AttributeError),
    /// Neither the owner nor the standby answered in time; nobody's fault, ask again.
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
        "no member is waiting for a node with this id; `tollgate status` names the missing nodes"
    )]
    NotMissing,
}

/// Whether the node takes checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Readiness {
    /// It does.
    Ready,
    /// Not now.
    NotReady {
        /// Why, in one line.
        why: String,
    },
}
