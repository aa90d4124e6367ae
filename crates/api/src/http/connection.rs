//! Serves one HTTP/1 or HTTP/2 connection, and closes it on a timeout or at shutdown.

pub(super) mod budget;
mod close_watch;
mod frames;
mod lazy_poll;
pub(super) mod parking;
mod repoll;
mod stream;
mod timeouts;

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, future::Either};
use http_body_util::Full;
use hyper::{
    Request, Response,
    body::{Body as _, Incoming},
    header::{self, HeaderValue},
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    sync::{OwnedSemaphorePermit, watch},
    time::timeout,
};
use tokio_rustls::rustls::ServerConfig;
use tracing::debug;

use self::{
    budget::{ResponseBudget, track_until_sent},
    close_watch::{CloseWatch, WatchedStream},
    lazy_poll::LazyPoll,
    parking::Parking,
    stream::{TrackedStream, Version},
    timeouts::{Activity, Expiry, Timeouts},
};
use super::{
    Http,
    endpoint::Endpoint,
    request::{MAX_DRAINED, head, read_to_keep},
    response::{ResponseBody, problem::Problem},
    withdrawal::{self, OnClose, Withdrawal, respond_unless_reset},
};
use crate::{
    front_end::{
        Authentication, ByteStream, FREE_BYTES, HTTP2_STREAM_WINDOW, Origin, Stage,
        close_in_stages, tls,
    },
    limiter::Limiter,
    operator::Operator,
};

/// The most requests of one HTTP/2 connection at once.
const MAX_STREAMS: u32 = 128;
/// The same under TLS. Past the limit, Go's client dials once for each waiting request, and in a flood those handshakes
/// would delay health checks until the proxy fails open.
const MAX_TLS_STREAMS: u32 = 4096;
/// The HTTP/2 requests that may be reset before the node has started them, for each stream. A proxy resets each check
/// that times out, so a stall of this node must not look like an attack.
const UNSTARTED_RESETS_PER_STREAM: usize = 8;
/// The most bytes of a request's head.
const MAX_HEAD: u32 = 1 << 16;
/// The most header lines of an HTTP/1 request. Proxies pass on their clients' headers and add their own,
/// which can exceed hyper's default of 100.
const MAX_HEADERS: usize = 1024;
/// How long a connection waits for a last request once the drain begins, because closing during a
/// request looks like a failure. A client that is idle for longer may still race with the close, as
/// with any HTTP/1 server.
const LAST_REQUEST_GRACE: Duration = Duration::from_millis(250);
/// How long an evicted connection may still send its first request. In a burst, a proxy opens many connections before
/// it writes to any, and it fails open if one is closed.
const EVICTION_GRACE: Duration = Duration::from_secs(1);
/// The response to plaintext on a TLS port.
const TLS_REQUIRED: &str = concat!(
    "HTTP/1.1 400 Bad Request\r\nconnection: close\r\n",
    "content-type: application/problem+json\r\ncontent-length: 105\r\n\r\n",
    r#"{"type":"about:blank","title":"Bad Request","status":400,"detail":"this port requires TLS; use https://"}"#,
);

/// Serves one connection until the client closes it, it times out or the server shuts down.
///
/// Until its first request, the connection counts as unauthenticated, so newer connections can evict it.
pub(super) async fn serve<L: Limiter, O: Operator>(
    stream: impl ByteStream,
    http: Arc<Http<L, O>>,
    origin: Origin,
    stages: watch::Receiver<Stage>,
) {
    let first_request = Arc::new(http.shared.config.unauthenticated.register(true));
    let activity = Arc::new(Activity::new(Arc::clone(&first_request)));
    let (stream, watch) = WatchedStream::new(stream, Arc::clone(&http.shared.limiter) as _);
    let config = http.shared.config.tls.clone();
    let Some(config) = config.filter(|_| !origin.is_unix_socket) else {
        let serving = Box::pin(serve_requests(
            stream,
            http,
            (origin, None),
            stages,
            activity,
            watch,
        ));
        serve_unless_silent(serving, &first_request).await;
        return;
    };
    let serving = Box::pin(async {
        let refusal = TLS_REQUIRED.as_bytes();
        let source = (origin, Some(config.load_full()));
        let limiter = &http.shared.limiter;
        let on_problem = |problem, cause: &str| limiter.note_problem(problem, origin.peer, cause);
        let accepting = tls::accept(
            Box::new(stream),
            &config,
            refusal,
            stages.clone(),
            &on_problem,
        );
        match accepting.await {
            Ok(secured) => {
                serve_requests(secured.stream, http, source, stages, activity, watch).await;
            }
            Err(error) => debug!(%error, peer = ?origin.peer, "TLS handshake failed"),
        }
    });
    serve_unless_silent(serving, &first_request).await;
}

/// Runs `serving`, unless the connection is evicted and sends no request within [`EVICTION_GRACE`].
async fn serve_unless_silent(
    mut serving: impl Future<Output = ()> + Unpin,
    first_request: &Authentication,
) {
    if first_request.unless_evicted(&mut serving).await.is_none()
        && timeout(EVICTION_GRACE, &mut serving).await.is_err()
        && first_request.is_complete()
    {
        serving.await;
    }
}

/// `tls` holds the listener's settings at the time of the handshake.
async fn serve_requests<L: Limiter, O: Operator>(
    stream: impl ByteStream,
    http: Arc<Http<L, O>>,
    (origin, tls): (Origin, Option<Arc<ServerConfig>>),
    stages: watch::Receiver<Stage>,
    activity: Arc<Activity>,
    watch: Arc<CloseWatch>,
) {
    let (opened_while_leaving, shutdown) = (http.is_leaving(), stages.clone());
    // Announcing `Connection: close` keeps the client from sending a request that races with the close.
    let is_last =
        || shutdown.has_changed().unwrap_or(true) || !opened_while_leaving && http.is_leaving();
    let timeouts = Timeouts::new(&http.shared.config, Arc::clone(&activity));
    let mut signals = CloseSignals {
        timeouts,
        stages,
        is_draining: false,
    };
    let mut stream = TrackedStream::new(stream, Arc::clone(&activity));
    let version = tokio::select! {
        biased;
        version = stream.version() => version,
        // No request has started, so nothing needs draining.
        _ = signals.next() => return,
    };
    match version {
        Ok(Version::Http1) => {
            let service = service_fn(|request: Request<Incoming>| {
                let in_flight = activity.start_request();
                let (is_last, watch) = (&is_last, &*watch);
                let on_close = watch.start(withdrawal::is_requested(request.headers()));
                let must_close = must_close(&http, tls.as_ref(), &request);
                // An `async` block would store the handler's future twice, and copy it once more.
                http.handle(origin, request, on_close)
                    .map(move |mut response| {
                        drop(in_flight);
                        watch.stop();
                        if must_close || is_last() {
                            let close = HeaderValue::from_static("close");
                            response.headers_mut().insert(header::CONNECTION, close);
                        }
                        Ok::<_, !>(response)
                    })
            });
            let open = || http.open_connections();
            let mut connection = Parking::new(http1_builder(), stream, service, &activity, &open);
            let ended = repoll::repolling(pin!(drive(
                Pin::new(&mut connection),
                Parking::graceful_shutdown,
                signals
            )))
            .await;
            if let Some(mut signals) = ended
                && let Some(stream) = connection.into_stream()
            {
                // The rest of a rejected request may still arrive. A proxy takes a reset for a dead
                // node, and fails open.
                drop(close_in_stages(stream, MAX_DRAINED as u64, signals.next()).await);
            }
        }
        Ok(Version::Http2) => {
            let is_tls = http.shared.config.tls.is_some() && !origin.is_unix_socket;
            let builder = http2_builder(if is_tls { MAX_TLS_STREAMS } else { MAX_STREAMS });
            let budget = Arc::new(ResponseBudget::new());
            let service = service_fn(move |request: Request<Incoming>| {
                let (http, activity) = (Arc::clone(&http), Arc::clone(&activity));
                handle_stream(http, origin, activity, Arc::clone(&budget), request)
            });
            // Boxed, so that HTTP/1 connections do not reserve memory for it.
            let mut connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
            drive(
                connection.as_mut(),
                http2::Connection::graceful_shutdown,
                signals,
            )
            .await;
        }
        Err(error) => debug!(%error, "HTTP connection failed before its first request"),
    }
}

/// Whether an HTTP/1 connection must end after this request. `tls` holds the settings of its handshake.
fn must_close<L: Limiter, O: Operator>(
    http: &Http<L, O>,
    tls: Option<&Arc<ServerConfig>>,
    request: &Request<Incoming>,
) -> bool {
    let is_probe = || Endpoint::of(request.uri().path()).is_probe();
    let current = http.shared.config.tls.as_ref().zip(tls);
    let has_old_certificate = current.is_some_and(|(now, then)| !Arc::ptr_eq(&now.load(), then));
    // A health checker keeps its connection, because a new one would wait behind the crowd. But it must not keep
    // passing while its proxy rejects the certificate on new connections.
    (http.is_crowded() && !is_probe()) || (has_old_certificate && is_probe())
}

fn http1_builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    // `pipeline_flush` stays off: with it, hyper 1.12 never sends the 400 for an invalid
    // head. `writev` is off because responses are short enough to copy behind their head.
    // `half_close` serves clients that close their write side before they read.
    builder
        .max_buf_size(MAX_HEAD as usize)
        .max_headers(MAX_HEADERS)
        .writev(false)
        .half_close(true);
    builder
}

fn http2_builder(max_streams: u32) -> http2::Builder<TokioExecutor> {
    let max_resets = UNSTARTED_RESETS_PER_STREAM.saturating_mul(max_streams as usize);
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .max_concurrent_streams(max_streams)
        .max_pending_accept_reset_streams(max_resets)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW)
        .max_header_list_size(MAX_HEAD);
    builder
}

/// Handles one HTTP/2 request.
fn handle_stream<L: Limiter, O: Operator>(
    http: Arc<Http<L, O>>,
    origin: Origin,
    activity: Arc<Activity>,
    budget: Arc<ResponseBudget>,
    mut request: Request<Incoming>,
) -> impl Future<Output = Result<Response<ResponseBody>, !>> {
    head::reserve(&http.shared.config.budget, &mut request);
    // Each request in progress has a clone. While they are few, so are the buffers that their URIs keep alive.
    if Arc::strong_count(&budget) > MAX_STREAMS as usize {
        head::copy_uri(&mut request);
    }
    let withdrawal = withdrawal::is_requested(request.headers())
        .then(|| Arc::new(Withdrawal::new(Arc::clone(&http.shared.limiter) as _)));
    let shared = withdrawal.clone();
    let handler = async move {
        let _in_flight = activity.start_request();
        let on_close = shared.as_deref().map(OnClose::withdraw).unwrap_or_default();
        let (response, reservation) = match budget.reserve(&request).now_or_never() {
            Some(reservation) => (http.handle(origin, request, on_close).await, reservation),
            // Boxed, so that the future of every other request stays small.
            None => {
                Box::pin(handle_waiting_batch(
                    &http, origin, &budget, request, on_close,
                ))
                .await
            }
        };
        Ok(response.map(|body| track_until_sent(reservation, &activity, body)))
    };
    match withdrawal {
        Some(withdrawal) => Either::Left(respond_unless_reset(withdrawal, Box::pin(handler))),
        None => Either::Right(handler),
    }
}

/// Handles a batch that must wait for memory for its response.
///
/// Flow control holds back long bodies. Any other is read first, because thousands could arrive meanwhile, each with
/// trailers as large as a head.
async fn handle_waiting_batch<L: Limiter, O: Operator>(
    http: &Http<L, O>,
    origin: Origin,
    budget: &ResponseBudget,
    request: Request<Incoming>,
    on_close: OnClose<'_>,
) -> (Response<ResponseBody>, Option<OwnedSemaphorePermit>) {
    if request.body().size_hint().lower() > FREE_BYTES as u64 {
        let reservation = budget.reserve(&request).await;
        return (
            Box::pin(http.handle(origin, request, on_close)).await,
            reservation,
        );
    }
    let (head, body) = request.into_parts();
    match read_to_keep(body, http.shared.body_limits()).await {
        Ok(body) => {
            let request = Request::from_parts(head, Full::new(body));
            let reservation = budget.reserve(&request).await;
            (
                Box::pin(http.handle(origin, request, on_close)).await,
                reservation,
            )
        }
        Err(error) => {
            let response = Problem::from(error).into_response();
            http.shared
                .count(Endpoint::Checks, head.version, response.status());
            (response, None)
        }
    }
}

/// Runs a connection to its end. Returns `signals` if it ended before any of them fired.
async fn drive<S: Future<Output = hyper::Result<()>>>(
    mut connection: Pin<&mut S>,
    graceful_shutdown: fn(Pin<&mut S>),
    mut signals: CloseSignals,
) -> Option<CloseSignals> {
    let mut is_drained = false;
    loop {
        let next_signal = pin!(signals.next());
        let signal = tokio::select! {
            biased;
            served = connection.as_mut() => {
                if let Err(error) = served {
                    debug!(%error, "HTTP connection failed");
                }
                break;
            }
            signal = LazyPoll::new(next_signal) => signal,
        };
        match signal {
            CloseSignal::Drain => {
                is_drained = true;
                graceful_shutdown(connection.as_mut());
            }
            CloseSignal::TimedOut => {
                debug!("closing an idle or stalled HTTP connection");
                return None;
            }
            CloseSignal::Close => return None,
        }
    }
    (!is_drained).then_some(signals)
}

/// Why the server ends a connection.
enum CloseSignal {
    /// Finish the requests in flight and accept no more. HTTP/2 sends GOAWAY.
    Drain,
    /// The server is shutting down now.
    Close,
    /// The client was too slow, was not reading, or ignored GOAWAY.
    TimedOut,
}

/// The sources of [`CloseSignal`]s.
struct CloseSignals {
    timeouts: Timeouts,
    stages: watch::Receiver<Stage>,
    /// Whether the drain has begun and the connection is waiting for a last request.
    is_draining: bool,
}

impl CloseSignals {
    /// Waits for the next signal. Cancel safe.
    async fn next(&mut self) -> CloseSignal {
        if !self.is_draining {
            tokio::select! {
                biased;
                expiry = self.timeouts.expired() => return match expiry {
                    Expiry::Idle => CloseSignal::Drain,
                    Expiry::Stalled => CloseSignal::TimedOut,
                },
                changed = self.stages.changed() => {
                    if changed.is_err() || *self.stages.borrow() == Stage::Closing {
                        return CloseSignal::Close;
                    }
                }
            }
        }
        self.is_draining = true;
        tokio::time::sleep(LAST_REQUEST_GRACE).await;
        self.is_draining = false;
        CloseSignal::Drain
    }
}
