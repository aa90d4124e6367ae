//! Finds a duplicate member of a JSON object. A parsed `serde_json::Value` silently keeps the last.

use std::{collections::HashSet, fmt};

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// The path of the first repeated member, such as `overrides[2].attributes.user`; `None` also for invalid JSON.
#[must_use]
pub fn repeated_member(json: &[u8]) -> Option<String> {
    let Repeated(path) = serde_json::from_slice(json).ok()?;
    Some(path?.trim_start_matches('.').to_owned())
}

struct Repeated(Option<String>);

impl<'de> Deserialize<'de> for Repeated {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self(None))
    }
}

impl<'de> Visitor<'de> for Repeated {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut seq: A) -> Result<Self, A::Error> {
        let mut index = 0;
        while let Some(Self(inner)) = seq.next_element()? {
            self.0 = self.0.or_else(|| Some(format!("[{index}]{}", inner?)));
            index += 1;
        }
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let mut names = HashSet::new();
        while let Some((name, Self(inner))) = map.next_entry::<String, Self>()? {
            let inner = names.contains(&name).then(String::new).or(inner);
            self.0 = self.0.or_else(|| Some(format!(".{name:.64}{}", inner?)));
            names.insert(name);
        }
        Ok(self)
    }
}
