//! Derives the attributes of an HTTP request.
//!
//! Every request gets `ip`, `method`, `path` and `host`, and those `header.NAME`, `query.NAME` and `cookie.NAME`
//! attributes that its policy uses. Of repeated values, the first counts by default.
//!
//! Forward-auth, the middleware's endpoint and the commands all call [`AttributeRules::extract_from`]. Its
//! output is normalised: extracting it again changes nothing. Settings such as `ignore_case` are applied later, when a
//! limit reads an attribute, so that they also cover attributes that a caller passes directly.

pub(crate) mod address;
mod attributes;
pub(crate) mod credential_masks;
pub(crate) mod headers;
pub(crate) mod path;
mod reading;
mod spellings;
#[cfg(test)]
mod tests;

use std::borrow::Cow;

pub(crate) use self::attributes::{HEADER, same_name};
pub use self::{
    address::{DEFAULT_IPV6_PREFIX, client_address, parse_address},
    attributes::{
        AttributeError, Attributes, MAX_ATTRIBUTES, MAX_NAME_LENGTH, MAX_VALUE_LENGTH,
        PackedAttributes,
    },
    credential_masks::{is_credential, is_mask, is_masked_query},
    headers::header_text,
    reading::{Reading, RequestSource},
};
use self::{
    headers::Commas,
    reading::{Occurrence, OtherPaths},
};

/// The attribute that holds the second reading of a path that servers disagree about, such as `/a/b` for `/a%2Fb`.
pub const AMBIGUOUS_PATH: &str = "ambiguous_path";
/// The whole query, decoded. Callers already pass `query` with a meaning of their own.
pub(crate) const WHOLE_QUERY: &str = "url.query";
/// The token of `Authorization: Bearer`.
const BEARER: &str = "auth.bearer";
/// The attribute in which a client states the length of an upload.
pub(crate) const BODY_SIZE: &str = "header.content-length";
/// The attribute in which the proxy recipes pass the length of an upload.
const FORWARDED_BODY_SIZE: &str = "header.x-forwarded-content-length";
/// The attributes that hold the length of a request's body.
const BODY_SIZES: [&str; 2] = [BODY_SIZE, FORWARDED_BODY_SIZE];
/// The field that announces a body without a length.
const TRANSFER_ENCODING: &str = "header.transfer-encoding";
/// The attributes that every request gets, whether or not a limit uses them.
const STANDARD: [&str; 4] = ["ip", "method", "path", "host"];

/// How a policy derives, compares and displays attributes: the `[attributes]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct AttributeRules {
    /// Use the path as the client sent it, without the query.
    pub raw_path: bool,
    /// Do not apply a limit to the forms that only some routers take for its path, such as `/Login/` for `/login`.
    pub exact_paths: bool,
    /// Treat `/a/` as `/a`.
    pub ignore_trailing_slash: bool,
    /// Treat `/a;b=1` as `/a`.
    pub ignore_path_parameters: bool,
    /// Also normalise the path, host, method and `Authorization` header that a caller passes to a check.
    pub normalize_checks: bool,
    /// Attributes that are compared without regard to case.
    pub ignore_case: Vec<String>,
    /// Attributes that are compared without leading and trailing white space.
    pub trim: Vec<String>,
    /// Which value of a repeated header, query parameter or cookie counts. `None` leaves that open, so that a limit
    /// tries the first and the last.
    pub repeated: Option<Repeated>,
    /// The header, in lower case, in which a trusted proxy passes the client address. `None` means `X-Forwarded-For`.
    pub client_ip_header: Option<String>,
    /// Attributes that are masked in reports, in addition to those that [`is_credential`] finds.
    pub mask: Vec<String>,
    /// Attributes that are shown in full even though their names suggest a credential.
    pub unmask: Vec<String>,
}

/// Which value of a repeated header, query parameter or cookie counts. Empty values are skipped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Repeated {
    /// The first value.
    #[default]
    First,
    /// The last value.
    Last,
    /// All distinct values, separated by a comma and a space.
    Join,
}

impl AttributeRules {
    /// As [`extract_from`](Self::extract_from), for a request in a server's log.
    pub fn extract<'a, I>(&self, wanted: &'a [String], field: impl Fn(&str) -> I) -> Attributes<'a>
    where
        I: IntoIterator<Item = Cow<'a, str>>,
    {
        self.extract_from(RequestSource::Server(None), wanted, field)
    }

    /// Returns `ip`, `method`, `path`, `host` and the `wanted` attributes of a request.
    ///
    /// `field` returns the raw values of a request field, in the order received; [`fields`](Self::fields) lists the
    /// names. `path` is the request target, which may have a query or be an absolute URL. Any value is accepted.
    pub fn extract_from<'a, I>(
        &self,
        source: RequestSource,
        wanted: &'a [String],
        field: impl Fn(&str) -> I,
    ) -> Attributes<'a>
    where
        I: IntoIterator<Item = Cow<'a, str>>,
    {
        let reading = source.reading().map(|it| it.under(self));
        let declared = reading.unwrap_or_default();
        let first = |name: &str| Repeated::First.choose(field(name));
        let raw_target = first("path");
        let target = path::Target::split(raw_target.as_deref().unwrap_or_default());
        // A proxy cannot choose what its clients send, so these attributes accept any value, however long or odd.
        let mut attributes = Attributes::proxied();
        if let Some(ip) = first("ip") {
            attributes.insert_proxied("ip", ip);
        }
        if let Some(method) = first("method") {
            attributes.insert_proxied("method", map_cow(method, headers::method));
        }
        let is_plain = target.authority.is_none() && path::is_plain(target.path);
        if let Some(raw_target) = raw_target.clone() {
            let mut path = map_cow(raw_target, |raw| match is_plain {
                true => Cow::Borrowed(path::before(raw, '?')),
                false => self.path_of_target(raw),
            });
            if declared.decodes_slashes && target.path.contains('%') {
                path = path::normalize(&path::decode_slashes(target.path))
                    .into_owned()
                    .into();
            }
            attributes.insert_proxied("path", path);
        }
        let host_in_target = || target.authority.map(|it| Cow::Owned(it.to_owned()));
        if let Some(host) = first("host").or_else(host_in_target) {
            attributes.insert_proxied("host", map_cow(host, headers::host));
        }
        if !self.raw_path
            && !is_plain
            && let Some(alternative) = path::alternative(target.path)
        {
            attributes.insert_proxied(AMBIGUOUS_PATH, Cow::Owned(alternative));
        }
        let known = ["path", AMBIGUOUS_PATH].map(|name| attributes.value(name));
        let other_paths = OtherPaths::of(target.path, known, reading, self);
        attributes.set_readings(reading, other_paths);
        if attributes.value("method") == Some("HEAD") {
            attributes.spellings_mut().is_head = true;
        }
        if !self.raw_path && !self.exact_paths && wanted.iter().any(|name| name == "path") {
            let paths = spellings::of_paths(attributes.path_readings(), self);
            let spellings = attributes.spellings_mut();
            (spellings.paths, spellings.ignores_case) = (paths, true);
        }
        // A policy that chooses among repeated values expects them, so it takes any comma for a join.
        let commas = match source == RequestSource::JoiningProxy || self.repeated.is_some() {
            true => Commas::MayJoin,
            false => Commas::MayBeLiteral,
        };
        for name in wanted.iter().filter(|it| !STANDARD.contains(&it.as_str())) {
            let extract = |choice| Self::extract_wanted(name, target.query, choice, commas, &field);
            if let Some(value) = extract((self.repeated.unwrap_or_default(), declared)) {
                attributes.insert_proxied(name.as_str(), value);
            }
            if self.repeated.is_none() && may_repeat(name, target.query, &field) {
                let ends = [Repeated::First, Repeated::Last];
                if let [Some(first), Some(last)] =
                    ends.map(|end| extract((end, Reading::default())))
                    && first != last
                {
                    let repeats = [first, last].map(|value| (name.clone(), value.into_owned()));
                    attributes.spellings_mut().repeats.extend(repeats);
                }
            }
        }
        note_unknown_lengths(&mut attributes, source, wanted, || {
            first(TRANSFER_ENCODING).is_some()
        });
        attributes
    }

    /// The value of an attribute other than the [standard](STANDARD) ones. `query` is that of the request target.
    fn extract_wanted<'a, I>(
        name: &str,
        query: Option<&str>,
        (repeated, reading): (Repeated, Reading),
        commas: Commas,
        field: impl Fn(&str) -> I,
    ) -> Option<Cow<'a, str>>
    where
        I: IntoIterator<Item = Cow<'a, str>>,
    {
        if name.starts_with(HEADER) {
            let header = ascii_lowercase(name);
            return headers::value(&header, field(&header), repeated, commas);
        }
        // A log may have the attribute as a field of its own.
        if let Some(logged) = Repeated::First.choose(field(name)) {
            return Some(logged);
        }
        if name == BEARER {
            let lines = Vec::from_iter(field(headers::AUTHORIZATION));
            return headers::bearer(&lines, repeated, commas).map(Cow::Owned);
        }
        let parameter = name.strip_prefix("query.");
        if parameter.is_some() || name == WHOLE_QUERY {
            // A log may also keep the query apart from the path.
            let logged = Repeated::First.choose(field("query"));
            let logged_query = logged.as_deref().map(|it| it.trim_start_matches('?'));
            let query = query.or(logged_query)?;
            let Some(parameter) = parameter else {
                let spaced = query.replace('+', " ");
                let decoded = percent_encoding::percent_decode_str(&spaced).decode_utf8_lossy();
                return Some(decoded.into_owned().into());
            };
            let pairs = form_urlencoded::parse(query.as_bytes());
            let values = pairs.filter_map(|(key, value)| (key == parameter).then_some(value));
            return repeated.unless_read(reading.query, values);
        }
        let cookie = name.strip_prefix("cookie.")?;
        let lines: Vec<_> = field("header.cookie").into_iter().collect();
        repeated.unless_read(reading.cookie, headers::cookies(cookie, &lines))
    }

    /// The raw fields that the `wanted` attributes are derived from, each once.
    #[must_use]
    pub fn fields(wanted: &[String]) -> Vec<String> {
        let mut fields: Vec<String> = Vec::new();
        for name in wanted {
            let sources: &[&str] = match name.split_once('.') {
                Some(("header", _)) if is_body_size(name) => {
                    &[&name.to_ascii_lowercase(), TRANSFER_ENCODING]
                }
                Some(("header", _)) => &[&name.to_ascii_lowercase()],
                Some(("query", _) | ("url", "query")) => &[name, "path", "query"],
                Some(("auth", "bearer")) => &[name, "header.authorization"],
                Some(("cookie", _)) => &[name, "header.cookie"],
                None if name == "host" => &["host", "path"],
                None if name == AMBIGUOUS_PATH => &["path"],
                Some(_) | None => &[name],
            };
            for &source in sources {
                if !fields.iter().any(|known| known == source) {
                    fields.push(source.to_owned());
                }
            }
        }
        fields
    }

    /// The header, in lower case, that lists a request's hops.
    #[must_use]
    pub fn hops_header(&self) -> &str {
        (self.client_ip_header.as_deref()).unwrap_or("x-forwarded-for")
    }

    /// Whether an attribute is compared as an IP address: `ip`, and the header that it is taken from.
    #[must_use]
    pub fn is_address(&self, attribute: &str) -> bool {
        let headers = attribute
            .strip_prefix(HEADER)
            .zip(self.client_ip_header.as_ref());
        attribute == "ip" || headers.is_some_and(|(one, other)| one.eq_ignore_ascii_case(other))
    }

    /// Whether reports show an attribute's values masked.
    pub(crate) fn is_masked(&self, attribute: &str) -> bool {
        is_listed(&self.mask, attribute)
            || (is_credential(attribute) && !is_listed(&self.unmask, attribute))
    }

    /// Whether a path or URL has a query parameter that reports would mask.
    pub(crate) fn has_masked_query(&self, target: &str) -> bool {
        let query = target.split_once('?').map_or("", |(_, query)| query);
        form_urlencoded::parse(query.as_bytes())
            .any(|(name, value)| !value.is_empty() && self.is_masked(&format!("query.{name}")))
    }

    /// Splits a decoded query at the value of its first credential. Decoding can put `&` into that value, so its end
    /// is unknown.
    pub(crate) fn split_at_credential<'q>(&self, query: &'q str) -> Option<(&'q str, &'q str)> {
        let mut start = 0_usize;
        for part in query.split_inclusive('=') {
            start = start.saturating_add(part.len());
            let name = part.strip_suffix('=')?.rsplit(['&', '?']).next()?;
            if start < query.len() && self.is_masked(&format!("query.{name}")) {
                return query.split_at_checked(start);
            }
        }
        None
    }

    /// Whether both rules treat the case and the surrounding white space of an attribute's values alike.
    pub(crate) fn has_same_case_and_trim(&self, other: &Self, attribute: &str) -> bool {
        is_listed(&self.ignore_case, attribute) == is_listed(&other.ignore_case, attribute)
            && is_listed(&self.trim, attribute) == is_listed(&other.trim, attribute)
    }

    /// Extends `mask`, `ignore_case` and `trim` from one of a key's alternatives to the others, because they carry the
    /// same values. Addresses are left out. Returns whether anything changed.
    pub fn share_settings(&mut self, alternatives: &[String]) -> bool {
        let names = Vec::from_iter(alternatives.iter().filter(|name| !self.is_address(name)));
        let masked = names.iter().filter(|name| self.is_masked(name)).count();
        let listed = |list: &[String]| names.iter().filter(|name| is_listed(list, name)).count();
        let mut has_changed = false;
        for (count, list) in [
            (masked, &mut self.mask),
            (listed(&self.ignore_case), &mut self.ignore_case),
            (listed(&self.trim), &mut self.trim),
        ] {
            if (1..names.len()).contains(&count) {
                list.extend(names.iter().copied().cloned());
                has_changed = true;
            }
        }
        has_changed
    }

    fn path_of_target<'t>(&self, target: &'t str) -> Cow<'t, str> {
        if self.raw_path {
            return Cow::Borrowed(path::Target::split(target).path);
        }
        path::normalize_url_path(target)
    }
}

/// Notes the `wanted` lengths of a body that the request may have without stating one.
#[inline]
fn note_unknown_lengths(
    attributes: &mut Attributes<'_>,
    source: RequestSource,
    wanted: &[String],
    has_transfer_encoding: impl Fn() -> bool,
) {
    for length in BODY_SIZES {
        if is_listed(wanted, length) && attributes.value(length).is_none() {
            // A proxy does not say whether a request has a body.
            let may_have_body = length == FORWARDED_BODY_SIZE
                && source.is_proxy()
                && matches!(attributes.value("method"), Some("POST" | "PUT" | "PATCH"));
            if may_have_body || has_transfer_encoding() {
                attributes.spellings_mut().unknown_lengths.push(length);
            }
        }
    }
}

impl Repeated {
    /// The value of a repeated parameter or cookie that the framework reads, or else the one that the policy counts.
    fn unless_read<'v>(
        self,
        read: Option<Occurrence>,
        mut values: impl Iterator<Item = Cow<'v, str>>,
    ) -> Option<Cow<'static, str>> {
        let value = match read {
            Some(Occurrence::First) => values.next(),
            Some(Occurrence::Last) => values.last(),
            None => self.choose(values),
        };
        Some(value?.into_owned().into())
    }

    fn choose<'a>(self, values: impl IntoIterator<Item = Cow<'a, str>>) -> Option<Cow<'a, str>> {
        let mut values = values.into_iter().filter(|value| !value.is_empty());
        match self {
            Self::First => values.next(),
            Self::Last => values.last(),
            Self::Join => {
                let mut seen = std::collections::HashSet::new();
                let distinct = values.filter(|value| seen.insert(value.clone()));
                distinct.reduce(|mut joined, value| {
                    joined.to_mut().extend([", ", &value]);
                    joined
                })
            }
        }
    }
}

/// Whether a header or parameter may have several values. Cookies are left out, because browsers repeat them.
fn may_repeat<'a, I>(name: &str, query: Option<&str>, field: impl Fn(&str) -> I) -> bool
where
    I: IntoIterator<Item = Cow<'a, str>>,
{
    let header = match name {
        BEARER => headers::AUTHORIZATION.into(),
        _ if name.starts_with(HEADER) => ascii_lowercase(name),
        _ => return name.starts_with("query.") && query.is_some_and(|it| it.contains('&')),
    };
    let mut lines = field(&header).into_iter();
    lines.next().is_some_and(|line| line.contains(',')) || lines.next().is_some()
}

/// Whether [`AttributeRules::extract`] can derive this attribute from an HTTP request.
pub(crate) fn is_derived_from_requests(attribute: &str) -> bool {
    STANDARD.contains(&attribute)
        || [AMBIGUOUS_PATH, WHOLE_QUERY, BEARER].contains(&attribute)
        || matches!(
            attribute.split_once('.'),
            Some(("header" | "query" | "cookie", _))
        )
}

/// Whether an attribute holds the length of a request's body.
pub(crate) fn is_body_size(attribute: &str) -> bool {
    BODY_SIZES.iter().any(|name| same_name(name, attribute))
}

/// Whether a list of attribute names has this one. Header names ignore case.
pub(crate) fn is_listed(names: &[String], attribute: &str) -> bool {
    names.iter().any(|name| same_name(name, attribute))
}

/// Applies a normalisation step to `value`. Allocates only if `value` is owned or the step has to.
pub(crate) fn map_cow<'a>(
    value: Cow<'a, str>,
    step: impl FnOnce(&str) -> Cow<'_, str>,
) -> Cow<'a, str> {
    match value {
        Cow::Borrowed(value) => step(value),
        Cow::Owned(value) => Cow::Owned(step(&value).into_owned()),
    }
}

pub(crate) fn ascii_lowercase(text: &str) -> Cow<'_, str> {
    if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Cow::Owned(text.to_ascii_lowercase());
    }
    Cow::Borrowed(text)
}
