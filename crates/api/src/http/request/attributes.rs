//! Parses attributes, and converts strings, numbers and booleans to canonical text.
//!
//! Invariant: distinct integers yield distinct values, and every spelling of one number yields the
//! same value.

use std::borrow::Cow;

use serde::de::MapAccess;
use tollgate_limit::Attributes;

use super::{
    field::keep_first_fault,
    json::{Members, Object, Value},
};
use crate::fault::Fault;

const OBJECT: &str = "a JSON object such as {\"user\": \"42\"}";
const VALUE: &str = "a string, a number or a boolean";
const NUMBER: &str = "a number below 2^53, an integer below 2^64, or a string";
/// 2^53, below which an `f64` represents every integer exactly.
const EXACT: f64 = 9_007_199_254_740_992.0;

/// An object of attributes during parsing.
#[derive(Debug, Default)]
pub(super) struct AttributesBody<'a> {
    parent: &'static str,
    attributes: Attributes<'a>,
    fault: Option<Box<Fault>>,
}

impl<'a> AttributesBody<'a> {
    /// Reads the object that is the next value of `map`.
    pub(super) fn read<A: MapAccess<'a>>(
        parent: &'static str,
        map: &mut A,
    ) -> Result<Result<Self, Fault>, A::Error> {
        let mut pairs = Self {
            parent,
            ..Self::default()
        };
        let shape = map.next_value_seed(Object(&mut pairs))?;
        Ok(match (shape, pairs.fault.take()) {
            (Err(value), _) => Err(Fault::new(parent, value.describe(), OBJECT)),
            (Ok(()), Some(fault)) => Err(*fault),
            (Ok(()), None) => Ok(pairs),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.attributes.iter().next().is_none()
    }

    /// The names, sorted so that the order of JSON members does not affect the key.
    pub(super) fn names(&self) -> Vec<String> {
        let names = self.attributes.iter().map(|(name, _)| name.to_owned());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names
    }

    pub(super) fn finish(self) -> Attributes<'a> {
        self.attributes
    }

    fn add(&mut self, name: Cow<'a, str>, value: Value<'a>) -> Result<(), Fault> {
        let value = canonical(value).map_err(|(problem, expected)| {
            let short: String = name.chars().take(64).collect();
            Fault::new(format!("{}.{short}", self.parent), problem, expected)
        })?;
        let added = self.attributes.insert(name, value);
        added.map_err(|error| Fault::attribute(self.parent, &error))
    }
}

impl<'a> Members<'a> for AttributesBody<'a> {
    fn member<A: MapAccess<'a>>(
        &mut self,
        name: Cow<'a, str>,
        map: &mut A,
    ) -> Result<(), A::Error> {
        let value = map.next_value()?;
        let added = self.add(name, value);
        keep_first_fault(&mut self.fault, added);
        Ok(())
    }
}

/// A value as text, or what is wrong with it and what is expected.
pub(crate) fn canonical(value: Value<'_>) -> Result<Cow<'_, str>, (String, &'static str)> {
    match value {
        Value::Text(text) => Ok(text),
        Value::Bool(true) => Ok(Cow::Borrowed("true")),
        Value::Bool(false) => Ok(Cow::Borrowed("false")),
        Value::Unsigned(number) => Ok(Cow::Owned(number.to_string())),
        Value::Negative(number) => Ok(Cow::Owned(number.to_string())),
        // Rust formats an integral `f64` without a point, so 1.0 and 1e0 become `1`. This arm does
        // the same for -0.0.
        Value::Fraction(0.0) => Ok(Cow::Borrowed("0")),
        Value::Fraction(number) if number.abs() < EXACT => Ok(Cow::Owned(number.to_string())),
        other @ Value::Fraction(_) => Err((other.describe(), NUMBER)),
        other @ (Value::Null | Value::Array | Value::Object) => Err((other.describe(), VALUE)),
    }
}
