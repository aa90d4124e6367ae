//! The HTTP API, and the state that its handlers share.
//!
//! Without the feature `http`, only the routes that decide checks remain, because the Rust middleware uses their code.
//!
//! Invariants: every response is counted once, and no input, however malformed, causes a 5xx status
//! unless a check is undecided or the request budget is exhausted (P8).

#[cfg(feature = "http")]
mod audit;
mod auth;
mod config;
#[cfg(feature = "http")]
mod connection;
#[cfg(feature = "http")]
mod dispatch;
mod endpoint;
#[cfg(feature = "all-protocols")]
mod openapi;
mod request;
mod response;
mod routes;
mod scope;
#[cfg(feature = "http")]
mod server;
#[cfg(test)]
pub(crate) mod tests;
mod unchecked;
pub(crate) mod wait;
pub(crate) mod withdrawal;

use std::sync::Arc;

use http::{Response, StatusCode, Version};

pub use self::config::HttpConfig;
#[cfg(test)]
pub(crate) use self::response::decision::write_limit_members;
pub(crate) use self::routes::check_request::{
    FIELDS, REPORT,
    client_protocol::{render_response, start_request},
};
#[cfg(feature = "http")]
pub use self::{dispatch::Http, server::Multiplexed};
use self::{
    endpoint::{Endpoint, RequestTally},
    request::BodyLimits,
    response::{ResponseBody, problem::Problem},
    routes::check::CheckContext,
    scope::Scope,
    withdrawal::OnClose,
};
use crate::{
    front_end::{Origin, Pacer, Protocol, ProtocolTally},
    limiter::Limiter,
    token::TokenSet,
};

/// The maximum size of a request body, in bytes.
pub const MAX_BODY: usize = 1 << 20;
/// The most checks of one `POST /v1/checks`.
pub const MAX_CHECKS: usize = 1000;

/// The state that all handlers share.
struct Shared<L, O> {
    config: HttpConfig,
    tokens: TokenSet,
    limiter: Arc<L>,
    operator: Arc<O>,
    tally: RequestTally,
    protocols: Arc<ProtocolTally>,
    pacer: Pacer,
    #[cfg(feature = "http")]
    scrapes: crate::metrics::Scrapes,
    #[cfg(feature = "http")]
    envoy: routes::envoy::Service,
}

impl<L, O> Shared<L, O> {
    const fn body_limits(&self) -> BodyLimits<'_> {
        BodyLimits {
            timeout: self.config.body_timeout,
            budget: &self.config.budget,
            pacer: &self.pacer,
        }
    }
}

impl<L: Limiter, O> Shared<L, O> {
    const fn check_context<'a>(
        &'a self,
        scope: Scope<'a>,
        on_close: OnClose<'a>,
    ) -> CheckContext<'a> {
        CheckContext {
            scope,
            config: &self.config,
            body_limits: self.body_limits(),
            on_close,
        }
    }

    /// Shows the error of a check to a tap, and to `tollgate status` if its request goes unchecked.
    #[inline]
    fn observe_error(&self, endpoint: Endpoint, origin: Origin, response: &Response<ResponseBody>) {
        let Some(problem) = response.extensions().get::<Problem>() else {
            return;
        };
        if !endpoint.is_check() && endpoint != Endpoint::EnvoyJson {
            return;
        }
        if let Some(tap) = self.limiter.tap()
            && let Some(description) = problem.describe_untapped()
        {
            tap.observe_rejection(endpoint.label(), description);
        }
        problem.report_rejection(&*self.limiter, origin.peer);
    }

    fn count(&self, endpoint: Endpoint, version: Version, status: StatusCode) {
        let protocol = match version {
            Version::HTTP_3 => Protocol::Http3,
            _ => Protocol::Http,
        };
        self.tally.count(endpoint, status);
        self.protocols
            .count(protocol, 1, endpoint.is_error(status).into());
    }
}
