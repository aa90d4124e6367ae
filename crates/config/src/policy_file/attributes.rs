//! The `[attributes]` and `[policy.attributes]` tables.

use std::ops::Range;

use http::HeaderName;
use serde::{Deserialize, Deserializer, de::Error as _};
use tollgate_limit::{AttributeRules, Repeated};
use toml::Spanned;

/// The table as written. A field that is left out keeps its inherited value.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, expecting = "a table of attribute settings")]
pub(super) struct RawAttributes {
    raw_path: Option<bool>,
    pub(super) exact_paths: Option<bool>,
    ignore_trailing_slash: Option<Spanned<bool>>,
    ignore_path_parameters: Option<bool>,
    normalize_checks: Option<bool>,
    ignore_case: Option<Spanned<Names>>,
    trim: Option<Spanned<Names>>,
    repeated: Option<RawRepeated>,
    client_ip_header: Option<Header>,
    mask: Option<Spanned<Names>>,
    unmask: Option<Spanned<Names>>,
    /// Attributes that callers pass to `/v1/check`. Only the linter reads this.
    pub(super) from_caller: Option<Names>,
}

impl RawAttributes {
    /// The settings that name attributes whose values they change.
    pub(super) fn normalizing_lists(&self) -> impl Iterator<Item = &Spanned<Names>> {
        self.ignore_case.iter().chain(&self.trim)
    }

    pub(super) fn masking_lists(&self) -> impl Iterator<Item = &Spanned<Names>> {
        self.mask.iter().chain(&self.unmask)
    }

    /// The name and position of each setting for paths that is written with its default value.
    pub(super) fn written_path_defaults(
        &self,
    ) -> impl Iterator<Item = (&'static str, Range<usize>)> {
        let case = self
            .ignore_case
            .iter()
            .filter(|it| it.get_ref().0.is_empty());
        let slash = self.ignore_trailing_slash.iter().filter(|it| !it.get_ref());
        let case = case.map(|it| ("ignore_case", it.span()));
        case.chain(slash.map(|it| ("ignore_trailing_slash", it.span())))
    }

    /// Returns `rules` with the fields of this table replaced.
    pub(super) fn over(self, mut rules: AttributeRules) -> AttributeRules {
        for (flag, value) in [
            (&mut rules.raw_path, self.raw_path),
            (&mut rules.exact_paths, self.exact_paths),
            (
                &mut rules.ignore_trailing_slash,
                self.ignore_trailing_slash.map(Spanned::into_inner),
            ),
            (
                &mut rules.ignore_path_parameters,
                self.ignore_path_parameters,
            ),
            (&mut rules.normalize_checks, self.normalize_checks),
        ] {
            *flag = value.unwrap_or(*flag);
        }
        for (list, value) in [
            (&mut rules.ignore_case, self.ignore_case),
            (&mut rules.trim, self.trim),
            (&mut rules.mask, self.mask),
            (&mut rules.unmask, self.unmask),
        ] {
            if let Some(Names(names)) = value.map(Spanned::into_inner) {
                *list = names;
            }
        }
        rules.repeated = match self.repeated {
            Some(RawRepeated::First) => Some(Repeated::First),
            Some(RawRepeated::Last) => Some(Repeated::Last),
            Some(RawRepeated::Join) => Some(Repeated::Join),
            None => rules.repeated,
        };
        if let Some(Header(name)) = self.client_ip_header {
            let is_default = name == AttributeRules::default().hops_header();
            rules.client_ip_header = (!is_default).then(|| name.to_string());
        }
        rules
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum RawRepeated {
    First,
    Last,
    Join,
}

/// The most names in one list.
const MAX_NAMES: usize = 256;

/// A list of attribute names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Names(pub(super) Vec<String>);

impl<'de> Deserialize<'de> for Names {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Vec::<String>::deserialize(deserializer) {
            Ok(names) if names.len() <= MAX_NAMES && !names.iter().any(String::is_empty) => {
                Ok(Self(names))
            }
            Ok(_) | Err(_) => Err(D::Error::custom(format!(
                "expected a list of up to {MAX_NAMES} attribute names, such as [\"email\"]"
            ))),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Header(HeaderName);

impl<'de> Deserialize<'de> for Header {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let name = text.trim_prefix("header.");
        let error = |_invalid| {
            D::Error::custom(format!(
                "{text:?} is not a header name such as \"x-real-ip\""
            ))
        };
        name.parse().map(Self).map_err(error)
    }
}
