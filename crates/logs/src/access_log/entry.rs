//! Parses the common and combined log formats of Apache, nginx and Traefik.

use std::{borrow::Cow, net::IpAddr};

use super::{
    fields::Fault,
    record::Record,
    text::{fit_value, is_digits},
    time::is_iso_time,
    tokens::{address, quoted, split_request, tokens, unescape, word},
};

/// The most custom fields that are read after the standard ones.
const MAX_EXTRA_FIELDS: usize = 32;

/// One line in the common or combined log format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The virtual host without its port, if the line starts with one (Apache's `vhost_combined`).
    pub host: Option<&'a str>,
    /// The client as logged: an address, a list of addresses or a host name.
    pub client: &'a str,
    /// The authenticated user.
    pub user: Option<Cow<'a, str>>,
    /// The time as logged: `17/May/2015:10:05:03 +0000`.
    pub time: &'a str,
    /// The method, if the request line is valid.
    pub method: Option<&'a str>,
    /// The path without its query, if the request line is valid.
    pub path: Option<Cow<'a, str>>,
    /// The response status.
    pub status: u16,
    /// The response size in bytes; `-` is 0.
    pub bytes: u64,
    /// The `Referer` header, in the combined format.
    pub referrer: Option<Cow<'a, str>>,
    /// The `User-Agent` header, in the combined format.
    pub user_agent: Option<Cow<'a, str>>,
}

impl<'a> Entry<'a> {
    /// Parses a line; `None` if it is in neither format.
    #[must_use]
    pub fn parse(line: &'a str) -> Option<Self> {
        let parts = Parts::split(line.trim_end())?;
        let origin = Origin::parse(parts.origin)?;
        let (method, target) = split_request(parts.request).unzip();
        let present = |value: &'a str| (!matches!(value, "" | "-")).then(|| unescape(value));
        Some(Self {
            host: present(origin.host).map(|_| origin.host),
            client: origin.client,
            user: present(origin.user),
            time: parts.time,
            method,
            path: target
                .and_then(|it| it.split(['?', '#']).next())
                .map(unescape),
            status: parts.status.parse().ok()?,
            bytes: parts.bytes.parse().ok()?,
            referrer: present(parts.referrer),
            user_agent: present(parts.user_agent),
        })
    }

    /// The entry as check attributes, truncated to fit but not normalised.
    pub fn attributes(&self) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
        [
            ("ip", Some(fit_value(self.client))),
            ("method", self.method.map(fit_value)),
            ("path", self.path.as_deref().map(fit_value)),
            ("status", Some(Cow::Owned(self.status.to_string()))),
            ("user", self.user.as_deref().map(fit_value)),
            ("host", self.host.map(fit_value)),
            ("header.referer", self.referrer.as_deref().map(fit_value)),
            (
                "header.user-agent",
                self.user_agent.as_deref().map(fit_value),
            ),
        ]
        .into_iter()
        .filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Parses a line into a record.
pub(super) fn record(line: &str) -> Result<Record<'_>, Fault> {
    let parts = Parts::split(line).ok_or(Fault::NotAnEntry)?;
    let origin = Origin::parse(parts.origin).ok_or(Fault::UnknownClient)?;
    let (method, target) = split_request(parts.request).unwrap_or_default();
    let mut record = Record::default();
    for (name, value) in [
        ("time", parts.time),
        ("ip", origin.client),
        ("path", target),
        ("method", method),
        ("host", origin.host),
        ("user", origin.user),
        ("status", parts.status),
        ("bytes", parts.bytes),
        ("header.referer", parts.referrer),
        ("header.user-agent", parts.user_agent),
    ] {
        record.push_present(name, unescape(value));
    }
    // The `main` format in nginx's default configuration appends X-Forwarded-For.
    if let Some((hops, _)) = quoted(parts.extra)
        && hops.rsplit(',').next().and_then(address).is_some()
    {
        record.push("header.x-forwarded-for", hops);
    }
    for (number, value) in (1..=MAX_EXTRA_FIELDS).zip(tokens(parts.extra)) {
        record.push_present(format!("extra.{number}"), unescape(value));
    }
    Ok(record)
}

/// The fields of a line, still escaped.
struct Parts<'a> {
    origin: &'a str,
    time: &'a str,
    request: &'a str,
    status: &'a str,
    bytes: &'a str,
    referrer: &'a str,
    user_agent: &'a str,
    extra: &'a str,
}

impl<'a> Parts<'a> {
    fn split(line: &'a str) -> Option<Self> {
        let (end, _) = line.match_indices(']').find(|(at, _)| {
            line.get(at + 1..)
                .is_some_and(|rest| rest.trim_start().starts_with('"'))
        })?;
        let (origin, time) = line.get(..end)?.rsplit_once('[')?;
        let (request, rest) = quoted(line.get(end + 1..)?.trim_start())?;
        let (status, rest) = word(rest);
        let (bytes, rest) = word(rest);
        let bytes = if bytes == "-" { "0" } else { bytes };
        let (referrer, rest) = quoted(rest).unwrap_or(("", rest));
        let (user_agent, extra) = quoted(rest).unwrap_or(("", rest));
        let origin = origin.trim();
        // Behind a prefix, an Envoy entry looks like the common format with nine or more extra fields.
        let is_envoy = is_iso_time(time)
            && bytes == "0"
            && referrer.is_empty()
            && tokens(extra).nth(8).is_some();
        let is_valid = !is_envoy && (is_digits(status) || status == "-") && is_digits(bytes);
        is_valid.then_some(Self {
            origin,
            time,
            request,
            status,
            bytes,
            referrer,
            user_agent,
            extra,
        })
    }
}

/// The text before the time: `[vhost] client identity user`.
struct Origin<'a> {
    host: &'a str,
    client: &'a str,
    user: &'a str,
}

impl<'a> Origin<'a> {
    /// Returns `None` unless exactly one word or list can be the client.
    fn parse(text: &'a str) -> Option<Self> {
        Self::after_host("", text).or_else(|| {
            let (first, rest) = word(text);
            // Of two bare addresses, either may be the proxy.
            if first.parse::<IpAddr>().is_ok() {
                return None;
            }
            let with_port = first.rsplit_once(':').filter(|(_, port)| is_digits(port));
            let host = with_port.map_or(first, |(host, _)| host);
            let origin = Self::after_host(host, rest)?;
            let is_host = is_host_name(host) || address(host).is_some();
            (is_host && origin.client != "-").then_some(origin)
        })
    }

    fn after_host(host: &'a str, text: &'a str) -> Option<Self> {
        let (mut last, mut rest) = word(text);
        while last.ends_with(',') {
            (last, rest) = word(rest);
        }
        let client = text.strip_suffix(rest)?.trim_end().trim_matches('"');
        // A proxy or forwarded list in parentheses follows the client, or replaces the identity.
        let after_note = rest
            .trim_start()
            .strip_prefix('(')
            .and_then(|it| it.split_once(") "));
        let (identity, user) = match after_note.map(|(_, rest)| word(rest.trim_start())) {
            Some((user, "")) => ("-", user),
            Some(words) => words,
            None => word(rest),
        };
        let is_hop = |hop: &str| address(hop).is_some() || is_host_name(hop.trim());
        let is_address = client.rsplit(',').next().and_then(address).is_some();
        let is_client = if is_address {
            client.split(',').all(is_hop)
        } else {
            (is_host_name(client) || client == "unix:")
                && !user.split(' ').any(|it| address(it).is_some())
        };
        // A user name may contain spaces, but so does an unknown prefix.
        let is_aligned =
            !user.is_empty() && is_host_name(identity) && (identity == "-" || !user.contains(' '));
        (is_client && is_aligned).then_some(Self { host, client, user })
    }
}

fn is_host_name(text: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_*".contains(&byte);
    let ends_in_number = text
        .rsplit_once('.')
        .is_some_and(|(_, label)| is_digits(label));
    !text.is_empty() && text.bytes().all(is_legal) && !ends_in_number
}

#[cfg(test)]
mod tests {
    use super::Entry;

    fn attributes(line: &str) -> Vec<(&'static str, String)> {
        let entry = Entry::parse(line).unwrap();
        entry
            .attributes()
            .map(|(name, value)| (name, value.into_owned()))
            .collect()
    }

    fn pairs(list: &[(&'static str, &str)]) -> Vec<(&'static str, String)> {
        list.iter()
            .map(|(name, value)| (*name, (*value).to_owned()))
            .collect()
    }

    #[test]
    fn parses_the_common_format() {
        let line =
            r#"10.0.0.1 - frank [10/Oct/2000:13:55:36 -0700] "GET /a.gif HTTP/1.0" 200 2326"#;
        let wanted = [
            ("ip", "10.0.0.1"),
            ("method", "GET"),
            ("path", "/a.gif"),
            ("status", "200"),
            ("user", "frank"),
        ];
        assert_eq!(attributes(line), pairs(&wanted));
        let entry = Entry::parse(line).unwrap();
        assert_eq!(
            (entry.bytes, entry.time),
            (2326, "10/Oct/2000:13:55:36 -0700")
        );
    }

    #[test]
    fn parses_the_combined_format_without_the_query() {
        let line = r#"2001:db8::1 - - [17/May/2015:10:05:03 +0000] "POST /s?q=1 HTTP/2.0" 429 - "http://a/" "curl/8 (\"x\")""#;
        let wanted = [
            ("ip", "2001:db8::1"),
            ("method", "POST"),
            ("path", "/s"),
            ("status", "429"),
            ("header.referer", "http://a/"),
            ("header.user-agent", "curl/8 (\"x\")"),
        ];
        assert_eq!(attributes(line), pairs(&wanted));
    }

    #[test]
    fn a_host_before_the_client_is_read() {
        for (host, shown) in [
            ("a.example:443", "a.example"),
            ("a.example", "a.example"),
            ("[2001:db8::1]:80", "[2001:db8::1]"),
        ] {
            let line = format!(r#"{host} 10.0.0.1 - - [t] "GET / HTTP/1.1" 200 0"#);
            let wanted = [
                ("ip", "10.0.0.1"),
                ("method", "GET"),
                ("path", "/"),
                ("status", "200"),
                ("host", shown),
            ];
            assert_eq!(attributes(&line), pairs(&wanted));
        }
    }

    #[test]
    fn an_invalid_request_line_has_no_method_or_path() {
        for request in ["-", "", r"\x16\x03\x01", "garbage"] {
            let line = format!(r#"10.0.0.1 - - [t] "{request}" 400 0 "-" "-""#);
            assert_eq!(
                attributes(&line),
                pairs(&[("ip", "10.0.0.1"), ("status", "400")]),
                "{request}"
            );
        }
    }

    #[test]
    fn values_are_made_to_fit_attributes() {
        let long = "é".repeat(600);
        let line = format!("10.0.0.1 - a\tb [t] \"GET /{long} HTTP/1.1\" 200 0");
        let found = attributes(&line);
        assert!(found.iter().all(|(_, value)| value.len() <= 1024));
        assert!(found.contains(&("user", "a?b".to_owned())));
    }

    #[test]
    fn other_lines_are_rejected() {
        for line in [
            "",
            " ",
            "10.0.0.1",
            "10.0.0.1 - -",
            "10.0.0.1 - - [t] GET / HTTP/1.1 200 0",
            r#"10.0.0.1 - - [t] "GET / HTTP/1.1"#,
            r#"10.0.0.1 - - [t] "GET / HTTP/1.1" ok 0"#,
            r#"10.0.0.1 - - [t] "GET / HTTP/1.1" 200 many"#,
            r#"10.0.0.1 - - "GET / HTTP/1.1" 200 0"#,
            "\u{0}\u{0}\"[]\"",
        ] {
            assert_eq!(Entry::parse(line), None, "{line:?}");
        }
    }
}
