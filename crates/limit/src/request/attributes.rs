//! Holds a check's attributes, and enforces their bounds.
//!
//! A caller's values are UTF-8 without control characters and at most 1 KiB long. An empty value counts as absent.

use std::{borrow::Cow, net::IpAddr};

use smallvec::SmallVec;
use thiserror::Error;

use super::{
    AMBIGUOUS_PATH, WHOLE_QUERY,
    credential_masks::{Mask, is_masked_query},
    parse_address,
    reading::{OtherPaths, Reading},
    spellings::Spellings,
};

/// The prefix of attributes that are request headers.
pub(crate) const HEADER: &str = "header.";
/// The maximum number of attributes in a check.
pub const MAX_ATTRIBUTES: usize = 64;
/// The longest value, in bytes.
pub const MAX_VALUE_LENGTH: usize = 1024;
/// The longest attribute name, in bytes.
pub const MAX_NAME_LENGTH: usize = 128;

/// The attributes of one check, with unique names. They borrow from the request where possible.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attributes<'a> {
    pairs: SmallVec<(Cow<'a, str>, Cow<'a, str>), 4>,
    proxied: bool,
    masking: Masking,
    /// How the application's framework reads the request, if its middleware says so.
    reading: Option<Reading>,
    /// Boxed, because most checks have none.
    other_paths: Option<Box<OtherPaths>>,
    spellings: Option<Box<Spellings>>,
}

/// A copy of a check's attributes in one allocation, for after its request is gone.
#[derive(Debug)]
pub struct PackedAttributes {
    /// Each name, followed by its value.
    text: String,
    lengths: SmallVec<[usize; 2], 4>,
    proxied: bool,
    reading: Option<Reading>,
    other_paths: Option<Box<OtherPaths>>,
    spellings: Option<Box<Spellings>>,
}

impl PackedAttributes {
    #[must_use]
    pub fn unpack(&self) -> Attributes<'_> {
        let mut rest = self.text.as_str();
        let mut take = |length: usize| {
            let taken;
            (taken, rest) = rest.split_at(length);
            Cow::Borrowed(taken)
        };
        let lengths = self.lengths.iter();
        Attributes {
            pairs: lengths
                .map(|[name, value]| (take(*name), take(*value)))
                .collect(),
            proxied: self.proxied,
            masking: Masking::ByName,
            reading: self.reading,
            other_paths: self.other_paths.clone(),
            spellings: self.spellings.clone(),
        }
    }
}

/// What masks mean in a set of attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Masking {
    /// Reports mask the attributes whose names suggest a credential, and a credential within `url.query`.
    #[default]
    ByName,
    /// These are an operator's, in which a mask stands for its credential.
    Accepted,
}

impl<'a> Attributes<'a> {
    /// An empty set.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub(crate) fn proxied() -> Self {
        Self {
            proxied: true,
            ..Self::default()
        }
    }

    pub(super) fn set_readings(&mut self, reading: Option<Reading>, other_paths: OtherPaths) {
        self.reading = reading;
        self.other_paths = (!other_paths.all.is_empty()).then(|| Box::new(other_paths));
    }

    pub(crate) const fn reading(&self) -> Option<Reading> {
        self.reading
    }

    pub(crate) fn router_ignores_case(&self) -> bool {
        self.reading.is_some_and(|it| it.ignores_case)
    }

    /// The framework's reading, if it gives several forms of a path one key.
    #[inline]
    pub(crate) fn folding_router(&self) -> Option<Reading> {
        self.reading.filter(|it| it.folds_path_keys())
    }

    /// Whether this is a `HEAD` request that the framework may pass to a `GET` handler.
    pub(crate) fn is_head_as_get(&self) -> bool {
        self.reading.is_some_and(|it| it.head_is_get) && self.value("method") == Some("HEAD")
    }

    /// The path as the framework's router reads it, if that differs from `path`.
    pub(crate) fn routed_path(&self) -> Option<&str> {
        self.other_paths.as_ref()?.routed.as_deref()
    }

    /// The paths besides `path` and `ambiguous_path` by which a server may route the request.
    pub(crate) fn other_paths(&self) -> &[String] {
        self.other_paths.as_ref().map_or(&[], |it| &it.all)
    }

    /// Every path by which a server may route the request, before its spellings.
    pub(super) fn path_readings(&self) -> impl Iterator<Item = &str> {
        let known = ["path", AMBIGUOUS_PATH].map(|name| self.value(name));
        let others = self.other_paths().iter().map(String::as_str);
        known.into_iter().flatten().chain(others)
    }

    pub(super) fn spellings_mut(&mut self) -> &mut Spellings {
        self.spellings.get_or_insert_default()
    }

    /// Whether a condition that applies a limit compares the path without regard to ASCII case.
    pub(crate) fn may_ignore_case(&self) -> bool {
        self.router_ignores_case() || self.spellings.as_ref().is_some_and(|it| it.ignores_case)
    }

    /// The further values that a server may take an attribute to have. See [`Spellings`].
    #[inline]
    pub(crate) fn spellings_of<'s>(&'s self, name: &str) -> impl Iterator<Item = &'s str> {
        let spellings = self.spellings.as_deref();
        let paths = spellings.filter(|_| name == "path").into_iter();
        let paths = paths.flat_map(|it| &it.paths).map(String::as_str);
        let get = spellings.filter(|it| it.is_head && name == "method");
        paths.chain(get.map(|_| "GET")).chain(self.repeats_of(name))
    }

    /// The first and the last value of a header or parameter, if they differ.
    #[inline]
    pub(crate) fn repeats_of<'s>(&'s self, name: &str) -> impl Iterator<Item = &'s str> {
        let repeats = self.spellings.iter().flat_map(|it| &it.repeats);
        repeats.filter_map(move |(it, value)| same_name(it, name).then_some(value.as_str()))
    }

    #[inline]
    pub(crate) fn has_repeats(&self) -> bool {
        (self.spellings.as_ref()).is_some_and(|it| !it.repeats.is_empty())
    }

    /// The attributes that lack the length of the request's body. A limit that charges one of them refuses the request.
    pub(crate) fn unknown_lengths(&self) -> &[&'static str] {
        (self.spellings.as_ref()).map_or(&[], |it| &it.unknown_lengths)
    }

    /// Records the first line of the header that lists the request's hops.
    pub fn note_hops(&mut self, line: &str) {
        let first = line.split(',').next().unwrap_or_default().trim();
        if self.value("ip") != Some(first) {
            self.spellings_mut().first_hop = parse_address(first);
        }
    }

    /// The address on whose behalf `ip` claims to send the request.
    pub(crate) fn first_hop(&self) -> Option<IpAddr> {
        self.spellings.as_ref()?.first_hop
    }

    /// Records that `ip` comes from a peer that is not known to be a proxy. It then counts, but lifts no limit.
    pub fn mark_ip_unverified(&mut self) {
        self.spellings_mut().unverified = Some("ip");
    }

    /// Whether the end user may have chosen this attribute, although a policy would normally trust it.
    #[inline]
    pub(crate) fn is_unverified(&self, name: &str) -> bool {
        (self.spellings.as_ref()).is_some_and(|it| it.unverified == Some(name))
    }

    /// Records the limits that another limiter has applied to the same request. `names` has spaces between them.
    pub fn note_charged(&mut self, names: &str) {
        if !names.is_empty() {
            names.clone_into(&mut self.spellings_mut().charged);
        }
    }

    /// Whether another limiter has applied this limit to the same request.
    #[inline]
    #[must_use]
    pub fn is_charged_by(&self, limit: &str) -> bool {
        let charged = self.spellings.as_ref().map_or("", |it| &it.charged);
        charged.split_ascii_whitespace().any(|name| name == limit)
    }

    /// A copy for each combination of a path and a method by which a server may route the request. Each copy has that
    /// one reading. There are none if these attributes have only one.
    pub(crate) fn each_reading(&self) -> Vec<Attributes<'_>> {
        let get = self.spellings_of("method").next();
        let paths = Vec::from_iter(self.path_readings().chain(self.spellings_of("path")));
        if get.is_none() && paths.len() < 2 {
            return Vec::new();
        }
        let mut copies = Vec::new();
        for path in paths {
            for method in [self.value("method").unwrap_or_default()]
                .into_iter()
                .chain(get)
            {
                let pairs = self.iter().filter(|(name, _)| *name != AMBIGUOUS_PATH);
                let pairs = pairs.map(|(name, value)| match name {
                    "path" => (name.into(), path.into()),
                    "method" => (name.into(), method.into()),
                    _ => (name.into(), value.into()),
                });
                copies.push(Attributes {
                    pairs: pairs.collect(),
                    proxied: self.proxied,
                    masking: self.masking,
                    reading: self.may_ignore_case().then_some(Reading::IGNORES_CASE),
                    other_paths: None,
                    spellings: None,
                });
            }
        }
        copies
    }

    /// Adds an attribute.
    ///
    /// # Errors
    /// [`AttributeError`] names the bound that the caller exceeded. The attribute is not added.
    pub fn insert(
        &mut self,
        name: impl Into<Cow<'a, str>>,
        value: impl Into<Cow<'a, str>>,
    ) -> Result<(), AttributeError> {
        let (name, value) = (name.into(), value.into());
        if name.is_empty() || name.len() > MAX_NAME_LENGTH || has_control(&name) {
            return Err(AttributeError::IllegalName);
        }
        if value.len() > MAX_VALUE_LENGTH {
            return Err(AttributeError::ValueTooLong {
                name: name.into_owned(),
            });
        }
        if has_control(&value) {
            return Err(AttributeError::ControlCharacter {
                name: name.into_owned(),
            });
        }
        if self.pairs.iter().any(|(known, _)| *known == name) {
            return Err(AttributeError::Twice {
                name: name.into_owned(),
            });
        }
        if self.pairs.len() >= MAX_ATTRIBUTES {
            return Err(AttributeError::TooMany);
        }
        self.pairs.push((name, value));
        Ok(())
    }

    /// Adds an attribute of a proxied request. Any value is accepted, and is stored unchanged. An
    /// invalid or repeated name is ignored. There is no bound, so that a client cannot displace an attribute by sending
    /// many others.
    pub fn insert_proxied(
        &mut self,
        name: impl Into<Cow<'a, str>>,
        value: impl Into<Cow<'a, str>>,
    ) {
        let (name, value) = (name.into(), value.into());
        self.proxied = true;
        let is_legal = !name.is_empty() && name.len() <= MAX_NAME_LENGTH;
        let is_known = self.pairs.iter().any(|(known, _)| *known == name);
        if is_legal && !is_known {
            self.pairs.push((name, value));
        }
    }

    /// A copy that outlives the request.
    #[must_use]
    pub fn to_static(&self) -> Attributes<'static> {
        let owned = |text: &str| Cow::Owned(text.to_owned());
        Attributes {
            pairs: self
                .pairs
                .iter()
                .map(|(name, value)| (owned(name), owned(value)))
                .collect(),
            proxied: self.proxied,
            masking: self.masking,
            reading: self.reading,
            other_paths: self.other_paths.clone(),
            spellings: self.spellings.clone(),
        }
    }

    /// As [`Self::to_static`], for a check that will rarely need the copy.
    #[inline]
    #[must_use]
    pub fn pack(&self) -> PackedAttributes {
        let lengths = self.iter().map(|(name, value)| [name.len(), value.len()]);
        let lengths = SmallVec::from_iter(lengths);
        let mut text = String::with_capacity(lengths.as_flattened().iter().sum());
        text.extend(self.iter().flat_map(<[&str; 2]>::from));
        PackedAttributes {
            text,
            lengths,
            proxied: self.proxied,
            reading: self.reading,
            other_paths: self.other_paths.clone(),
            spellings: self.spellings.clone(),
        }
    }

    /// Whether these come from an HTTP request that a proxy passed on. Bad values are then not the caller's fault.
    #[must_use]
    pub const fn are_proxied(&self) -> bool {
        self.proxied
    }

    /// Whether an operator has given `url.query` as a report shows it, with a masked credential.
    pub(crate) fn is_masked_query(&self, name: &str) -> bool {
        self.masking == Masking::Accepted
            && name == WHOLE_QUERY
            && self.value(name).is_some_and(is_masked_query)
    }

    /// Lets a mask, the `***SUFFIX#HASH` that reports show in place of a credential, stand for that credential when its
    /// overrides and counters are looked up. Use it only for an operator's query: a caller could otherwise pass for
    /// another.
    pub const fn accept_masks(&mut self) {
        self.masking = Masking::Accepted;
    }

    /// Whether an attribute's value is an [accepted](Self::accept_masks) mask.
    #[must_use]
    pub fn is_mask(&self, name: &str) -> bool {
        self.mask(name).is_some()
    }

    pub(crate) fn mask(&self, name: &str) -> Option<Mask<'_>> {
        if self.masking != Masking::Accepted {
            return None;
        }
        Mask::parse(self.value(name)?)
    }

    /// The value of an attribute; `None` if it is absent or empty. Header names ignore case.
    #[must_use]
    pub fn value(&self, name: &str) -> Option<&str> {
        let exact = self.pairs.iter().find(|(known, _)| known == name);
        let (_, value) = exact.or_else(|| self.pairs.iter().find(|(it, _)| same_name(it, name)))?;
        (!value.is_empty()).then_some(value.as_ref())
    }

    /// Names and values in the order they were added.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.pairs
            .iter()
            .map(|(name, value)| (name.as_ref(), value.as_ref()))
    }

    /// Takes the names and values, in the order they were added.
    pub fn into_pairs(self) -> impl Iterator<Item = (Cow<'a, str>, Cow<'a, str>)> {
        self.pairs.into_iter()
    }
}

/// An invalid attribute. The caller's fault; nothing was changed.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AttributeError {
    /// The name is empty, too long or has control characters.
    #[error("an attribute name must have 1 to {MAX_NAME_LENGTH} bytes and no control character")]
    IllegalName,
    /// The value is too long.
    #[error("the value of attribute `{name}` must have at most {MAX_VALUE_LENGTH} bytes")]
    ValueTooLong {
        /// The attribute.
        name: String,
    },
    /// The value has a control character.
    #[error("the value of attribute `{name}` must not contain control characters")]
    ControlCharacter {
        /// The attribute.
        name: String,
    },
    /// The attribute was given before.
    #[error("attribute `{name}` must be given once")]
    Twice {
        /// The attribute.
        name: String,
    },
    /// More than [`MAX_ATTRIBUTES`].
    #[error("a check must have at most {MAX_ATTRIBUTES} attributes")]
    TooMany,
}

impl AttributeError {
    /// The name of the invalid attribute, if it has a printable one.
    #[must_use]
    pub fn attribute(&self) -> Option<&str> {
        match self {
            Self::ValueTooLong { name }
            | Self::ControlCharacter { name }
            | Self::Twice { name } => Some(name),
            Self::IllegalName | Self::TooMany => None,
        }
    }
}

/// Whether two names refer to one attribute. Only header names are case-insensitive.
pub(crate) fn same_name(one: &str, other: &str) -> bool {
    one == other || (one.starts_with(HEADER) && one.eq_ignore_ascii_case(other))
}

/// Decodes only text that has a byte with which a control character can start in UTF-8.
#[inline]
fn has_control(text: &str) -> bool {
    text.bytes()
        .any(|byte| matches!(byte, ..0x20 | 0x7f | 0xc2))
        && text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::{AttributeError, Attributes, MAX_ATTRIBUTES, MAX_NAME_LENGTH, MAX_VALUE_LENGTH};

    #[test]
    fn an_empty_value_counts_as_absent() {
        let mut attributes = Attributes::new();
        attributes.insert("ip", "::1").expect("legal");
        attributes.insert("user", "").expect("legal");
        assert_eq!(attributes.value("ip"), Some("::1"));
        assert_eq!(attributes.value("user"), None);
        assert_eq!(attributes.value("plan"), None);
        assert_eq!(
            attributes.iter().collect::<Vec<_>>(),
            [("ip", "::1"), ("user", "")]
        );
    }

    #[test]
    fn bounds_are_enforced_and_errors_name_the_attribute() {
        let mut attributes = Attributes::new();
        let name = || "a".to_owned();
        let mut insert = |name: String, value: String| attributes.insert(name, value);
        assert_eq!(
            insert(String::new(), name()),
            Err(AttributeError::IllegalName)
        );
        assert_eq!(
            insert("a\nb".to_owned(), name()),
            Err(AttributeError::IllegalName)
        );
        let long = "n".repeat(MAX_NAME_LENGTH + 1);
        assert_eq!(insert(long, name()), Err(AttributeError::IllegalName));
        let long = insert(name(), "v".repeat(MAX_VALUE_LENGTH + 1));
        assert_eq!(long, Err(AttributeError::ValueTooLong { name: name() }));
        let control = insert(name(), "\u{7f}".to_owned());
        assert_eq!(
            control,
            Err(AttributeError::ControlCharacter { name: name() })
        );
        assert_eq!(insert(name(), "v".repeat(MAX_VALUE_LENGTH)), Ok(()));
        let twice = insert(name(), "w".to_owned()).expect_err("twice");
        assert_eq!(twice.attribute(), Some("a"));
        for number in 1..MAX_ATTRIBUTES {
            assert_eq!(insert(format!("n{number}"), name()), Ok(()));
        }
        assert_eq!(
            insert("one more".to_owned(), name()),
            Err(AttributeError::TooMany)
        );
    }

    #[test]
    fn exactly_the_control_characters_are_found() {
        for character in '\0'..='\u{2ff}' {
            let text = format!("a{character}");
            assert_eq!(
                super::has_control(&text),
                character.is_control(),
                "{character:?}"
            );
        }
    }
}
