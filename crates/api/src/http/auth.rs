//! Authorizes requests.
//!
//! Invariant (P8): if an operator token is set, a request to an operator endpoint must present it. Otherwise it
//! must arrive on a unix socket, or on a loopback listener with a loopback `Host`. That excludes both the network
//! and web pages that use DNS rebinding. The service token opens only the endpoints that ask for it.

use axum::body::Body;
use http::{HeaderMap, Request, StatusCode, Uri, header, uri::Authority};

use super::{Shared, response::problem::Problem};
use crate::{
    front_end::{Origin, Reach},
    token::{Token, bearer},
};

/// Returns a 401 problem unless the request may use the operator endpoints.
pub(super) fn authorize<C, O>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<(), Problem> {
    if presents(request, shared.options.service_token.as_ref()) {
        return unauthorized(
            "the service token cannot use this endpoint; it requires the operator token",
        );
    }
    if let Some(token) = &shared.config.token {
        return match bearer(request.headers()) {
            Some(presented) if token.is(presented) => Ok(()),
            Some(_) => unauthorized("the token is wrong"),
            None => unauthorized(
                "this endpoint requires the node's token: `Authorization: Bearer <token>`",
            ),
        };
    }
    let origin = origin_of(request);
    if origin.reach != Reach::Loopback {
        return unauthorized(
            "this endpoint requires a loopback listener or unix socket unless `http.token_file` is set",
        );
    }
    if !origin.is_unix_socket && !names_loopback(request.uri(), request.headers()) {
        return unauthorized(
            "this endpoint requires a loopback `Host` unless `http.token_file` is set",
        );
    }
    Ok(())
}

/// Returns a 401 problem unless the request may reserve, settle, refund, report and hold permits.
pub(super) fn authorize_service<C, O>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<(), Problem> {
    let token = shared.options.service_token.as_ref();
    if presents(request, token) {
        return Ok(());
    }
    match authorize(shared, request) {
        Err(_) if token.is_some() => unauthorized(
            "missing or wrong token; send the service or operator token as `Authorization: Bearer <token>`",
        ),
        result => result,
    }
}

/// Authorizes a call of `/json`, and returns whether it may refund.
pub(super) fn authorize_envoy<C, O>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<bool, Problem> {
    let Some(grpc_token) = &shared.options.grpc_token else {
        reject_rebinding(shared, request)?;
        return Ok(authorize_service(shared, request).is_ok());
    };
    if presents(request, Some(grpc_token)) || presents(request, shared.config.token.as_ref()) {
        return Ok(true);
    }
    unauthorized(
        "with `grpc.token_file` set, this endpoint requires that token or the operator token: \
         `Authorization: Bearer <token>`",
    )
}

/// Returns a 403 problem if a browser reached a loopback listener under another host name, as after DNS
/// rebinding. A page of another site knows no token, so a request with a valid one passes.
pub(super) fn reject_rebinding<C, O>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<(), Problem> {
    let (origin, headers) = (origin_of(request), request.headers());
    let tokens = [&shared.config.token, &shared.options.service_token];
    if headers.contains_key(header::ORIGIN)
        && origin.reach == Reach::Loopback
        && !origin.is_unix_socket
        && !names_loopback(request.uri(), headers)
        && !tokens.iter().any(|token| presents(request, token.as_ref()))
    {
        let detail =
            "on a loopback listener, a request with `Origin` requires a loopback `Host` or a token";
        return Err(Problem::new(StatusCode::FORBIDDEN, detail));
    }
    Ok(())
}

fn presents(request: &Request<Body>, token: Option<&Token>) -> bool {
    token
        .is_some_and(|token| bearer(request.headers()).is_some_and(|presented| token.is(presented)))
}

/// A request without an origin is treated as remote.
fn origin_of(request: &Request<Body>) -> Origin {
    let origin = request.extensions().get::<Origin>().copied();
    origin.unwrap_or_else(|| Origin::new(Reach::Network, None))
}

fn unauthorized<T>(detail: &str) -> Result<T, Problem> {
    Err(Problem::new(StatusCode::UNAUTHORIZED, detail))
}

/// Whether the request names a host, and both its URI and its single `Host` header name only loopback.
fn names_loopback(uri: &Uri, headers: &HeaderMap) -> bool {
    let mut hosts = headers.get_all(header::HOST).iter();
    let from_header = match (hosts.next(), hosts.next()) {
        (None, _) => None,
        (Some(host), None) => match Authority::try_from(host.as_bytes()) {
            Ok(host) => Some(host),
            Err(_) => return false,
        },
        (Some(_), Some(_)) => return false,
    };
    let named = [uri.authority(), from_header.as_ref()];
    let mut named = named.into_iter().flatten().peekable();
    named.peek().is_some() && named.all(|authority| is_loopback(authority.host()))
}

fn is_loopback(host: &str) -> bool {
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    match bare.unwrap_or(host).parse::<std::net::IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}
