//! `POST /v1/checks` with `application/http` (RFC 9112, 10.2): several requests in one body, and their responses in
//! another. The packages use it for the checks of one turn of their event loop.
//!
//! Invariant: each request is paced, decided and counted as if it had come alone. Only the caller's token and its
//! withdrawal belong to the batch.

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, Version, header};
use http_body_util::Full;
use httparse::{EMPTY_HEADER, Status};
use hyper::body::Body;
use tollgate_limit::Call;

use super::{check, check_request};
use crate::{
    fault::Fault,
    http::{
        Shared,
        auth::Caller,
        endpoint::Endpoint,
        request::IncomingBody,
        response::{ResponseBody, number, problem::Problem, text},
        unchecked::NamedPolicies,
        withdrawal::{self, OnClose},
    },
    limiter::Limiter,
};

const MEDIA_TYPE: &str = "application/http";
const MAX_REQUESTS: usize = 32;
/// The most header lines of each request.
const MAX_HEADERS: usize = 16;
/// Enough for a typical response.
const RESPONSE_LENGTH: usize = 768;
const REQUESTS: &str =
    "up to 32 HTTP/1.1 requests, each with `Content-Length` and at most 16 headers";
const NO_LENGTH: &str = "`Content-Length` is missing or invalid";

/// One request of a batch.
struct Member {
    /// [`Endpoint::Unknown`] unless it is a POST without a query.
    endpoint: Endpoint,
    request: Request<Full<Bytes>>,
}

/// Whether a request's body consists of HTTP requests.
pub(in crate::http) fn is_announced(headers: &HeaderMap) -> bool {
    let media = headers.get(header::CONTENT_TYPE);
    let essence = media.and_then(|media| media.as_bytes().split(|byte| *byte == b';').next());
    essence.is_some_and(|essence| {
        essence
            .trim_ascii()
            .eq_ignore_ascii_case(MEDIA_TYPE.as_bytes())
    })
}

/// After an error, nothing has been decided. The responses are in request order.
pub(in crate::http) async fn decide<L: Limiter, O, B: Body<Data = Bytes>>(
    shared: &Shared<L, O>,
    caller: Caller,
    request: Request<B>,
    on_close: OnClose<'_>,
) -> Result<Response<ResponseBody>, Problem> {
    let version = request.version();
    let policies = request.extensions().get::<NamedPolicies>().cloned();
    let incoming = IncomingBody::new(request);
    let mut members = parse(incoming.collect(shared.body_limits()).await?)?;
    if let Some(policies) = policies {
        for member in &mut members {
            member.request.extensions_mut().insert(policies.clone());
        }
    }
    on_close.require_caller()?;
    let mut out = BytesMut::with_capacity(members.len().saturating_mul(RESPONSE_LENGTH));
    let deciding = members
        .into_iter()
        .map(|member| decide_member(shared, &caller, version, member, on_close));
    for response in join_all(deciding).await {
        write_response(&mut out, response);
    }
    let mut response = Response::new(ResponseBody::new(out.freeze()));
    let media = HeaderValue::from_static(MEDIA_TYPE);
    response.headers_mut().insert(header::CONTENT_TYPE, media);
    Ok(response)
}

async fn decide_member<L: Limiter, O>(
    shared: &Shared<L, O>,
    caller: &Caller,
    version: Version,
    Member { endpoint, request }: Member,
    on_close: OnClose<'_>,
) -> Response<ResponseBody> {
    let _in_progress = shared.pacer.enter_check();
    shared.pacer.turn().await;
    let middleware = check_request::Middleware::of(request.headers());
    let incoming = IncomingBody::new(request);
    let result = if endpoint == Endpoint::Check {
        let context = shared.check_context(caller.scope(), on_close);
        check::decide(Call::Check, &*shared.limiter, context, incoming).await
    } else if endpoint == Endpoint::CheckRequest {
        check_request::decide(shared, caller.clone(), middleware, incoming, on_close).await
    } else {
        let expected = "`POST /v1/check` or `POST /v1/check-request`, without a query";
        let fault = Fault::new("path", "cannot be part of a batch", expected);
        return Problem::from(fault).into_response();
    };
    let response = result.unwrap_or_else(Problem::into_response);
    shared.observe_error(endpoint, caller.origin, &response);
    shared.count(endpoint, version, response.status());
    response
}

fn parse(mut body: Bytes) -> Result<Vec<Member>, Fault> {
    let mut members = Vec::new();
    while !body.trim_ascii_start().is_empty() {
        let position = members.len().saturating_add(1);
        let fault =
            |problem| Fault::new("body", format!("request {position}: {problem}"), REQUESTS);
        if position > MAX_REQUESTS {
            return Err(fault("too many requests".to_owned()));
        }
        members.push(take_member(&mut body).map_err(fault)?);
    }
    Ok(members)
}

/// Removes the first request from `body`. The error says what is wrong with its framing.
fn take_member(body: &mut Bytes) -> Result<Member, String> {
    let mut lines = [EMPTY_HEADER; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut lines);
    let Status::Complete(start) = head.parse(body).map_err(|error| error.to_string())? else {
        return Err("the request headers are incomplete".to_owned());
    };
    let endpoint = match (head.method, head.path) {
        (Some("POST"), Some(target)) => endpoint_of(target),
        _ => Endpoint::Unknown,
    };
    let mut headers = HeaderMap::new();
    let mut length = None;
    for line in head.headers.iter() {
        let name =
            HeaderName::from_bytes(line.name.as_bytes()).map_err(|error| error.to_string())?;
        let value = HeaderValue::from_bytes(line.value).map_err(|error| error.to_string())?;
        if name == header::CONTENT_LENGTH {
            // `parse` alone would accept a sign.
            let digits = value.to_str().ok().filter(|text| !text.starts_with('+'));
            let stated: usize = digits.and_then(|text| text.parse().ok()).ok_or(NO_LENGTH)?;
            if *length.get_or_insert(stated) != stated {
                return Err("the `Content-Length` lines differ".to_owned());
            }
        } else if name == header::TRANSFER_ENCODING {
            return Err("`Transfer-Encoding` is not supported in a batch".to_owned());
        } else {
            headers.append(name, value);
        }
    }
    let length: usize = length.ok_or(NO_LENGTH)?;
    let end = start.checked_add(length).filter(|end| *end <= body.len());
    let end = end.ok_or("the body is incomplete")?;
    let mut request = Request::new(Full::new(body.split_to(end).split_off(start)));
    *request.headers_mut() = headers;
    Ok(Member { endpoint, request })
}

/// A target may be an absolute URL (RFC 9112, 3.2.2), whose host is ignored.
fn endpoint_of(target: &str) -> Endpoint {
    if target.starts_with('/') {
        return Endpoint::of(target);
    }
    let url = target
        .parse::<Uri>()
        .ok()
        .filter(|url| url.query().is_none());
    url.map_or(Endpoint::Unknown, |url| Endpoint::of(url.path()))
}

fn write_response(out: &mut BytesMut, response: Response<ResponseBody>) {
    let (head, body) = response.into_parts();
    let body = body.into_bytes();
    text(out, "HTTP/1.1 ");
    text(out, head.status.as_str());
    text(out, " ");
    text(out, head.status.canonical_reason().unwrap_or_default());
    for (name, value) in head
        .headers
        .iter()
        .filter(|(name, _)| *name != withdrawal::HEADER)
    {
        text(out, "\r\n");
        text(out, name.as_str());
        text(out, ": ");
        out.extend_from_slice(value.as_bytes());
    }
    text(out, "\r\ncontent-length: ");
    number(out, body.len() as u64);
    text(out, "\r\n\r\n");
    out.extend_from_slice(&body);
}
