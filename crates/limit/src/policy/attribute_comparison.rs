//! Reads an attribute of a check in *canonical* form, so that a client cannot escape a limit by spelling a value
//! differently. A value becomes canonical in two steps:
//!
//! 1. It is *normalised* to the form that it has when extracted from an HTTP request: the host `Example.org:8080`
//!    becomes `example.org`. Extracted values are normal already, so this step runs only if the policy sets
//!    `normalize_checks` for callers that pass attributes themselves.
//! 2. It is *folded* by settings such as `ignore_case` and `trim`.
//!
//! Paths need more care. A path is *ambiguous* if servers disagree about its meaning: some read `/a%2F..%2Fb` as one
//! segment, and others as `/b`, which is its *alternative*.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::request::{
    AMBIGUOUS_PATH, AttributeRules, Attributes, ascii_lowercase, headers, map_cow, path, same_name,
};

/// Reads one attribute from checks, as a policy's [`AttributeRules`] prescribe.
#[derive(Clone, Debug)]
pub(super) struct AttributeReader {
    pub(super) name: String,
    pub(super) kind: ValueKind,
    /// `None` if the attribute has no normal form.
    normal_form: Option<NormalForm>,
    /// Whether a check's values are normalised. Values in the policy file always are.
    normalizes_checks: bool,
    /// In the order in which they apply.
    folds: Vec<Fold>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    Address,
    Path,
    Text,
}

/// The two forms in which a value from the policy file matches. Both are folded.
pub(super) struct Spellings {
    /// As in the file, which is how a caller of the check API may pass it.
    pub(super) written: String,
    /// As in the attributes of an HTTP request.
    pub(super) normalized: String,
}

impl AttributeReader {
    pub(super) fn new(name: &str, rules: &AttributeRules) -> Self {
        let kind = match name {
            "path" => ValueKind::Path,
            _ if rules.is_address(name) => ValueKind::Address,
            _ => ValueKind::Text,
        };
        let normal_form = NormalForm::of(name, rules);
        Self {
            name: name.to_owned(),
            kind,
            normal_form,
            normalizes_checks: rules.normalize_checks && normal_form.is_some(),
            folds: Fold::all_for(name, kind, rules),
        }
    }

    /// The check's value in canonical form; `None` if the attribute is absent.
    pub(super) fn canonical_value<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        Some(self.canonicalize(attributes.value(&self.name)?))
    }

    /// Normalises a check's value if the policy asks for that, and then folds it.
    #[inline]
    pub(super) fn canonicalize<'a>(&self, value: &'a str) -> Cow<'a, str> {
        let normalized = match self.normal_form {
            Some(form) if self.normalizes_checks => form.normalize_check_value(value),
            Some(_) | None => Cow::Borrowed(value),
        };
        self.apply_folds(normalized)
    }

    #[inline]
    fn apply_folds<'a>(&self, mut value: Cow<'a, str>) -> Cow<'a, str> {
        for fold in &self.folds {
            value = map_cow(value, |text| fold.apply(text));
        }
        value
    }

    /// The forms in which a value from the policy file matches. The value may have `*` wildcards.
    pub(super) fn spellings(&self, written: &str) -> Spellings {
        let mut normalized = match self.normal_form {
            Some(form) => form.normalize_policy_value(written),
            None => Cow::Borrowed(written),
        };
        // Decoding `%2A` would turn a literal star into a wildcard.
        if normalized.matches('*').count() > written.matches('*').count() {
            normalized = Cow::Borrowed(written);
        }
        Spellings {
            written: self.apply_folds(written.into()).into_owned(),
            normalized: self.apply_folds(normalized).into_owned(),
        }
    }

    /// The canonical alternative of an ambiguous path; `None` for any other path or attribute.
    pub(super) fn alternative_path<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        if self.kind != ValueKind::Path {
            return None;
        }
        // Extraction from an HTTP request has stored the alternative in an attribute of its own.
        if let Some(extracted) = attributes.value(AMBIGUOUS_PATH) {
            return Some(self.canonicalize(extracted));
        }
        if !self.normalizes_checks {
            return None;
        }
        let target = path::Target::split(attributes.value(&self.name)?);
        let alternative = path::alternative(target.path)?;
        Some(self.canonicalize(&alternative).into_owned().into())
    }

    /// Whether the attribute is an ambiguous path. An unnormalised path that may leave its directory counts as one.
    pub(super) fn is_ambiguous_path(&self, attributes: &Attributes<'_>) -> bool {
        if self.kind != ValueKind::Path {
            return false;
        }
        let Some(given) = attributes.value(&self.name) else {
            return false;
        };
        self.alternative_path(attributes).is_some()
            || (!self.normalizes_checks && path::may_escape_directory(given))
    }

    /// The value that selects the check's counter, not yet canonical. It is the check's own value, except for an
    /// ambiguous path with [hidden segments](resolve_hidden_segments).
    #[inline]
    pub(super) fn raw_key_value<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        let value = attributes.value(&self.name)?;
        if self.kind == ValueKind::Path
            && self.alternative_path(attributes).is_some()
            && let Some(resolved) = resolve_hidden_segments(value)
        {
            return Some(resolved.into());
        }
        Some(value.into())
    }
}

/// The path that `target` resolves to if it hides dot segments or empty segments, with which a client could get endless
/// fresh counters. `/a%2F..%2Fb` resolves to `/b`. `/a%2Fb` hides none, and yields `None`.
fn resolve_hidden_segments(target: &str) -> Option<String> {
    let normalized = path::normalize_target(target);
    let resolved = path::resolve_leniently(&normalized);
    let hides_segments = resolved != normalized.replace("%2F", "/");
    hides_segments.then_some(resolved)
}

/// The attributes that extraction from HTTP rewrites, each in its own way.
#[derive(Clone, Copy, Debug)]
enum NormalForm {
    Path,
    Host,
    Method,
    Authorization,
    /// Query parameters and cookies.
    PercentDecoded,
}

impl NormalForm {
    fn of(name: &str, rules: &AttributeRules) -> Option<Self> {
        match name {
            "path" if !rules.raw_path => Some(Self::Path),
            "host" => Some(Self::Host),
            "method" => Some(Self::Method),
            _ if headers::is_authorization(name) => Some(Self::Authorization),
            _ if name.starts_with("query.") || name.starts_with("cookie.") => {
                Some(Self::PercentDecoded)
            }
            _ => None,
        }
    }

    fn normalize_check_value(self, value: &str) -> Cow<'_, str> {
        match self {
            Self::Path => path::normalize_target(value),
            Self::Host => headers::host(value),
            Self::Method => headers::method(value),
            Self::Authorization => headers::authorization(value),
            // The value has been decoded already, and decoding it twice would change it.
            Self::PercentDecoded => value.into(),
        }
    }

    /// Unlike a check's value, a path keeps its query and a host its port. Without them, it would match more requests.
    fn normalize_policy_value(self, value: &str) -> Cow<'_, str> {
        match self {
            Self::Path => path::normalize(value),
            Self::Host => ascii_lowercase(value.trim_end_matches('.')),
            Self::Method => headers::method(value),
            Self::Authorization => headers::authorization(value),
            Self::PercentDecoded => percent_decode_str(value).decode_utf8_lossy(),
        }
    }
}

/// A setting by which a policy ignores a difference between values.
#[derive(Clone, Copy, Debug)]
enum Fold {
    Trim,
    DropPathParameters,
    DropTrailingSlash,
    Lowercase,
}

impl Fold {
    fn all_for(name: &str, kind: ValueKind, rules: &AttributeRules) -> Vec<Self> {
        let is_in = |list: &[String]| list.iter().any(|listed| same_name(listed, name));
        let mut folds = Vec::new();
        if is_in(&rules.trim) {
            folds.push(Self::Trim);
        }
        if kind == ValueKind::Path && rules.ignore_path_parameters {
            folds.push(Self::DropPathParameters);
        }
        if kind == ValueKind::Path && rules.ignore_trailing_slash {
            folds.push(Self::DropTrailingSlash);
        }
        if is_in(&rules.ignore_case) {
            folds.push(Self::Lowercase);
        }
        folds
    }

    fn apply(self, value: &str) -> Cow<'_, str> {
        match self {
            Self::Trim => value.trim().into(),
            Self::DropPathParameters => path::without_parameters(value),
            Self::DropTrailingSlash => path::without_trailing_slash(value),
            Self::Lowercase => value.to_lowercase().into(),
        }
    }
}

/// The form that a value typed by an operator has in the attributes of an HTTP request. For example, the route
/// parameter `josé` becomes `jos%C3%A9`, and the host `Example.org:8080` becomes `example.org`.
pub(super) fn normalize_as_http(name: &str, written: &str, rules: &AttributeRules) -> String {
    match name.split_once('.') {
        // Dropping the query would extend the value to other requests.
        None if name == "path" && !rules.raw_path => path::normalize(written).into_owned(),
        None if name == "host" => headers::host(written).into_owned(),
        None if name == "method" => headers::method(written).into_owned(),
        // A route parameter is cut out of the canonical path.
        Some(("route", _)) => {
            let normalized = normalize_as_http("path", &format!("/{written}"), rules);
            let folded = AttributeReader::new("path", rules).apply_folds(normalized.into());
            folded.strip_prefix('/').unwrap_or(&folded).to_owned()
        }
        Some(("header", _)) if headers::is_authorization(name) => {
            headers::authorization(written).into_owned()
        }
        Some(("header", _)) => written.trim().to_owned(),
        Some(("query" | "cookie", _)) => percent_decode_str(written).decode_utf8_lossy().into(),
        Some(_) | None => written.to_owned(),
    }
}
