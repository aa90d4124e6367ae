//! Decides which checks a limit applies to, from the conditions in its policy file:
//!
//! ```toml
//! match = { path = "/api/*" }         # every condition must hold
//! except = [{ path = "/api/help/*" }] # no table may hold in full
//! absent = ["header.authorization"]   # each attribute must be missing
//! ```
//!
//! A client could evade such a limit with an *ambiguous* path. `/a%2F..%2Fb` is one segment to some servers, while
//! others decode it and serve `/b`. So doubt is always resolved towards limiting. An *exemption* (`unlimited = true`)
//! lifts limits, which reverses what is safe. For an ambiguous path, a condition on the path holds as follows:
//!
//! | | in `match` | in `except` |
//! | --- | --- | --- |
//! | limit | if either interpretation matches | never |
//! | exemption | never | always |
//!
//! A condition on `route` lists *templates* such as `/users/{id}`. If the check has a `route` attribute, the condition
//! compares that attribute. Otherwise it matches the check's path against the templates.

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
    ///
    /// For the template `/users/{id}` and the path `/users/7`, `route` is `/users/{id}` and `route.id` is `7`.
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

    /// Whether a check that lacks `attribute` still counts as having it: `route` can be derived from the path.
    pub(super) fn reads_path_for(&self, attribute: &str, attributes: &Attributes<'_>) -> bool {
        let mut conditions = self.matches.iter().chain(self.except.iter().flatten());
        attribute == ROUTE
            && attributes.value("path").is_some()
            && conditions.any(|it| it.routes.is_some())
    }

    /// The first attribute that keeps the limit from applying, or `None` if the limit applies.
    #[inline]
    pub(super) fn mismatch(&self, attributes: &Attributes<'_>) -> Option<Mismatch<'_>> {
        let fails = |it: &&Condition| !self.holds_in_match(it, attributes);
        if let Some(failed) = self.matches.iter().find(fails) {
            return Some(Mismatch {
                attribute: &failed.field.name,
                cause: self.cause_of_failure(failed, attributes),
            });
        }
        let holds = |it: &Condition| self.holds_in_except(it, attributes);
        if let Some(table) = self.except.iter().find(|table| table.iter().all(holds)) {
            return Some(Mismatch {
                attribute: &table.first()?.field.name,
                cause: MismatchCause::Except,
            });
        }
        let is_present = |it: &&Field| it.read(attributes).is_some_and(|it| !it.is_empty());
        self.absent.iter().find(is_present).map(|field| Mismatch {
            attribute: &field.name,
            cause: MismatchCause::Absent,
        })
    }

    #[inline]
    fn holds_in_match(&self, condition: &Condition, attributes: &Attributes<'_>) -> bool {
        if self.is_exemption {
            condition.certainly_holds(attributes)
        } else {
            condition.may_hold(attributes)
        }
    }

    #[inline]
    fn holds_in_except(&self, condition: &Condition, attributes: &Attributes<'_>) -> bool {
        if self.is_exemption {
            // An ambiguous path might be the excepted one, whatever it looks like.
            condition.may_hold(attributes)
                || condition
                    .compared_field(attributes)
                    .is_ambiguous(attributes)
        } else {
            condition.certainly_holds(attributes)
        }
    }

    /// Why a condition in `match` has failed.
    #[inline]
    fn cause_of_failure(&self, failed: &Condition, attributes: &Attributes<'_>) -> MismatchCause {
        let failed_only_by_ambiguity = self.is_exemption
            && failed.compared_field(attributes).syntax == Syntax::Path
            && failed.may_hold(attributes);
        if failed_only_by_ambiguity {
            MismatchCause::Ambiguous
        } else {
            MismatchCause::Match
        }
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
        // Accept each value both as written and normalised, as it is in an HTTP request.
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
        // `/login;.css` matches `*.css`, but a servlet container serves `/login`. So a wildcard must also match without
        // the `;` parameters. An exact value need not, because the policy spells its parameters out.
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
