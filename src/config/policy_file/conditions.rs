//! The `match` and `except` tables as written.

use std::{collections::BTreeMap, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{
        Error as _, MapAccess, SeqAccess, Visitor,
        value::{MapAccessDeserializer, SeqAccessDeserializer},
    },
};
use toml::Spanned;

use crate::config::raw::Texts;

/// The most tables in `except`.
const MAX_EXCEPTIONS: usize = 64;

/// Attributes and the values that each may have.
#[derive(Debug, Default, Deserialize)]
#[serde(transparent)]
pub(super) struct Conditions(pub(super) BTreeMap<String, Spanned<Texts>>);

impl Conditions {
    pub(super) fn to_spec(&self) -> Vec<(String, Vec<String>)> {
        let entries = self.0.iter();
        entries
            .map(|(name, values)| (name.clone(), values.get_ref().0.clone()))
            .collect()
    }
}

/// `except`: one table, or a list of tables.
#[derive(Debug, Default)]
pub(super) struct Exceptions(pub(super) Vec<Conditions>);

impl<'de> Deserialize<'de> for Exceptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let tables = deserializer.deserialize_any(ExceptionsVisitor)?;
        if tables.len() > MAX_EXCEPTIONS || tables.iter().any(|table| table.0.is_empty()) {
            return Err(D::Error::custom(format!(
                "expected up to {MAX_EXCEPTIONS} tables, each with at least one attribute"
            )));
        }
        Ok(Self(tables))
    }
}

struct ExceptionsVisitor;

impl<'de> Visitor<'de> for ExceptionsVisitor {
    type Value = Vec<Conditions>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table such as { path = \"/health\" }, or a list of tables")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        Conditions::deserialize(MapAccessDeserializer::new(map)).map(|table| vec![table])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(list))
    }
}
