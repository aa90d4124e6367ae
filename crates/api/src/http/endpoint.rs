//! Finds and classifies a request's endpoint, and counts responses by endpoint and status. The
//! [table](super::routes::table) lists the endpoints.
//!
//! Invariant: the set of metric series is fixed, so no request can add one.

use std::sync::atomic::{AtomicU64, Ordering};

use http::StatusCode;

pub(crate) use super::routes::table::Endpoint;
use crate::token::Role;

/// The largest count in `Tollgate-Unchecked` or `Tollgate-Undelivered`.
pub(crate) const MAX_UNCHECKED: u32 = 1_000_000_000;
/// The status of a check that was withdrawn before it was decided. nginx uses it for the same event.
pub(crate) const CALLER_GONE: u16 = 499;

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
    /// The endpoint that serves `path`.
    pub(crate) fn of(path: &str) -> Self {
        let is_exact = |endpoint: &Self| endpoint.path() == path;
        let is_below = |endpoint: &Self| match endpoint.path() {
            "/" => path.starts_with("/page."),
            prefix => prefix.ends_with('/') && path.starts_with(prefix),
        };
        let exact = Self::ALL.into_iter().find(is_exact);
        exact
            .or_else(|| Self::ALL.into_iter().find(is_below))
            .unwrap_or(Self::Unknown)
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
        self.0.get(endpoint as usize)
    }
}
