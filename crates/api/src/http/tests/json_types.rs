//! Every field of every request body rejects values of another JSON type, including empty ones.

use std::mem::discriminant;

use http::Method;
use serde_json::{Value, json};

use super::Tester;

#[tokio::test]
async fn a_value_of_the_wrong_type_is_a_bad_request() {
    let tester = Tester::new();
    let limit = json!({"name": "l", "limit": 5, "window": "1m", "algorithm": "sliding-window",
        "slices": 2, "hard": true, "shadow": false, "fallback": "local", "share": "fair"});
    let values = json!([null, true, 1, "", [], [{}], {}, {"a": {}}]);
    for (path, valid) in [
        ("checks", json!({"checks": []})),
        (
            "check",
            json!({"policy": "api", "attributes": {}, "cost": 1, "peek": true}),
        ),
        ("check", json!({"limit": limit, "key": {"a": 1}})),
        ("settle", json!({"id": "a", "cost": 1, "attributes": {}})),
        ("refund", json!({"id": "a"})),
        ("report", json!({"id": "a", "outcome": "success"})),
        ("release", json!({"permit_id": "a"})),
        ("switches/kill", json!({"on": false})),
    ] {
        let method = if path == "switches/kill" {
            Method::PUT
        } else {
            Method::POST
        };
        let path = format!("/v1/{path}");
        let fields = children(&valid, "").chain(children(&valid, "/limit"));
        for pointer in fields.chain([String::new()]) {
            for value in values.as_array().unwrap() {
                let mut body = valid.clone();
                let slot = body.pointer_mut(&pointer).unwrap();
                if discriminant(slot) == discriminant(value) {
                    continue;
                }
                *slot = value.clone();
                let response = tester
                    .send_json(method.clone(), &path, body.to_string().into())
                    .await;
                assert_eq!(response.status, 400, "{path} {body}");
                let field = pointer
                    .strip_prefix('/')
                    .unwrap_or("body")
                    .replace('/', ".");
                assert_eq!(response.json()["field"], field, "{path} {body}");
            }
        }
    }
    assert_eq!(tester.limiter.used(), 0);
}

/// JSON pointers to the fields of the object at `pointer`, if there is one.
fn children(body: &Value, pointer: &str) -> impl Iterator<Item = String> {
    let fields = body.pointer(pointer).and_then(Value::as_object);
    fields
        .into_iter()
        .flatten()
        .map(move |(name, _)| format!("{pointer}/{name}"))
}
