//! Sheds low-priority requests while the service's own workers are busy. No node is involved.

mod config;
mod controller;

use std::{
    fmt,
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header, request::Parts};
use parking_lot::Mutex;
use tollgate_limit::Nanos;
use tower_layer::Layer;
use tower_service::Service;

use self::controller::Controller;
pub use self::{
    config::{Priority, ShedConfig, ShedConfigError},
    controller::{ClassStatistics, ShedStatistics},
};
use super::refusal::NO_STORE;
use crate::clock;

const PROBLEM: &str = r#"{"type":"about:blank","title":"Service Unavailable","status":503,"detail":"The service is overloaded"}"#;

/// Sheds low-priority requests while the service's own workers are busy. It needs no node.
///
/// ```
/// use tollgate_ratelimit::tower::{Priority, ShedConfig, ShedLayer};
///
/// let shedder = ShedLayer::new(ShedConfig::new(64), |request| match request.uri.path() {
///     "/charges" | "/healthz" => Priority::Critical,
///     "/reports" => Priority::Low,
///     _ if request.method.is_safe() => Priority::Normal,
///     _ => Priority::High,
/// })?;
/// // Make it the outermost layer, so that shed requests use no quota.
/// let router: axum::Router = axum::Router::new().layer(shedder);
/// # Ok::<(), tollgate_ratelimit::tower::ShedConfigError>(())
/// ```
///
/// Utilisation is the moving average of requests in flight, divided by `workers`, here 64. Set that to the size of the
/// service's thread or connection pool. Above the target, the layer sheds a growing share of each class from
/// [`Priority::Low`] upwards, with 503 and `Retry-After`. The change slows near the target, so a steady overload
/// settles at the share that the service can handle. All clones and their services share one measurement.
///
/// To try the layer without refusing anything, set [`ShedConfig::shadow`]. [`statistics`](Self::statistics) then counts
/// what would be shed. That overestimates if those requests slow the others down.
///
/// - A request is in flight until the inner service returns its response or it is cancelled, so streaming a body does
///   not count.
/// - The layer neither caps concurrency nor applies backpressure. Put a concurrency limit and a timeout inside it. If a
///   queue builds during the ramp, the layer sheds more until it has drained.
/// - The response body must implement `From<Bytes>`, like axum's `Body` and `Full<Bytes>`.
/// - Do not take the priority from a header that callers control.
#[derive(Clone, Debug)]
pub struct ShedLayer(Arc<Shedder>);

impl ShedLayer {
    /// Creates a layer that assigns priorities with `classify`.
    ///
    /// # Errors
    /// [`ShedConfigError`] names the setting that is out of range.
    pub fn new(
        config: ShedConfig,
        classify: impl Fn(&Parts) -> Priority + Send + Sync + 'static,
    ) -> Result<Self, ShedConfigError> {
        config.validate()?;
        Ok(Self(Arc::new(Shedder {
            config,
            classify: Box::new(classify),
            controller: Mutex::new(Controller::new(config, clock::now())),
        })))
    }

    /// The current utilisation, and the totals of each class.
    #[must_use]
    pub fn statistics(&self) -> ShedStatistics {
        self.0.controller.lock().statistics(clock::now())
    }
}

impl<S> Layer<S> for ShedLayer {
    type Service = ShedService<S>;

    fn layer(&self, inner: S) -> ShedService<S> {
        ShedService {
            inner,
            shedder: Arc::clone(&self.0),
        }
    }
}

/// The service of a [`ShedLayer`].
///
/// It is always ready, so that a shed request never waits for a worker. An admitted request waits for
/// a clone of the inner service to become ready.
#[derive(Clone, Debug)]
pub struct ShedService<S> {
    inner: S,
    shedder: Arc<Shedder>,
}

impl<S, ReqBody, ResBody> Service<Request<ReqBody>> for ShedService<S>
where
    S: Service<Request<ReqBody>, Response = Response<ResBody>> + Clone + Send + 'static,
    S::Future: Send,
    ReqBody: Send + 'static,
    ResBody: From<Bytes>,
{
    type Response = Response<ResBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<ResBody>, S::Error>> + Send>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<ReqBody>) -> Self::Future {
        let (parts, body) = request.into_parts();
        // Shadow mode does not count the requests that it would shed as busy. Otherwise utilisation
        // would never respond, and every overload would be reported as shedding all classes.
        let worker = self.shedder.admit(&parts);
        if worker.is_none() && !self.shedder.config.shadow {
            let response = self.shedder.overloaded();
            return Box::pin(async move { Ok(response.map(ResBody::from)) });
        }
        let mut inner = self.inner.clone();
        Box::pin(async move {
            let _worker = worker;
            poll_fn(|context| inner.poll_ready(context)).await?;
            inner.call(Request::from_parts(parts, body)).await
        })
    }
}

struct Shedder {
    config: ShedConfig,
    classify: Box<dyn Fn(&Parts) -> Priority + Send + Sync>,
    controller: Mutex<Controller>,
}

impl Shedder {
    fn admit(self: &Arc<Self>, request: &Parts) -> Option<BusyWorker> {
        let priority = (self.classify)(request);
        let admitted = self.controller.lock().admit(clock::now(), priority);
        admitted.then(|| BusyWorker(Arc::clone(self)))
    }

    fn overloaded(&self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::from_static(PROBLEM.as_bytes()));
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        let seconds = Nanos::from(self.config.retry_after).ceil_seconds();
        let headers = response.headers_mut();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/problem+json"),
        );
        headers.insert(header::CACHE_CONTROL, NO_STORE);
        headers.insert(header::RETRY_AFTER, seconds.into());
        response
    }
}

impl fmt::Debug for Shedder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shedder")
            .field("controller", &self.controller)
            .finish_non_exhaustive()
    }
}

/// Frees its worker when the request completes, panics or is cancelled.
struct BusyWorker(Arc<Shedder>);

impl Drop for BusyWorker {
    fn drop(&mut self) {
        self.0.controller.lock().finish(clock::now());
    }
}
