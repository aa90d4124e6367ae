//! The endpoints of the HTTP API, the role that each requires, and counts of responses by endpoint and status.
//!
//! Invariant: the set of metric series is fixed, so no request can add one.

use std::sync::atomic::{AtomicU64, Ordering};

use http::StatusCode;

use crate::token::Role;

/// The largest count in `Tollgate-Unchecked` or `Tollgate-Undelivered`.
pub(crate) const MAX_UNCHECKED: u32 = 1_000_000_000;
/// The status of a check that was withdrawn before it was decided. nginx uses it for the same event.
pub(crate) const CALLER_GONE: u16 = 499;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Check,
    Checks,
    Explain,
    ForwardAuth,
    CheckRequest,
    Reserve,
    Settle,
    Refund,
    Report,
    Acquire,
    Release,
    Renew,
    Pause,
    Cluster,
    Traffic,
    ClusterTraffic,
    ClusterWarnings,
    ClusterEvents,
    ClusterTenants,
    ClusterTap,
    Usage,
    Policies,
    Keys,
    Members,
    Overrides,
    /// One override, by its id.
    Override,
    KillSwitch,
    ShadowSwitch,
    EnvoyJson,
    Healthcheck,
    Livez,
    Readyz,
    Metrics,
    OpenApi,
    /// The status page and its assets.
    Page,
    /// Any other path.
    Unknown,
}

/// Who may call an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Anyone.
    Open,
    /// Any token with this role. The handler must apply the caller's scope.
    Scoped(Role),
    /// A token with this role and without `policies`.
    Unscoped(Role),
}

impl Access {
    pub(crate) const fn role(self) -> Option<Role> {
        match self {
            Self::Open => None,
            Self::Scoped(role) | Self::Unscoped(role) => Some(role),
        }
    }
}

impl Endpoint {
    pub(crate) const ALL: [Self; 36] = [
        Self::Check,
        Self::Checks,
        Self::Explain,
        Self::ForwardAuth,
        Self::CheckRequest,
        Self::Reserve,
        Self::Settle,
        Self::Refund,
        Self::Report,
        Self::Acquire,
        Self::Release,
        Self::Renew,
        Self::Pause,
        Self::Cluster,
        Self::Traffic,
        Self::ClusterTraffic,
        Self::ClusterWarnings,
        Self::ClusterEvents,
        Self::ClusterTenants,
        Self::ClusterTap,
        Self::Usage,
        Self::Policies,
        Self::Keys,
        Self::Members,
        Self::Overrides,
        Self::Override,
        Self::KillSwitch,
        Self::ShadowSwitch,
        Self::EnvoyJson,
        Self::Healthcheck,
        Self::Livez,
        Self::Readyz,
        Self::Metrics,
        Self::OpenApi,
        Self::Page,
        Self::Unknown,
    ];

    /// The endpoint that serves `path`.
    pub(crate) fn of(path: &str) -> Self {
        let known = Self::ALL
            .into_iter()
            .find(|endpoint| endpoint.path() == path);
        known.unwrap_or_else(|| {
            if path.starts_with(Self::ForwardAuth.path()) {
                Self::ForwardAuth
            } else if path.starts_with(Self::Members.path()) {
                Self::Members
            } else if path.starts_with(Self::Override.path()) {
                Self::Override
            } else if path.starts_with("/page.") {
                Self::Page
            } else {
                Self::Unknown
            }
        })
    }

    /// The access table, from which authorization and the OpenAPI document follow. `is_safe` tells whether the
    /// request's method only reads. The role `check` is required only with `http.require_token`.
    pub(crate) const fn access(self, is_safe: bool) -> Access {
        match self {
            // An unknown path never reaches a handler.
            Self::Healthcheck
            | Self::Livez
            | Self::Readyz
            | Self::Metrics
            | Self::OpenApi
            | Self::Page
            | Self::Unknown => Access::Open,
            Self::Check | Self::Checks | Self::Explain | Self::ForwardAuth | Self::CheckRequest => {
                Access::Scoped(Role::Check)
            }
            // The handler requires the role `service` for a refund that no limit asks for.
            Self::Refund | Self::Report | Self::Release | Self::Renew => {
                Access::Scoped(Role::Check)
            }
            Self::EnvoyJson => Access::Unscoped(Role::Check),
            Self::Reserve | Self::Settle | Self::Acquire | Self::Pause => {
                Access::Scoped(Role::Service)
            }
            Self::Cluster
            | Self::Traffic
            | Self::ClusterTraffic
            | Self::ClusterWarnings
            | Self::ClusterEvents
            | Self::ClusterTenants
            | Self::ClusterTap
            | Self::Usage
            | Self::Policies
            | Self::Keys
            | Self::Overrides
            | Self::Override => Access::Scoped(if is_safe { Role::Read } else { Role::Operator }),
            Self::Members | Self::KillSwitch | Self::ShadowSwitch => {
                Access::Unscoped(Role::Operator)
            }
        }
    }

    /// Whether health checks call this endpoint.
    pub(crate) const fn is_probe(self) -> bool {
        matches!(self, Self::Livez | Self::Readyz | Self::Healthcheck)
    }

    /// Whether this endpoint decides checks, which a caller can withdraw.
    pub(crate) const fn is_check(self) -> bool {
        matches!(
            self,
            Self::Check
                | Self::Checks
                | Self::ForwardAuth
                | Self::CheckRequest
                | Self::Reserve
                | Self::Acquire
        )
    }

    /// Whether this endpoint reads `Tollgate-Unchecked` and `Tollgate-Undelivered`. Forward-auth
    /// does not, because its headers come from end users.
    pub(crate) fn takes_unchecked_count(self) -> bool {
        self != Self::ForwardAuth
            && matches!(
                self.access(false),
                Access::Scoped(Role::Check | Role::Service)
            )
    }

    /// Whether a response of this endpoint reports a failure, as opposed to a decision.
    pub(crate) fn is_error(self, status: StatusCode) -> bool {
        match status.as_u16() {
            ..400 | 429 | CALLER_GONE => false,
            400 | 404 => true,
            // Policies choose the status of refusals for proxies and middleware.
            _ => !matches!(
                self,
                Self::ForwardAuth | Self::CheckRequest | Self::Readyz | Self::Healthcheck
            ),
        }
    }

    /// The endpoint's path, or the common prefix of its paths. Empty for [`Self::Unknown`].
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::Check => "/v1/check",
            Self::Checks => "/v1/checks",
            Self::Explain => "/v1/explain",
            Self::ForwardAuth => "/v1/forward-auth/",
            Self::CheckRequest => "/v1/check-request",
            Self::Reserve => "/v1/reserve",
            Self::Settle => "/v1/settle",
            Self::Refund => "/v1/refund",
            Self::Report => "/v1/report",
            Self::Acquire => "/v1/acquire",
            Self::Release => "/v1/release",
            Self::Renew => "/v1/renew",
            Self::Pause => "/v1/pause",
            Self::Cluster => "/v1/cluster",
            Self::Traffic => "/v1/traffic",
            Self::ClusterTraffic => "/v1/cluster/traffic",
            Self::ClusterWarnings => "/v1/cluster/warnings",
            Self::ClusterEvents => "/v1/cluster/events",
            Self::ClusterTenants => "/v1/cluster/tenants",
            Self::ClusterTap => "/v1/cluster/tap",
            Self::Usage => "/v1/usage",
            Self::Policies => "/v1/policies",
            Self::Keys => "/v1/keys",
            Self::Members => "/v1/members/",
            Self::Overrides => "/v1/overrides",
            Self::Override => "/v1/overrides/",
            Self::KillSwitch => "/v1/switches/kill",
            Self::ShadowSwitch => "/v1/switches/shadow",
            Self::EnvoyJson => "/json",
            Self::Healthcheck => "/healthcheck",
            Self::Livez => "/livez",
            Self::Readyz => "/readyz",
            Self::Metrics => "/metrics",
            Self::OpenApi => "/openapi.json",
            Self::Page => "/",
            Self::Unknown => "",
        }
    }

    /// The value of the `call` label in metrics.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::Checks => "checks",
            Self::Explain => "explain",
            Self::ForwardAuth => "forward_auth",
            Self::CheckRequest => "check_request",
            Self::Reserve => "reserve",
            Self::Settle => "settle",
            Self::Refund => "refund",
            Self::Report => "report",
            Self::Acquire => "acquire",
            Self::Release => "release",
            Self::Renew => "renew",
            Self::Pause => "pause",
            Self::Cluster => "cluster",
            Self::Traffic => "traffic",
            Self::ClusterTraffic => "cluster_traffic",
            Self::ClusterWarnings => "cluster_warnings",
            Self::ClusterEvents => "cluster_events",
            Self::ClusterTenants => "cluster_tenants",
            Self::ClusterTap => "cluster_tap",
            Self::Usage => "usage",
            Self::Policies => "policies",
            Self::Keys => "keys",
            Self::Members => "members",
            Self::Overrides => "overrides",
            Self::Override => "override",
            Self::KillSwitch => "kill_switch",
            Self::ShadowSwitch => "shadow_switch",
            Self::EnvoyJson => "envoy_json",
            Self::Healthcheck => "healthcheck",
            Self::Livez => "livez",
            Self::Readyz => "readyz",
            Self::Metrics => "metrics",
            Self::OpenApi => "openapi",
            Self::Page => "page",
            Self::Unknown => "unknown",
        }
    }
}

/// The statuses that have their own counter. The last entry stands for all others.
const STATUSES: [u16; 16] = [
    200, 204, 400, 401, 403, 404, 405, 408, 409, 413, 415, 429, 499, 500, 503, 0,
];

/// One counter for each endpoint and status.
#[derive(Debug)]
pub(crate) struct RequestTally([[AtomicU64; STATUSES.len()]; Endpoint::ALL.len()]);

impl Default for RequestTally {
    fn default() -> Self {
        Self(Endpoint::ALL.map(|_| Default::default()))
    }
}

impl RequestTally {
    pub(crate) fn count(&self, endpoint: Endpoint, status: StatusCode) {
        let status = status.as_u16();
        let last = STATUSES.len() - 1;
        let index = STATUSES
            .iter()
            .position(|known| *known == status)
            .unwrap_or(last);
        let counters = self.row(endpoint);
        if let Some(counter) = counters.and_then(|counters| counters.get(index)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The endpoint label, status label and value of every counter above zero.
    pub(crate) fn read(&self) -> Vec<(&'static str, String, u64)> {
        let mut read = Vec::new();
        for endpoint in Endpoint::ALL {
            let counters = self.row(endpoint).into_iter().flatten();
            for (counter, status) in counters.zip(STATUSES) {
                let count = counter.load(Ordering::Relaxed);
                let status = if status == 0 {
                    "other".to_owned()
                } else {
                    status.to_string()
                };
                if count > 0 {
                    read.push((endpoint.label(), status, count));
                }
            }
        }
        read
    }

    fn row(&self, endpoint: Endpoint) -> Option<&[AtomicU64; STATUSES.len()]> {
        let mut rows = self.0.iter().zip(Endpoint::ALL);
        rows.find(|(_, known)| *known == endpoint)
            .map(|(row, _)| row)
    }
}
