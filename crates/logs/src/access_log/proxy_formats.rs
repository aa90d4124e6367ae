//! Parses the default text formats of load balancers, proxies and CDNs.

use percent_encoding::percent_decode_str;

use super::{
    fields::Fault,
    prefix,
    record::Record,
    text::is_digits,
    time::is_iso_time,
    tokens::{address, split_request, tokens, unescape, unescape_haproxy, word},
};

/// The most fields of a line that are examined.
const MAX_FIELDS: usize = 32;
/// The bytes of a request line that `haproxy` logs by default.
const HAPROXY_REQUEST_BYTES: usize = 1023;

/// An AWS Application or Classic Load Balancer entry. The latter lacks the leading type field.
pub(super) fn aws_load_balancer(line: &str) -> Option<Record<'_>> {
    let line = match word(line) {
        ("http" | "https" | "h2" | "grpcs" | "ws" | "wss", rest) => rest,
        _ => line,
    };
    if !is_iso_time(line) {
        return None;
    }
    let fields: Vec<&str> = tokens(line).take(MAX_FIELDS).collect();
    let &[
        time,
        _,
        client,
        _,
        latency,
        _,
        _,
        status,
        _,
        _,
        bytes,
        request,
        ref more @ ..,
    ] = fields.as_slice()
    else {
        return None;
    };
    if !is_digits(bytes) || latency.parse::<f64>().is_err() {
        return None;
    }
    // `time` is when the response was sent; `request_creation_time` is when a limit would apply.
    let received = more.get(8).copied().filter(|it| is_iso_time(it));
    let mut record = base(received.unwrap_or(time), &unescape(request), status, bytes);
    record.push("ip", without_port(client)?);
    record.push_present("header.user-agent", unescape(more.first().unwrap_or(&"")));
    Some(record)
}

/// Envoy's default format, or Istio's extension of it. Only Istio logs the downstream address.
pub(super) fn envoy(line: &str) -> Option<Record<'_>> {
    let (time, rest) = line.strip_prefix('[')?.split_once("] ")?;
    if !is_iso_time(time) || !rest.starts_with('"') {
        return None;
    }
    let fields: Vec<&str> = tokens(rest).take(MAX_FIELDS).collect();
    let &[request, status, _flags, ref rest @ ..] = fields.as_slice() else {
        return None;
    };
    // Istio inserts response details before the byte counts.
    let details = rest.iter().position(|field| is_digits(field))?;
    let &[
        _,
        bytes,
        duration,
        _,
        hops,
        agent,
        _,
        host,
        _,
        ref more @ ..,
    ] = rest.get(details..)?
    else {
        return None;
    };
    if ![status, bytes, duration].into_iter().all(is_digits) {
        return None;
    }
    let mut record = base(time, request, status, bytes);
    if details > 0
        && let Some(peer) = more.get(3).copied().and_then(without_port)
    {
        record.push("ip", peer);
    }
    record.push_present("header.x-forwarded-for", hops);
    record.push_present("header.user-agent", agent);
    record.push_present("host", host);
    Some(record)
}

/// The `option httplog` and `option httpslog` formats of `haproxy`.
pub(super) fn haproxy(line: &str) -> Option<Record<'_>> {
    let (client, rest) = word(line);
    let (time, rest) = rest.strip_prefix('[')?.split_once("] ")?;
    let (middle, request) = rest.split_once(" \"")?;
    let fields: Vec<&str> = middle.split(' ').take(5).collect();
    let &[_frontend, _backend, timers, status, bytes] = fields.as_slice() else {
        return None;
    };
    if timers.split('/').count() != 5 {
        return None;
    }
    // A long line is truncated before its closing quote.
    let request = unescape_haproxy(request.split('"').next()?);
    let mut record = base(time, &request, status, bytes.trim_start_matches('+'));
    record.push("ip", without_port(client)?);
    let blocks = middle
        .split('{')
        .skip(1)
        .filter_map(|block| block.split('}').next());
    for (number, value) in (1..=MAX_FIELDS).zip(blocks.flat_map(|block| block.split('|'))) {
        record.push(format!("capture.{number}"), unescape_haproxy(value));
    }
    Some(record)
}

/// Whether `haproxy` logged this about a request of its own, such as the recipe's check, or about a failed connection.
pub(super) fn is_haproxy_message(line: &str) -> bool {
    let (client, rest) = word(line);
    let Some((_, rest)) = rest.strip_prefix('[').and_then(|it| it.split_once("] ")) else {
        return false;
    };
    let (frontend, _) = word(rest);
    let is_listener = frontend.contains('/') && frontend.ends_with(':');
    frontend.starts_with("<HTTPCLIENT>") || (is_listener && without_port(client).is_some())
}

/// Whether a line is an entry of `haproxy` that has lost the end of its request.
pub(super) fn is_truncated_haproxy_entry(line: &str) -> bool {
    // The limit on a line removes the closing quote, and the limit on a request its version.
    let is_truncated = |rest: &str| {
        rest.split_once('"').is_none_or(|(request, _)| {
            request.len() >= HAPROXY_REQUEST_BYTES && !request.contains(" HTTP/")
        })
    };
    line.split_once(" \"")
        .is_some_and(|(_, rest)| is_truncated(rest))
        && prefix::candidates(line)
            .any(|entry| haproxy(entry).is_some() && !is_haproxy_message(entry))
}

/// Whether a line ends as Traefik's default format does: `COUNT "ROUTER" "SERVER" 2ms`.
pub(super) fn ends_as_traefik(line: &str) -> bool {
    let is_name = |word: &str| word == "-" || word.ends_with('"');
    line.strip_suffix("ms").is_some_and(|line| {
        let words = Vec::from_iter(line.rsplit(' ').take(4));
        matches!(*words, [duration, server, router, count]
            if is_digits(duration) && is_name(server) && is_name(router) && is_digits(count))
    })
}

/// A W3C extended log entry. `names` come from the log's `#Fields:` directive.
pub(super) fn w3c<'a>(names: &'a [String], line: &'a str) -> Result<Record<'a>, Fault> {
    // CloudFront separates fields with tabs and percent-encodes them, `%` included. IIS uses spaces.
    let is_cloudfront = line.contains('\t');
    let values = line.split(if is_cloudfront { '\t' } else { ' ' });
    let (found, wanted) = (values.clone().count(), names.len());
    if found != wanted {
        return Err(Fault::Width { found, wanted });
    }
    let mut record = Record::default();
    for (name, value) in names.iter().zip(values) {
        // An encoded delimiter can only have come from the client, so that value was not encoded again.
        let has_delimiter = || {
            ["%2F", "%2f", "%3F", "%3f", "%26"]
                .iter()
                .any(|it| value.contains(it))
        };
        if is_cloudfront && value.contains('%') && !has_delimiter() {
            record.push(name, percent_decode_str(value).decode_utf8_lossy());
        } else {
            record.push_present(name, value);
        }
    }
    Ok(record)
}

/// A record with the fields that all formats have.
fn base<'a>(time: &'a str, request: &str, status: &'a str, bytes: &'a str) -> Record<'a> {
    let mut record = Record::default();
    record.push("time", time);
    if let Some((method, target)) = split_request(request) {
        record.push("path", target.to_owned());
        record.push("method", method.to_owned());
    }
    record.push_present("status", status);
    record.push("bytes", bytes);
    record
}

/// The address in `ADDRESS:PORT`. These formats may omit the brackets around an IPv6 address.
fn without_port(socket: &str) -> Option<&str> {
    let (host, port) = socket.rsplit_once(':')?;
    (is_digits(port) && address(host).is_some()).then_some(host)
}
