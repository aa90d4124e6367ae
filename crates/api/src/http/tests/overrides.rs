//! The requests and responses of `/v1/overrides`.

use http::Request;
use http_body_util::Full;
use serde_json::{Value, json};

use super::Tester;

const PATH: &str = "/v1/overrides";

#[tokio::test]
async fn a_response_is_a_valid_request_for_the_same_override() {
    let tester = Tester::new();
    for body in [
        json!({"limit": "per-user", "attributes": {"user": 7}, "value": 50, "for": "1w", "note": "<b>"}),
        json!({"policy": "default", "limit": "per-user", "value": "unlimited"}),
        json!({"block": true, "attributes": {"ip": "10.0.0.0/8", "api_key": "hunter2"}}),
    ] {
        let first = tester.post(PATH, body.to_string()).await;
        assert_eq!(first.status, 200, "{}", first.text);
        assert!(!first.text.contains("hunter2"), "{}", first.text);
        let batch = json!({"overrides": [first.json()]});
        let again = tester.post(PATH, batch.to_string()).await;
        assert_eq!(again.json()["overrides"], batch["overrides"]);
    }
}

#[tokio::test]
async fn a_wrong_request_names_its_field() {
    let tester = Tester::new();
    let valid = json!({"limit": "per-user", "attributes": {"user": "a"}, "value": 5});
    for (change, status, field) in [
        (json!({"limit": "typo"}), 404, "limit"),
        (json!({"policy": "typo"}), 404, "policy"),
        (json!({"limit": null}), 400, "limit"),
        (json!({"attributes": {}}), 400, "attributes.user"),
        (
            json!({"attributes": {"user": "a", "b": 1}}),
            400,
            "attributes.b",
        ),
        (json!({"attributes": {"user": ""}}), 400, "attributes.user"),
        (json!({"attributes": {"user": null}}), 400, "attributes"),
        (json!({"for": "a week"}), 400, "for"),
        (json!({"for": "0s"}), 400, "for"),
        (json!({"for": "4000d"}), 400, "for"),
        (json!({"for": 60}), 400, "for"),
        (json!({"for": "1h", "expires_at_ms": 5}), 400, "for"),
        (json!({"expires_at_ms": 0}), 400, "expires_at_ms"),
        (json!({"value": -1}), 400, "value"),
        (json!({"value": u64::MAX}), 400, "value"),
        (json!({"value": null}), 400, "value"),
        (json!({"note": "a\nb"}), 400, "note"),
        (json!({"note": "n".repeat(501)}), 400, "note"),
        (json!({"block": true}), 400, "block"),
        (json!({"until": "1h"}), 400, "until"),
    ] {
        let mut body = valid.clone();
        let fields = body.as_object_mut().unwrap();
        fields.extend(change.as_object().unwrap().clone());
        let response = tester.post(PATH, body.to_string()).await;
        assert_eq!(response.status, status, "{body}: {}", response.text);
        assert_eq!(response.json()["field"], field, "{body}");
        let batch = json!({"overrides": [valid, body]}).to_string();
        let response = tester.post(PATH, batch).await;
        assert_eq!(response.json()["field"], format!("overrides[1].{field}"));
    }
    for (body, field) in [
        (json!({"block": true}), "attributes"),
        (
            json!({"block": true, "attributes": {"ip": "10.0.0.0/33"}}),
            "attributes.ip",
        ),
        (json!({"overrides": vec![&valid; 1001]}), "overrides"),
        (json!([]), "body"),
    ] {
        let response = tester.post(PATH, body.to_string()).await;
        assert_eq!(response.status, 400, "{}", response.text);
        assert_eq!(response.json()["field"], field);
    }
}

#[tokio::test]
async fn pages_cover_the_list_and_an_id_removes_one() {
    let tester = Tester::new();
    let all = tester.get(PATH).await.json();
    let first = tester.get(&format!("{PATH}?page_size=2")).await.json();
    let next = first["next"].as_str().unwrap();
    let last = format!("{PATH}?page_size=1&after={next}");
    let last = tester.get(&last).await.json();
    let overrides = |page: &Value| page["overrides"].as_array().unwrap().clone();
    assert_eq!(
        [overrides(&first), overrides(&last)].concat(),
        overrides(&all)
    );
    assert_eq!(overrides(&all).len(), 3);
    assert!(all["next"].is_null() && last["next"].is_null());
    for query in ["page_size=0", "page_size=1001", "after=x", "page=2"] {
        assert_eq!(tester.get(&format!("{PATH}?{query}")).await.status, 400);
    }
    for (id, status) in [(next, 204), ("0000000000000000", 404), ("x", 400)] {
        let request = Request::delete(format!("{PATH}/{id}")).header("Host", "localhost");
        let response = tester.send(request.body(Full::default()).unwrap()).await;
        assert_eq!(response.status, status, "{id}");
    }
}

#[tokio::test]
async fn a_response_warns_of_a_block_that_may_never_match() {
    let tester = Tester::new();
    for (attributes, warnings) in [
        (json!({"user": "bob"}), 0),
        (json!({"usr": "bob"}), 1),
        (json!({"header.authorization": "bearer hunter2"}), 1),
    ] {
        let body = json!({"block": true, "attributes": attributes});
        let response = tester.post(PATH, body.to_string()).await;
        let listed = response.json()["warnings"].as_array().map(Vec::len);
        assert_eq!(listed, Some(warnings), "{}", response.text);
        assert!(!response.text.contains("hunter2"), "{}", response.text);
    }
}
