//! The middleware's layer and its options. The node reads each request, so all of a policy's settings apply.

mod decision;
mod description;
mod limiter;
mod permit;
mod service;

use std::{borrow::Cow, fmt, net::IpAddr, sync::Arc};

use bytes::Bytes;
use http::{Response, request::Parts};
use ipnet::IpNet;
use thiserror::Error;
use tower_layer::Layer;

use self::limiter::{Callbacks, Limiter};
pub use self::{decision::RequestDecision, service::RateLimitService};
use super::Statistics;
use crate::{Check, Client, InlineLimit, Subject};

const MAX_TRUSTED_PROXIES: usize = 256;

/// Middleware that applies a policy to each request, for axum and other services of `http` requests.
///
/// ```no_run
/// # use axum::{Router, routing::get};
/// # use tollgate_ratelimit::{Client, tower::RateLimitLayer};
/// # async fn serve(client: Client, listener: tokio::net::TcpListener) -> std::io::Result<()> {
/// let app = Router::new().route("/", get(async || "served")).layer(RateLimitLayer::new(client, "api"));
/// axum::serve(listener, app.into_make_service_with_connect_info::<std::net::SocketAddr>()).await
/// # }
/// ```
///
/// An admitted request waits out a leaky bucket's delay, and has its [`RequestDecision`] as an extension. Requests
/// also pass while the node is silent for 100 ms, or for the client's deadline if that is set.
/// A check that the node rejects, as for an unknown
/// policy, is logged and gets 500. Clones are cheap, and share their [`Statistics`].
#[derive(Clone)]
#[must_use]
pub struct RateLimitLayer(Arc<Limiter>);

impl RateLimitLayer {
    /// Applies the policy of this name.
    pub fn new(client: Client, policy: impl Into<Cow<'static, str>>) -> Self {
        Self(Arc::new(Limiter::new(client, Check::policy(policy))))
    }

    /// Applies an inline limit. Its key is the result of [`attributes`](Self::attributes), or else the client's address.
    pub fn inline(client: Client, limit: InlineLimit<'static>) -> Self {
        Self(Arc::new(Limiter::new(client, Check::inline(limit))))
    }

    /// Sets the addresses or networks of your reverse proxies. `X-Forwarded-For` from any other peer is ignored.
    ///
    /// # Errors
    /// [`OptionError`] if an entry is invalid or has every address, or there are more than 256.
    pub fn trusted_proxies(
        mut self,
        proxies: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Self, OptionError> {
        let networks = proxies.into_iter().map(|proxy| {
            let text = proxy.as_ref();
            let address = |_| {
                text.parse()
                    .map(|address: IpAddr| address.to_canonical().into())
            };
            text.parse::<IpNet>()
                .or_else(address)
                .map_err(|_invalid| OptionError::InvalidProxy(text.to_owned()))
        });
        let networks: Vec<IpNet> = networks.collect::<Result<_, _>>()?;
        if networks.len() > MAX_TRUSTED_PROXIES {
            return Err(OptionError::TooManyProxies);
        }
        if networks.iter().any(|network| network.prefix_len() == 0) {
            return Err(OptionError::TrustsEveryone);
        }
        let lines = networks.iter().map(|network| format!("{network}\n"));
        Arc::make_mut(&mut self.0).trusted = Some(lines.collect());
        Ok(self)
    }

    /// Reports these statuses as failures to limits with `count = "failures"`, and any other below 400 as a success.
    /// Other errors stay charged.
    ///
    /// # Errors
    /// [`OptionError`] if a status is not from 200 to 599, or the limit is inline.
    pub fn failure_statuses(
        mut self,
        statuses: impl IntoIterator<Item = u16>,
    ) -> Result<Self, OptionError> {
        let statuses = Vec::from_iter(statuses);
        if let Some(status) = statuses.iter().find(|status| !(200..600).contains(*status)) {
            return Err(OptionError::InvalidStatus(*status));
        }
        if !statuses.is_empty() && matches!(self.0.check.subject, Subject::Inline { .. }) {
            return Err(OptionError::InlineFailures);
        }
        Arc::make_mut(&mut self.0).failure_statuses = statuses;
        Ok(self)
    }

    /// Whether to refuse requests with 503 while no node responds. By default, they pass.
    pub fn fail_closed(mut self, fails_closed: bool) -> Self {
        Arc::make_mut(&mut self.0).fails_closed = fails_closed;
        self
    }

    /// Adds up to 64 attributes, such as the user. They replace derived attributes of the same name.
    pub fn attributes<I, N, V>(
        mut self,
        attributes: impl Fn(&Parts) -> I + Send + Sync + 'static,
    ) -> Self
    where
        I: IntoIterator<Item = (N, V)>,
        N: Into<Cow<'static, str>>,
        V: Into<Cow<'static, str>>,
    {
        self.callbacks().attributes = Some(Arc::new(move |request| {
            attributes(request).into_iter().collect()
        }));
        self
    }

    /// Computes each request's cost, which is otherwise 1. It is capped at 2^53, and a cost of 0 charges nothing.
    pub fn cost(mut self, cost: impl Fn(&Parts) -> u64 + Send + Sync + 'static) -> Self {
        self.callbacks().cost = Some(Arc::new(cost));
        self
    }

    /// Admits a request without a check or a decision if `skip` returns true.
    pub fn skip(mut self, skip: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        self.callbacks().skip = Some(Arc::new(skip));
        self
    }

    /// Finds the peer's address, for a server that does not provide axum's `ConnectInfo<SocketAddr>`.
    pub fn peer(mut self, peer: impl Fn(&Parts) -> Option<IpAddr> + Send + Sync + 'static) -> Self {
        self.callbacks().peer = Some(Arc::new(peer));
        self
    }

    /// Calls `observe` with each decision, including refusals and those made without a node.
    pub fn on_decision(
        mut self,
        observe: impl Fn(&Parts, &RequestDecision) + Send + Sync + 'static,
    ) -> Self {
        self.callbacks().on_decision = Some(Arc::new(observe));
        self
    }

    /// Makes the response to a refusal. It gets the rate limit headers, and the decision's status in place of 200.
    pub fn on_refusal<B: Into<Bytes>>(
        mut self,
        respond: impl Fn(&Parts, &RequestDecision) -> Response<B> + Send + Sync + 'static,
    ) -> Self {
        self.callbacks().on_refusal = Some(Arc::new(move |request, decision| {
            respond(request, decision).map(Into::into)
        }));
        self
    }

    /// Returns the number of requests so far, by outcome.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        self.0.statistics()
    }

    fn callbacks(&mut self) -> &mut Callbacks {
        &mut Arc::make_mut(&mut self.0).callbacks
    }
}

impl<S> Layer<S> for RateLimitLayer {
    type Service = RateLimitService<S>;

    fn layer(&self, inner: S) -> RateLimitService<S> {
        RateLimitService {
            inner,
            layer: self.clone(),
        }
    }
}

impl fmt::Debug for RateLimitLayer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RateLimitLayer")
            .field(&self.0.check.subject)
            .finish()
    }
}

/// An invalid option of a [`RateLimitLayer`].
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum OptionError {
    /// A trusted proxy is neither an address nor a network.
    #[error("trusted_proxies: {0:?} is not an address or a network, such as \"10.0.0.0/8\"")]
    InvalidProxy(String),
    /// There are more than 256 trusted proxies.
    #[error("trusted_proxies: give at most {MAX_TRUSTED_PROXIES} addresses or networks")]
    TooManyProxies,
    /// A trusted network has every address.
    #[error(
        "trusted_proxies: /0 lets each visitor choose their own address; list only your proxies"
    )]
    TrustsEveryone,
    /// A failure status is out of range.
    #[error("failure_statuses: {0} is not a status from 200 to 599")]
    InvalidStatus(u16),
    /// An inline limit cannot count failures.
    #[error("failure_statuses needs a policy with count = \"failures\", not an inline limit")]
    InlineFailures,
}
