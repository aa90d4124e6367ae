//! Decides which checks a limit applies to: every `match` condition holds, no `except` table holds in full, and every
//! attribute in `absent` is missing. A condition on `route` compares the path with *templates* such as `/users/{id}`.
//!
//! Servers disagree about the meaning of an *ambiguous* path such as `/a%2F..%2Fb`, so doubt is resolved towards
//! limiting. A condition that imposes a limit needs to hold for only one interpretation. One that lifts a limit never
//! holds for an ambiguous path: a limit's `except`, or the `match` of an *exemption* (`unlimited = true`).

use super::{
    Pattern,
    attribute_comparison::{Field, Syntax},
    networks::{Networks, parse_network},
    route::{ROUTE, Routes},
};
use crate::{
    policy::spec::{LimitNumber, LimitOptions, LimitSpec},
    request::{AttributeRules, Attributes, parse_address, path},
};

/// Why a limit does not select a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Mismatch<'a> {
    /// The attribute that keeps the limit from applying.
    pub attribute: &'a str,
    /// The condition that the attribute fails.
    pub cause: MismatchCause,
}

/// The condition that excludes a check from a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MismatchCause {
    /// The attribute does not satisfy `match`.
    Match,
    /// The path satisfies the `match` of an exemption, but is ambiguous.
    Ambiguous,
    /// The attribute satisfies `except`.
    Except,
    /// The attribute is present, and listed in `absent`.
    Absent,
}

#[derive(Debug)]
pub(super) struct Selector {
    matches: Vec<Condition>,
    except: Vec<Vec<Condition>>,
    absent: Vec<Field>,
    is_exemption: bool,
}

impl Selector {
    pub(super) fn new(spec: &LimitSpec, options: &LimitOptions) -> Self {
        let rules = &*options.rules;
        let compile = |table: &Vec<(String, Vec<String>)>| {
            let table = table.iter();
            table
                .map(|(name, values)| Condition::new(name, values, rules))
                .collect()
        };
        Self {
            matches: compile(&spec.matches),
            except: options.except.iter().map(compile).collect(),
            absent: options
                .absent
                .iter()
                .map(|it| Field::new(it, rules))
                .collect(),
            is_exemption: spec.limit == LimitNumber::Unlimited,
        }
    }

    pub(super) fn attributes(&self) -> impl Iterator<Item = &str> {
        let conditions = self.matches.iter().chain(self.except.iter().flatten());
        let fields = conditions.flat_map(|it| {
            std::iter::once(&it.field).chain(it.routes.as_ref().map(|routes| &routes.path))
        });
        fields.chain(&self.absent).map(|field| field.name.as_str())
    }

    /// The value of `route` or `route.NAME`, taken from the path by the templates in `match`.
    pub(super) fn route_parameter(
        &self,
        attribute: &str,
        attributes: &Attributes<'_>,
    ) -> Option<String> {
        let name = match attribute {
            ROUTE => None,
            _ => Some(attribute.strip_prefix("route.")?),
        };
        let routes = self.matches.iter().find_map(|it| it.routes.as_ref())?;
        routes.value(name, attributes)
    }

    /// The route templates in `match`, possibly repeated.
    pub(super) fn route_templates(&self) -> impl Iterator<Item = &str> {
        let routes = self.matches.iter().filter_map(|it| it.routes.as_ref());
        routes.flat_map(Routes::texts)
    }

    /// Whether `attribute` is `route`, and the path can take its place.
    pub(super) fn reads_path_for(&self, attribute: &str, attributes: &Attributes<'_>) -> bool {
        let mut conditions = self.matches.iter().chain(self.except.iter().flatten());
        attribute == ROUTE
            && attributes.value("path").is_some()
            && conditions.any(|it| it.routes.is_some())
    }

    /// The first attribute that keeps the limit from applying.
    #[inline]
    pub(super) fn mismatch(&self, attributes: &Attributes<'_>) -> Option<Mismatch<'_>> {
        // Doubt favours limiting, so an exemption swaps the strict and the lenient test.
        let selects = |it: &Condition| {
            if self.is_exemption {
                it.certainly_holds(attributes)
            } else {
                it.may_hold(attributes)
            }
        };
        let excepts = |it: &Condition| {
            if self.is_exemption {
                // An ambiguous path might be the excepted one, whatever it looks like.
                it.may_hold(attributes) || it.compared_field(attributes).is_ambiguous(attributes)
            } else {
                it.certainly_holds(attributes)
            }
        };
        let is_present = |it: &&Field| it.read(attributes).is_some_and(|it| !it.is_empty());
        let (field, cause) = if let Some(failed) = self.matches.iter().find(|it| !selects(it)) {
            if self.is_exemption
                && failed.compared_field(attributes).syntax == Syntax::Path
                && failed.may_hold(attributes)
            {
                (&failed.field, MismatchCause::Ambiguous)
            } else {
                (&failed.field, MismatchCause::Match)
            }
        } else if let Some(table) = self.except.iter().find(|all| all.iter().all(excepts)) {
            (&table.first()?.field, MismatchCause::Except)
        } else {
            (self.absent.iter().find(is_present)?, MismatchCause::Absent)
        };
        Some(Mismatch {
            attribute: &field.name,
            cause,
        })
    }
}

/// A condition on one attribute: its value must match one of the exact values, patterns or networks.
#[derive(Debug)]
pub(super) struct Condition {
    pub(super) field: Field,
    /// The values without wildcards, sorted for binary search.
    exact: Vec<String>,
    patterns: Vec<Pattern>,
    networks: Option<Networks>,
    routes: Option<Routes>,
}

impl Condition {
    /// A condition in which `*` is a wildcard.
    fn new(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let mut condition = Self::literal(name, values, rules);
        condition.routes = Routes::new(name, values, rules);
        let strips_slash = condition.field.syntax == Syntax::Path && rules.ignore_trailing_slash;
        for text in condition.exact.extract_if(.., |text| text.contains('*')) {
            condition.patterns.push(Pattern::new(&text));
            // `/v1/*` matches `/v1/`, which is read as `/v1`.
            let directory = text.strip_suffix("/*").filter(|_| strips_slash);
            condition.patterns.extend(directory.map(Pattern::new));
            // An IPv6 address is also compared in its canonical form, which has lower-case digits.
            if condition.networks.is_some() {
                condition
                    .patterns
                    .push(Pattern::new(&text.to_ascii_lowercase()));
            }
        }
        condition
    }

    /// A condition in which `*` is an ordinary character.
    pub(super) fn literal(name: &str, values: &[String], rules: &AttributeRules) -> Self {
        let field = Field::new(name, rules);
        let mut exact: Vec<_> = values.iter().flat_map(|it| field.spellings(it)).collect();
        exact.sort_unstable();
        exact.dedup();
        let networks = values.iter().filter_map(|it| parse_network(it));
        Self {
            networks: (field.syntax == Syntax::Address).then(|| Networks::new(networks)),
            field,
            exact,
            patterns: Vec::new(),
            routes: None,
        }
    }

    /// The attribute to compare, and the templates to compare it with, if any. Route templates apply to the path,
    /// unless the check names its `route` itself.
    #[inline]
    fn compared(&self, attributes: &Attributes<'_>) -> (&Field, Option<&Routes>) {
        match &self.routes {
            Some(routes) if attributes.value(ROUTE).is_none() => (&routes.path, Some(routes)),
            Some(_) | None => (&self.field, None),
        }
    }

    fn compared_field(&self, attributes: &Attributes<'_>) -> &Field {
        let (field, _) = self.compared(attributes);
        field
    }

    /// Whether the value matches, or the second interpretation of an ambiguous path does.
    fn may_hold(&self, attributes: &Attributes<'_>) -> bool {
        let (field, routes) = self.compared(attributes);
        let accepts =
            |it: &str| routes.map_or_else(|| self.accepts(it), |routes| routes.accepts(it));
        field.read(attributes).is_some_and(|it| accepts(&it))
            || field.alternative(attributes).is_some_and(|it| accepts(&it))
    }

    /// Whether the attribute matches however the server interprets it.
    pub(super) fn certainly_holds(&self, attributes: &Attributes<'_>) -> bool {
        let (field, routes) = self.compared(attributes);
        let accepts =
            |it: &str| routes.map_or_else(|| self.accepts(it), |routes| routes.accepts(it));
        let Some(value) = field.read(attributes).filter(|it| accepts(it)) else {
            return false;
        };
        if field.syntax != Syntax::Path {
            return true;
        }
        // `/login;.css` matches `*.css`, but a servlet container serves `/login`.
        !field.is_ambiguous(attributes)
            && (self.is_exact(&value) || accepts(&path::without_parameters(&value)))
    }

    /// Compares an address with the networks and patterns, and any other value with the exact values and patterns.
    fn accepts(&self, value: &str) -> bool {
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
