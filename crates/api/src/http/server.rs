//! Connects the HTTP API to its transports: byte streams through [`FrontEnd`], and servers that do
//! their own framing, such as HTTP/3, through [`Multiplexed`].

use std::{
    io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::{
    Http, HttpConfig,
    connection::{self, budget::ResponseBudget},
    endpoint::Endpoint,
    request::{BodyError, head},
    response::{ResponseBody, problem::Problem},
    withdrawal::OnClose,
};
use crate::{
    front_end::{BudgetExhausted, ByteStream, FrontEnd, Origin, RequestBudget, Stage},
    limiter::Limiter,
    operator::Operator,
};

impl<L: Limiter, O: Operator> FrontEnd for Http<L, O> {
    fn serve_connection(
        self: Arc<Self>,
        stream: impl ByteStream,
        origin: Origin,
        stage: watch::Receiver<Stage>,
    ) -> impl Future<Output = ()> + Send + 'static {
        connection::serve(stream, self, origin, stage)
    }

    fn connections(&self) -> Arc<Semaphore> {
        Arc::clone(&self.connections)
    }

    fn drain_timeout(&self) -> Duration {
        self.shared.config.shutdown_timeout
    }

    fn leave(&self) {
        Self::leave(self);
    }

    fn end_waits(&self) {
        Self::end_waits(self);
    }
}

/// Handles the concurrent requests of one connection, for a server that does its own framing.
#[derive(Debug)]
pub struct Multiplexed<L, O> {
    http: Arc<Http<L, O>>,
    origin: Origin,
    budget: ResponseBudget,
}

impl<L: Limiter, O: Operator> Multiplexed<L, O> {
    /// The handler of a new connection.
    #[must_use]
    pub fn new(http: Arc<Http<L, O>>, origin: Origin) -> Self {
        Self {
            http,
            origin,
            budget: ResponseBudget::new(),
        }
    }

    /// The timeouts that the server must enforce.
    #[must_use]
    pub fn config(&self) -> &HttpConfig {
        &self.http.shared.config
    }

    /// The budget in which the server must reserve what it reads.
    #[must_use]
    pub fn request_budget(&self) -> &RequestBudget {
        &self.http.shared.config.budget
    }

    /// Counts a request's head against the budget. Call it before reading the body. If the head does not fit,
    /// [`respond`](Self::respond) refuses the request.
    pub fn reserve_head(&self, request: &mut Request<()>) {
        head::reserve(self.request_budget(), request);
    }

    /// Answers a request, given the result of reading its body. Reading may stop once the body exceeds
    /// [`MAX_BODY`](super::MAX_BODY). Batches wait while too many earlier response bodies are still held.
    ///
    /// A `TimedOut` error gets 408, `OutOfMemory` gets 503, and any other gets 400.
    pub async fn respond(&self, request: Request<io::Result<Bytes>>) -> Response<Bytes> {
        let (head, body) = request.into_parts();
        let is_head = head.method == Method::HEAD;
        let mut response = match body {
            Ok(body) => {
                let request = Request::from_parts(head, Full::new(body));
                let reservation = self.budget.reserve(&request).await;
                let response = self
                    .http
                    .handle(self.origin, request, OnClose::default())
                    .await;
                response.map(|body| {
                    Bytes::from_owner(Unsent {
                        body: body.into_bytes(),
                        _reservation: reservation,
                    })
                })
            }
            Err(error) => {
                let error = if error.kind() == io::ErrorKind::TimedOut {
                    BodyError::TooSlow
                } else if error.kind() == io::ErrorKind::OutOfMemory {
                    BodyError::Exhausted(BudgetExhausted)
                } else {
                    BodyError::Broken
                };
                let response = Problem::from(error).into_response();
                self.http.shared.count(
                    Endpoint::of(head.uri.path()),
                    head.version,
                    response.status(),
                );
                response.map(ResponseBody::into_bytes)
            }
        };
        self.add_framing_headers(&mut response);
        if is_head {
            response.body_mut().clear();
        }
        response
    }

    /// Adds the headers that hyper adds over TCP.
    fn add_framing_headers(&self, response: &mut Response<Bytes>) {
        if response.status() != StatusCode::NO_CONTENT {
            let length = HeaderValue::from(response.body().len());
            response
                .headers_mut()
                .entry(header::CONTENT_LENGTH)
                .or_insert(length);
        }
        let limiter = &self.http.shared.limiter;
        let now = UNIX_EPOCH + Duration::from_secs(limiter.wall_seconds(limiter.now()));
        if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(now)) {
            response.headers_mut().insert(header::DATE, date);
        }
    }
}

/// A response body that holds its share of the connection's buffer budget until it is dropped.
struct Unsent {
    body: Bytes,
    _reservation: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
