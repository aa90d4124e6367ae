//! Describes a request as its end user sent it.

use std::net::{IpAddr, SocketAddr};

use axum::extract::{ConnectInfo, OriginalUri, connect_info::MockConnectInfo};
use http::{Uri, header, request::Parts};

/// How axum reads requests: its router, `Query` of a map, and the `CookieJar` of axum-extra. The last entry
/// announces support for `refund_statuses`.
pub(super) const READING: &str = "head=get, query=last, cookie=last, report=refund";

/// The address that axum's `ConnectInfo` extractor would find.
pub(super) fn axum_peer(request: &Parts) -> Option<IpAddr> {
    let extensions = &request.extensions;
    let connected = extensions
        .get::<ConnectInfo<SocketAddr>>()
        .map(|info| info.0.ip());
    connected.or_else(|| Some(extensions.get::<MockConnectInfo<SocketAddr>>()?.0.ip()))
}

/// The path and query, with one character for each byte.
pub(super) fn target(request: &Parts) -> String {
    original_target(request).bytes().map(char::from).collect()
}

/// The header names and values, each on a line, with one character for each byte.
pub(super) fn headers(request: &Parts) -> String {
    let mut list = String::new();
    for (name, value) in header_lines(request) {
        list.extend([name, "\n"]);
        list.extend(value.iter().copied().map(char::from));
        list.push('\n');
    }
    list
}

/// Inside `nest`, the request's own URI lacks the prefix.
fn original_uri(request: &Parts) -> &Uri {
    let original = request.extensions.get::<OriginalUri>();
    original.map_or(&request.uri, |original| &original.0)
}

fn original_target(request: &Parts) -> &str {
    original_uri(request)
        .path_and_query()
        .map_or("/", |target| target.as_str())
}

/// The URI's host, which HTTP/2 sends in place of `Host`, replaces that header.
fn header_lines(request: &Parts) -> impl Iterator<Item = (&str, &[u8])> {
    let authority = original_uri(request).authority();
    let host = authority.and_then(|authority| authority.as_str().rsplit('@').next());
    let lines = request
        .headers
        .iter()
        .filter(move |(name, _)| host.is_none() || *name != header::HOST);
    let lines = lines.map(|(name, value)| (name.as_str(), value.as_bytes()));
    lines.chain(host.map(|host| ("host", host.as_bytes())))
}
