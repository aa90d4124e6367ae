//! Reads a check's attributes in *canonical* form, so that a client cannot escape a limit by respelling a value.
//!
//! A limit on the host `example.org` must also catch `Example.org:8080`. A value becomes canonical in two steps:
//!
//! 1. It is *normalised*: `Example.org:8080` becomes `example.org`. Attributes that are extracted from an HTTP request
//!    arrive normalised. Those that a caller passes to the check API are normalised here, if the policy sets
//!    `normalize_checks`.
//! 2. It is *folded* by the policy's optional settings, such as `ignore_case` and `trim`.
//!
//! The values in the policy file go through the same steps, so that they can be compared with those of a check.
//!
//! One canonical form is not enough for some paths. `/a%2Fb` is one segment to some servers, and `/a/b` to others. The
//! first reading is the canonical value, and the second is called the path's *alternative*. A path with dot segments,
//! or one whose framework is known, can have further readings, and so can the method `HEAD`.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::request::{
    AMBIGUOUS_PATH, AttributeRules, Attributes, ascii_lowercase, headers, is_listed, map_cow, path,
};

/// Reads one attribute from checks, as a policy's [`AttributeRules`] prescribe.
#[derive(Clone, Debug)]
pub(super) struct AttributeReader {
    pub(super) name: String,
    pub(super) kind: ValueKind,
    /// `None` if the attribute has no normal form.
    normal_form: Option<NormalForm>,
    /// Whether a check's values are normalised here. Values in the policy file always are.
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
            Some(form) if self.normalizes_checks => form.normalize(value, Source::Check),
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
            Some(form) => form.normalize(written, Source::PolicyFile),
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

    /// The alternative of the check's path, in canonical form. `None` if there is none, or if this is not a path.
    pub(super) fn alternative_path<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        if self.kind != ValueKind::Path {
            return None;
        }
        // Extraction from an HTTP request has stored the alternative in an attribute of its own.
        if let Some(extracted) = attributes.value(AMBIGUOUS_PATH) {
            return Some(self.canonicalize_reading(extracted));
        }
        // Without `normalize_checks`, a caller's path is taken as given, and gets no second reading.
        if !self.normalizes_checks {
            return None;
        }
        // The caller may have passed a whole URL, with a host and a query.
        let target = path::Target::split(attributes.value(&self.name)?);
        let alternative = path::alternative(target.path)?;
        Some(self.canonicalize_reading(&alternative).into_owned().into())
    }

    /// Every reading of the check's value besides the canonical one, in canonical form.
    #[inline]
    pub(super) fn other_readings<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> impl Iterator<Item = Cow<'a, str>> {
        let (paths, get) = match self.kind {
            ValueKind::Path => (attributes.other_paths(), None),
            ValueKind::Text if self.is_head_as_get(attributes) => (&[][..], Some("GET")),
            ValueKind::Text | ValueKind::Address => (&[][..], None),
        };
        let others = paths.iter().map(String::as_str).chain(get);
        let others = others.map(|it| self.apply_folds(it.into()));
        self.alternative_path(attributes).into_iter().chain(others)
    }

    /// Every value that some server may take the attribute to have, in canonical form. The canonical value is first.
    #[inline]
    pub(super) fn every_spelling<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> impl Iterator<Item = Cow<'a, str>> {
        let spellings = attributes.spellings_of(&self.name);
        (self.canonical_value(attributes).into_iter())
            .chain(self.other_readings(attributes))
            .chain(spellings.map(|it| self.apply_folds(it.into())))
    }

    /// The path as the application's router reads it, in canonical form. `None` if the framework is unknown.
    pub(super) fn routed_path<'a>(&self, attributes: &'a Attributes<'_>) -> Option<Cow<'a, str>> {
        attributes.reading()?;
        let routed = attributes
            .routed_path()
            .or_else(|| attributes.value("path"));
        Some(self.canonicalize_reading(routed?))
    }

    /// Whether the check's value is a path that must be compared without regard to ASCII case.
    #[inline]
    pub(super) fn router_ignores_case(&self, attributes: &Attributes<'_>) -> bool {
        self.kind == ValueKind::Path && attributes.router_ignores_case()
    }

    #[inline]
    fn is_head_as_get(&self, attributes: &Attributes<'_>) -> bool {
        matches!(self.normal_form, Some(NormalForm::Method)) && attributes.is_head_as_get()
    }

    /// As [`canonicalize`](Self::canonicalize), but keeps the dot segments of a reading that has them.
    fn canonicalize_reading<'a>(&self, path: &'a str) -> Cow<'a, str> {
        if path::has_dot_segments(path) {
            return self.apply_folds(path.into());
        }
        self.canonicalize(path)
    }

    /// The check's path with its dot segments unresolved, if that is the only other way to read it.
    pub(super) fn unresolved_path<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        let alternative = self.alternative_path(attributes);
        alternative.filter(|it| path::has_dot_segments(it))
    }

    /// Whether a server may serve another path than the canonical value. Such a path must not earn an exemption.
    pub(super) fn is_ambiguous_path(&self, attributes: &Attributes<'_>) -> bool {
        if self.kind != ValueKind::Path {
            return false;
        }
        let Some(given) = attributes.value(&self.name) else {
            return false;
        };
        // Besides a path with an alternative, there is one that was never normalised. `/public/../admin` is then
        // compared as written, although a server would serve `/admin`.
        self.alternative_path(attributes).is_some()
            || (!self.normalizes_checks && path::may_escape_directory(given))
    }

    /// The value that selects the check's counter, *before* it is [made canonical](Self::canonicalize).
    ///
    /// This is the check's own value, with one exception. Some servers serve `/b` for `/x%2F..%2Fb`, whatever `x` is.
    /// A client could get a fresh counter for every `x`, so such a path is counted as `/b`. Likewise, `HEAD` is counted
    /// as `GET` if the framework serves both with one handler.
    #[inline]
    pub(super) fn raw_value_for_key<'a>(
        &self,
        attributes: &'a Attributes<'_>,
    ) -> Option<Cow<'a, str>> {
        let value = attributes.value(&self.name)?;
        if self.is_head_as_get(attributes) {
            return Some("GET".into());
        }
        if self.alternative_path(attributes).is_none() {
            return Some(value.into());
        }
        if attributes.reading().is_some() {
            // A handler gets decoded arguments, so the key must not depend on which slashes were encoded.
            let decoded = path::decode_slashes(value);
            let decoded = path::normalize(path::without_final_newlines(&decoded));
            return Some(decoded.into_owned().into());
        }
        if self.unresolved_path(attributes).is_some() {
            return Some(value.into());
        }
        // Not every such path has a part that the client can vary. `/a%2Fb` has none, and keeps its own counter.
        Some(path::without_ignored_parts(value).map_or(Cow::Borrowed(value), Cow::Owned))
    }
}

/// Where a value comes from.
#[derive(Clone, Copy)]
enum Source {
    Check,
    PolicyFile,
}

/// The ways in which attributes are normalised.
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

    #[inline]
    fn normalize(self, value: &str, source: Source) -> Cow<'_, str> {
        match (self, source) {
            (Self::Method, _) => headers::method(value),
            (Self::Authorization, _) => headers::authorization(value),
            // A check's path loses its query, and its host loses the port.
            (Self::Path, Source::Check) => path::normalize_url_path(value),
            (Self::Host, Source::Check) => headers::host(value),
            // The policy file's values keep them. A condition on `/search?q=1` thus does not match a normalised check.
            // That is safer than letting it match every request for `/search`.
            (Self::Path, Source::PolicyFile) => path::normalize(value),
            (Self::Host, Source::PolicyFile) => ascii_lowercase(value.trim_end_matches('.')),
            // The caller decoded a check's value when reading the request. Decoding it again would change it.
            (Self::PercentDecoded, Source::Check) => value.into(),
            (Self::PercentDecoded, Source::PolicyFile) => {
                percent_decode_str(value).decode_utf8_lossy()
            }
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
        let mut folds = Vec::new();
        if is_listed(&rules.trim, name) {
            folds.push(Self::Trim);
        }
        if kind == ValueKind::Path && rules.ignore_path_parameters {
            folds.push(Self::DropPathParameters);
        }
        if kind == ValueKind::Path && rules.ignore_trailing_slash {
            folds.push(Self::DropTrailingSlash);
        }
        if is_listed(&rules.ignore_case, name) {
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
