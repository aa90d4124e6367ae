//! The middleware's layer and its options. The node reads each request, so all of a policy's settings apply.

mod decision;
mod description;
mod limiter;
mod permit;
mod service;
mod upload;

use std::{borrow::Cow, fmt, net::IpAddr, sync::Arc};

use bytes::Bytes;
use http::{Response, request::Parts};
use ipnet::IpNet;
use thiserror::Error;
use tower_layer::Layer;

use self::limiter::{Callbacks, Limiter};
pub use self::{decision::RequestDecision, permit::UpgradePermit, service::RateLimitService};
use super::Statistics;
use crate::{Check, Client, InlineLimit, Subject};

const MAX_TRUSTED_PROXIES: usize = 256;

/// Middleware that applies a policy to each request, for axum 0.8 and other services of `http` requests.
///
/// It takes the client of a sidecar or of an embedded node. The node reads each request and chooses the response, so a
/// policy means the same as in the other languages, whose responses `docs/reference/clients.md` describes.
///
/// ```no_run
/// # use std::net::SocketAddr;
/// # use axum::{Router, routing::get};
/// # use tollgate_ratelimit::{Client, tower::RateLimitLayer};
/// # #[derive(Clone)]
/// # struct User { plan: String }
/// # async fn serve(client: Client, listener: tokio::net::TcpListener) -> Result<(), Box<dyn std::error::Error>> {
/// let layer = RateLimitLayer::new(client, "api")
///     .trusted_proxies(["10.0.0.0/8"])?
///     .attributes(|request| request.extensions.get::<User>().map(|user| ("plan", user.plan.clone())))
///     .skip(|request| request.uri.path() == "/healthz");
/// let app = Router::new().route("/", get(async || "served")).layer(layer);
/// axum::serve(listener, app.into_make_service_with_connect_info::<SocketAddr>()).await?;
/// # Ok(())
/// # }
/// ```
///
/// An admitted request waits out a leaky bucket's delay, and has its [`RequestDecision`] as an extension. A request
/// that cannot be checked gets 400, or with a sidecar 431 if its description exceeds 128 KiB. Clones are cheap, and
/// share their [`Statistics`].
///
/// - Give the layer its own `Router::layer` call. It needs a response body that converts from [`Bytes`], which those of
///   `TraceLayer` and `CompressionLayer` in the same `ServiceBuilder` do not.
/// - Put a timeout inside this layer, or the requests that it ends get no refund. A response waits at most 500 ms for
///   the report of its status, which then continues in the background.
/// - A timeout after a slow upload stays charged, and so does an error of the inner service, which may be a timeout. The
///   layer can measure only axum's `Body`, so convert any other request body outside it.
/// - **Serve the router with its connection info**, as above. Otherwise a request counts by its last forwarded address,
///   limits by `ip` skip a request without one, and the layer logs an error. To test a router without a socket, add
///   axum's layer `MockConnectInfo` after this one.
/// - Limits see the whole path, also inside `nest`, although `request.uri` in your closures lacks the prefix there.
///   `HEAD` counts as `GET`. Of repeated cookies, the last counts.
/// - Each limit charges a request once, however many layers apply its policy. Of stacked layers, the strictest supplies
///   the rate limit headers.
///
/// # Permits and waiting
///
/// A permit lasts until the end of axum's `Body`; with any other body type, until the response starts. It also ends when
/// the server drops the request of an end user who has left. The client renews it like a [`Permit`](crate::Permit). **A
/// WebSocket's handler must keep the [`UpgradePermit`].**
///
/// A limit with `max_wait` holds a request until its turn, and a concurrency limit does so for 10 ms by default. A waiter
/// that is dropped takes nothing. Over HTTP/1, hyper notices a disconnection only once it has read the request's body, so
/// the waiter of a large upload keeps its place. A client holds at most 1,000 waiters, and further requests wait at most
/// 10 ms. A waiter whose node goes down moves to the next, with the time that it has left.
///
/// # When a node fails
///
/// Only a node's decision refuses a request. One that gets no decision passes unchecked, or gets 503 if you set
/// [`fail_closed`](Self::fail_closed). A flood is the exception: it is refused as `overloaded`. The client's own thread
/// watches the nodes, so a busy runtime does not look like an outage. Reconnecting needs no new file descriptor.
///
/// The timeout below is 500 ms, or the client's [`deadline`](crate::ClientConfig::deadline) if that is longer. While a
/// check is late, the client probes its node five times in a timeout.
///
/// | Situation | Result |
/// | --- | --- |
/// | A node rejects the policy, the inline limit or the certificate | The check goes to the next node. Other policies stay where they are. |
/// | A check is late, but the node answers other checks, or reports a backlog | The request waits. After 8 s, or twice the timeout if that is longer, it is refused as `overloaded`. |
/// | `max_in_flight` checks are waiting, 1 MiB is unsent, or the node's request budget is exhausted | The request is refused as `overloaded`. |
/// | A node does neither for the timeout | The client cancels the checks, and repeats them once. The node is down until it answers a probe. If it answered probes meanwhile, it rests for two timeouts. |
/// | A connection is lost | Its checks are repeated once, and count twice if the node had decided them. A check that breaks a ready node's connection again is `overloaded`. |
/// | No node is up | Checks wait up to a timeout for a node that has just gone down, and otherwise get no decision at once. |
///
/// The layer logs the errors `a node rejected checks` and `requests were admitted unchecked`, and the warning `requests
/// were refused as overloaded`, at most once a second, each with a `count` and the cause. It also reports its unchecked
/// requests to the cluster, and counts them in [`Statistics::passed_unanswered`].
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

    /// Sets the addresses or networks of your reverse proxies. `X-Forwarded-For` from any other peer is ignored, so
    /// pass an empty list if there is no proxy. Without a list, a private peer's last forwarded address counts.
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

    /// Whether to refuse requests with 503 if no node decides them. By default, they pass.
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
