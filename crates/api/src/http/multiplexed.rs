//! The HTTP API for a server that does its own framing, such as HTTP/3.

use std::{
    io,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::Full;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Http, HttpConfig, body::BodyError, connection::unread::Room, problem::Problem, tally::Call,
    whole::Whole,
};
use crate::{checker::Checker, front_end::Origin, operator::Operator};

/// Answers the concurrent requests of one connection.
#[derive(Debug)]
pub struct Multiplexed<C, O> {
    http: Arc<Http<C, O>>,
    origin: Origin,
    room: Room,
}

impl<C: Checker, O: Operator> Multiplexed<C, O> {
    /// The handler of a new connection.
    #[must_use]
    pub fn new(http: Arc<Http<C, O>>, origin: Origin) -> Self {
        Self {
            http,
            origin,
            room: Room::new(),
        }
    }

    /// The timeouts that the server must enforce.
    #[must_use]
    pub fn config(&self) -> &HttpConfig {
        &self.http.shared.config
    }

    /// Answers a request, given the result of reading its body. Reading may stop once the body exceeds
    /// [`MAX_BODY`](super::MAX_BODY). Batches wait while too many earlier response bodies are still held.
    pub async fn respond(&self, request: Request<io::Result<Bytes>>) -> Response<Bytes> {
        let (head, body) = request.into_parts();
        let is_head = head.method == Method::HEAD;
        let mut response = match body {
            Ok(body) => {
                let request = Request::from_parts(head, Full::new(body));
                let room = self.room.reserve(&request).await;
                let response = self.http.handle(self.origin, request).await;
                response.map(|body| {
                    Bytes::from_owner(Unsent {
                        body: body.into_bytes(),
                        _room: room,
                    })
                })
            }
            Err(error) => {
                let is_slow = error.kind() == io::ErrorKind::TimedOut;
                let error = if is_slow {
                    BodyError::TooSlow
                } else {
                    BodyError::Broken
                };
                let response = Problem::from(error).into_response();
                self.http
                    .shared
                    .count(Call::of(head.uri.path()), head.version, response.status());
                response.map(Whole::into_bytes)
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
        let checker = &self.http.shared.checker;
        let now = UNIX_EPOCH + Duration::from_secs(checker.wall_seconds(checker.now()));
        if let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(now)) {
            response.headers_mut().insert(header::DATE, date);
        }
    }
}

/// A response body that holds its share of the connection's buffer budget until it is dropped.
struct Unsent {
    body: Bytes,
    _room: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.body
    }
}
