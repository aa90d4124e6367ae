//! Recognises the variables and regular expressions of other rate limiters, and shows the form that works here.

use tollgate_limit::AttributeRules;

use super::{Finding, amounts::is_set_by_end_user};

/// The prefixes of variables in nginx, `HAProxy`, Caddy, Envoy and Cloudflare, by the kind of attribute that they stand for.
const PREFIXES: [(&str, &str); 3] = [
    (
        "header",
        "http_ hdr( req.hdr( req.fhdr( req( http.request.header. http.request.headers[ request.headers[",
    ),
    (
        "query",
        "arg_ urlp( url_param( http.request.uri.query. http.request.uri.args[",
    ),
    (
        "cookie",
        "cookie_ cook( req.cook( http.request.cookie. http.request.cookies[",
    ),
];

/// Detects another limiter's variable, or several attributes in one name.
pub(super) fn foreign_name(field: &str, name: &str) -> Option<Finding> {
    let separator = ["||", "|", "??", " or "]
        .into_iter()
        .find(|separator| name.contains(separator));
    let pieces = match separator {
        Some(separator) => Vec::from_iter(name.split(separator).map(str::trim)),
        None => Vec::from_iter(name.split([',', '+']).map(str::trim)),
    };
    let (right, is_certain) = if pieces.len() > 1 {
        let right = match (field, separator) {
            ("key", Some(_)) => format!("key = [{pieces:?}] to count by the first that is present"),
            ("match" | "except", Some(_)) => {
                format!("a table for each: {field} = [{{ ... }}, {{ ... }}]")
            }
            ("key" | "fair_by", None) | ("absent", _) => format!("{field} = {pieces:?}"),
            _ => return None,
        };
        let is_of_request = |piece: &&str| piece.contains('.') && is_set_by_end_user(piece);
        (right, pieces.iter().skip(1).any(is_of_request))
    } else {
        // A caller may well pass `cookie_id`, `arg_ids[]` or `http_x_id`.
        let is_variable = name.contains(['$', '{', '(']);
        (format!("{:?}", attribute_of_variable(name)?), is_variable)
    };
    let text = format!(
        "no proxied request has {name:?}; write {right}. If your service passes it to /v1/check, \
         write from_caller = [{name:?}] in [attributes]"
    );
    Some(finding(is_certain, text))
}

fn attribute_of_variable(name: &str) -> Option<String> {
    let bare = name.trim_matches(['$', '%', '{', '}']);
    let lower = bare.to_ascii_lowercase();
    let fixed = match lower.as_str() {
        "ip.src" | "remote_host" | "http.request.remote.host" | "http_x_forwarded_for" => "ip",
        "http_host" | "http.request.host" | "server_name" => "host",
        "http_method" | "http.request.method" | "request_method" => "method",
        "http_path" | "http.request.uri.path" => "path",
        // With `$`, these would become warnings, and fail files that pass `policies check`.
        "query" | "query_string" | "args" if bare == name => "url.query",
        "http_route" | "http_status" => return None,
        _ => {
            return PREFIXES.iter().find_map(|(kind, prefixes)| {
                let prefix = prefixes
                    .split(' ')
                    .find(|prefix| lower.starts_with(prefix))?;
                let rest = bare
                    .get(prefix.len()..)?
                    .split([')', ']'])
                    .next()?
                    .trim_matches(['"', '\'']);
                Some(match *kind {
                    "header" => format!("header.{}", rest.to_ascii_lowercase().replace('_', "-")),
                    _ => format!("{kind}.{rest}"),
                })
            });
        }
    };
    Some(fixed.to_owned())
}

/// Detects a regular expression among the values of a condition.
pub(super) fn foreign_value(name: &str, value: &str) -> Option<Finding> {
    const MARKERS: [&str; 10] = [
        "(?", "[^", "0-9]", "1-9]", "a-z]", "A-Z]", "a-f]", "\\d+", "\\w+", "\\.",
    ];
    // `auth0|123`, `~ada`, `1.*` and `items[0]` are real values.
    let is_certain = MARKERS.iter().any(|marker| value.contains(marker))
        || (value.contains('|')
            && (value.contains('(') || name.eq_ignore_ascii_case("header.user-agent")))
        || (value.len() > 4 && value.starts_with(".*") && value.ends_with(".*"))
        || (value.len() > 2 && value.starts_with("~*"));
    let is_possible = value.contains('|')
        || value.starts_with('~')
        || value.ends_with('$')
        || (name == "path" && value.contains('['));
    if name == "route" || !(is_certain || (is_possible && is_set_by_end_user(name))) {
        return None;
    }
    let example = match name {
        "path" => r#"["/api/v*/media", "/files/*"]"#,
        "host" => r#"["example.org", "*.example.org"]"#,
        _ => r#"["*bot*", "curl/*"]"#,
    };
    let mut text = format!(
        "{value:?} is not read as a regular expression; write patterns with *, such as {example}"
    );
    if value.starts_with("~*") || value.contains("(?i)") {
        text.push_str(&format!(", and ignore_case = [{name:?}] in [attributes]"));
    }
    // An application's own attribute may hold any text.
    Some(finding(is_certain && is_set_by_end_user(name), text))
}

/// Detects a crawler's bare name, an encoded query, and a host name in place of an address.
pub(super) fn unlikely_value(name: &str, value: &str, rules: &AttributeRules) -> Option<Finding> {
    if name.eq_ignore_ascii_case("header.user-agent") && !value.contains(['*', '/']) {
        return Some(Finding::Note(format!(
            "{value:?} must equal the whole header; write \"*{value}*\" to find it anywhere"
        )));
    }
    if name == "url.query" && value.contains('%') {
        return Some(Finding::Note(format!(
            "{value:?} is compared with the decoded query; write characters as they are, such as [ for %5B"
        )));
    }
    let is_name = value.contains(|letter: char| letter.is_alphabetic()) && !value.contains(':');
    (rules.is_address(name) && is_name).then(|| {
        Finding::Note(format!(
            "{value:?} matches no address, because host names are not looked up; list the networks, \
             or write {{ file = \"networks.json\" }}"
        ))
    })
}

/// Detects a key that has another value, and so another counter, when it comes as a bearer token.
pub(super) fn bearer_alternative(names: &[String], rules: &AttributeRules) -> Option<Finding> {
    let is_whole_header = |name: &&String| name.eq_ignore_ascii_case("header.authorization");
    names.iter().find(is_whole_header)?;
    let mut others = names.iter().filter(|name| !is_whole_header(name));
    let other = others.find(|name| !rules.is_address(name))?;
    names.iter().all(|name| name != "auth.bearer").then(|| {
        Finding::Note(format!(
            "\"Bearer KEY\" in header.authorization and \"KEY\" in {other} have separate counters and blocks; \
             write \"auth.bearer\" for the token alone"
        ))
    })
}

const fn finding(is_certain: bool, text: String) -> Finding {
    match is_certain {
        true => Finding::Warning(text),
        false => Finding::Note(text),
    }
}
