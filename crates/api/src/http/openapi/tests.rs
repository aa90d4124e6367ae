//! The OpenAPI document is valid, and agrees with the server on endpoints, requests and responses
//! in both directions.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::{Value, json};
use tollgate_limit::{DecidedBy, Nanos, Outcome, Reason, Verdict};

use super::conformance::{DOCUMENT, violations};
use crate::{
    fakes::{ALLOWED, REFUSED},
    http::{endpoint::Endpoint, tests::Tester},
};

fn names(value: &Value) -> BTreeSet<String> {
    let members = value.as_object().unwrap_or_else(|| panic!("{value}"));
    members.keys().cloned().collect()
}

fn properties(schema: &str) -> BTreeSet<String> {
    names(&DOCUMENT["components"]["schemas"][schema]["properties"])
}

/// Validates the document against the official OpenAPI schema, and its schemas against JSON Schema.
#[tokio::test]
async fn the_document_is_valid_and_served() {
    let response = Tester::new().get("/openapi.json").await;
    assert_eq!(response.header("content-type"), Some("application/json"));
    let served = response.json();
    assert_eq!(served, *DOCUMENT);
    let official = include_str!("tests/openapi-3.1.json");
    let official: Value = serde_json::from_str(official).unwrap();
    let validator = jsonschema::draft202012::new(&official).unwrap();
    let errors: Vec<_> = validator.iter_errors(&served).collect();
    assert!(errors.is_empty(), "{errors:?}");
    for (name, schema) in served["components"]["schemas"].as_object().unwrap() {
        if let Err(errors) = jsonschema::draft202012::meta::validate(schema) {
            panic!("{name}: {errors}");
        }
        if let Some(example) = schema.get("example") {
            assert_eq!(violations(name, example), [""; 0], "the example of {name}");
        }
    }
    let mut broken = served;
    broken["paths"]["/v1/check"]["post"]["responses"]["200"] = json!({"says": "no description"});
    assert!(!validator.is_valid(&broken), "the validator detects errors");
}

#[test]
fn every_reference_has_a_target_and_every_operation_its_own_id() {
    let mut ids = BTreeSet::new();
    let mut unvisited = vec![&*DOCUMENT];
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Object(members) => unvisited.extend(members.values()),
            Value::Array(elements) => unvisited.extend(elements),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
        if let Some(reference) = value.get("$ref").and_then(Value::as_str) {
            let pointer = reference.strip_prefix('#').unwrap();
            assert!(DOCUMENT.pointer(pointer).is_some(), "{reference}");
        }
        if let Some(id) = value.get("operationId").and_then(Value::as_str) {
            assert!(ids.insert(id), "{id} appears twice");
        }
    }
    assert!(ids.contains("postV1Check") && ids.contains("headV1ForwardAuthPolicy"));
}

#[tokio::test]
async fn the_document_and_the_router_have_the_same_endpoints() {
    let paths = names(&DOCUMENT["paths"]);
    for endpoint in Endpoint::ALL {
        let is_documented = paths.iter().any(|path| Endpoint::of(path) == endpoint);
        assert_eq!(is_documented, endpoint != Endpoint::Unknown, "{endpoint:?}");
    }
    let tester = Tester::new();
    for (path, methods) in DOCUMENT["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let request = http::Request::builder()
                .method(method.to_ascii_uppercase().as_str())
                .uri(path.replace("{policy}", "api").replace("{id}", "n5"))
                .header("Host", "localhost");
            let request = request.body(http_body_util::Full::default()).unwrap();
            let response = tester.send(request).await;
            let (status, is_off) = (
                response.status.as_u16(),
                response.text.contains("`envoy.config`"),
            );
            assert!(
                is_off || ![404, 405].contains(&status),
                "{method} {path}: {status}"
            );
        }
    }
}

/// The names that start with `tollgate-` in the string literals of a folder's sources, without tests and the document.
fn headers_in_sources(folder: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path
            .file_stem()
            .is_some_and(|stem| stem == "tests" || stem == "openapi")
        {
            continue;
        }
        if path.is_dir() {
            found.extend(headers_in_sources(&path));
            continue;
        }
        let source = fs::read_to_string(&path).unwrap();
        for rest in source.split("\"tollgate-").skip(1) {
            let (name, _) = rest.split_once('"').unwrap();
            found.insert(format!("tollgate-{name}"));
        }
    }
    found
}

#[test]
fn the_document_and_the_server_have_the_same_headers() {
    let token = &DOCUMENT["components"]["securitySchemes"]["proxyToken"]["name"];
    let mut documented = BTreeSet::from([token.as_str().unwrap().to_ascii_lowercase()]);
    let paths = DOCUMENT["paths"].as_object().unwrap().values();
    for operation in paths.flat_map(|path| path.as_object().unwrap().values()) {
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            documented.insert(parameter["name"].as_str().unwrap().to_ascii_lowercase());
        }
        for response in operation["responses"].as_object().unwrap().values() {
            let headers = response["headers"].as_object().into_iter().flatten();
            documented.extend(headers.map(|(name, _)| name.to_ascii_lowercase()));
        }
    }
    documented.retain(|name| name.starts_with("tollgate-"));
    let mut used = headers_in_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    used.insert(tollgate_wire::client::FIELDS_HEADER.to_owned());
    assert_eq!(documented, used);
}

#[tokio::test]
async fn networks_can_be_requested_as_documented() {
    let tester = Tester::new();
    let bare = tester.get("/v1/policies?networks").await.json();
    assert_ne!(bare, tester.get("/v1/policies").await.json());
    assert_eq!(bare, tester.get("/v1/policies?networks=true").await.json());
}

const CHECK: &str = "{\"policy\": \"api\", \"attributes\": {\"api_key\": \"k\", \"n\": 1.5, \"t\": true}, \"cost\": 3}";
/// Checks that together use every field.
const CHECKS: [&str; 3] = [
    CHECK,
    "{\"attributes\": {}, \"cost\": 9007199254740992, \"peek\": true}",
    "{\"limit\": {\"name\": \"l\", \"limit\": 5, \"window\": \"1m\"}, \"key\": {\"a\": 1}, \"ttl_ms\": 9000}",
];

/// Inline limits that together use every field.
fn limits() -> [Value; 7] {
    [
        json!({"name": "l", "limit": 5, "window": "1h30m", "algorithm": "sliding-window", "slices": 60,
               "hard": true, "fallback": "local", "share": "fair", "shadow": true}),
        json!({"name": "l", "limit": 5, "window": "1m", "algorithm": "sliding-log", "fallback": "deny"}),
        json!({"name": "l", "limit": 5, "window": "1m", "algorithm": "fixed-window", "fallback": "allow"}),
        json!({"name": "l", "limit": 5, "calendar": "day", "time_zone": "Europe/Berlin",
               "algorithm": "fixed-window"}),
        json!({"name": "l", "limit": 5, "window": "1m", "algorithm": "token-bucket", "burst": 9}),
        json!({"name": "l", "limit": 5, "window": "1m", "algorithm": "leaky-bucket", "queue": 9}),
        json!({"name": "l", "limit": 5, "ttl": "30s", "algorithm": "concurrency"}),
    ]
}

#[tokio::test]
async fn every_documented_request_field_is_accepted() {
    let tester = Tester::new();
    let (mut check, mut limit) = (BTreeSet::new(), BTreeSet::new());
    for body in CHECKS {
        let parsed: Value = serde_json::from_str(body).unwrap();
        assert_eq!(violations("Check", &parsed), [""; 0], "{body}");
        let response = tester.check(body).await;
        assert_eq!(response.status, 200, "{body}: {}", response.text);
        let list = format!("{{\"checks\": [{body}]}}");
        let parsed_list = serde_json::from_str(&list).unwrap();
        assert_eq!(violations("Checks", &parsed_list), [""; 0]);
        assert_eq!(tester.post("/v1/checks", list).await.status, 200);
        check.extend(names(&parsed));
    }
    for one in limits() {
        limit.extend(names(&one));
        let body = json!({"limit": one, "key": {"a": 1}});
        assert_eq!(violations("Check", &body), [""; 0], "{body}");
        let response = tester.post("/v1/acquire", body.to_string()).await;
        assert_eq!(response.status, 200, "{body}: {}", response.text);
    }
    assert_eq!(check, properties("Check"));
    assert_eq!(limit, properties("Limit"));
    let id = tester.check(CHECK).await.json()["id"].clone();
    let permits = "{\"policy\": \"permits\", \"attributes\": {\"ip\": 1}}";
    let permits = tester.post("/v1/acquire", permits).await.json();
    for (path, schema, body) in [
        (
            "settle",
            "Settle",
            json!({"id": id, "cost": 1, "attributes": {"tokens": 350}}),
        ),
        (
            "refund",
            "RefundById",
            json!({"id": id, "withdraw": false, "limits": ["per-ip"]}),
        ),
        ("report", "Report", json!({"id": id, "outcome": "failure"})),
        (
            "release",
            "Release",
            json!({"permit_id": permits["permit_id"]}),
        ),
    ] {
        assert_eq!(names(&body), properties(schema));
        assert_eq!(violations(schema, &body), [""; 0], "{body}");
        let response = tester.post(&format!("/v1/{path}"), body.to_string()).await;
        assert_eq!(response.status, 200, "{body}: {}", response.text);
    }
    for path in ["/v1/switches/kill", "/v1/switches/shadow"] {
        let body = json!({"on": true});
        assert_eq!(names(&body), properties("Switch"));
        assert_eq!(violations("Switch", &body), [""; 0]);
        assert_eq!(tester.put(path, body.to_string()).await.status, 200);
    }
    for body in [json!({"id": id}), serde_json::from_str(CHECK).unwrap()] {
        assert_eq!(violations("Refund", &body), [""; 0], "{body}");
        assert_eq!(
            tester.post("/v1/refund", body.to_string()).await.status,
            200
        );
    }
}

/// The error for an unknown field lists all known fields.
#[tokio::test]
async fn every_accepted_request_field_is_documented() {
    let tester = Tester::new();
    for (path, body, schema) in [
        ("/v1/check", "{\"zzz\": 1}", "Check"),
        ("/v1/acquire", "{\"limit\": {\"zzz\": 1}}", "Limit"),
        ("/v1/checks", "{\"zzz\": 1}", "Checks"),
        ("/v1/settle", "{\"zzz\": 1}", "Settle"),
        ("/v1/refund", "{\"id\": \"a\", \"zzz\": 1}", "RefundById"),
        ("/v1/refund", "{\"zzz\": 1}", "Check"),
        ("/v1/report", "{\"zzz\": 1}", "Report"),
        ("/v1/release", "{\"zzz\": 1}", "Release"),
        ("/v1/pause", "{\"zzz\": 1}", "Pause"),
        ("/v1/switches/kill", "{\"zzz\": 1}", "Switch"),
        ("/v1/switches/shadow", "{\"zzz\": 1}", "Switch"),
    ] {
        let response = if path.starts_with("/v1/switches/") {
            tester.put(path, body).await.json()
        } else {
            tester.post(path, body).await.json()
        };
        let known = response["expected"].as_str().unwrap();
        let known: BTreeSet<_> = known
            .split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect();
        assert_eq!(known, properties(schema), "{schema}");
    }
}

#[tokio::test]
async fn a_body_that_the_document_forbids_is_refused() {
    let tester = Tester::new();
    let of_policy = [
        ("cost", json!("1")),
        ("cost", json!(-1)),
        ("cost", json!(1.5)),
        ("cost", json!(9_007_199_254_740_993_u64)),
        ("policy", json!(7)),
        ("policy", json!(null)),
        ("peek", json!("yes")),
        ("attributes", json!([])),
        ("attributes", json!({"a": null})),
        ("attributes", json!({"a": {}})),
        ("attributes", json!({"a": "x".repeat(1025)})),
        ("zzz", json!(1)),
    ];
    for (field, value) in of_policy {
        let mut body = json!({});
        body[field] = value;
        refused(&tester, &body).await;
    }
    for (field, value) in [
        ("name", json!("a b")),
        ("name", json!("")),
        ("limit", json!(-1)),
        ("window", json!("1 m")),
        ("window", json!(60)),
        ("window", json!("m")),
        ("slices", json!(0)),
        ("slices", json!(61)),
        ("hard", json!(1)),
        ("algorithm", json!("gcra")),
        ("fallback", json!("open")),
        ("share", json!("half")),
        ("zzz", json!(1)),
    ] {
        let mut body = json!({"limit": {"name": "l", "limit": 5, "window": "1m"}, "key": {"a": 1}});
        assert_eq!(violations("Check", &body), [""; 0]);
        body["limit"][field] = value;
        refused(&tester, &body).await;
    }
    for field in ["name", "limit"] {
        let mut body = json!({"limit": {"name": "l", "limit": 5, "window": "1m"}, "key": {"a": 1}});
        body["limit"].as_object_mut().unwrap().remove(field);
        refused(&tester, &body).await;
    }
    assert_eq!(tester.limiter.used(), 0);
}

async fn refused(tester: &Tester, body: &Value) {
    assert_ne!(
        violations("Check", body),
        [""; 0],
        "{body} is not forbidden"
    );
    let response = tester.check(&body.to_string()).await;
    assert_eq!(response.status, 400, "{body}: {}", response.text);
}

#[test]
fn documented_enum_values_match_the_code() {
    let reported = |schema: &str| DOCUMENT["components"]["schemas"][schema]["enum"].clone();
    assert_eq!(reported("Reason"), json!(Reason::ALL.map(Reason::as_str)));
    let deciders = [
        DecidedBy::Owner,
        DecidedBy::Standby,
        DecidedBy::Cached,
        DecidedBy::Fallback,
        DecidedBy::Switch,
    ];
    assert_eq!(
        reported("DecidedBy"),
        json!(deciders.map(DecidedBy::as_str))
    );
}

/// `Tester` validates every response against the document. This test covers the other direction.
/// The names of the fields of any of these objects.
fn all(instances: &[&Value]) -> BTreeSet<String> {
    instances.iter().flat_map(|it| names(it)).collect()
}

async fn styled_refusals() -> [Value; 2] {
    let limiter = crate::fakes::FakeLimiter::new()
        .and("site", crate::fakes::spec("closed", 0, 60_000, &["ip"]));
    let tester = Tester::with(crate::HttpConfig::default(), limiter);
    let request = json!({"policy": "site", "peer": "192.0.2.1", "method": "GET", "target": "/", "headers": ["accept", "text/html"]});
    let page = tester.post("/v1/check-request", request.to_string()).await;
    let acquire = json!({"policy": "site", "attributes": {"ip": "192.0.2.1"}});
    let message = tester.post("/v1/acquire", acquire.to_string()).await;
    [page.json(), message.json()]
}

#[tokio::test]
async fn every_documented_response_field_is_written() {
    let tester = Tester::new();
    let refusal = |outcome, retry_after| Verdict {
        outcome: Outcome::Refuse(outcome),
        retry_after,
        ..REFUSED
    };
    let body = CHECK;
    let mut responses = vec![tester.check("{}").await];
    for verdict in [
        ALLOWED,
        refusal(Reason::LimitExceeded, Some(Nanos::from_millis(1))),
        refusal(Reason::CostExceedsLimit, None),
        refusal(Reason::LimitIsZero, None),
        refusal(Reason::Undecided, None),
        refusal(Reason::QueueFull, Some(Nanos::from_millis(1))),
        refusal(Reason::SetAside, None),
        refusal(Reason::Banned, Some(Nanos::from_millis(1))),
    ] {
        tester.limiter.stub("per-key", verdict, DecidedBy::Owner);
        responses.push(tester.check(body).await);
    }
    let list = format!("{{\"checks\": [{body}, {{\"cost\": -1}}, {{}}]}}");
    let list = tester.post("/v1/checks", list).await.json();
    assert_eq!(list["results"].as_array().map(Vec::len), Some(3));
    let responses: Vec<_> = responses
        .iter()
        .map(crate::http::tests::TestResponse::json)
        .collect();
    let permits = "{\"policy\": \"permits\", \"attributes\": {\"ip\": 1}}";
    let acquire = http::Request::post("/v1/acquire").header("Host", "localhost");
    let acquire = acquire.header("Tollgate-Supports", "lease");
    let acquire = acquire.body(http_body_util::Full::from(permits)).unwrap();
    let permits = tester.send(acquire).await.json();
    let styled = styled_refusals().await;
    let decisions: Vec<_> = responses.iter().chain([&permits]).chain(&styled).collect();
    assert_eq!(all(&decisions), properties("Decision"));
    let limits = responses.iter().map(|response| &response["limits"][0]);
    let blocked = crate::fakes::overrides::blocked_limit_state();
    let limits: Vec<_> = limits
        .filter(|it| !it.is_null())
        .chain([&blocked])
        .collect();
    assert_eq!(all(&limits), properties("LimitState"));
    let faulty = &list["results"][1];
    assert_eq!(all(&[faulty]), properties("FaultyCheck"));
    assert_eq!(all(&[&faulty["error"]]), properties("Problem"));
    tester.limiter.stub("per-key", ALLOWED, DecidedBy::Fallback);
    let local = tester.check(body).await.json()["id"].clone();
    let pending = tester
        .post("/v1/refund", json!({"id": local}).to_string())
        .await
        .json();
    let release = json!({"permit_id": permits["permit_id"]}).to_string();
    let release = tester.post("/v1/release", release).await.json();
    assert_eq!(all(&[&pending, &release]), properties("Amended"));
    assert_eq!(all(&[&pending["limits"][0]]), properties("AmendedLimit"));
}

#[tokio::test]
async fn every_documented_field_of_an_operator_response_is_written() {
    let tester = Tester::new();
    let blocked = crate::fakes::overrides::blocked_limit_state();
    let cluster = tester.get("/v1/cluster").await.json();
    let named = Tester::get_with_named_token("/v1/cluster").await.json();
    assert_eq!(all(&[&cluster, &named]), properties("Cluster"));
    assert_eq!(all(&[&named["token"]]), properties("Grant"));
    assert_eq!(all(&[&cluster["members"][0]]), properties("Member"));
    assert_eq!(all(&[&cluster["motion"]]), properties("Handoff"));
    tester.operator.reach_warning.set("cut off").unwrap();
    let switched = tester
        .put("/v1/switches/kill", r#"{"on": false}"#)
        .await
        .json();
    assert_eq!(
        all(&[&cluster["switches"], &switched]),
        properties("Switches")
    );
    let traffic = tester.get("/v1/traffic").await.json();
    assert_eq!(all(&[&traffic]), properties("Traffic"));
    assert_eq!(all(&[&traffic["limits"][0]]), properties("LimitTraffic"));
    assert_eq!(all(&[&traffic["hottest"][0]]), properties("KeyTraffic"));
    let counter = tester
        .get("/v1/keys?policy=api&limit=per-key&attr.api_key=paused")
        .await;
    let tiered = "/v1/keys?policy=tiered&limit=plan&attr.plan=***%2301234567&attr.ip";
    let unlimited = tester.get(&format!("{tiered}=unlimited")).await.json();
    let refused = tester.get(&format!("{tiered}=blocked")).await.json();
    let reported = &DOCUMENT["components"]["schemas"]["Counter"]["allOf"][1]["properties"];
    assert_eq!(
        all(&[&counter.json(), &blocked, &unlimited, &refused]),
        &names(reported) | &properties("LimitState")
    );
}

/// Every object that consists of `base` and at most three of the fields of `extra`.
fn combinations(base: &Value, extra: &Value) -> Vec<Value> {
    let extra = extra.as_object().unwrap();
    let masks = (0_u32..1 << extra.len()).filter(|mask| mask.count_ones() <= 3);
    let combine = |mask: u32| {
        let mut object = base.clone();
        for (bit, (name, value)) in extra.iter().enumerate() {
            if mask & (1 << bit) != 0 {
                object[name] = value.clone();
            }
        }
        object
    };
    masks.map(combine).collect()
}

/// Adds the defaults that a generated client would send.
fn add_defaults(schema: &str, object: &mut Value) {
    let fields = &DOCUMENT["components"]["schemas"][schema]["properties"];
    for (name, field) in fields.as_object().unwrap() {
        let target = field["$ref"]
            .as_str()
            .and_then(|to| DOCUMENT.pointer(&to[1..]));
        let default = field.get("default").or_else(|| target?.get("default"));
        if let (None, Some(default)) = (object.get(name), default) {
            object[name] = default.clone();
        }
    }
}

#[tokio::test]
async fn the_schema_and_the_server_accept_the_same_combinations_of_fields() {
    let fields = json!({"policy": "api", "attributes": {}, "limit": limits()[0], "key": {"a": 1}});
    let mut bodies = combinations(&json!({}), &fields);
    let fields = json!({"window": "1m", "calendar": "day", "time_zone": "UTC", "slices": 1,
        "hard": true, "burst": 9, "queue": 9, "ttl": "1s", "fallback": "deny", "share": "fair",
        "limit": 10_001});
    let algorithms = DOCUMENT["components"]["schemas"]["Algorithm"]["enum"].as_array();
    let bases = algorithms
        .unwrap()
        .iter()
        .map(|name| json!({"name": "l", "limit": 5, "algorithm": name}));
    for base in bases.chain([json!({"name": "l", "limit": 5})]) {
        let limits = combinations(&base, &fields).into_iter();
        bodies.extend(limits.map(|limit| json!({"limit": limit, "key": {"a": 1}})));
    }
    let tester = Tester::new();
    for mut body in bodies {
        let is_valid = violations("Check", &body).is_empty();
        let response = tester.post("/v1/acquire", body.to_string()).await;
        assert_eq!(
            response.status != 400,
            is_valid,
            "{body}: {}",
            response.text
        );
        if is_valid {
            add_defaults("Check", &mut body);
            if let Some(limit) = body.get_mut("limit") {
                add_defaults("Limit", limit);
            }
            let response = tester.post("/v1/acquire", body.to_string()).await;
            assert_ne!(response.status, 400, "{body}: {}", response.text);
        }
    }
}
