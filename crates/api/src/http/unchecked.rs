//! The headers in which a client reports what no node has seen: the requests that it admitted
//! unchecked, and the refunds and settlements that it could not deliver.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, Request, Response, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, de::IgnoredAny};
use tollgate_limit::DEFAULT_POLICY;

use super::{
    endpoint::{Endpoint, MAX_UNCHECKED},
    request::has_header,
    response::{ResponseBody, problem::Problem},
};
use crate::limiter::Limiter;

static UNCHECKED: HeaderName = HeaderName::from_static("tollgate-unchecked");
static UNDELIVERED: HeaderName = HeaderName::from_static("tollgate-undelivered");

/// The counts of an authorized request.
#[derive(Debug, Default)]
pub(super) struct Unreported {
    unchecked: Option<u32>,
    undelivered: Option<u32>,
    policies: Option<NamedPolicies>,
}

/// The policies of the checks that carry a count of unchecked requests. It is an extension of their request.
#[derive(Clone, Debug, Default)]
pub(super) struct NamedPolicies(Arc<Mutex<Vec<String>>>);

/// The part of a check, or of a batch, that names policies.
#[derive(Deserialize)]
struct Subject {
    policy: Option<String>,
    limit: Option<IgnoredAny>,
    checks: Option<Vec<Self>>,
}

impl NamedPolicies {
    /// An inline limit adds the empty name, which no policy has.
    #[cold]
    pub(super) fn add_from(&self, body: &[u8]) {
        let Ok(mut subject) = serde_json::from_slice::<Subject>(body) else {
            return;
        };
        let checks = subject.checks.take().unwrap_or_else(|| vec![subject]);
        let names = checks.into_iter().map(|check| match check.limit {
            Some(_) => String::new(),
            None => check.policy.unwrap_or_else(|| DEFAULT_POLICY.to_owned()),
        });
        self.0.lock().extend(names);
    }
}

impl Unreported {
    #[inline]
    pub(super) fn of<B>(endpoint: Endpoint, request: &mut Request<B>) -> Self {
        let headers = request.headers();
        let has_counts = has_header(headers, &UNCHECKED) || has_header(headers, &UNDELIVERED);
        if !has_counts || !endpoint.takes_unchecked_count() {
            return Self::default();
        }
        let (unchecked, undelivered) = (count(headers, &UNCHECKED), count(headers, &UNDELIVERED));
        let policies = (unchecked.is_some() && endpoint.is_check()).then(NamedPolicies::default);
        if let Some(policies) = &policies {
            request.extensions_mut().insert(policies.clone());
        }
        Self {
            unchecked,
            undelivered,
            policies,
        }
    }

    /// Passes the counts on, unless the response makes the caller report them again.
    #[inline]
    pub(super) fn report(self, limiter: &impl Limiter, response: &Response<ResponseBody>) {
        // A policy can refuse with 403 too, but that is no problem.
        let is_forbidden = || {
            response.status() == StatusCode::FORBIDDEN
                && response.extensions().get::<Problem>().is_some()
        };
        if let Some(count) = self.unchecked.filter(|_| !is_forbidden()) {
            let policies = self.policies.unwrap_or_default();
            limiter.count_unchecked(count, &policies.0.lock());
        }
        if let Some(count) = self.undelivered.filter(|_| !is_forbidden()) {
            limiter.count_undelivered(count);
        }
    }
}

/// The reported count. An invalid one is ignored, because a report must not fail the check that carries it.
fn count(headers: &HeaderMap, name: &HeaderName) -> Option<u32> {
    let count = headers.get(name)?.to_str().ok()?.parse().ok()?;
    (1..=MAX_UNCHECKED).contains(&count).then_some(count)
}
