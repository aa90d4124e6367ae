//! The HTTP interface: which call a request is, and the answer to it.
//!
//! `POST /v1/check` is matched first and answered by hand, then what proxies ask; all other calls go
//! through a router. Knows nothing of sockets but in `server`. Invariants: every answer is counted once, and no input, however
//! broken, makes one of 500 or above but for an undecided check (P8).

mod auth;
mod config;
mod connection;
pub(crate) mod endpoint;
mod request;
mod response;
mod routes;
mod server;
#[cfg(test)]
pub(crate) mod tests;
mod wait;

use std::{
    error::Error,
    fmt,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use axum::Router;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::{body::Body, service::Service as _};
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tollgate_limit as limit;

pub use self::{
    config::HttpConfig,
    server::{Multiplexed, ServeError, serve},
};
use self::{
    endpoint::{Endpoint, RequestTally},
    request::Posted,
    response::{Whole, problem::Problem},
    routes::{
        check::{self, Bounds},
        forward_auth, router,
    },
    wait::Waiting,
};
use crate::{
    envoy::RateLimitService,
    front_end::{Origin, Pacer, Protocol, ProtocolTally},
    limiter::Checker,
    metrics::Scrapes,
    operator::Operator,
};

/// The most bytes of a request's body.
pub const MAX_BODY: usize = 1 << 20;
/// The most checks of one `POST /v1/checks`.
pub const MAX_CHECKS: usize = 1000;

/// The HTTP interface of one node, shared by all its listeners.
pub struct Http<C, O> {
    shared: Arc<Shared<C, O>>,
    router: TowerToHyperService<Router>,
    connections: Arc<Semaphore>,
    pacer: Pacer,
    is_leaving: AtomicBool,
}

/// What the calls need.
struct Shared<C, O> {
    config: HttpConfig,
    checker: Arc<C>,
    operator: Arc<O>,
    tally: RequestTally,
    protocols: Arc<ProtocolTally>,
    waiting: Waiting,
    scrapes: Scrapes,
    envoy: OnceLock<Arc<RateLimitService>>,
}

/// What a request asks for: a check, or anything else, whose answer is boxed to keep checks small.
enum Asked<'h, B> {
    Check(Posted<B>),
    Other(Pin<Box<dyn Future<Output = Response<Whole>> + Send + 'h>>),
}

impl<C: Checker, O: Operator> Http<C, O> {
    /// The interface over these two.
    pub fn new(config: HttpConfig, checker: Arc<C>, operator: Arc<O>) -> Self {
        let most = config.max_connections.min(Semaphore::MAX_PERMITS);
        let shared = Arc::new(Shared {
            config,
            checker,
            operator,
            tally: RequestTally::default(),
            protocols: Arc::default(),
            waiting: Waiting::default(),
            scrapes: Scrapes::default(),
            envoy: OnceLock::new(),
        });
        Self {
            router: TowerToHyperService::new(router(&shared)),
            shared,
            connections: Arc::new(Semaphore::new(most)),
            pacer: Pacer::new(),
            is_leaving: AtomicBool::new(false),
        }
    }

    /// From now on each connection of HTTP/1 that is open ends with its next answer, which says so: its client may find
    /// another node. Who connects later has found none, and stays until nobody can connect.
    pub fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// The counts that `/metrics` reports by protocol. Other front ends add theirs here.
    pub fn protocols(&self) -> Arc<ProtocolTally> {
        Arc::clone(&self.shared.protocols)
    }

    /// Serves Envoy's service on `/json`, `/v1/keys` and `/metrics`. Only the first call has an effect.
    pub fn enable_envoy(&self, service: Arc<RateLimitService>) {
        self.shared.envoy.get_or_init(|| service);
    }

    fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Answers all whom `?wait=true` holds back, with what is left of the wait, and holds nobody back from now on.
    pub fn end_waits(&self) {
        self.shared.waiting.end();
    }

    /// Answers one request, whatever it came by.
    ///
    /// Of a check only what is needed goes on into the future: it is moved about for each request.
    fn handle<B>(
        &self,
        origin: Origin,
        request: Request<B>,
    ) -> impl Future<Output = Response<Whole>> + Send
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let call = Endpoint::of(request.uri().path());
        let version = request.version();
        let asked = match (call, request.method()) {
            (Endpoint::Check, &Method::POST) => Asked::Check(Posted::new(request)),
            (Endpoint::ForwardAuth, _) => {
                let Shared {
                    checker, config, ..
                } = &*self.shared;
                Asked::Other(Box::pin(forward_auth::answer(
                    &**checker,
                    config,
                    origin.peer,
                    request,
                )))
            }
            (_, _) => Asked::Other(Box::pin(self.route(origin, request))),
        };
        async move {
            let _in_progress = self.pacer.start().await;
            let response = match asked {
                Asked::Check(posted) => self.shared.check(posted).await,
                Asked::Other(answer) => answer.await,
            };
            self.shared.count(call, version, response.status());
            response
        }
    }

    async fn route<B>(&self, origin: Origin, mut request: Request<B>) -> Response<Whole>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        request.extensions_mut().insert(origin);
        let routed = self.router.call(request).await;
        let (parts, body) = routed.unwrap_or_else(|never| match never {}).into_parts();
        // All of them are whole in memory already.
        match body.collect().await {
            Ok(body) => Response::from_parts(parts, Whole::new(body.to_bytes())),
            Err(_) => Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "failed to build the response",
            )
            .into_response(),
        }
    }
}

impl<C: Checker, O> Shared<C, O> {
    const fn bounds(&self) -> Bounds<'_> {
        Bounds {
            config: &self.config,
            waiting: &self.waiting,
        }
    }

    fn count(&self, call: Endpoint, version: Version, status: StatusCode) {
        let protocol = match version {
            Version::HTTP_3 => Protocol::Http3,
            _ => Protocol::Http,
        };
        self.tally.count(call, status);
        self.protocols
            .count(protocol, 1, call.is_error(status).into());
    }

    async fn check<B: Body<Data = Bytes>>(&self, posted: Posted<B>) -> Response<Whole> {
        let answered = check::one(limit::Call::Check, &*self.checker, self.bounds(), posted).await;
        answered.unwrap_or_else(Problem::into_response)
    }
}

impl<C, O> fmt::Debug for Http<C, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("config", &self.shared.config)
            .finish_non_exhaustive()
    }
}
