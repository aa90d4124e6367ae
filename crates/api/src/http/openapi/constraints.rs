//! Which fields of a request body go together.
//!
//! The alternatives are nested in `allOf`. Validators apply them, while client generators still see one
//! object and produce one `Check` and one `Limit` class. Generated clients send every `default`, so a
//! field that only some alternatives allow must not declare one.

use serde_json::{Value, json};
use tollgate_limit::MAX_UNITS;

/// The fields of an inline limit that every algorithm accepts.
const COMMON: [&str; 6] = ["name", "limit", "algorithm", "shadow", "fallback", "share"];

/// Adds the constraints to the document's `components.schemas`.
pub(super) fn add(schemas: &mut Value) {
    schemas["Check"]["allOf"] = json!([{"oneOf": check_forms()}]);
    schemas["Limit"]["allOf"] = json!([{"oneOf": algorithms()}]);
    schemas["Limit"]["dependentSchemas"] = json!({
        "share": {"properties": {"fallback": {"const": "local"}}},
        "queue": {"properties": {"queue": {"exclusiveMaximum": MAX_UNITS}}},
        "algorithm": {
            "if": {"properties": {"algorithm": {"enum": ["sliding-log", "concurrency"]}}},
            "then": {"properties": {"limit": {"maximum": 10_000}}},
        },
    });
    schemas["Pause"]["allOf"] = json!([{"oneOf": [
        {"not": {"required": ["key"]}, "properties": {"limit": {"type": "string"}}},
        {
            "required": ["limit", "key"],
            "propertyNames": {"enum": ["for_ms", "limit", "key", "cost"]},
            "properties": {"limit": {"type": "object"}, "key": {"minProperties": 1, "maxProperties": 16}},
        },
    ]}]);
    schemas["Settle"]["allOf"] = json!([{"anyOf": [
        {"required": ["cost"]},
        {"required": ["attributes"], "properties": {"attributes": {"minProperties": 1}}},
    ]}]);
}

fn check_forms() -> Value {
    json!([
        {
            "description": "A check against a configured policy.",
            "propertyNames": {"enum": ["policy", "attributes", "cost", "peek", "ttl_ms"]},
            "properties": {"attributes": {"maxProperties": 64}},
        },
        {
            "description": "A check against an inline limit.",
            "required": ["limit", "key"],
            "propertyNames": {"enum": ["limit", "key", "cost", "peek", "ttl_ms"]},
            "properties": {"key": {"minProperties": 1, "maxProperties": 16}},
        },
    ])
}

fn algorithms() -> [Value; 7] {
    [
        algorithm("sliding-window", "window", &["slices", "hard"]),
        algorithm("sliding-log", "window", &[]),
        algorithm("fixed-window", "window", &[]),
        algorithm("fixed-window", "calendar", &["time_zone"]),
        algorithm("token-bucket", "window", &["burst"]),
        algorithm("leaky-bucket", "window", &["queue"]),
        algorithm("concurrency", "ttl", &[]),
    ]
}

/// One form of a limit: the algorithm, the field that gives its period, and its optional fields.
fn algorithm(name: &str, period: &str, optional: &[&str]) -> Value {
    let allowed = [COMMON.as_slice(), &[period], optional].concat();
    let required: &[&str] = match name {
        "sliding-window" => &[period],
        "concurrency" => &["algorithm"],
        _ => &["algorithm", period],
    };
    json!({
        "required": required,
        "propertyNames": {"enum": allowed},
        "properties": {"algorithm": {"const": name}},
    })
}
