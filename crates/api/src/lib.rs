//! The front ends: HTTP, gRPC, Redis and the binary client protocol. [`front_end`] has the parts
//! for adding another.
//!
//! A check is parsed, decided and rendered in one pass. This crate reaches the node only through
//! the traits [`Checker`], [`front_end::Limiter`], [`front_end::DirectLimiter`] and [`Operator`].
//! It is independent of placement, peers and QUIC, and takes the time from the limiter.

mod client_stream;
mod compat;
pub mod duration;
mod endpoint;
pub mod envoy;
pub mod explain;
#[cfg(test)]
mod fakes;
mod fault;
pub mod front_end;
pub mod grpc;
mod header_families;
mod http;
mod limiter;
mod metrics;
mod openapi;
mod operator;
mod pause;
mod receipts;
pub mod redis;
mod refusal;
mod repeated_member;
mod request_checker;
mod tap;
mod token;

#[doc(hidden)]
pub use self::{
    limiter::PauseTarget,
    refusal::RefusalStyle,
    request_checker::RequestChecker,
    tap::{Tap, TapQuery, TappedCheck, TappedChecks, TappedLimit},
    token::{Grant, Role, TokenSet},
};
pub use tollgate_limit::Checked;

pub use self::{
    client_stream::{
        ClientAccess, Completed, LocalCall, MAX_WAITING, PendingCall, StreamError, serve_stream,
        serve_stream_with, serve_stream_within, serve_withdrawable_stream,
    },
    front_end::Reach,
    header_families::{FamiliesCollide, Family, FamilyNameError, HeaderFamilies},
    http::{Http, HttpConfig, HttpOptions, MAX_BODY, MAX_CHECKS, Multiplexed, ServeError, serve},
    limiter::{Acted, Checker},
    operator::{
        Breaker, BucketBody, ClusterEvents, ClusterRefusals, ClusterView, ClusterWarning,
        ClusterWarnings, ConnectivityView, CounterError, CounterQuery, CounterView, EventMetrics,
        FollowerMetrics, ForgetError, HandoffView, Inspector, KeyTraffic, LatencyHistogram,
        LimitMetrics, LimitTraffic, MemberPolicies, MemberTraffic, MemberView, Metrics,
        MetricsSnapshot, Operator, OverrideMetrics, OverrideStore, OwnerMetrics, PathView,
        PausedKey, PeerMetrics, PersistenceView, Readiness, RecentEvent, ReloadMetrics,
        ReplicaMetrics, ShortTimeout, StoreMetrics, Switch, Switches, TenantBody, TenantReports,
        TenantsBody, TrafficView, UnmatchedChecks, WarningKind,
    },
    repeated_member::repeated_member,
    token::{Token, TokenError},
};

#[expect(deprecated, reason = "released names stay exported")]
pub use self::compat::MotionView;
