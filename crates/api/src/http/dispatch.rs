//! Dispatches each request to its handler and counts the response.
//!
//! The routes that decide checks bypass the router for speed, with or without a token. The decision is only a few
//! percent of a request's cost, whereas axum's routing, extraction and response building cost about as much as hyper
//! itself. Both entry points share the parsing, the responses and the errors.

use std::{
    error::Error,
    fmt,
    pin::Pin,
    sync::{
        Arc, Once,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use axum::Router;
use bytes::Bytes;
use futures_util::TryFutureExt as _;
use http::{HeaderMap, HeaderName, Method, Request, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::{body::Body, service::Service as _};
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tollgate_limit as limit;
use tracing::warn;

use super::{
    HttpConfig, Shared,
    auth::{self, Caller},
    endpoint::{Endpoint, RequestTally},
    request::{self, IncomingBody, Wait, head},
    response::{ResponseBody, problem::Problem},
    routes::{
        self, batch, check, check_request, forward_auth,
        router::{only_post_allowed, router, unknown_path},
    },
    unchecked::Unreported,
    withdrawal::{self, OnClose},
};
use crate::{
    front_end::{Origin, Pacer, ProtocolTally},
    limiter::Limiter,
    metrics::Scrapes,
    operator::Operator,
    token::{Role, Token},
};

/// The header of `/readyz` that tells a client whether a late check may still be in this node's queue.
const BACKLOG: HeaderName = HeaderName::from_static("tollgate-backlog");
/// How long a rejection waits for the body. It is short, because the caller may have no token.
const REJECTED_BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// The HTTP API of one node, shared by all its listeners.
pub struct Http<L, O> {
    pub(super) shared: Arc<Shared<L, O>>,
    router: TowerToHyperService<Router>,
    pub(super) connections: Arc<Semaphore>,
    is_leaving: AtomicBool,
    proxy_warning: Once,
}

/// How a request is handled. Everything except a check is boxed, to keep the future of a check small.
enum Dispatch<'h, B> {
    Check(limit::Call, Caller, IncomingBody<B>),
    Other(Pin<Box<dyn Future<Output = Response<ResponseBody>> + Send + 'h>>),
}

impl<'h, B> Dispatch<'h, B> {
    fn boxed(
        handling: impl Future<Output = Result<Response<ResponseBody>, Problem>> + Send + 'h,
    ) -> Self {
        Self::Other(Box::pin(handling.unwrap_or_else(Problem::into_response)))
    }

    /// Responds to a request that no handler reads. An unread body resets an HTTP/2 stream, and curl 7.88 then reports
    /// the reset instead of the response.
    fn rejected(response: Response<ResponseBody>, request: Request<B>) -> Self
    where
        B: Body<Data = Bytes> + Send + 'h,
    {
        let body = (request.version() == Version::HTTP_2).then(|| request.into_body());
        Self::Other(Box::pin(async move {
            if let Some(body) = body {
                request::discard(body, REJECTED_BODY_TIMEOUT).await;
            }
            response
        }))
    }
}

impl<L: Limiter, O: Operator> Http<L, O> {
    /// Creates the API. `limiter` decides checks, and `operator` serves the operator endpoints.
    pub fn new(config: HttpConfig, limiter: Arc<L>, operator: Arc<O>) -> Self {
        let max_connections = config.max_connections.min(Semaphore::MAX_PERMITS);
        let shared = Arc::new(Shared {
            tokens: config.token_set(),
            config,
            limiter,
            operator,
            tally: RequestTally::default(),
            protocols: Arc::default(),
            pacer: Pacer::new(),
            scrapes: Scrapes::default(),
            envoy: routes::envoy::Service::default(),
        });
        Self {
            router: TowerToHyperService::new(router(&shared)),
            shared,
            connections: Arc::new(Semaphore::new(max_connections)),
            is_leaving: AtomicBool::new(false),
            proxy_warning: Once::new(),
        }
    }

    /// Makes each open HTTP/1 connection close with its next response, so that its client can move
    /// to another node. A client that connects later has found no other node, and is served until
    /// the listener closes.
    pub fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// The counts that `/metrics` reports by protocol. Other front ends add theirs here.
    pub fn protocols(&self) -> Arc<ProtocolTally> {
        Arc::clone(&self.shared.protocols)
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed)
    }

    /// Whether HTTP/1 connections must close after their response. Otherwise idle pools could hold every permit, and
    /// further clients would take the node for hung. The last third exceeds the quarter that silent connections may hold.
    pub(super) fn is_crowded(&self) -> bool {
        let max_connections = self.shared.config.max_connections;
        self.connections.available_permits() < max_connections.min(Semaphore::MAX_PERMITS) / 3
    }

    pub(super) fn open_connections(&self) -> usize {
        let permits = self
            .shared
            .config
            .max_connections
            .min(Semaphore::MAX_PERMITS);
        permits.saturating_sub(self.connections.available_permits())
    }

    /// The checks that are late at this node. The listen queue, whose length is unknown, counts as one.
    fn backlog(&self) -> usize {
        let is_full = self.connections.available_permits() == 0;
        self.shared.pacer.backlog(self.shared.limiter.now()) + usize::from(is_full)
    }

    /// Whether the close of the caller that sent these headers can be relied on to reach this node.
    fn sees_close(&self, headers: &HeaderMap) -> bool {
        if self.shared.config.proxy_passes_close || !withdrawal::is_indirect(headers) {
            return true;
        }
        self.proxy_warning.call_once(|| {
            warn!(
                "clients behind an HTTP proxy cannot repeat a lost check; \
                 set http.proxy_passes_close if the proxy ends a request when its client closes"
            );
        });
        false
    }

    /// Sends every response that is waiting, and holds no more. `?wait=true` reports its remaining delay, and
    /// `?max_wait_ms` is refused.
    pub fn end_waits(&self) {
        self.shared.limiter.waiters().end();
    }

    /// Handles one request from any transport.
    ///
    /// The returned future is moved several times per request, so a check keeps only the parts of
    /// the request that it needs.
    pub(crate) fn handle<'h, B>(
        &'h self,
        origin: Origin,
        request: Request<B>,
        on_close: OnClose<'h>,
    ) -> impl Future<Output = Response<ResponseBody>> + Send
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let endpoint = Endpoint::of(request.uri().path());
        let version = request.version();
        let reads_first =
            endpoint != Endpoint::ForwardAuth && request::is_read_before_pacing(request.body());
        // A probe that waited behind a flood would make a busy node look down.
        let waits_for_turn = !reads_first && !endpoint.is_probe();
        // A proxy would pass forward-auth's confirmation on to the end user.
        let confirms_withdrawal = on_close.is_requested()
            && endpoint != Endpoint::ForwardAuth
            && self.sees_close(request.headers());
        // A check that waits on purpose is no backlog.
        let waits = matches!(
            endpoint,
            Endpoint::Check | Endpoint::Reserve | Endpoint::Acquire | Endpoint::CheckRequest
        ) && request::wait_of(request.uri()) != Ok(Wait::No);
        let mut unreported = Unreported::default();
        let dispatch = self.dispatch(endpoint, origin, request, on_close, &mut unreported);
        async move {
            let _in_progress = match endpoint.is_check() && !waits {
                true => self.shared.pacer.enter_check(),
                false => self.shared.pacer.enter(),
            };
            if waits_for_turn {
                self.shared.pacer.turn().await;
            }
            let mut response = match dispatch {
                Dispatch::Check(call, caller, incoming) => {
                    let context = self.shared.check_context(caller.scope(), on_close);
                    let result =
                        check::decide(call, &*self.shared.limiter, context, incoming).await;
                    result.unwrap_or_else(Problem::into_response)
                }
                Dispatch::Other(handling) => handling.await,
            };
            unreported.report(&*self.shared.limiter, &response);
            self.shared.observe_error(endpoint, origin, &response);
            if confirms_withdrawal {
                let headers = response.headers_mut();
                headers.insert(&withdrawal::HEADER, withdrawal::ON_CLOSE);
            } else if on_close.is_requested() {
                // The template of a decision's headers has it.
                response.headers_mut().remove(&withdrawal::HEADER);
            }
            if response.status() == StatusCode::UNAUTHORIZED
                && endpoint != Endpoint::ForwardAuth
                && origin.is_same_host()
                && let Some(hint) = &self.shared.config.token_hint
            {
                response
                    .headers_mut()
                    .insert(Token::HINT_HEADER, hint.clone());
            }
            if endpoint == Endpoint::Readyz {
                response
                    .headers_mut()
                    .insert(BACKLOG, self.backlog().into());
            }
            self.shared.count(endpoint, version, response.status());
            response
        }
    }

    /// Authorizes a request, takes the counts that it reports, and chooses its handler.
    #[inline]
    fn dispatch<'h, B>(
        &'h self,
        endpoint: Endpoint,
        origin: Origin,
        mut request: Request<B>,
        on_close: OnClose<'h>,
        unreported: &mut Unreported,
    ) -> Dispatch<'h, B>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let shared = &*self.shared;
        if head::is_refused(&request) {
            let refusing = head::refuse(request, shared.config.body_timeout);
            return Dispatch::Other(Box::pin(refusing));
        }
        // A path that the table lacks has no access rule.
        if endpoint == Endpoint::Unknown {
            return Dispatch::rejected(unknown_path().into_response(), request);
        }
        if endpoint == Endpoint::ForwardAuth {
            let tokens = shared
                .config
                .closes_checks(origin)
                .then_some(&shared.tokens);
            let limiter = &*shared.limiter;
            let config = &shared.config;
            let handling =
                forward_auth::handle(limiter, config, tokens, origin.peer, request, on_close);
            return Dispatch::Other(Box::pin(handling));
        }
        let caller = match auth::authorize(shared, endpoint, origin, &request) {
            Ok(caller) => caller,
            Err(problem) => return Dispatch::rejected(problem.into_response(), request),
        };
        let is_post = request.method() == Method::POST;
        // A caller that has gone reports its count again.
        if is_post && !on_close.is_closed() {
            // If a proxy hides the close, the caller repeats nothing and may have failed open, so its check must count.
            if on_close.is_requested()
                && endpoint.is_check()
                && withdrawal::is_stale(request.headers(), shared.limiter.recent_stall())
                && self.sees_close(request.headers())
            {
                let (body, timeout) = (request.into_body(), shared.config.body_timeout);
                return Dispatch::boxed(withdrawal::ask_to_resend(body, timeout));
            }
            *unreported = Unreported::of(endpoint, &mut request);
        }
        self.choose_handler(endpoint, caller, request, on_close)
    }

    #[inline]
    fn choose_handler<'h, B>(
        &'h self,
        endpoint: Endpoint,
        caller: Caller,
        mut request: Request<B>,
        on_close: OnClose<'h>,
    ) -> Dispatch<'h, B>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let shared = &*self.shared;
        match (endpoint, request.method() == Method::POST) {
            (Endpoint::Check, true) => {
                Dispatch::Check(limit::Call::Check, caller, IncomingBody::new(request))
            }
            (Endpoint::Reserve, true) => {
                let incoming = IncomingBody::needing_receipt(request);
                Dispatch::Check(limit::Call::Reserve, caller, incoming)
            }
            (Endpoint::Acquire, true) => Dispatch::Check(
                limit::Call::Acquire,
                caller,
                IncomingBody::needing_receipt(request),
            ),
            (Endpoint::Checks, true) if batch::is_announced(request.headers()) => {
                Dispatch::boxed(batch::decide(shared, caller, request, on_close))
            }
            (Endpoint::Checks, true) => Dispatch::boxed(check::decide_batch(
                &*shared.limiter,
                shared.body_limits(),
                caller,
                IncomingBody::new(request),
                on_close,
            )),
            (Endpoint::CheckRequest, true) => {
                let middleware = check_request::Middleware::of(request.headers());
                Dispatch::boxed(check_request::decide(
                    shared,
                    caller,
                    middleware,
                    IncomingBody::new(request),
                    on_close,
                ))
            }
            (
                Endpoint::Check
                | Endpoint::Reserve
                | Endpoint::Acquire
                | Endpoint::Checks
                | Endpoint::CheckRequest,
                false,
            ) => Dispatch::rejected(only_post_allowed(request.method()), request),
            (_, _) => {
                request.extensions_mut().insert(caller);
                Dispatch::Other(Box::pin(self.route(endpoint, request)))
            }
        }
    }

    /// Passes an authorized request to the router.
    async fn route<B>(&self, endpoint: Endpoint, request: Request<B>) -> Response<ResponseBody>
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let failed = || {
            let detail = "failed to build the response";
            Problem::new(StatusCode::INTERNAL_SERVER_ERROR, detail).into_response()
        };
        let routed = if endpoint.access(request.method().is_safe()).role() == Some(Role::Operator) {
            // A change has its own task, so that it reaches the audit log even if the caller disconnects.
            match tokio::spawn(self.router.call(request)).await {
                Ok(routed) => routed,
                Err(_) => return failed(),
            }
        } else {
            self.router.call(request).await
        };
        let (parts, body) = routed.unwrap_or_else(|never| match never {}).into_parts();
        // Every handler's body is already in memory.
        match body.collect().await {
            Ok(body) => Response::from_parts(parts, ResponseBody::new(body.to_bytes())),
            Err(_) => failed(),
        }
    }
}

impl<L, O> fmt::Debug for Http<L, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Http")
            .field("config", &self.shared.config)
            .finish_non_exhaustive()
    }
}
