//! Converts JSON values to typed fields, with a [`Fault`] for each kind of mistake.

use std::{borrow::Cow, num::NonZeroU32};

use tollgate_limit::{Cost, MAX_RECEIPT_TTL, MAX_UNITS};

use super::json::Value;
use crate::fault::{Fault, UNITS};

/// The most characters of an unknown field's name that an error quotes.
const MAX_QUOTED: usize = 64;

/// Stores a field's value, and rejects a duplicate.
pub(crate) fn set_once<T>(
    slot: &mut Option<T>,
    field: &str,
    value: Result<T, Fault>,
) -> Result<(), Fault> {
    let value = value?;
    match slot {
        None => *slot = Some(value),
        Some(_) => {
            return Err(Fault::new(
                field,
                "duplicate field",
                "each field at most once",
            ));
        }
    }
    Ok(())
}

/// Records a fault unless there is an earlier one.
pub(crate) fn keep_first_fault(kept: &mut Option<Box<Fault>>, outcome: Result<(), Fault>) {
    if let (None, Err(fault)) = (&kept, outcome) {
        *kept = Some(Box::new(fault));
    }
}

pub(crate) fn unknown_field(parent: &str, field: &str, expected: &'static str) -> Fault {
    let short: String = field.chars().take(MAX_QUOTED).collect();
    Fault::new(format!("{parent}{short}"), "unknown field", expected)
}

pub(crate) fn not_an_object(field: &str, value: &Value<'_>) -> Fault {
    Fault::new(field, value.describe(), "a JSON object")
}

pub(super) fn text<'a>(field: &str, value: Value<'a>) -> Result<Cow<'a, str>, Fault> {
    if let Value::Text(text) = value {
        return Ok(text);
    }
    Err(Fault::new(field, value.describe(), "a string"))
}

pub(crate) fn boolean(field: &str, value: &Value<'_>) -> Result<bool, Fault> {
    if let Value::Bool(boolean) = value {
        return Ok(*boolean);
    }
    Err(Fault::new(field, value.describe(), "true or false"))
}

pub(super) fn integer(
    field: &str,
    value: &Value<'_>,
    expected: &'static str,
) -> Result<u64, Fault> {
    let number = match value {
        Value::Unsigned(number) => Some(*number),
        // Some programs write 5 as 5.0, which Rust formats without the point.
        Value::Fraction(number) => number.to_string().parse().ok(),
        Value::Null
        | Value::Bool(_)
        | Value::Negative(_)
        | Value::Text(_)
        | Value::Array
        | Value::Object => None,
    };
    number.ok_or_else(|| Fault::new(field, value.describe(), expected))
}

/// A number of units: a limit, or a cost.
pub(super) fn units(field: &str, value: &Value<'_>) -> Result<u64, Fault> {
    match integer(field, value, UNITS)? {
        units if units <= MAX_UNITS => Ok(units),
        _ => Err(Fault::new(field, value.describe(), UNITS)),
    }
}

pub(crate) fn cost(value: &Value<'_>) -> Result<Cost, Fault> {
    let units = units("cost", value)?;
    Cost::new(units).map_err(|_error| Fault::new("cost", value.describe(), UNITS))
}

pub(super) fn ttl_ms(value: &Value<'_>) -> Result<NonZeroU32, Fault> {
    const EXPECTED: &str = "a whole number of milliseconds from 1 to 3600000 (one hour)";
    let millis = integer("ttl_ms", value, EXPECTED)?;
    let ttl = u32::try_from(millis).ok().and_then(NonZeroU32::new);
    ttl.filter(|_| millis <= MAX_RECEIPT_TTL.ceil_millis())
        .ok_or_else(|| Fault::new("ttl_ms", value.describe(), EXPECTED))
}

/// Looks up a string in `names`.
pub(super) fn one_of<T: Copy>(
    field: &str,
    value: &Value<'_>,
    names: &[(&str, T)],
    expected: &'static str,
) -> Result<T, Fault> {
    let lookup = |text: &str| {
        names
            .iter()
            .find(|(name, _)| *name == text)
            .map(|(_, it)| *it)
    };
    by_name(field, value, lookup, expected)
}

/// Reads a string that `lookup` recognises.
pub(super) fn by_name<T>(
    field: &str,
    value: &Value<'_>,
    lookup: impl FnOnce(&str) -> Option<T>,
    expected: &'static str,
) -> Result<T, Fault> {
    let Value::Text(text) = value else {
        return Err(Fault::new(field, value.describe(), expected));
    };
    lookup(text).ok_or_else(|| Fault::new(field, value.describe(), expected))
}
