//! Describes a request as its end user sent it.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
};

use axum::extract::{ConnectInfo, OriginalUri, connect_info::MockConnectInfo};
use http::{Method, Uri, header, request::Parts};
use tollgate_limit::{AttributeRules, Attributes, MAX_ATTRIBUTES, Reading, header_text};

use crate::{Check, CodecError, Subject, fit_value, tower::question::pairs_of};

/// How axum reads requests: its router, `Query` of a map, and the `CookieJar` of axum-extra. The last entry
/// announces support for `refund_statuses`.
pub(super) const READING: &str = "head=get, query=last, cookie=last, report=refund";
/// `ip`, `method`, `path`, `host` and the mark of an ambiguous path.
const FIXED_ATTRIBUTES: usize = 5;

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

/// The values of one header.
pub(super) fn values<'a>(request: &'a Parts, header: &str) -> Vec<Cow<'a, str>> {
    let lines = header_lines(request).filter(|(name, _)| *name == header);
    lines.map(|(_, value)| header_text(value)).collect()
}

/// Adds the attributes that a node before 0.7.0 cannot derive.
///
/// The policy is unknown here, so all must fit. Otherwise an end user could displace the one that a limit counts by.
pub(super) fn derive_attributes(
    check: &mut Check<'_>,
    request: &Parts,
    ip: &str,
) -> Result<(), CodecError> {
    let is_inline = matches!(check.subject, Subject::Inline { .. });
    let pairs = pairs_of(check);
    let given = pairs
        .iter()
        .filter(|(_, value)| !is_inline || !value.is_empty());
    *pairs = given
        .map(|(name, value)| (name.to_owned(), fit_value(value).into_owned()))
        .collect();
    if is_inline {
        if pairs.is_empty() {
            pairs.push("ip", fit_value(ip).into_owned());
        }
        return Ok(());
    }
    let names = attribute_names(request);
    if names.len() + pairs.len() + FIXED_ATTRIBUTES > MAX_ATTRIBUTES {
        return Err(CodecError::TooLarge);
    }
    let field = |field: &str| match field {
        "ip" => vec![Cow::Borrowed(ip)],
        "method" if request.method == Method::HEAD => vec!["GET".into()],
        "method" => vec![request.method.as_str().into()],
        "path" => vec![original_target(request).into()],
        "host" => values(request, field),
        _ => values(request, field.strip_prefix("header.").unwrap_or_default()),
    };
    let derived =
        AttributeRules::default().extract_as(Some(Reading::parse(READING)), &names, field);
    for (name, value) in derived.iter() {
        if pairs.iter().all(|(known, _)| known != name) {
            pairs.push(name.to_owned(), fit_value(value).into_owned());
        }
    }
    Ok(())
}

/// The names of a request's headers, query parameters and cookies.
fn attribute_names(request: &Parts) -> Vec<String> {
    let cookie = |pair: &str| Some(format!("cookie.{}", pair.split_once('=')?.0.trim()));
    let query = request.uri.query().unwrap_or_default();
    let cookies = values(request, "cookie").join(";");
    let names = request.headers.keys().map(|name| format!("header.{name}"));
    let names = names
        .chain(form_urlencoded::parse(query.as_bytes()).map(|(name, _)| format!("query.{name}")));
    let names = names.chain(cookies.split(';').filter_map(cookie));
    let valid = names.filter(|name| Attributes::new().insert(name.as_str(), "").is_ok());
    Vec::from_iter(valid.collect::<BTreeSet<_>>())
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
