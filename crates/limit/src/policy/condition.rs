//! Decides whether an attribute meets a condition, such as `path = ["/login", "/api/*"]` or `ip = "10.0.0.0/8"`.
//!
//! Servers disagree about some paths: `/a%2F..%2Fb` is one segment to some, while others serve `/b`. For such an
//! *ambiguous* path, a condition may hold, but it never certainly holds. A path with dot segments has just two readings,
//! resolved and unresolved, so a condition certainly holds if it holds for both.
//!
//! A condition on `route` lists *templates* such as `/users/{id}`. If the check has a `route` attribute, the condition
//! compares that attribute like any other. Otherwise it matches the check's path against the templates.

use std::{borrow::Cow, net::IpAddr};

use ipnet::IpNet;

use super::{
    attribute_reader::{AttributeReader, ValueKind},
    route::{Case, ROUTE, Routes},
};
use crate::request::{AttributeRules, Attributes, ascii_lowercase, parse_address, path};

/// The attribute's value must match one of the exact values, patterns or networks.
#[derive(Debug)]
pub(super) struct Condition {
    reader: AttributeReader,
    /// The values without wildcards, sorted for binary search.
    exact: Vec<String>,
    patterns: Vec<Pattern>,
    /// Set if the attribute is an address.
    networks: Option<Networks>,
    /// Set if the attribute is `route`, and some value is a template.
    routes: Option<Routes>,
    /// For `path`: this condition in lower case, for routers that ignore case.
    lowercase: Option<Box<Self>>,
}

impl Condition {
    /// A condition in which `*` is a wildcard.
    pub(super) fn new(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let mut condition = Self::case_sensitive(name, values, rules);
        if condition.reader.kind == ValueKind::Path {
            let mut rules = rules.clone();
            rules.ignore_case.push(name.to_owned());
            condition.lowercase = Some(Box::new(Self::case_sensitive(name, values, &rules)));
        }
        condition
    }

    /// As [`new`](Self::new), without regard to a router's reading of case.
    fn case_sensitive(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let mut condition = Self::literal(name, values, rules);
        let kind = condition.reader.kind;
        let patterns = &mut condition.patterns;
        // `literal` took every value as exact. Move those with a wildcard to the patterns.
        for text in condition.exact.extract_if(.., |text| text.contains('*')) {
            patterns.push(Pattern::new(&text));
            match kind {
                // `/v1/*` must match `/v1/`. That path loses its trailing slash, so add `/v1` as a pattern.
                ValueKind::Path if rules.ignore_trailing_slash => {
                    patterns.extend(text.strip_suffix("/*").map(Pattern::new));
                }
                // An IPv6 address is also compared in its canonical form, which has lower-case digits.
                ValueKind::Address => patterns.push(Pattern::new(&text.to_ascii_lowercase())),
                ValueKind::Path | ValueKind::Text => {}
            }
        }
        condition
    }

    /// A condition in which `*` is an ordinary character, except in a route template.
    pub(super) fn literal(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let reader = AttributeReader::new(name, rules);
        let spellings = values.iter().map(|value| reader.spellings(value));
        let mut exact: Vec<_> = spellings
            .flat_map(|it| [it.written, it.normalized])
            .collect();
        exact.sort_unstable();
        exact.dedup();
        let networks = values.iter().filter_map(|it| parse_network(it));
        Self {
            networks: (reader.kind == ValueKind::Address).then(|| Networks::new(networks)),
            reader,
            exact,
            patterns: Vec::new(),
            routes: Routes::new(name, values, rules),
            lowercase: None,
        }
    }

    /// The attribute that the policy file names.
    pub(super) fn attribute(&self) -> &str {
        &self.reader.name
    }

    /// The attributes that the condition reads: the named one, and `path` if there are route templates.
    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        let path = self.routes().map(|routes| routes.path.name.as_str());
        std::iter::once(self.attribute()).chain(path)
    }

    pub(super) const fn routes(&self) -> Option<&Routes> {
        self.routes.as_ref()
    }

    /// Whether the value matches under at least one reading. Some paths have two: `/a%2Fb` is `/a/b` to some servers.
    /// Use this where a match makes a limit apply.
    pub(super) fn may_hold(&self, attributes: &Attributes<'_>) -> bool {
        let comparison = self.comparison(attributes);
        let reader = comparison.reader();
        let case = Case::of(reader, attributes);
        let accepts = |value: Cow<'_, str>| comparison.accepts(&value, case);
        reader.canonical_value(attributes).is_some_and(accepts)
            || reader.other_readings(attributes).any(accepts)
    }

    /// Whether the value matches however the server reads it. Use this where a match frees a check from a limit.
    pub(super) fn certainly_holds(&self, attributes: &Attributes<'_>) -> bool {
        let comparison = self.comparison(attributes);
        let reader = comparison.reader();
        let accepts = |value: &str| comparison.accepts(value, Case::Sensitive);
        let Some(value) = reader.canonical_value(attributes).filter(|it| accepts(it)) else {
            return false;
        };
        if reader.kind != ValueKind::Path {
            return true;
        }
        // `/login;.css` matches `*.css`, but a servlet container serves `/login`. So a wildcard must also match without
        // the `;` parameters. An exact value need not, because the policy spells its parameters out.
        let holds_for_every_reading = match reader.unresolved_path(attributes) {
            Some(unresolved) => accepts(&unresolved),
            None => !reader.is_ambiguous_path(attributes),
        };
        holds_for_every_reading
            && (self.is_exact(&value) || accepts(&path::without_parameters(&value)))
    }

    pub(super) fn compares_path(&self, attributes: &Attributes<'_>) -> bool {
        self.comparison(attributes).reader().kind == ValueKind::Path
    }

    /// Whether the condition compares a path that has readings besides those that [`may_hold`](Self::may_hold) tries.
    pub(super) fn compares_ambiguous_path(&self, attributes: &Attributes<'_>) -> bool {
        let reader = self.comparison(attributes).reader();
        reader.is_ambiguous_path(attributes) && reader.unresolved_path(attributes).is_none()
    }

    #[inline]
    fn comparison(&self, attributes: &Attributes<'_>) -> Comparison<'_> {
        match &self.routes {
            Some(routes) if attributes.value(ROUTE).is_none() => {
                Comparison::PathWithTemplates(routes)
            }
            Some(_) | None => Comparison::AttributeWithValues(self),
        }
    }

    /// Compares an address with the networks and patterns, and any other value with the exact values and patterns.
    fn matches_listed_value(&self, value: &str) -> bool {
        let matches = |text: &str| self.patterns.iter().any(|pattern| pattern.matches(text));
        if let Some(networks) = &self.networks
            && let Some(address) = parse_address(value.trim())
        {
            return networks.contains(address)
                || (!self.patterns.is_empty()
                    && (matches(value) || matches(&address.to_string())));
        }
        self.is_exact(value) || matches(value)
    }

    fn is_exact(&self, value: &str) -> bool {
        self.exact
            .binary_search_by(|it| it.as_str().cmp(value))
            .is_ok()
    }
}

/// What a condition compares for one check.
#[derive(Clone, Copy)]
enum Comparison<'a> {
    AttributeWithValues(&'a Condition),
    PathWithTemplates(&'a Routes),
}

impl<'a> Comparison<'a> {
    const fn reader(self) -> &'a AttributeReader {
        match self {
            Self::AttributeWithValues(condition) => &condition.reader,
            Self::PathWithTemplates(routes) => &routes.path,
        }
    }

    #[inline]
    fn accepts(self, value: &str, case: Case) -> bool {
        match self {
            Self::AttributeWithValues(condition) => match (&condition.lowercase, case) {
                (Some(lowercase), Case::Ignored) => {
                    lowercase.matches_listed_value(&ascii_lowercase(value))
                }
                (Some(_), Case::Sensitive) | (None, _) => condition.matches_listed_value(value),
            },
            Self::PathWithTemplates(routes) => routes.accepts(value, case),
        }
    }
}

/// A wildcard pattern for attribute values: `*` matches any run of characters, and everything else is literal.
///
/// Matching does not recurse and takes time proportional to the value's length times the number of stars, so
/// no pattern can stall a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    /// The literal parts between the stars; one part means that there is no star.
    parts: Vec<String>,
}

impl Pattern {
    /// Parses a pattern. Every string is valid.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self {
            parts: text.split('*').map(str::to_owned).collect(),
        }
    }

    /// Whether the whole value matches.
    #[must_use]
    pub fn matches(&self, value: &str) -> bool {
        let Some((first, rest)) = self.parts.split_first() else {
            return value.is_empty();
        };
        let Some((last, middle)) = rest.split_last() else {
            return first == value;
        };
        // An empty `String` has a dangling pointer, on which `memcmp` takes 100 ns on some processors.
        let after_first = if first.is_empty() {
            Some(value)
        } else {
            value.strip_prefix(first.as_str())
        };
        let Some(mut unmatched) = after_first else {
            return false;
        };
        for part in middle {
            let Some((_, after)) = unmatched.split_once(part.as_str()) else {
                return false;
            };
            unmatched = after;
        }
        last.is_empty() || unmatched.ends_with(last.as_str())
    }
}

/// Parses an address or a CIDR network. Host bits are cleared, and an IPv4-mapped network becomes IPv4.
#[must_use]
pub fn parse_network(text: &str) -> Option<IpNet> {
    let text = text.trim();
    let Some((written, length)) = text.split_once('/') else {
        return parse_address(text).map(IpNet::from);
    };
    let address = parse_address(written)?;
    let mut length: u8 = length.parse().ok()?;
    // `::ffff:10.0.0.0/104` has been parsed as IPv4, but its length still includes the 96 bits of the IPv6 prefix.
    if address.is_ipv4() && written.contains(':') {
        length = length.checked_sub(96)?;
    }
    Some(IpNet::new(address, length).ok()?.trunc())
}

/// A set of networks. A lookup takes constant time on average and logarithmic time at worst.
///
/// The networks become sorted, disjoint address ranges. An index divides their span into about as many equal buckets as
/// there are ranges, so a lookup computes the address's bucket and binary-searches only the ranges that touch it.
#[derive(Debug)]
struct Networks {
    v4: Ranges,
    v6: Ranges,
}

impl Networks {
    fn new(networks: impl Iterator<Item = IpNet>) -> Self {
        let (v4, v6) = networks.partition(|network| network.addr().is_ipv4());
        Self {
            v4: Ranges::new(v4),
            v6: Ranges::new(v6),
        }
    }

    fn contains(&self, address: IpAddr) -> bool {
        let ranges = if address.is_ipv4() {
            &self.v4
        } else {
            &self.v6
        };
        ranges.find(bits(address)).is_some()
    }
}

/// The ranges of one address family. An address is in bucket `(address - base) >> shift`.
#[derive(Debug)]
struct Ranges {
    ranges: Vec<Range>,
    /// For each bucket, the number of ranges that start before it.
    index: Vec<usize>,
    base: u128,
    shift: u32,
}

#[derive(Clone, Copy, Debug)]
struct Range {
    first: u128,
    last: u128,
}

impl Ranges {
    fn new(mut networks: Vec<IpNet>) -> Self {
        // CIDR networks nest or are disjoint, and the enclosing one sorts first.
        networks.sort_unstable();
        networks.dedup_by(|later, earlier| earlier.contains(&*later));
        let range = |network: &IpNet| Range {
            first: bits(network.network()),
            last: bits(network.broadcast()),
        };
        let ranges: Vec<_> = networks.iter().map(range).collect();
        let base = ranges.first().map_or(0, |range| range.first);
        let span = ranges.last().map_or(0, |it| it.last.saturating_sub(base));
        // Choose the width of a bucket so that there are about as many buckets as ranges.
        let shift = span
            .max(1)
            .ilog2()
            .saturating_sub(ranges.len().max(1).ilog2());
        let bucket = |range: &Range| range.first.saturating_sub(base).unbounded_shr(shift);
        let buckets = 0..=span.unbounded_shr(shift).saturating_add(1);
        let index = buckets.map(|at| ranges.partition_point(|range| bucket(range) < at));
        Self {
            index: index.collect(),
            ranges,
            base,
            shift,
        }
    }

    fn find(&self, address: u128) -> Option<&Range> {
        let bucket = address.checked_sub(self.base)?.unbounded_shr(self.shift);
        let &[from, to] = self
            .index
            .get(usize::try_from(bucket).ok()?..)?
            .first_chunk()?;
        // The last range that starts before the bucket may reach into it.
        let candidates = self.ranges.get(from.saturating_sub(1)..to)?;
        let range = candidates.get(candidates.partition_point(|range| range.last < address))?;
        (range.first <= address).then_some(range)
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use ipnet::IpNet;
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::{Networks, Pattern, bits};

    fn check(pattern: &str, matching: &[&str], other: &[&str]) {
        let parsed = Pattern::new(pattern);
        for value in matching {
            assert!(parsed.matches(value), "{pattern} must match {value}");
        }
        for value in other {
            assert!(!parsed.matches(value), "{pattern} must not match {value}");
        }
    }

    #[test]
    fn a_wildcard_matches_any_substring() {
        check("free", &["free"], &["", "fre", "freee", "xfree"]);
        check("*", &["", "anything"], &[]);
        check("/v1/*", &["/v1/", "/v1/a/b"], &["/v1", "/v2/a"]);
        check("*.html", &[".html", "a.html"], &["a.htm", "a.html "]);
        check("a*b*c", &["abc", "aXbYc", "abbc"], &["ab", "acb", "ac"]);
        check("a*a", &["aa", "aba"], &["a"]);
        check("", &[""], &["a"]);
    }

    fn address(bits: u128, is_v4: bool) -> IpAddr {
        if is_v4 {
            Ipv4Addr::from_bits(bits as u32).into()
        } else {
            Ipv6Addr::from_bits(bits).into()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn lookup_agrees_with_a_linear_scan(parts in vec(any::<(u128, bool, u8)>(), 0..30), shift in 0..128) {
            let list: Vec<_> = parts.iter().map(|&(bits, is_v4, length)| {
                let length = length % if is_v4 { 33 } else { 129 };
                IpNet::new(address(bits >> shift, is_v4), length).unwrap().trunc()
            }).collect();
            let set = Networks::new(list.iter().copied());
            for edge in list.iter().flat_map(|it| [it.network(), it.broadcast()]) {
                for (step, is_v4) in [-1, 0, 1].into_iter().flat_map(|it| [(it, true), (it, false)]) {
                    let probe = address(bits(edge).wrapping_add_signed(step), is_v4);
                    prop_assert_eq!(set.contains(probe), list.iter().any(|it| it.contains(&probe)));
                }
            }
        }
    }
}
