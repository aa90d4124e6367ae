//! Renders a response as proto3 JSON.

use prost_types::{Struct, value::Kind};
use serde_json::{Value, json};

use crate::messages::{Code, Response, Status, Unit};

/// Renders a response with camel case names, omitting fields that have their default value.
#[must_use]
pub fn render_response(response: &Response) -> Value {
    let headers = response.response_headers_to_add.iter();
    let headers =
        headers.map(|header| json!({"key": text(&header.key), "value": text(&header.value)}));
    message([
        ("overallCode", code(response.overall_code())),
        ("statuses", response.statuses.iter().map(status).collect()),
        ("responseHeadersToAdd", headers.collect()),
        (
            "dynamicMetadata",
            response.dynamic_metadata.as_ref().map(object).into(),
        ),
    ])
}

fn status(status: &Status) -> Value {
    let limit = status.current_limit.as_ref().map(|limit| {
        message([
            ("name", text(&limit.name)),
            ("requestsPerUnit", limit.requests_per_unit.into()),
            (
                "unit",
                Unit::try_from(limit.unit).ok().map(Unit::name).into(),
            ),
        ])
    });
    let reset = status
        .duration_until_reset
        .map(|duration| duration.to_string());
    message([
        ("code", code(status.code())),
        ("currentLimit", limit.into()),
        ("limitRemaining", status.limit_remaining.into()),
        ("durationUntilReset", reset.into()),
    ])
}

fn message<const N: usize>(fields: [(&str, Value); N]) -> Value {
    let defaults = [Value::Null, json!(0), json!(""), json!([])];
    fields
        .into_iter()
        .filter(|(_, value)| !defaults.contains(value))
        .collect()
}

fn code(code: Code) -> Value {
    match code {
        Code::Unknown => Value::Null,
        Code::Ok => "OK".into(),
        Code::OverLimit => "OVER_LIMIT".into(),
    }
}

fn text(bytes: &[u8]) -> Value {
    String::from_utf8_lossy(bytes).into()
}

fn object(map: &Struct) -> Value {
    map.fields
        .iter()
        .map(|(name, value)| (name, dynamic(value)))
        .collect()
}

fn dynamic(value: &prost_types::Value) -> Value {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        // By way of text, so that a whole number has no `.0`.
        Some(Kind::NumberValue(number)) => number.to_string().parse().unwrap_or_default(),
        Some(Kind::StringValue(text)) => text.as_str().into(),
        Some(Kind::BoolValue(flag)) => (*flag).into(),
        Some(Kind::StructValue(map)) => object(map),
        Some(Kind::ListValue(list)) => list.values.iter().map(dynamic).collect(),
    }
}
