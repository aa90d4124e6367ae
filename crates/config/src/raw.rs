//! Value types for the configuration files.
//!
//! Each has its own serde visitor, so that the error for a wrong type or range names the expected form.

use std::{fmt, sync::Arc};

use serde::{
    Deserialize, Deserializer,
    de::{Error as _, Expected, MapAccess, SeqAccess, Unexpected, Visitor},
};
use tollgate_api::duration;
use tollgate_limit::{MAX_UNITS, Nanos, NetworkList};

/// A whole number from 0 to 2^53.
#[derive(Clone, Copy, Debug)]
pub(super) struct Whole(pub(super) u64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_u64(WholeVisitor)
    }
}

struct WholeVisitor;

impl Visitor<'_> for WholeVisitor {
    type Value = Whole;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number from 0 to 2^53")
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Whole, E> {
        Whole::from_signed(value, &self)
    }
}

impl Whole {
    /// Checks the range of a TOML integer. The error names `expected`.
    pub(super) fn from_signed<E: serde::de::Error>(
        value: i64,
        expected: &dyn Expected,
    ) -> Result<Self, E> {
        let number = u64::try_from(value).ok();
        let number = number.filter(|number| *number <= MAX_UNITS);
        let wrong = || E::invalid_value(Unexpected::Signed(value), expected);
        number.map(Self).ok_or_else(wrong)
    }
}

/// A duration, such as `1h30m`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span(pub(super) Nanos);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(SpanVisitor)
    }
}

struct SpanVisitor;

impl Visitor<'_> for SpanVisitor {
    type Value = Span;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a duration such as \"500ms\", \"30s\" or \"1h30m\"")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Span, E> {
        duration::parse(text)
            .map(Span)
            .map_err(|error| E::custom(format!("{text:?} is not a duration; {error}")))
    }
}

/// A number with or without a fraction.
#[derive(Clone, Copy, Debug)]
pub(super) struct Factor(pub(super) f64);

impl<'de> Deserialize<'de> for Factor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(FactorVisitor)
    }
}

struct FactorVisitor;

impl Visitor<'_> for FactorVisitor {
    type Value = Factor;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number such as 2 or 0.2")
    }

    fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Factor, E> {
        // No valid factor exceeds 32 bits, which convert to `f64` exactly.
        let small = i32::try_from(value);
        small
            .map(|value| Factor(value.into()))
            .map_err(|_large| E::invalid_value(Unexpected::Signed(value), &self))
    }

    fn visit_f64<E: serde::de::Error>(self, value: f64) -> Result<Factor, E> {
        Ok(Factor(value))
    }
}

/// One attribute value or a list of them, converted to the strings that checks carry.
#[derive(Clone, Debug)]
pub(super) struct Texts(pub(super) Vec<String>);

impl<'de> Deserialize<'de> for Texts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let values = Values::deserialize(deserializer)?;
        match values.files.is_empty() {
            true => Ok(Self(values.texts)),
            false => Err(D::Error::invalid_type(Unexpected::Map, &TextsVisitor)),
        }
    }
}

/// The values of a condition: [`Texts`], or `{ file = ... }`.
#[derive(Debug, Default)]
pub(super) struct Values {
    pub(super) texts: Vec<String>,
    /// The names of files of networks. If there are any, `texts` is empty.
    pub(super) files: Vec<String>,
    /// The networks of `files`, which are added before the limit is compiled.
    pub(super) lists: Vec<Arc<NetworkList>>,
}

impl Values {
    /// The number of texts and networks.
    pub(super) fn count(&self) -> usize {
        let networks = self.lists.iter().map(|list| list.networks().len());
        self.texts.len() + networks.sum::<usize>()
    }

    /// The texts, or else the networks as texts.
    pub(super) fn to_texts(&self) -> Vec<String> {
        let networks = NetworkList::union(&self.lists);
        let networks = networks.iter().map(ToString::to_string);
        self.texts.iter().cloned().chain(networks).collect()
    }
}

impl<'de> Deserialize<'de> for Values {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextsVisitor)
    }
}

struct TextsVisitor;

impl<'de> Visitor<'de> for TextsVisitor {
    type Value = Values;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string such as \"/v1/*\", a number, true or false, or a list of these")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Values, E> {
        TextVisitor.visit_str(text).map(only)
    }

    fn visit_bool<E: serde::de::Error>(self, truth: bool) -> Result<Values, E> {
        TextVisitor.visit_bool(truth).map(only)
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Values, E> {
        TextVisitor.visit_i64(number).map(only)
    }

    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Values, E> {
        TextVisitor.visit_f64(number).map(only)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Values, A::Error> {
        let mut texts = Vec::new();
        while let Some(Text(text)) = list.next_element()? {
            texts.push(text);
        }
        if texts.is_empty() {
            return Err(A::Error::custom(
                "an empty list matches nothing; list at least one value",
            ));
        }
        Ok(Values {
            texts,
            ..Values::default()
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Values, A::Error> {
        if map.next_key::<String>()?.is_some_and(|key| key == "file")
            && let Texts(files) = map.next_value()?
            && map.next_key::<String>()?.is_none()
        {
            return Ok(Values {
                files,
                ..Values::default()
            });
        }
        Err(A::Error::invalid_type(Unexpected::Map, &self))
    }
}

fn only(Text(text): Text) -> Values {
    Values {
        texts: vec![text],
        ..Values::default()
    }
}

/// One value of an attribute.
struct Text(String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TextVisitor)
    }
}

struct TextVisitor;

impl Visitor<'_> for TextVisitor {
    type Value = Text;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string such as \"/v1/*\", a number, true or false")
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Text, E> {
        if text.is_empty() {
            return Err(E::custom(
                "an empty string matches nothing, because empty attributes count as absent; use \
                 \"*\" for any value",
            ));
        }
        Ok(Text(text.to_owned()))
    }

    fn visit_bool<E: serde::de::Error>(self, truth: bool) -> Result<Text, E> {
        Ok(Text(truth.to_string()))
    }

    fn visit_i64<E: serde::de::Error>(self, number: i64) -> Result<Text, E> {
        Ok(Text(number.to_string()))
    }

    // As in checks, 1.0 becomes `1`. From 2^53 on, the parsed number may differ from the written one.
    fn visit_f64<E: serde::de::Error>(self, number: f64) -> Result<Text, E> {
        if number.abs() >= EXACT_FLOAT_LIMIT || number.is_nan() {
            return Err(E::custom(format!(
                "{number:e} is not exact; use a number below 2^53, or a string"
            )));
        }
        Ok(Text(match number {
            0.0 => "0".to_owned(),
            number => number.to_string(),
        }))
    }
}

/// 2^53, from which an `f64` cannot represent every integer.
const EXACT_FLOAT_LIMIT: f64 = 9_007_199_254_740_992.0;
