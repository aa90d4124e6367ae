//! The cluster's traffic, a customer's usage and the loaded policies. `Tester` checks each body against its schema.

use std::collections::BTreeSet;

use http::Request;
use http_body_util::Full;
use serde_json::json;
use tollgate_cluster::snapshot::PersistenceSnapshot;

use super::Tester;

#[tokio::test]
async fn traffic_is_summed_and_missing_members_are_named() {
    let traffic = Tester::new()
        .get("/v1/cluster/traffic?period=1h")
        .await
        .json();
    assert_eq!(
        traffic["missing"],
        json!([{"id": "n3", "reason": "unreachable"}])
    );
    assert_eq!(
        traffic["total"],
        json!({"admitted": 366, "refused": 244, "by_fallback": 0})
    );
    assert_eq!(traffic["per_second"]["admitted"], 9.0);
    let history = json!({"end_ms": 1_699_999_980_000_u64, "step_ms": 60_000,
                         "admitted": vec![6; 60], "refused": vec![4; 60]});
    assert_eq!(traffic["history"], history);
    assert_eq!(traffic["limits"][0]["per_second"]["refused"], 3.0);
    let keys = traffic["most_refused"].as_array().unwrap();
    assert_eq!(
        (keys.len(), &keys[0]["attributes"]),
        (1, &json!({"ip": "a"}))
    );
    assert_eq!(keys[0]["refused_per_second"], 6.0);
}

#[tokio::test]
async fn the_period_has_its_refused_keys_and_its_share_of_skipped_checks() {
    let traffic = Tester::new().get("/v1/cluster/traffic").await.json();
    assert_eq!(traffic["partial"], json!([]));
    let key = &traffic["refused_keys"][0];
    assert_eq!(
        (&key["refused"], &key["idle_ms"]),
        (&json!(500), &json!(60_000))
    );
    assert_eq!(key["seen_with"], json!({"customer": "acme"}));
    let skipped = json!([{"policy": "api", "name": "per-key", "checks": 45, "share": 0.6}]);
    assert_eq!(traffic["skipped"], skipped);
}

#[tokio::test]
async fn a_bare_value_is_tried_as_each_key_attribute() {
    let tester = Tester::new();
    let usage = tester.get("/v1/usage?value=blocked").await.json();
    let limits = usage["limits"].as_array().unwrap().iter();
    let names = limits.flat_map(|it| it["attributes"].as_object().unwrap().keys());
    let names: BTreeSet<_> = names.map(String::as_str).collect();
    assert!(names.is_superset(&["api_key", "ip"].into()), "{usage}");
    assert_eq!(usage["blocks"].as_array().unwrap().len(), 1, "{usage}");
    let narrowed = tester.get("/v1/usage?value=a&policy=default").await.json();
    assert_eq!(narrowed["limits"][0]["attributes"], json!({"ip": "a"}));
}

#[tokio::test]
async fn usage_masks_credentials_and_never_reads_an_unknown_mask_as_unused() {
    let tester = Tester::new();
    let usage = tester.get("/v1/usage?policy=api&attr.api_key=secret").await;
    assert!(!usage.text.contains("secret"), "{}", usage.text);
    assert_eq!(usage.json()["limits"][0]["counter"]["used"], 100);
    assert_eq!(usage.json()["limits"][0]["counter"]["degraded"], false);
    let query = "policy=api&attr.api_key=***%2301234567";
    let usage = tester.get(&format!("/v1/usage?{query}")).await.json();
    let limit = &usage["limits"][0];
    assert!(
        limit["counter"].is_null() && limit["error"].is_string() && limit["unknown_mask"] == true,
        "{usage}"
    );
    let counter = tester.get(&format!("/v1/keys?limit=per-key&{query}")).await;
    assert_eq!(counter.status, 404, "{}", counter.text);
}

#[tokio::test]
async fn a_reset_that_fails_during_a_restore_names_the_cause() {
    let tester = Tester::new();
    for incomplete in [false, true] {
        let persistence = PersistenceSnapshot {
            incomplete,
            ..PersistenceSnapshot::default()
        };
        *tester.operator.persistence.lock().unwrap() = Some(persistence);
        let request = Request::delete("/v1/keys?policy=api&limit=gone").header("host", "127.0.0.1");
        let response = tester.send(request.body(Full::default()).unwrap()).await;
        assert_eq!(response.status, 503, "{}", response.text);
        assert_eq!(response.text.contains("being restored"), incomplete);
    }
}

#[tokio::test]
async fn a_network_is_read_only_if_the_limit_counts_by_it() {
    let tester = Tester::new();
    for (ip, counters) in [("192.0.2.0/24", 0), ("192.0.2.1", 1), ("2001:db8::/64", 1)] {
        let usage = tester
            .get(&format!("/v1/usage?policy=default&attr.ip={ip}"))
            .await;
        assert_eq!(
            usage.json()["limits"].as_array().unwrap().len(),
            counters,
            "{ip}"
        );
    }
}

#[tokio::test]
async fn policies_are_listed_with_their_rules() {
    let policies = Tester::new().get("/v1/policies").await.json();
    let mut limits = policies["limits"].as_array().unwrap().iter();
    let limit = limits.find(|it| it["name"] == "per-key").unwrap();
    assert_eq!(limit["key"], json!(["api_key"]));
    assert_eq!(limit["rule"]["text"], "per minute");
}

#[tokio::test]
async fn an_invalid_query_names_its_field() {
    let tester = Tester::new();
    for (path, status, field) in [
        ("cluster/traffic?period=2h", 400, "period"),
        ("cluster/traffic?period=0s", 400, "period"),
        ("cluster/traffic?step=1m", 400, "query"),
        ("usage", 400, "attr"),
        ("usage?ip=a", 400, "ip"),
        ("usage?attr.ip=%00", 400, "attr.ip"),
        ("usage?value=", 400, "value"),
        ("usage?value=%00", 400, "value"),
        ("usage?policy=nope&attr.ip=a", 404, "policy"),
        ("keys?inline=%7B&attr.ip=a", 400, "inline"),
        ("keys?inline=%7B%7D&attr.ip=a", 400, "limit.name"),
        ("keys?inline=%7B%7D&limit=a", 400, "inline"),
        (
            "keys?domain=d&entry.token=***%2301234567",
            400,
            "entry.token",
        ),
    ] {
        let response = tester.get(&format!("/v1/{path}")).await;
        assert_eq!(response.status, status, "{path}: {}", response.text);
        assert_eq!(response.json()["field"], field, "{path}");
    }
}
