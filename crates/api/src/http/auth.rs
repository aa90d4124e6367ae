//! Authorizes requests to the operator endpoints.
//!
//! Invariant (P8): if a token is set, a request must present it. Otherwise it must arrive on a unix
//! socket, or on a loopback listener with a loopback `Host`. That excludes both the network and web
//! pages that use DNS rebinding.

use axum::body::Body;
use http::{HeaderMap, Request, StatusCode, Uri, header, uri::Authority};

use super::{HttpConfig, Shared, response::problem::Problem};
use crate::{
    front_end::{Origin, Reach},
    limiter::Checker,
    operator::Operator,
    token::bearer,
};

/// Returns a 401 problem unless the request may use the operator endpoints.
pub(super) fn authorize<C: Checker, O: Operator>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<(), Problem> {
    // A request without an origin is treated as remote.
    let origin = request.extensions().get::<Origin>().copied();
    let origin = origin.unwrap_or_else(|| Origin::new(Reach::Network, None));
    check_credentials(&shared.config, origin, request.uri(), request.headers())
}

fn check_credentials(
    config: &HttpConfig,
    origin: Origin,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<(), Problem> {
    let refuse = |detail: &str| Err(Problem::new(StatusCode::UNAUTHORIZED, detail));
    if let Some(token) = &config.token {
        return match bearer(headers) {
            Some(presented) if token.is(presented) => Ok(()),
            Some(_) => refuse("the token is wrong"),
            None => {
                refuse("this endpoint requires the node's token: `Authorization: Bearer <token>`")
            }
        };
    }
    if origin.reach != Reach::Loopback {
        return refuse(
            "this endpoint requires a loopback listener or unix socket unless `http.token_file` is set",
        );
    }
    if !origin.is_unix_socket && !names_loopback(uri, headers) {
        return refuse("this endpoint requires a loopback `Host` unless `http.token_file` is set");
    }
    Ok(())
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
