//! Parses the body of `POST /v1/overrides`: one override, or `{"overrides": [...]}`.
//!
//! A listed override is a valid request, so that a list can be imported: `null` counts as absent, and the fields that
//! only responses have are ignored.

use serde_json::{Map, Value};
use tollgate_limit::{OverrideId, OverrideSpec, TierNumber};

use super::{
    EXAMPLE, ID, MAX_PAGE,
    removal::{self, Selector},
};
use crate::{duration, fault::Fault, repeated_member};

const FIELDS: &str = "`policy`, `limit`, `attributes`, `value`, `block`, `for`, `expires_at_ms`, `replace` or `note`";
const RESPONSE_FIELDS: [&str; 4] = ["id", "set_at_ms", "inactive", "warnings"];
const VALUE: &str = "a whole number from 0, or \"unlimited\"";
const DURATION: &str = "a duration such as \"30m\" or \"7d\"";

/// Returns the overrides, and whether they came as a batch.
pub(super) fn parse(body: Value) -> Result<(Vec<OverrideSpec>, bool), Fault> {
    let mut fields = Fields::of(body)?;
    let expected = format!("a list of 1 to {MAX_PAGE} overrides");
    let batch = fields.take("overrides", &expected, |value| {
        let Value::Array(list) = value else {
            return None;
        };
        (1..=MAX_PAGE).contains(&list.len()).then_some(list)
    })?;
    let Some(batch) = batch else {
        return Ok((vec![spec_of(fields)?], false));
    };
    fields.finish(&["next"], "only `overrides`")?;
    let specs = batch.into_iter().enumerate().map(|(index, value)| {
        let spec = Fields::of(value).and_then(spec_of);
        spec.map_err(|fault| in_batch(index, fault))
    });
    Ok((specs.collect::<Result<_, _>>()?, true))
}

/// Parses the body of `POST /v1/overrides/remove`.
pub(super) fn parse_selector(body: Value) -> Result<Selector, Fault> {
    let mut fields = Fields::of(body)?;
    let expected = "an object whose values are strings, whole numbers or booleans";
    let selector = Selector {
        id: fields.take("id", ID, |it| OverrideId::parse(it.as_str()?))?,
        is_block: fields.take("block", "true or false", |it| it.as_bool())?,
        policy: fields.take("policy", "the name of a policy", text)?,
        limit: fields.take("limit", "the name of a limit", text)?,
        attributes: fields
            .take("attributes", expected, attributes)?
            .unwrap_or_default(),
    };
    fields.finish(&[], "`id`, `block`, `policy`, `limit` or `attributes`")?;
    match (selector.id, selector.attributes.is_empty(), &selector.limit) {
        (Some(_), false, _) => Err(Fault::new(
            "id",
            "conflicts with `attributes`",
            removal::EXAMPLE,
        )),
        (None, true, None) => Err(Fault::new("attributes", "missing", removal::EXAMPLE)),
        _ => Ok(selector),
    }
}

/// Refuses a body in which an object has a member twice.
pub(super) fn reject_repeated(body: &[u8]) -> Result<(), Fault> {
    let fault = |field| Fault::new(field, "is given twice", "each field and attribute once");
    repeated_member(body).map(fault).map_or(Ok(()), Err)
}

/// Prefixes a fault's field with the position of its override.
pub(super) fn in_batch(index: usize, mut fault: Fault) -> Fault {
    fault.field = format!("overrides[{index}].{}", fault.field);
    fault
}

fn spec_of(mut fields: Fields) -> Result<OverrideSpec, Fault> {
    let mut spec = OverrideSpec::block();
    let is_block = fields.take("block", "true or false", |it| it.as_bool())?;
    spec.policy = fields.take("policy", "the name of a policy", text)?;
    spec.limit = fields.take("limit", "the name of a limit", text)?;
    let value = fields.take("value", VALUE, |it| match it.as_str() {
        Some("unlimited") => Some(TierNumber::Unlimited),
        _ => it.as_u64().map(TierNumber::Units),
    })?;
    let expected = "an object whose values are strings, whole numbers or booleans";
    spec.attributes = fields.take("attributes", expected, attributes)?;
    let lifetime = fields.take("for", DURATION, text)?;
    let lifetime = lifetime.map(|it| duration::parse(&it)).transpose();
    spec.lifetime = lifetime.map_err(|it| Fault::new("for", it.to_string(), DURATION))?;
    spec.expires_at_ms = fields.take("expires_at_ms", "Unix milliseconds", |it| it.as_u64())?;
    spec.note = fields.take("note", "text", text)?.unwrap_or_default();
    spec.may_shorten = fields.take("replace", "true or false", |it| it.as_bool())? == Some(true);
    fields.finish(&RESPONSE_FIELDS, FIELDS)?;
    if spec.lifetime.is_some() && spec.expires_at_ms.is_some() {
        let expected = "either `for` or `expires_at_ms`";
        return Err(Fault::new(
            "for",
            "conflicts with `expires_at_ms`",
            expected,
        ));
    }
    let either = "either `limit` and `value`, or `\"block\": true`";
    match (is_block == Some(true), &spec.limit, value) {
        (true, None, None) => {}
        (true, _, _) => return Err(Fault::new("block", "a block has no limit or value", either)),
        (false, None, _) => return Err(Fault::new("limit", "missing", either)),
        (false, Some(_), None) => return Err(Fault::new("value", "missing", VALUE)),
        (false, Some(_), Some(value)) => spec.value = value,
    }
    Ok(spec)
}

fn text(value: Value) -> Option<String> {
    serde_json::from_value(value).ok()
}

fn attributes(value: Value) -> Option<Vec<(String, String)>> {
    let Value::Object(members) = value else {
        return None;
    };
    let pairs = members.into_iter().map(|(name, value)| match value {
        Value::String(text) => Some((name, text)),
        // A fraction has several spellings, so it might not match the value in a check.
        Value::Number(_) | Value::Bool(_) if !value.is_f64() => Some((name, value.to_string())),
        Value::Null | Value::Number(_) | Value::Bool(_) | Value::Array(_) | Value::Object(_) => {
            None
        }
    });
    pairs.collect()
}

/// The fields of an object that have not been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    fn of(value: Value) -> Result<Self, Fault> {
        let Value::Object(members) = value else {
            return Err(Fault::new("body", "not an object", EXAMPLE));
        };
        Ok(Self(members))
    }

    /// Removes a field and converts it. The fault does not quote the value, which may be a credential.
    fn take<T>(
        &mut self,
        name: &str,
        expected: &str,
        convert: impl FnOnce(Value) -> Option<T>,
    ) -> Result<Option<T>, Fault> {
        let value = self.0.remove(name).filter(|it| !it.is_null());
        let invalid = || Fault::new(name, "invalid", expected.to_owned());
        value.map(|it| convert(it).ok_or_else(invalid)).transpose()
    }

    fn finish(self, ignored: &[&str], expected: &'static str) -> Result<(), Fault> {
        match self.0.keys().find(|it| !ignored.contains(&it.as_str())) {
            Some(name) => Err(Fault::new(format!("{name:.64}"), "unknown field", expected)),
            None => Ok(()),
        }
    }
}
