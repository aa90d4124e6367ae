//! Decides which values of an attribute are equal, when a limit matches on it or counts by it.
//!
//! A client must not escape a limit by spelling a value differently. A [`Field`] therefore rewrites values in two
//! stages:
//! 1. *Normalising* gives a value the form that it has when extracted from HTTP. For example, a host becomes lower
//!    case.
//! 2. *Folding* applies the policy's [`AttributeRules`], in this order: trim, drop path parameters, drop a trailing
//!    slash, lower the case.
//!
//! | A value from | Is normalised | Is folded |
//! | --- | --- | --- |
//! | An HTTP request | Already, when it was extracted | Yes |
//! | A caller of the check API | Only if the policy sets `normalize_checks` | Yes |
//! | The policy file (a *pattern*) | Yes, but it also matches as written | Yes |
//!
//! A path is *ambiguous* if servers disagree about its meaning. Some read `/a%2F..%2Fb` as one segment, and others as
//! `/b`, which is its *alternative*. Limits match either reading, but exemptions (`unlimited = true`) never match such
//! a path.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::request::{
    AMBIGUOUS_PATH, AttributeRules, Attributes, ascii_lowercase, chain, headers, path, same_name,
};

type Step = fn(&str) -> Cow<'_, str>;

/// How to normalise one kind of attribute.
#[derive(Clone, Copy)]
struct Normalizers {
    pattern: Step,
    value: Step,
}

impl Normalizers {
    /// `None` if the attribute has no normal form.
    fn of(name: &str, rules: &AttributeRules) -> Option<Self> {
        let same = |step: Step| Self {
            pattern: step,
            value: step,
        };
        Some(match name {
            // A value loses its query. Dropping the query of a pattern would extend it to other requests.
            "path" if !rules.raw_path => Self {
                pattern: path::normalize,
                value: |it| AttributeRules::default().path(it),
            },
            // A value loses its port. Dropping the port of a pattern would extend it to every port.
            "host" => Self {
                pattern: |it| ascii_lowercase(it.trim_end_matches('.')),
                value: headers::host,
            },
            "method" => same(headers::method),
            _ if headers::is_authorization(name) => same(headers::authorization),
            // A value has been decoded already, and decoding it twice would change it.
            _ if name.starts_with("query.") || name.starts_with("cookie.") => Self {
                pattern: |it| percent_decode_str(it).decode_utf8_lossy(),
                value: |it| it.into(),
            },
            _ => return None,
        })
    }
}

/// A reference to an attribute, and the steps that make equivalent values equal.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) syntax: Syntax,
    /// Normalises a pattern.
    pattern_step: Option<Step>,
    /// Normalises a check's value. `None` without `normalize_checks`.
    value_step: Option<Step>,
    folds: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Syntax {
    Address,
    Path,
    Text,
}

impl Field {
    pub(super) fn new(name: &str, rules: &AttributeRules) -> Self {
        let syntax = match name {
            "path" => Syntax::Path,
            _ if rules.is_address(name) => Syntax::Address,
            _ => Syntax::Text,
        };
        let normalizers = Normalizers::of(name, rules);
        let is_in = |list: &[String]| list.iter().any(|listed| same_name(listed, name));
        let is_path = syntax == Syntax::Path;
        let folds: [(bool, Step); 4] = [
            (is_in(&rules.trim), |it| it.trim().into()),
            (
                is_path && rules.ignore_path_parameters,
                path::without_parameters,
            ),
            (
                is_path && rules.ignore_trailing_slash,
                path::without_trailing_slash,
            ),
            (is_in(&rules.ignore_case), |it| it.to_lowercase().into()),
        ];
        let folds = folds
            .into_iter()
            .filter_map(|(is_on, step)| is_on.then_some(step));
        Self {
            name: name.to_owned(),
            syntax,
            pattern_step: normalizers.map(|it| it.pattern),
            value_step: normalizers
                .filter(|_| rules.normalize_checks)
                .map(|it| it.value),
            folds: folds.collect(),
        }
    }

    const fn normalizes_values(&self) -> bool {
        self.value_step.is_some()
    }

    /// The value to compare; `None` if the attribute is absent.
    pub(super) fn read<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        attributes.value(&self.name).map(|value| self.fold(value))
    }

    /// Runs both stages on a check's value: normalises it if the policy asks for that, and then folds it.
    #[inline]
    pub(super) fn fold<'a>(&self, value: &'a str) -> Cow<'a, str> {
        let steps = self.value_step.iter().chain(&self.folds);
        steps.fold(Cow::Borrowed(value), chain)
    }

    /// The two folded forms of a pattern: as written, which a caller of the check API may pass, and normalised.
    pub(super) fn spellings(&self, written: &str) -> [String; 2] {
        let normalized = match self.pattern_step {
            // Decoding a literal star would turn it into a wildcard.
            Some(step) if step(written).matches('*').count() <= written.matches('*').count() => {
                step(written)
            }
            Some(_) | None => written.into(),
        };
        [written.into(), normalized].map(|it| self.folds.iter().fold(it, chain).into_owned())
    }

    /// The alternative of an ambiguous path. An HTTP request brings it along in the attribute [`AMBIGUOUS_PATH`]. For a
    /// path from the check API, it is computed here if such paths are normalised.
    pub(super) fn alternative<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        if self.syntax != Syntax::Path {
            return None;
        }
        let alternative = attributes
            .value(AMBIGUOUS_PATH)
            .map(Cow::Borrowed)
            .or_else(|| {
                if !self.normalizes_values() {
                    return None;
                }
                let given = attributes.value(&self.name)?;
                path::alternative(path::Target::split(given).path).map(Cow::Owned)
            });
        alternative.map(|it| chain(it, |it| self.fold(it)))
    }

    /// Whether the attribute is an ambiguous path. An unnormalised path that may leave its directory counts as one.
    pub(super) fn is_ambiguous(&self, attributes: &Attributes<'_>) -> bool {
        let Some(given) = attributes
            .value(&self.name)
            .filter(|_| self.syntax == Syntax::Path)
        else {
            return false;
        };
        self.alternative(attributes).is_some()
            || (!self.normalizes_values() && path::may_escape_directory(given))
    }

    /// The value to count by, before [`fold`](Self::fold).
    ///
    /// A client could get endless fresh counters by hiding dot segments or empty segments in a path. Such a path
    /// therefore counts as the path that it resolves to: `/a%2F..%2Fb` counts as `/b`. `/a%2Fb` keeps its own counter.
    #[inline]
    pub(super) fn key<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        let value = attributes.value(&self.name)?;
        if self.syntax == Syntax::Path && self.alternative(attributes).is_some() {
            let normalized = AttributeRules::default().path(value);
            let resolved = path::resolve_leniently(&normalized);
            let hides_segments = resolved != normalized.replace("%2F", "/");
            if hides_segments {
                return Some(resolved.into());
            }
        }
        Some(value.into())
    }
}

/// The form that an operator's value has in the attributes of an HTTP request. For example, the route parameter `josé`
/// becomes `jos%C3%A9`, and the host `Example.org:8080` becomes `example.org`.
pub(super) fn as_in_http(name: &str, written: &str, rules: &AttributeRules) -> String {
    match name.split_once('.') {
        // Dropping the query would extend the value to other requests.
        None if name == "path" && !rules.raw_path => path::normalize(written).into_owned(),
        None if name == "host" => headers::host(written).into_owned(),
        None if name == "method" => headers::method(written).into_owned(),
        Some(("route", _)) => {
            let path = as_in_http("path", &format!("/{written}"), rules);
            let path = Field::new("path", rules)
                .folds
                .iter()
                .fold(path.into(), chain);
            path.strip_prefix('/').unwrap_or(&path).to_owned()
        }
        Some(("header", _)) if headers::is_authorization(name) => {
            headers::authorization(written).into_owned()
        }
        Some(("header", _)) => written.trim().to_owned(),
        Some(("query" | "cookie", _)) => percent_decode_str(written).decode_utf8_lossy().into(),
        Some(_) | None => written.to_owned(),
    }
}
