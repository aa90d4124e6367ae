//! Route templates such as `/users/{id}/orders`, which `match` and `except` compare with a check's path.
//!
//! A parameter matches one segment, or the part of it between a fixed prefix and suffix, and is never empty. A `*` does
//! the same without a name, but a final `/*` matches the rest of the path. Matching takes linear time.
//!
//! A limit can also count by a template: by `route`, the template that matched, or by a parameter, as in `route.id`.

use std::borrow::Cow;

use super::attribute_comparison::Field;
use crate::request::{AttributeRules, Attributes};

/// The attribute whose values are templates.
pub(super) const ROUTE: &str = "route";

/// The templates of one condition.
#[derive(Debug)]
pub(super) struct Routes {
    /// Reads a check's path in the form in which the policy compares paths.
    pub(super) path: Field,
    templates: Vec<Template>,
}

#[derive(Debug)]
struct Template {
    /// As the policy spells it.
    text: String,
    segments: Vec<Segment>,
}

#[derive(Debug)]
enum Segment {
    Literal(String),
    /// A parameter, or a `*` if it has no name.
    Variable {
        prefix: String,
        name: Option<String>,
        suffix: String,
    },
    /// This segment and all that follow.
    Rest,
}

impl Routes {
    /// `None` unless the attribute is `route` and one of its values is a template. Other values, such as `checkout`,
    /// are skipped here: they can match only a `route` attribute that a check passes itself.
    pub(super) fn new(attribute: &str, values: &[String], rules: &AttributeRules) -> Option<Self> {
        if attribute != ROUTE {
            return None;
        }
        let path = Field::new("path", rules);
        let mut templates = Vec::new();
        for text in values {
            let Ok((starred, names)) = split_variables(text) else {
                continue;
            };
            // `/café/{id}` must match as written and as HTTP encodes it, `/caf%C3%A9/7`. Encoding would
            // also change the braces, so the parameters are stars in this step.
            let mut spellings = Vec::from(path.spellings(&starred));
            spellings.dedup();
            templates.extend(spellings.iter().map(|it| Template::new(text, it, &names)));
        }
        (!templates.is_empty()).then_some(Self { path, templates })
    }

    /// The templates as the policy spells them, possibly repeated.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.templates.iter().map(|it| it.text.as_str())
    }

    pub(super) fn accepts(&self, path: &str) -> bool {
        self.templates.iter().any(|it| it.matches(path))
    }

    /// The value that a limit counts by: that of the `parameter`, or if that is `None`, the first matching template.
    ///
    /// Servers disagree about some paths, so three forms are tried in order. For the template `/users/{id}`:
    ///
    /// 1. The path with hidden dot segments *resolved*: `/users/x%2F..%2F7` has the id `7`. This comes first because a
    ///    client could otherwise get a fresh counter for every `x`.
    /// 2. The path as given: `/users/a%2F..` resolves to a path that does not match, so its id is `a%2F..`.
    /// 3. The path as a lenient server reads it: `/users%2F7` matches only as `/users/7`.
    pub(super) fn value(
        &self,
        parameter: Option<&str>,
        attributes: &Attributes<'_>,
    ) -> Option<String> {
        let value_in = |path: Cow<'_, str>| {
            let mut matching = self.templates.iter().filter(|it| it.matches(&path));
            matching.find_map(|it| match parameter {
                Some(name) => it.capture(&path, name).map(str::to_owned),
                None => Some(it.text.clone()),
            })
        };
        let resolved = self.path.key(attributes)?;
        let as_given = || self.path.read(attributes);
        let lenient = || self.path.alternative(attributes);
        value_in(self.path.fold(&resolved))
            .or_else(|| value_in(as_given()?))
            .or_else(|| value_in(lenient()?))
    }
}

impl Template {
    /// `names` has an entry for each `*` in `starred`.
    fn new(text: &str, starred: &str, names: &[Option<&str>]) -> Self {
        let mut names = names.iter();
        let mut parts = starred.split('/').peekable();
        let mut segments = Vec::new();
        while let Some(part) = parts.next() {
            let Some((prefix, suffix)) = part.split_once('*') else {
                segments.push(Segment::Literal(part.to_owned()));
                continue;
            };
            segments.push(match names.next().copied().flatten() {
                None if part == "*" && parts.peek().is_none() => Segment::Rest,
                name => Segment::Variable {
                    prefix: prefix.to_owned(),
                    name: name.map(str::to_owned),
                    suffix: suffix.to_owned(),
                },
            });
        }
        let text = text.to_owned();
        Self { text, segments }
    }

    fn matches(&self, path: &str) -> bool {
        let mut parts = path.split('/');
        let all_match = self.segments.iter().all(|segment| {
            parts.next().is_some_and(|part| match segment {
                Segment::Literal(text) => text == part,
                Segment::Variable { .. } => segment.value_in(part).is_some(),
                Segment::Rest => true,
            })
        });
        all_match && (matches!(self.segments.last(), Some(Segment::Rest)) || parts.next().is_none())
    }

    fn capture<'p>(&self, path: &'p str, wanted: &str) -> Option<&'p str> {
        let (segment, part) = self.segments.iter().zip(path.split('/')).find(
            |(it, _)| matches!(it, Segment::Variable { name: Some(name), .. } if name == wanted),
        )?;
        segment.value_in(part)
    }
}

impl Segment {
    fn value_in<'p>(&self, part: &'p str) -> Option<&'p str> {
        let Self::Variable { prefix, suffix, .. } = self else {
            return None;
        };
        let value = part.strip_prefix(prefix.as_str())?;
        value
            .strip_suffix(suffix.as_str())
            .filter(|it| !it.is_empty())
    }
}

/// The names of a route template's parameters, in order.
///
/// # Errors
/// What keeps the text from being a template, as the rest of a sentence about it.
pub fn route_parameters(template: &str) -> Result<Vec<&str>, &'static str> {
    let (_, names) = split_variables(template)?;
    Ok(names.into_iter().flatten().collect())
}

/// Whether an attribute is `route` or `route.NAME`.
pub(super) fn is_route_attribute(attribute: &str) -> bool {
    attribute == ROUTE || attribute.starts_with("route.")
}

/// Whether a path that matches a template has this attribute: `route`, or `route.NAME` for one of its parameters.
pub(super) fn supplies(template: &str, attribute: &str) -> bool {
    match attribute.strip_prefix("route.") {
        Some(name) => route_parameters(template).is_ok_and(|names| names.contains(&name)),
        None => attribute == ROUTE,
    }
}

/// The template with a `*` for each parameter, and the name of each `*` that has one.
fn split_variables(template: &str) -> Result<(String, Vec<Option<&str>>), &'static str> {
    let relative = template.strip_prefix('/').ok_or("does not start with /")?;
    let (mut starred, mut names) = (String::new(), Vec::new());
    for segment in relative.split('/') {
        starred.push('/');
        let Some(at) = segment.find(['{', '}', '*']) else {
            starred.push_str(segment);
            continue;
        };
        let (prefix, variable) = segment.split_at(at);
        let parameter = variable.strip_prefix('{').and_then(|it| it.split_once('}'));
        let is_legal = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '-');
        let (name, suffix) = match (parameter, variable.strip_prefix('*')) {
            (Some((name, _)), _) if names.contains(&Some(name)) => {
                return Err("names a parameter twice");
            }
            (Some((name, suffix)), _) if !name.is_empty() && name.chars().all(is_legal) => {
                (Some(name), suffix)
            }
            (None, Some(suffix)) => (None, suffix),
            _ => return Err("has a parameter that is not a plain name in braces"),
        };
        if suffix.contains(['{', '}', '*']) {
            return Err("has more than one parameter or * in a segment");
        }
        starred.extend([prefix, "*", suffix]);
        names.push(name);
    }
    Ok((starred, names))
}
