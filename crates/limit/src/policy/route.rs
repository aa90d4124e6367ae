//! Matches a check's path against route templates such as `/users/{id}/orders`.
//!
//! A parameter matches one segment, or the part of it between a fixed prefix and suffix, and is never empty. A `*` does
//! the same without a name, but a final `/*` matches the rest of the path. An [index] finds the
//! templates that a path might match, so a long list costs about as much as a short one.
//! `{id:int}` matches only an [integer], and gives all its spellings one value.
//!
//! A limit can also count by a template: by `route`, the template that matched, or by a parameter, as in `route.id`.

mod edits;
mod index;
mod integer;

use std::borrow::Cow;

use smallvec::SmallVec;

pub use self::edits::{loses_route_parameter, moved_templates};
use self::index::Index;
use super::attribute_reader::{AttributeReader, ValueKind};
use crate::request::{AttributeRules, Attributes, path};

/// The attribute whose values are templates.
pub(super) const ROUTE: &str = "route";

/// An attribute that a template derives from a path.
#[derive(Clone, Copy)]
enum RouteAttribute<'a> {
    /// `route`: the template itself.
    Template,
    /// `route.NAME`: the value of this parameter.
    Parameter(&'a str),
}

impl<'a> RouteAttribute<'a> {
    fn parse(attribute: &'a str) -> Option<Self> {
        match attribute {
            ROUTE => Some(Self::Template),
            _ => attribute.strip_prefix("route.").map(Self::Parameter),
        }
    }
}

/// How the ASCII letters of a path are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Case {
    Sensitive,
    Ignored,
}

impl Case {
    /// How the application's router compares the attribute of `reader`.
    #[inline]
    pub(super) fn of(reader: &AttributeReader, attributes: &Attributes<'_>) -> Self {
        if reader.router_ignores_case(attributes) {
            Self::Ignored
        } else {
            Self::Sensitive
        }
    }

    /// How the most lenient router compares it.
    #[inline]
    pub(super) fn of_any_router(reader: &AttributeReader, attributes: &Attributes<'_>) -> Self {
        match reader.kind == ValueKind::Path && attributes.may_ignore_case() {
            true => Self::Ignored,
            false => Self::Sensitive,
        }
    }

    fn equal(self, one: &str, other: &str) -> bool {
        match self {
            // On an empty `String`'s dangling pointer, `memcmp` takes 100 ns on some processors.
            Self::Sensitive | Self::Ignored if one.is_empty() => other.is_empty(),
            Self::Sensitive => one == other,
            Self::Ignored => one.eq_ignore_ascii_case(other),
        }
    }
}

/// The templates of one condition.
#[derive(Clone, Debug)]
pub(super) struct Routes {
    /// Reads a check's path in the form in which the policy compares paths.
    pub(super) path: AttributeReader,
    templates: Vec<Template>,
    index: Index,
}

#[derive(Clone, Debug)]
struct Template {
    /// As the policy spells it.
    text: String,
    segments: Vec<Segment>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Segment {
    Literal(String),
    /// A parameter, or a `*` if it has no name.
    Parameter {
        prefix: String,
        name: Option<String>,
        kind: Kind,
        suffix: String,
    },
    /// This segment and all that follow.
    Rest,
}

/// What a parameter matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Kind {
    #[default]
    Text,
    Integer,
}

impl Routes {
    /// `None` unless the attribute is `route` and one of its values is a template. Other values, such as `checkout`,
    /// are skipped here: they can match only a `route` attribute that a check passes itself.
    pub(super) fn new(attribute: &str, values: &[String], rules: &AttributeRules) -> Option<Self> {
        if attribute != ROUTE {
            return None;
        }
        let path = AttributeReader::new("path", rules);
        let mut templates = Vec::new();
        for text in values {
            let Ok(starred) = StarredTemplate::parse(text) else {
                continue;
            };
            // `/café/{id}` must match as written and as HTTP encodes it, `/caf%C3%A9/7`.
            let spellings = path.spellings(&starred.text);
            templates.push(Template::new(text, &spellings.written, &starred.stars));
            if spellings.normalized != spellings.written {
                templates.push(Template::new(text, &spellings.normalized, &starred.stars));
            }
        }
        (!templates.is_empty()).then(|| Self {
            path,
            index: Index::new(&templates),
            templates,
        })
    }

    /// The templates as the policy spells them, possibly repeated.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.templates.iter().map(|it| it.text.as_str())
    }

    /// Orders the templates as routers do: at the first segment in which two differ, the narrower one comes first.
    pub(super) fn most_specific_first(mut self) -> Self {
        // There are at most 2,048, and each instantiation of `sort` adds kilobytes to the binary.
        let mut ordered: Vec<Template> = Vec::new();
        for template in self.templates {
            let position =
                ordered.partition_point(|other| other.breadths().le(template.breadths()));
            ordered.insert(position, template);
        }
        self.index = Index::new(&ordered);
        self.templates = ordered;
        self
    }

    /// The templates that match any reading of a check's path, in order.
    pub(super) fn matching(&self, attributes: &Attributes<'_>) -> impl Iterator<Item = &str> {
        let case = Case::of(&self.path, attributes);
        let canonical = self.path.canonical_value(attributes).into_iter();
        let paths = canonical.chain(self.path.other_readings(attributes));
        self.matching_any(paths, case)
            .map(|template| template.text.as_str())
    }

    /// The first template that matches any spelling of a check's path.
    pub(super) fn first_of_any_spelling(&self, attributes: &Attributes<'_>) -> Option<&str> {
        let case = Case::of_any_router(&self.path, attributes);
        let mut matching = self.matching_any(self.path.every_spelling(attributes), case);
        matching.next().map(|template| template.text.as_str())
    }

    /// The first template that matches this path.
    pub(super) fn first_for(&self, path: &str, case: Case) -> Option<&str> {
        let first = self.matching_any([path], case).next();
        first.map(|template| template.text.as_str())
    }

    /// The templates that match any of these paths, in order.
    fn matching_any(
        &self,
        paths: impl IntoIterator<Item = impl AsRef<str>>,
        case: Case,
    ) -> impl Iterator<Item = &Template> {
        let mut positions = SmallVec::<usize, 4>::new();
        for path in paths {
            self.index.candidates(path.as_ref(), &mut |position| {
                let template = self.templates.get(position);
                if template.is_some_and(|template| template.matches(path.as_ref(), case)) {
                    positions.push(position);
                }
            });
        }
        positions.sort_unstable();
        positions.dedup();
        let positions = positions.into_iter();
        positions.filter_map(|position| self.templates.get(position))
    }

    pub(super) fn accepts(&self, path: &str, case: Case) -> bool {
        self.matching_any([path], case).next().is_some()
    }

    /// Derives `route` or `route.NAME` from a check's path, by the first template that matches and supplies it.
    ///
    /// If the framework is known, the path as its router reads it comes first. Servers disagree about some paths, so
    /// these forms follow in order. For the template `/users/{id}`:
    ///
    /// 1. The path with hidden dot segments *resolved*: `/users/x%2F..%2F7` has the id `7`. This comes first because a
    ///    client could otherwise get a fresh counter for every `x`.
    /// 2. The path as given: `/users/a%2F..` resolves to a path that does not match, so its id is `a%2F..`.
    /// 3. The other readings: `/users%2F7` matches only as `/users/7`, and `/users/..` only unresolved.
    /// 4. The other spellings, such as `/Users/7/`.
    pub(super) fn derive(&self, attribute: &str, attributes: &Attributes<'_>) -> Option<String> {
        let wanted = RouteAttribute::parse(attribute)?;
        let case = Case::of(&self.path, attributes);
        let derive = |path: Cow<'_, str>| self.derive_from_path(wanted, &path, case);
        let resolved = self.path.raw_value_for_key(attributes)?;
        (self.path.routed_path(attributes).and_then(derive))
            .or_else(|| self.derive_with_toggled_slash(wanted, attributes, case))
            .or_else(|| derive(self.path.canonicalize(&resolved)))
            .or_else(|| derive(self.path.canonical_value(attributes)?))
            .or_else(|| self.path.other_readings(attributes).find_map(derive))
            .or_else(|| {
                let case = Case::of_any_router(&self.path, attributes);
                let mut spellings = self.path.every_spelling(attributes);
                spellings.find_map(|path| self.derive_from_path(wanted, &path, case))
            })
    }

    /// Derives from the router's path with the trailing slash added or removed, if the router ignores that.
    fn derive_with_toggled_slash(
        &self,
        wanted: RouteAttribute<'_>,
        attributes: &Attributes<'_>,
        case: Case,
    ) -> Option<String> {
        attributes
            .reading()
            .filter(|it| it.ignores_trailing_slash)?;
        let toggled = path::toggle_trailing_slash(&self.path.routed_path(attributes)?);
        self.derive_from_path(wanted, &toggled, case)
    }

    fn derive_from_path(
        &self,
        wanted: RouteAttribute<'_>,
        path: &str,
        case: Case,
    ) -> Option<String> {
        let mut matching = self.matching_any([path], case);
        matching.find_map(|template| match wanted {
            RouteAttribute::Template => Some(template.text.clone()),
            RouteAttribute::Parameter(name) => {
                template.capture(path, name, case).map(Cow::into_owned)
            }
        })
    }
}

impl Template {
    /// For the `text` `/users/{id}`, `starred` is `/users/*`, and `stars` describes each of its stars.
    fn new(text: &str, starred: &str, stars: &[Star<'_>]) -> Self {
        let mut stars = stars.iter().copied();
        let mut parts = starred.split('/').peekable();
        let mut segments = Vec::new();
        while let Some(part) = parts.next() {
            let Some((prefix, suffix)) = part.split_once('*') else {
                segments.push(Segment::Literal(part.to_owned()));
                continue;
            };
            segments.push(match stars.next().unwrap_or_default() {
                Star { name: None, .. } if part == "*" && parts.peek().is_none() => Segment::Rest,
                Star { name, kind } => Segment::Parameter {
                    prefix: prefix.to_owned(),
                    name: name.map(str::to_owned),
                    kind,
                    suffix: suffix.to_owned(),
                },
            });
        }
        let text = text.to_owned();
        Self { text, segments }
    }

    /// For each segment, a number that is higher if it matches more.
    fn breadths(&self) -> impl Iterator<Item = u8> {
        self.segments.iter().map(|segment| match segment {
            Segment::Literal(_) => 0,
            Segment::Parameter { prefix, suffix, .. }
                if !prefix.is_empty() || !suffix.is_empty() =>
            {
                1
            }
            Segment::Parameter {
                kind: Kind::Integer,
                ..
            } => 2,
            Segment::Parameter { .. } => 3,
            Segment::Rest => 4,
        })
    }

    fn matches(&self, path: &str, case: Case) -> bool {
        let mut parts = path.split('/');
        let all_match = self.segments.iter().all(|segment| {
            parts.next().is_some_and(|part| match segment {
                Segment::Literal(text) => case.equal(text, part),
                Segment::Parameter { .. } => segment.value_in(part, case).is_some(),
                Segment::Rest => true,
            })
        });
        all_match && (matches!(self.segments.last(), Some(Segment::Rest)) || parts.next().is_none())
    }

    fn capture<'p>(&self, path: &'p str, wanted: &str, case: Case) -> Option<Cow<'p, str>> {
        let mut pairs = self.segments.iter().zip(path.split('/'));
        let (segment, part) = pairs.find(|(segment, _)| segment.name() == Some(wanted))?;
        segment.value_in(part, case)
    }
}

impl Segment {
    fn name(&self) -> Option<&str> {
        match self {
            Self::Parameter { name, .. } => name.as_deref(),
            Self::Literal(_) | Self::Rest => None,
        }
    }

    fn value_in<'p>(&self, part: &'p str, case: Case) -> Option<Cow<'p, str>> {
        let Self::Parameter {
            prefix,
            kind,
            suffix,
            ..
        } = self
        else {
            return None;
        };
        let (start, rest) = part.split_at_checked(prefix.len())?;
        let (value, end) = rest.split_at_checked(rest.len().checked_sub(suffix.len())?)?;
        if value.is_empty() || !case.equal(start, prefix) || !case.equal(end, suffix) {
            return None;
        }
        match kind {
            Kind::Text => Some(value.into()),
            Kind::Integer => integer::canonical(value).map(Cow::Owned),
        }
    }
}

/// The names of a route template's parameters, in order.
///
/// # Errors
/// What keeps the text from being a template, as the rest of a sentence about it.
pub fn route_parameters(template: &str) -> Result<Vec<&str>, &'static str> {
    let stars = StarredTemplate::parse(template)?.stars;
    Ok(stars.into_iter().filter_map(|it| it.name).collect())
}

/// Whether an attribute is `route` or `route.NAME`.
pub(super) fn is_route_attribute(attribute: &str) -> bool {
    RouteAttribute::parse(attribute).is_some()
}

/// Whether a path that matches a template has this attribute: `route`, or `route.NAME` for one of its parameters.
#[must_use]
pub fn supplies(template: &str, attribute: &str) -> bool {
    match RouteAttribute::parse(attribute) {
        Some(RouteAttribute::Template) => true,
        Some(RouteAttribute::Parameter(name)) => {
            route_parameters(template).is_ok_and(|names| names.contains(&name))
        }
        None => false,
    }
}

/// A template with a `*` in place of each parameter. It can be normalised like a path, which would encode braces.
#[derive(Default)]
struct StarredTemplate<'a> {
    /// `/users/*/*` for `/users/{id}/*`.
    text: String,
    stars: Vec<Star<'a>>,
}

/// What a `*` stands for: a parameter, or itself if it has no name.
#[derive(Clone, Copy, Default)]
struct Star<'a> {
    name: Option<&'a str>,
    kind: Kind,
}

impl<'a> StarredTemplate<'a> {
    fn parse(template: &'a str) -> Result<Self, &'static str> {
        let relative = template.strip_prefix('/').ok_or("does not start with /")?;
        let mut starred = Self::default();
        for segment in relative.split('/') {
            starred.text.push('/');
            starred.push_segment(segment)?;
        }
        Ok(starred)
    }

    fn push_segment(&mut self, segment: &'a str) -> Result<(), &'static str> {
        let Some(start) = segment.find(['{', '}', '*']) else {
            self.text.push_str(segment);
            return Ok(());
        };
        let (prefix, rest) = segment.split_at(start);
        let (star, suffix) = match rest.strip_prefix('*') {
            Some(suffix) => (Star::default(), suffix),
            None => {
                split_parameter(rest).ok_or("has a parameter that is not a plain name in braces")?
            }
        };
        if star.name.is_some() && self.stars.iter().any(|it| it.name == star.name) {
            return Err("names a parameter twice");
        }
        if suffix.contains(['{', '}', '*']) {
            return Err("has more than one parameter or * in a segment");
        }
        self.text.extend([prefix, "*", suffix]);
        self.stars.push(star);
        Ok(())
    }
}

/// Splits `{id}.json` or `{id:int}.json` into the parameter and `.json`.
fn split_parameter(text: &str) -> Option<(Star<'_>, &str)> {
    let (parameter, suffix) = text.strip_prefix('{')?.split_once('}')?;
    let (name, kind) = match parameter.strip_suffix(":int") {
        Some(name) => (name, Kind::Integer),
        None => (parameter, Kind::Text),
    };
    let star = Star {
        name: Some(name),
        kind,
    };
    let is_legal = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '-');
    (!name.is_empty() && name.chars().all(is_legal)).then_some((star, suffix))
}
