//! Reads a check's attributes in *canonical* form, so that a client cannot escape a limit by respelling a value.
//!
//! A limit on the host `example.org` must also catch `Example.org:8080`. A value becomes canonical in two steps:
//!
//! 1. It is *normalised*: `Example.org:8080` becomes `example.org`. Attributes that are extracted from an HTTP request
//!    have been through this step already. Attributes that a caller passes to the check API go through it only if the
//!    policy sets `normalize_checks`.
//! 2. It is *folded* by the policy's optional settings, such as `ignore_case` and `trim`.
//!
//! A check's value is compared with values that an operator wrote, in the policy file or in an *override* (a change
//! made at run time). This file normalises those values too.
//!
//! Paths need more care. Some servers read `/a%2Fb` as one segment, and others as `/a/b`. Such a path is *ambiguous*,
//! and the second reading is its *alternative*. Conditions on a path look at both readings. A counter's key can hold
//! only one reading, which [`AttributeReader::value_for_key`] chooses.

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
    /// Whether step 1 applies to a check's values. It always applies to values in the policy file.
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

    /// The alternative of an ambiguous path, in canonical form. `None` for any other path or attribute, and for a
    /// path that was never normalised.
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
        // The caller may have passed a whole URL, with a host and a query.
        let target = path::Target::split(attributes.value(&self.name)?);
        let alternative = path::alternative(target.path)?;
        Some(self.canonicalize(&alternative).into_owned().into())
    }

    /// Whether the attribute is a path that a server may read differently than this reader does.
    pub(super) fn is_ambiguous_path(&self, attributes: &Attributes<'_>) -> bool {
        if self.kind != ValueKind::Path {
            return false;
        }
        let Some(given) = attributes.value(&self.name) else {
            return false;
        };
        if self.alternative_path(attributes).is_some() {
            return true;
        }
        // Without step 1, `/public/../admin` is compared as written, although a server would serve `/admin`.
        !self.normalizes_checks && path::may_escape_directory(given)
    }

    /// The value that selects the check's counter. The caller must still [canonicalize](Self::canonicalize) it.
    ///
    /// This is the check's own value, with one exception. Some servers serve `/b` for `/x%2F..%2Fb`, whatever `x` is.
    /// A client could get a fresh counter for every `x`, so such a path is counted as `/b`.
    #[inline]
    pub(super) fn value_for_key<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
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

/// The path that the most lenient server would serve: it decodes slashes and backslashes, drops `;` parameters and
/// resolves `..`. For example, `/x%2F..%2Fb` becomes `/b`.
///
/// `None` if that server would only decode slashes. `/a%2Fb` has no part that a client can vary freely, so it keeps a
/// counter of its own.
fn resolve_hidden_segments(url: &str) -> Option<String> {
    let normalized = path::normalize_url_path(url);
    let resolved = path::resolve_leniently(&normalized);
    let only_slashes_decoded = normalized.replace("%2F", "/");
    (resolved != only_slashes_decoded).then_some(resolved)
}

/// Step 1: the ways in which attributes are normalised.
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
            // The setting `raw_path` asks for paths exactly as the client sent them.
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

    /// Normalises a value that a caller passed in a check. A path loses its query, and a host loses its port.
    fn normalize_check_value(self, value: &str) -> Cow<'_, str> {
        match self {
            Self::Path => path::normalize_url_path(value),
            Self::Host => headers::host(value),
            Self::Method => headers::method(value),
            Self::Authorization => headers::authorization(value),
            // The value has been decoded already, and decoding it twice would change it.
            Self::PercentDecoded => value.into(),
        }
    }

    /// Normalises a value from the policy file. Here a path keeps its query, and a host keeps its port. Otherwise a
    /// condition on `/search?q=1` would silently match every request for `/search`.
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

/// Step 2: a setting by which a policy ignores a difference between values.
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

/// Normalises a value from an override, so that it equals the attribute that is extracted from an HTTP request.
///
/// This differs from [`NormalForm::normalize_policy_value`] in three ways:
///
/// - A host loses its port, because an extracted host never has one. The operator is warned about that elsewhere.
/// - Every header is trimmed.
/// - A route parameter, such as `route.name` for the template `/users/{name}`, is encoded: `josé` becomes `jos%C3%A9`.
pub(super) fn normalize_override_value(
    name: &str,
    written: &str,
    rules: &AttributeRules,
) -> String {
    match name.split_once('.') {
        // The path keeps its query. Otherwise the override would extend to other requests.
        None if name == "path" && !rules.raw_path => path::normalize(written).into_owned(),
        None if name == "host" => headers::host(written).into_owned(),
        None if name == "method" => headers::method(written).into_owned(),
        // A check's route parameter is cut out of its canonical path, so treat this value as a path of one segment.
        Some(("route", _)) => {
            let normalized = normalize_override_value("path", &format!("/{written}"), rules);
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
