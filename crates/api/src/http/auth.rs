//! Who may make the operators' calls.
//!
//! Invariant (P8): with a token set only its bearer; without one only a client of this machine that
//! names this machine, so that neither the network nor a web page that rebinds its name gets in.

use axum::body::Body;
use http::{HeaderMap, Request, StatusCode, Uri, header, uri::Authority};

use super::{HttpConfig, Shared, response::problem::Problem};
use crate::{
    front_end::{Origin, Reach},
    limiter::Checker,
    operator::Operator,
    token::bearer,
};

/// Lets in who may make the operators' calls.
pub(super) fn admit<C: Checker, O: Operator>(
    shared: &Shared<C, O>,
    request: &Request<Body>,
) -> Result<(), Problem> {
    // A request that came by no listener is taken for one from outside.
    let origin = request.extensions().get::<Origin>().copied();
    let origin = origin.unwrap_or_else(|| Origin::new(Reach::Network, None));
    authorize(&shared.config, origin, request.uri(), request.headers())
}

/// Admits a request to the operators' calls, or says what it lacks.
fn authorize(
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
