//! The field names that common log formats use for each request attribute.

/// Attributes and their other names, in order of preference. Compared with [`same_name`].
#[rustfmt::skip]
pub(super) const ALIASES: [(&str, &[&str]); 8] = [
    ("ip", &[
        "client_ip", "request.client_ip", "ClientHost", "client.address", "ClientAddr", "c-ip",
        "remote_addr", "remote_address", "remote_ip", "request.remote_ip", "request.remote_addr",
        "downstream_remote_address", "source.ip", "httpRequest.remoteIp", "ip_address",
    ]),
    ("method", &[
        "request.method", "http.method", "http.request.method", "cs-method",
        "httpRequest.requestMethod", "ClientRequestMethod",
    ]),
    ("path", &[
        "request.uri", "request.path", "request.url", "url.original", "uri", "url", "url.path",
        "cs-uri-stem", "httpRequest.requestUrl", "x-envoy-origin-path", "ClientRequestURI",
        "ClientRequestPath",
    ]),
    ("query", &["query_string", "args", "url.query", "cs-uri-query"]),
    ("host", &[
        "request.host", "http_host", "authority", "x-host-header", "cs-host", "url.domain",
        "ClientRequestHost",
    ]),
    ("user", &["remote_user", "ClientUsername", "cs-username", "user_id"]),
    ("status", &[
        "status_code", "response_code", "DownstreamStatus", "sc-status",
        "http.response.status_code", "httpRequest.status", "EdgeResponseStatus",
    ]),
    ("bytes", &[
        "body_bytes_sent", "bytes_sent", "size", "DownstreamContentSize", "sc-bytes",
        "EdgeResponseBytes",
    ]),
];

/// Names of the time field, in order of preference. Traefik's `time` is when the line was written.
#[rustfmt::skip]
pub(super) const TIME_NAMES: [&str; 11] = [
    "StartUTC", "time", "timestamp", "ts", "start_time", "msec", "time_iso8601", "time_local",
    "EdgeStartTimestamp", "datetime", "date",
];

#[rustfmt::skip]
const HEADER_PREFIXES: [&str; 7] = [
    "header.", "headers.", "request.headers.", "req.headers.", "http.request.headers.", "http_",
    "RequestHeaders.",
];

/// Compares names, ignoring ASCII case, spaces and punctuation: `Client IP` equals `client_ip`.
pub(super) fn same_name(one: &str, other: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes()
            .filter(|byte| byte.is_ascii_alphanumeric() || !byte.is_ascii())
            .map(|byte| byte.to_ascii_lowercase())
    }
    letters(one).eq(letters(other))
}

/// Other names of `attribute`.
pub(super) fn aliases(attribute: &str) -> &'static [&'static str] {
    let found = ALIASES.iter().find(|(name, _)| *name == attribute);
    found.map_or(&[], |(_, aliases)| aliases)
}

/// Whether a CSV cell names the time or the client, which marks its row as the header.
pub(super) fn is_known_column(cell: &str) -> bool {
    let mut known = TIME_NAMES.iter().chain(&["ip"]).chain(aliases("ip"));
    known.any(|name| same_name(name, cell))
}

/// The request header that a field holds, in the log's spelling.
pub(super) fn header_of(field: &str) -> Option<&str> {
    let after = |prefix: &str| {
        let (start, rest) = field.split_at_checked(prefix.len())?;
        start.eq_ignore_ascii_case(prefix).then_some(rest)
    };
    let bare = [
        "user-agent",
        "referer",
        "authorization",
        "cookie",
        "forwarded",
    ];
    HEADER_PREFIXES
        .into_iter()
        .find_map(after)
        // Traefik writes `request_User-Agent`; nginx's `request_time` is not a header.
        .or_else(|| after("request_").filter(|name| name.starts_with(char::is_uppercase)))
        .or_else(|| after("cs(")?.strip_suffix(')'))
        .or_else(|| {
            ["x-", "x_", "cf-", "cf_"]
                .into_iter()
                .find_map(after)
                .map(|_| field)
        })
        .or_else(|| {
            // Cloudflare writes `ClientRequestUserAgent`.
            let field = after("ClientRequest").unwrap_or(field);
            bare.into_iter().find(|name| same_name(name, field))
        })
}
