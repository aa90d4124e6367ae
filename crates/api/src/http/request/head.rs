//! Counts the large heads of HTTP/2 and HTTP/3 requests against the request budget.
//!
//! Flow control does not cover heads, and one connection can have thousands of them. An HTTP/1 connection has only one,
//! in a buffer that a refusal would not free.

use std::{mem, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header};
use hyper::body::Body;

use crate::{
    front_end::{BudgetExhausted, FREE_BYTES, RequestBudget},
    http::{
        endpoint::Endpoint,
        response::{ResponseBody, problem::Problem},
    },
};

/// A head with more lines needs a reservation, however short they are.
const FREE_LINES: usize = 48;
/// The memory of a line beyond its text: an entry in a table that may be half empty, and two allocations.
const LINE_BYTES: usize = 256;

/// Reserves memory for a large head, until the head is dropped. If there is none, this drops all of the head but its
/// endpoint, and the request [is refused](is_refused).
///
/// Call this before the request waits for anything, even for a task of its own.
#[inline]
pub(crate) fn reserve<B>(budget: &RequestBudget, request: &mut Request<B>) {
    let uri = request.uri();
    let mut length = request.method().as_str().len()
        + uri.authority().map_or(0, |host| host.as_str().len())
        + uri.path_and_query().map_or(0, |path| path.as_str().len());
    for (name, value) in request.headers() {
        length += name.as_str().len() + value.len();
    }
    let lines = request.headers().len();
    if length > FREE_BYTES || lines > FREE_LINES {
        reserve_large(budget, request, length + lines * LINE_BYTES);
    }
}

#[cold]
fn reserve_large<B>(budget: &RequestBudget, request: &mut Request<B>, bytes: usize) {
    match budget.reserve_head(bytes) {
        Ok(reservation) => {
            copy_uri(request);
            request.extensions_mut().insert(Arc::new(reservation));
        }
        Err(exhausted) => {
            let path = Endpoint::of(request.uri().path()).path();
            *request.uri_mut() = path.parse().unwrap_or_default();
            *request.headers_mut() = HeaderMap::new();
            if request.method() != Method::HEAD {
                *request.method_mut() = Method::GET;
            }
            request.extensions_mut().insert(exhausted);
        }
    }
}

/// Gives the URI memory of its own. A decoded one keeps a whole buffer of the connection alive, which can exceed 64 KiB.
pub(crate) fn copy_uri<B>(request: &mut Request<B>) {
    let mut parts = mem::take(request.uri_mut()).into_parts();
    parts.authority = parts
        .authority
        .map(|host| host.as_str().parse().unwrap_or(host));
    parts.path_and_query = parts
        .path_and_query
        .map(|path| path.as_str().parse().unwrap_or(path));
    *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
}

#[inline]
pub(crate) fn is_refused<B>(request: &Request<B>) -> bool {
    request.extensions().get::<BudgetExhausted>().is_some()
}

/// Responds to a refused request. End users choose the size of a head, so the status is not a 5xx, on which a proxy may
/// fail open.
pub(crate) async fn refuse<B: Body<Data = Bytes>>(
    request: Request<B>,
    body_timeout: Duration,
) -> Response<ResponseBody> {
    let status = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
    let mut response = Problem::new(status, BudgetExhausted.to_string()).into_response();
    response
        .headers_mut()
        .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    if request.method() == Method::HEAD {
        *response.body_mut() = ResponseBody::default();
    }
    // An unread body resets the stream, which a proxy may take for a failed node.
    if Endpoint::of(request.uri().path()) == Endpoint::ForwardAuth {
        super::discard(request.into_body(), body_timeout).await;
    }
    response
}
