//! Streaming JSON parsing that returns a value of the wrong type as data instead of failing.
//!
//! serde errors are reserved for syntax errors, so an invalid field can be named and does not fail
//! the other checks of a batch. No tree is built, and strings without escapes are borrowed from the
//! body.

use std::{borrow::Cow, fmt, marker::PhantomData};

use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

/// The most characters of an invalid value that an error quotes.
const MAX_QUOTED: usize = 64;

/// A JSON value. The contents of arrays and objects are skipped.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value<'a> {
    Null,
    Bool(bool),
    Unsigned(u64),
    Negative(i64),
    /// A number with a fraction or an exponent, or one that 64 bits do not hold.
    Fraction(f64),
    Text(Cow<'a, str>),
    Array,
    Object,
}

impl Value<'_> {
    /// Describes the value for an error message.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Null => "null".to_owned(),
            Self::Bool(value) => value.to_string(),
            Self::Unsigned(value) => value.to_string(),
            Self::Negative(value) => value.to_string(),
            Self::Fraction(value) => value.to_string(),
            Self::Text(value) => {
                let short: String = value.chars().take(MAX_QUOTED).collect();
                format!("{short:?}")
            }
            Self::Array => "an array".to_owned(),
            Self::Object => "an object".to_owned(),
        }
    }
}

impl<'a> Deserialize<'a> for Value<'a> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

/// Receives the members of an object, or the elements of an array.
pub(crate) trait Members<'a> {
    /// Whether an object is valid here. If not, even an empty one is reported as the wrong type.
    const ACCEPTS_OBJECT: bool = true;

    /// Reads the value of one member. Fails only on a syntax error.
    fn member<A: MapAccess<'a>>(&mut self, name: Cow<'a, str>, map: &mut A)
    -> Result<(), A::Error>;

    /// Reads an array. By default arrays are invalid, which the inner error reports.
    fn elements<A: SeqAccess<'a>>(&mut self, seq: A) -> Result<Result<(), Value<'a>>, A::Error> {
        ValueVisitor.visit_seq(seq).map(Err)
    }
}

/// Deserializes an object into `M`. The inner error is the value that was found instead.
pub(crate) struct Object<'m, M>(pub(crate) &'m mut M);

impl<'a, M: Members<'a>> DeserializeSeed<'a> for Object<'_, M> {
    type Value = Result<(), Value<'a>>;

    fn deserialize<D: Deserializer<'a>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(ObjectVisitor(self.0, PhantomData))
    }
}

struct ValueVisitor;

impl<'a> Visitor<'a> for ValueVisitor {
    type Value = Value<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Value::Unsigned(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        Ok(u64::try_from(value).map_or(Value::Negative(value), Value::Unsigned))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        Ok(Value::Fraction(value))
    }

    fn visit_borrowed_str<E: de::Error>(self, value: &'a str) -> Result<Self::Value, E> {
        Ok(Value::Text(Cow::Borrowed(value)))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Self::Value, E> {
        Ok(Value::Text(Cow::Owned(value.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Value::Array)
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Value::Object)
    }
}

struct ObjectVisitor<'m, 'a, M>(&'m mut M, PhantomData<&'a ()>);

impl<'a, M: Members<'a>> Visitor<'a> for ObjectVisitor<'_, 'a, M> {
    type Value = Result<(), Value<'a>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        if !M::ACCEPTS_OBJECT {
            return ValueVisitor.visit_map(map).map(Err);
        }
        while let Some(name) = map.next_key::<Value<'a>>()? {
            let Value::Text(name) = name else { continue };
            self.0.member(name, &mut map)?;
        }
        Ok(Ok(()))
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        ValueVisitor.visit_unit().map(Err)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Self::Value, E> {
        ValueVisitor.visit_bool(value).map(Err)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        ValueVisitor.visit_u64(value).map(Err)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        ValueVisitor.visit_i64(value).map(Err)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Self::Value, E> {
        ValueVisitor.visit_f64(value).map(Err)
    }

    fn visit_borrowed_str<E: de::Error>(self, value: &'a str) -> Result<Self::Value, E> {
        ValueVisitor.visit_borrowed_str(value).map(Err)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Self::Value, E> {
        ValueVisitor.visit_str(value).map(Err)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, seq: A) -> Result<Self::Value, A::Error> {
        self.0.elements(seq)
    }
}
