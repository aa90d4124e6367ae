//! Decides which values of an attribute are equal, when a limit matches on it or counts by it.
//!
//! A client must not escape a limit by spelling a value differently. A [`Field`] therefore rewrites both the request's
//! value and the policy file's values, in two stages:
//! 1. *Normalising* gives a value the form that it has when extracted from HTTP. For example, a host becomes lower
//!    case. A value that a caller passes to a check is normalised only with `normalize_checks`.
//! 2. *Folding* applies the policy's [`AttributeRules`], in this order: trim, drop path parameters, drop a trailing
//!    slash, lower the case.
//!
//! A path is *ambiguous* if servers disagree about its meaning, as with `/a%2F..%2Fb`. Its second interpretation is its
//! *alternative*. Limits match either one, while exemptions (`unlimited = true`) never match an ambiguous path.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::request::{
    AMBIGUOUS_PATH, AttributeRules, Attributes, ascii_lowercase, chain, headers, path, same_name,
};

type Step = fn(&str) -> Cow<'_, str>;

/// A reference to an attribute, and the steps that make equivalent values equal.
#[derive(Clone, Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) syntax: Syntax,
    /// Normalises a value from the policy file.
    pattern_step: Option<Step>,
    /// Normalises a value that the caller of a check passed.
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
        // The step for patterns, then the step for values.
        let steps: Option<[Step; 2]> = match name {
            "path" if !rules.raw_path => {
                Some([path::normalize, |it| AttributeRules::default().path(it)])
            }
            // Dropping the port of a pattern would extend it to every port.
            "host" => Some([
                |it| ascii_lowercase(it.trim_end_matches('.')),
                headers::host,
            ]),
            "method" => Some([headers::method; 2]),
            _ if headers::is_authorization(name) => Some([headers::authorization; 2]),
            _ if name.starts_with("query.") || name.starts_with("cookie.") => Some([
                |it| percent_decode_str(it).decode_utf8_lossy(),
                |it| it.into(),
            ]),
            _ => None,
        };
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
            pattern_step: steps.map(|[pattern, _]| pattern),
            value_step: steps
                .filter(|_| rules.normalize_checks)
                .map(|[_, value]| value),
            folds: folds.collect(),
        }
    }

    /// The value to compare; `None` if the attribute is absent.
    pub(super) fn read<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        attributes.value(&self.name).map(|value| self.fold(value))
    }

    #[inline]
    pub(super) fn fold<'a>(&self, value: &'a str) -> Cow<'a, str> {
        let steps = self.value_step.iter().chain(&self.folds);
        steps.fold(Cow::Borrowed(value), chain)
    }

    /// The two folded forms of a value from the policy file: as written, which a caller of a check may pass, and
    /// normalised, as in an HTTP request.
    pub(super) fn spellings(&self, written: &str) -> [String; 2] {
        let canonical = match self.pattern_step {
            // Decoding a literal star would turn it into a wildcard.
            Some(step) if step(written).matches('*').count() <= written.matches('*').count() => {
                step(written)
            }
            Some(_) | None => written.into(),
        };
        [written.into(), canonical].map(|it| self.folds.iter().fold(it, chain).into_owned())
    }

    /// The second interpretation of an ambiguous path.
    pub(super) fn alternative<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        if self.syntax != Syntax::Path {
            return None;
        }
        let alternative = attributes
            .value(AMBIGUOUS_PATH)
            .map(Cow::Borrowed)
            .or_else(|| {
                let given = self.value_step.and_then(|_| attributes.value(&self.name))?;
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
            || (self.value_step.is_none() && path::may_escape_directory(given))
    }

    /// The value to count by, before [`fold`](Self::fold).
    ///
    /// A client could get endless fresh counters by hiding dot segments or empty segments in a path. Such a path
    /// therefore counts as the path that it resolves to: `/a%2F..%2Fb` counts as `/b`. `/a%2Fb` keeps its own counter.
    #[inline]
    pub(super) fn key<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        let value = attributes.value(&self.name)?;
        if self.syntax == Syntax::Path && self.alternative(attributes).is_some() {
            let canonical = AttributeRules::default().path(value);
            let resolved = path::resolve_leniently(&canonical);
            if resolved != canonical.replace("%2F", "/") {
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
