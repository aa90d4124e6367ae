//! Parses a request from proto3 JSON.

use bytes::Bytes;
use serde_json::Value;
use thiserror::Error;

use crate::{
    messages::{Descriptor, Entry, Rate, Request, Unit},
    quote,
};

/// A body that is not a request.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{field}: {message}")]
pub struct JsonError {
    field: &'static str,
    message: String,
}

/// Parses a request. Names may be in snake case or camel case, and `null` means the default.
///
/// # Errors
/// [`JsonError`] for malformed JSON, an unknown field, a wrong type or a number out of range.
pub fn parse_request(body: &[u8]) -> Result<Request, JsonError> {
    let body = body.trim_prefix(b"\xef\xbb\xbf");
    let value = serde_json::from_slice(body).map_err(|error| JsonError {
        field: "body",
        message: format!("not JSON: {error}"),
    })?;
    let body = Field {
        name: "body",
        value: &value,
    };
    let [domain, descriptors, hits] = body.object(["domain", "descriptors", "hits_addend"])?;
    Ok(Request {
        domain: domain.text()?,
        descriptors: descriptors.list(descriptor)?,
        hits_addend: hits.integer()?.unwrap_or(0),
    })
}

fn descriptor(field: Field<'_>) -> Result<Descriptor, JsonError> {
    let [entries, limit, hits, negative] =
        field.object(["entries", "limit", "hits_addend", "is_negative_hits"])?;
    Ok(Descriptor {
        entries: entries.list(|entry| {
            let [key, value] = entry.object(["key", "value"])?;
            Ok(Entry::new(key.text()?, value.text()?))
        })?,
        limit: (!limit.value.is_null()).then(|| rate(limit)).transpose()?,
        hits_addend: hits.integer()?,
        is_negative_hits: negative.read("a boolean", Value::as_bool)?.unwrap_or(false),
    })
}

fn rate(field: Field<'_>) -> Result<Rate, JsonError> {
    let [requests, unit] = field.object(["requests_per_unit", "unit"])?;
    let unit = unit.read(Unit::EXPECTED, |value| match value.as_str() {
        Some(name) => Unit::from_name(name).map(i32::from),
        None => value.as_i64()?.try_into().ok(),
    })?;
    Ok(Rate {
        requests_per_unit: requests.integer()?.unwrap_or(0),
        unit: unit.unwrap_or(0),
        name: Bytes::new(),
    })
}

#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'static str,
    value: &'a Value,
}

impl<'a> Field<'a> {
    fn object<const N: usize>(self, names: [&'static str; N]) -> Result<[Self; N], JsonError> {
        let members = self
            .value
            .as_object()
            .ok_or_else(|| self.expected("an object"))?;
        let mut fields = names.map(|name| Self {
            name,
            value: &Value::Null,
        });
        for (name, value) in members {
            let known = fields
                .iter_mut()
                .find(|field| field.name == name || is_camel_case_of(name, field.name));
            let Some(field) = known.filter(|field| field.value.is_null()) else {
                let message = format!(
                    "unknown or duplicate field {}; expected {}",
                    quote(name),
                    names.join(", ")
                );
                return Err(JsonError {
                    field: self.name,
                    message,
                });
            };
            field.value = value;
        }
        Ok(fields)
    }

    fn list<T>(self, item: fn(Self) -> Result<T, JsonError>) -> Result<Vec<T>, JsonError> {
        let values = self
            .read("an array", Value::as_array)?
            .into_iter()
            .flatten();
        values.map(|value| item(Self { value, ..self })).collect()
    }

    fn text(self) -> Result<Bytes, JsonError> {
        let text = self.read("a string", Value::as_str)?.unwrap_or_default();
        Ok(text.to_owned().into())
    }

    fn integer<T: TryFrom<u64>>(self) -> Result<Option<T>, JsonError> {
        let expected = format!("an unsigned {}-bit integer", 8 * size_of::<T>());
        self.read(&expected, |value| {
            let number = match value.as_str() {
                Some(text) => text.parse().ok()?,
                None => value.as_number()?.clone(),
            };
            // `2.0` and `1e3` are integers too. Rust prints whole floats without a fraction.
            let whole = number
                .as_u64()
                .or_else(|| number.as_f64()?.to_string().parse().ok());
            whole?.try_into().ok()
        })
    }

    fn read<T>(
        self,
        expected: &str,
        convert: fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, JsonError> {
        if self.value.is_null() {
            return Ok(None);
        }
        convert(self.value)
            .map(Some)
            .ok_or_else(|| self.expected(expected))
    }

    fn expected(self, what: &str) -> JsonError {
        let found = self
            .value
            .as_str()
            .map_or_else(|| quote(&self.value.to_string()), quote);
        JsonError {
            field: self.name,
            message: format!("expected {what}, found {found}"),
        }
    }
}

fn is_camel_case_of(name: &str, snake_case: &str) -> bool {
    let letters = name.chars().flat_map(|letter| {
        let separator = letter.is_ascii_uppercase().then_some('_');
        separator.into_iter().chain([letter.to_ascii_lowercase()])
    });
    letters.eq(snake_case.chars())
}

#[cfg(test)]
mod tests {
    use super::parse_request;

    #[test]
    fn every_proto3_spelling_gives_the_same_request() {
        let snake = br#"{"domain": "d", "hits_addend": 20, "descriptors": [{"entries": [{"key": "k"}],
            "limit": {"requests_per_unit": 5, "unit": "WEEK"}, "hits_addend": 0, "is_negative_hits": true}]}"#;
        let camel = br#"{"domain": "d", "hitsAddend": 2e1, "descriptors": [{"entries": [{"key": "k", "value": null}],
            "limit": {"requestsPerUnit": "5", "unit": 7}, "hitsAddend": "0", "isNegativeHits": true}]}"#;
        let request = parse_request(snake).unwrap();
        assert_eq!(
            (request.hits_addend, request.descriptors[0].hits_addend),
            (20, Some(0))
        );
        assert_eq!(parse_request(camel), Ok(request));
    }

    #[test]
    fn errors_name_the_field() {
        for (body, expected) in [
            ("", "body: not JSON"),
            (&"[".repeat(100_000), "body: not JSON"),
            ("[]", "body: expected an object"),
            ("null", "body: expected an object"),
            (
                r#"{"Domain": "d"}"#,
                "body: unknown or duplicate field `Domain`",
            ),
            (
                r#"{"hitsAddend": 1, "hits_addend": 1}"#,
                "body: unknown or duplicate",
            ),
            (
                r#"{"hitsAddend": 4294967296}"#,
                "hits_addend: expected an unsigned 32-bit",
            ),
            (r#"{"hitsAddend": -1}"#, "hits_addend: expected"),
            (r#"{"hitsAddend": 1.5}"#, "hits_addend: expected"),
            (
                r#"{"descriptors": [{"hitsAddend": 18446744073709551616}]}"#,
                "hits_addend: expected",
            ),
            (
                r#"{"descriptors": [{"entries": [{"value": 1}]}]}"#,
                "value: expected a string",
            ),
            (
                r#"{"descriptors": [{"limit": {"unit": "EON"}}]}"#,
                "unit: expected second",
            ),
        ] {
            let error = parse_request(body.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{body}: {error}");
        }
    }
}
