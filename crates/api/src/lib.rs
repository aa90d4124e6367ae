//! The front ends: HTTP, gRPC, Redis and the binary client protocol. [`front_end`] has the parts
//! for adding another.
//!
//! A check is parsed, decided and rendered in one pass. This crate reaches the node only through
//! the traits [`Limiter`], [`front_end::DirectLimiter`] and [`Operator`].
//! It renders the snapshots of `tollgate_cluster`, is independent of peers and QUIC, and takes the time from the limiter.
//!
//! Internal to Tollgate: any release may change this crate. Use `tollgate-ratelimit` or `tollgate-embedded`.

#![cfg_attr(
    not(feature = "all-protocols"),
    allow(
        dead_code,
        unreachable_pub,
        unused_imports,
        reason = "the full build reports these"
    )
)]

#[cfg(not(feature = "all-protocols"))]
extern crate tollgate_no_schema as utoipa;
// Cargo cannot leave a dependency out when a feature is on.
#[cfg(feature = "all-protocols")]
use tollgate_no_schema as _;

pub mod body;
mod client_stream;
pub mod duration;
#[cfg(feature = "all-protocols")]
pub mod envoy;
mod envoy_headers;
pub mod explain;
#[cfg(test)]
mod fakes;
mod fault;
pub mod front_end;
#[cfg(feature = "all-protocols")]
pub mod grpc;
mod header_families;
mod http;
mod limiter;
#[cfg(feature = "http")]
mod metrics;
mod operator;
mod pause;
mod receipts;
#[cfg(feature = "all-protocols")]
pub mod redis;
mod refunds;
mod refusal;
mod repeated_member;

mod tap;
mod token;
mod waiters;

pub use self::{
    client_stream::{
        ClientAccess, Completed, LocalCall, MAX_WAITING, PendingCall, StreamCaller, StreamError,
        serve_stream,
    },
    envoy_headers::HeaderNames,
    front_end::Reach,
    header_families::{FamiliesCollide, Family, FamilyNameError, HeaderFamilies},
    limiter::PauseTarget,
    limiter::{Acted, Limiter},
    operator::limit_changes::{
        ChangeKind, Fate, KeyAttribute, LimitChange, LimitOutline, SettingChange,
    },
    operator::{
        BannedKey, BucketBody, ClusterErasure, ClusterEvents, ClusterHistory, ClusterView,
        ClusterWarning, ClusterWarnings, CounterError, CounterQuery, CounterView, EventMetrics,
        IdentifiedCounter, MemberPolicies, MemberTraffic, Metrics, Operator, PausedKey, Readiness,
        RecentEvent, ReloadMetrics, Switches, TenantBody, TenantSnapshots, TenantsBody,
        TrafficView, UnmatchedChecks, WarningKind,
    },
    refusal::RefusalStyle,
    repeated_member::repeated_member,
    tap::{Tap, TapQuery, TappedCheck, TappedChecks, TappedLimit},
    token::{Grant, Role, TokenSet},
    token::{Token, TokenError},
    waiters::Waiters,
};

#[cfg(feature = "http")]
pub use self::http::{Http, HttpConfig, MAX_BODY, MAX_CHECKS, Multiplexed};
