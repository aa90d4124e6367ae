//! Test support: validates a response's status, Tollgate's own headers, media type and body against the OpenAPI document.

use std::{collections::HashMap, sync::LazyLock};

use http::{HeaderName, Method, StatusCode, header, response::Parts};
use jsonschema::Validator;
use serde_json::{Map, Value, json};

use super::document;

/// The document as the server serves it.
pub(super) static DOCUMENT: LazyLock<Value> = LazyLock::new(document);

/// A validator for each schema that also rejects undocumented fields.
static STRICT_VALIDATORS: LazyLock<HashMap<String, Validator>> = LazyLock::new(|| {
    let names = DOCUMENT["components"]["schemas"]
        .as_object()
        .unwrap()
        .keys();
    names
        .map(|name| (name.clone(), strict_validator(name)))
        .collect()
});

/// Validates `instance` against the named schema and returns the errors.
pub(crate) fn violations(name: &str, instance: &Value) -> Vec<String> {
    let violations = STRICT_VALIDATORS[name].iter_errors(instance);
    violations
        .map(|violation| format!("{}: {violation}", violation.instance_path()))
        .collect()
}

/// Panics unless the document describes this response.
pub(crate) fn assert_documented(method: &Method, path: &str, parts: &Parts, body: &[u8]) {
    let media = parts.headers.get(header::CONTENT_TYPE);
    let media = media.map(|media| media.to_str().unwrap());
    let method = method.as_str().to_ascii_lowercase();
    let operations = &DOCUMENT["paths"][template(path)];
    let mut operation = &operations[&method];
    if operation.is_null() && template(path) != path {
        // Proxies forward methods that OpenAPI cannot describe.
        operation = &operations["get"];
    }
    if operation.is_null() || parts.status == StatusCode::METHOD_NOT_ALLOWED {
        // An unknown path or method must get a problem response.
        assert_eq!(media, Some("application/problem+json"), "{method} {path}");
        assert_eq!(
            violations("Problem", &parsed(body)),
            [""; 0],
            "{method} {path}"
        );
        return;
    }
    let status = parts.status.as_str();
    let class = format!("{}XX", &status[..1]);
    let responses = &operation["responses"];
    let response = responses.get(status).unwrap_or_else(|| &responses[class]);
    assert!(
        !response.is_null(),
        "{method} {path} does not document {status}"
    );
    assert_headers_documented(parts, response, &format!("{method} {path} {status}"));
    let Some(contents) = response["content"].as_object() else {
        assert_eq!(
            (media, body),
            (None, b"".as_slice()),
            "{method} {path} {status}"
        );
        return;
    };
    let essence = media.map(|media| media.split(';').next().unwrap());
    let content = essence.and_then(|essence| contents.get(essence));
    let content = content.unwrap_or_else(|| panic!("{method} {path} {status}: {media:?}"));
    let schema = &content["schema"];
    let alternatives = schema["anyOf"].as_array().into_iter().flatten();
    let references = alternatives
        .chain([schema])
        .filter_map(|it| it["$ref"].as_str());
    let names: Vec<_> = references.filter_map(|it| it.rsplit('/').next()).collect();
    if method == "head" || names.is_empty() {
        return;
    }
    let instance = parsed(body);
    let found: Vec<_> = names
        .iter()
        .map(|name| violations(name, &instance))
        .collect();
    assert!(
        found.iter().any(Vec::is_empty),
        "{method} {path} {status}: {instance}: {found:?}"
    );
}

fn assert_headers_documented(parts: &Parts, response: &Value, context: &str) {
    let documented = response["headers"].as_object();
    for name in parts.headers.keys().map(HeaderName::as_str) {
        let mut names = documented.into_iter().flat_map(Map::keys);
        assert!(
            !name.starts_with("tollgate-") || names.any(|known| known.eq_ignore_ascii_case(name)),
            "{context} does not document {name}"
        );
    }
}

fn parsed(body: &[u8]) -> Value {
    serde_json::from_slice(body).unwrap()
}

/// The document's template for a request path.
fn template(path: &str) -> &str {
    if path.starts_with("/v1/overrides/") && path != "/v1/overrides/remove" {
        return "/v1/overrides/{id}";
    }
    if path.starts_with("/v1/forward-auth/") {
        return "/v1/forward-auth/{policy}";
    }
    if path.starts_with("/v1/members/") {
        return "/v1/members/{id}";
    }
    path
}

fn strict_validator(name: &str) -> Validator {
    let mut components = DOCUMENT["components"].clone();
    for (other, schema) in components["schemas"].as_object_mut().unwrap() {
        // `Counter` extends `LimitState`, so that part must allow further fields.
        let is_part = name == "Counter" && other == "LimitState";
        if !is_part && (schema.get("properties").is_some() || schema.get("allOf").is_some()) {
            schema["unevaluatedProperties"] = json!(false);
        }
    }
    let reference = format!("#/components/schemas/{name}");
    let root = json!({"$ref": reference, "components": components});
    jsonschema::draft202012::options()
        .should_validate_formats(true)
        .build(&root)
        .unwrap()
}
