//! A condition on one attribute of a check, such as `path = ["/login", "/api/*"]` or `ip = "10.0.0.0/8"`.
//!
//! Servers disagree about some paths: `/a%2F..%2Fb` is one segment to some, while others serve `/b`. For such an
//! *ambiguous* path, a condition may hold, but it never certainly holds.
//!
//! A condition on `route` lists *templates* such as `/users/{id}`. If the check has a `route` attribute, the condition
//! compares that attribute like any other. Otherwise it matches the check's path against the templates.

use super::{
    ignore_case_and_trim::{AttributeReader, ValueKind},
    networks::{Networks, parse_network},
    route::{ROUTE, Routes},
};
use crate::request::{AttributeRules, Attributes, parse_address, path};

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
}

impl Condition {
    /// A condition in which `*` is a wildcard.
    pub(super) fn new(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let mut condition = Self::literal(name, values, rules);
        condition.routes = Routes::new(name, values, rules);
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

    /// A condition in which `*` is an ordinary character.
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
            routes: None,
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
        reader
            .canonical_value(attributes)
            .is_some_and(|value| comparison.accepts(&value))
            || reader
                .alternative_path(attributes)
                .is_some_and(|path| comparison.accepts(&path))
    }

    /// Whether the value matches however the server reads it. Use this where a match frees a check from a limit.
    pub(super) fn certainly_holds(&self, attributes: &Attributes<'_>) -> bool {
        let comparison = self.comparison(attributes);
        let reader = comparison.reader();
        let Some(value) = reader
            .canonical_value(attributes)
            .filter(|it| comparison.accepts(it))
        else {
            return false;
        };
        if reader.kind != ValueKind::Path {
            return true;
        }
        // `/login;.css` matches `*.css`, but a servlet container serves `/login`. So a wildcard must also match without
        // the `;` parameters. An exact value need not, because the policy spells its parameters out.
        !reader.is_ambiguous_path(attributes)
            && (self.is_exact(&value) || comparison.accepts(&path::without_parameters(&value)))
    }

    pub(super) fn compares_path(&self, attributes: &Attributes<'_>) -> bool {
        self.comparison(attributes).reader().kind == ValueKind::Path
    }

    pub(super) fn compares_ambiguous_path(&self, attributes: &Attributes<'_>) -> bool {
        self.comparison(attributes)
            .reader()
            .is_ambiguous_path(attributes)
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
    fn accepts(self, value: &str) -> bool {
        match self {
            Self::AttributeWithValues(condition) => condition.matches_listed_value(value),
            Self::PathWithTemplates(routes) => routes.accepts(value),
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
        let Some(mut unmatched) = value.strip_prefix(first.as_str()) else {
            return false;
        };
        for part in middle {
            let Some((_, after)) = unmatched.split_once(part.as_str()) else {
                return false;
            };
            unmatched = after;
        }
        unmatched.ends_with(last.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::Pattern;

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
    fn a_star_matches_any_run() {
        check("free", &["free"], &["", "fre", "freee", "xfree"]);
        check("*", &["", "anything"], &[]);
        check("/v1/*", &["/v1/", "/v1/a/b"], &["/v1", "/v2/a"]);
        check("*.html", &[".html", "a.html"], &["a.htm", "a.html "]);
        check("a*b*c", &["abc", "aXbYc", "abbc"], &["ab", "acb", "ac"]);
        check("a*a", &["aa", "aba"], &["a"]);
        check("", &[""], &["a"]);
    }
}
