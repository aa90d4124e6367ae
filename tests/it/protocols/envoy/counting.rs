//! Counts and responses, through `/json`.

use http::Method;
use serde_json::{Value, json};
use tollgate::http_client::Call;

use super::{LIMITS, descriptor, hit, post, reconfigure, request, start, summary};
use crate::harness::Node;

fn operate(node: &mut Node, method: Method, path: &str, body: &str) -> u16 {
    node.call(Call {
        method,
        path,
        token: None,
        body: body.into(),
    })
    .unwrap()
    .status
    .as_u16()
}

fn assert_documented(node: &mut Node, schema: &str, instance: &Value) {
    let mut components = node.get("/openapi.json").unwrap().body["components"].take();
    for schema in components["schemas"].as_object_mut().unwrap().values_mut() {
        schema["additionalProperties"] = false.into();
    }
    let schema =
        json!({"$ref": format!("#/components/schemas/{schema}"), "components": components});
    jsonschema::validate(&schema, instance).unwrap();
}

#[test]
fn three_nodes_apply_rules_and_costs_to_the_same_counters() {
    let cluster = start(3, LIMITS);
    let mut nodes = (0..3).cycle().map(|number| cluster.node(number));
    for (descriptors, expected) in [
        ("user=a user=b user=a user=", "200 9 9 8 9"),
        ("other=a user=a,other=a path=/files/1 none", "200 - - - -"),
        ("user=a staff=1", "200 - 4294967295"),
        ("user=a user=banned", "429 7 0!"),
        ("user=a", "200 6"),
        ("shadow=a shadow=a", "200 0 0"),
        ("quota=a quota=a", "200 0 0!"),
        ("quota=a quota=b", "200 0! 0"),
        ("quota=a quota=b user=a other=a", "429 0! 0! 5 -"),
        ("quota=c user=banned", "429 0 0!"),
        ("path=/files/1,user=a path=/files/1,user=b", "200 0 0"),
        ("path=/files/2,user=a", "429 0!"),
    ] {
        assert_eq!(
            summary(&hit(&mut nodes.next().unwrap(), descriptors)),
            expected,
            "{descriptors}"
        );
    }
    for (extra, expected) in [
        (json!({}), "200 6"),
        (json!({"hitsAddend": 6}), "200 0"),
        (json!({"hitsAddend": 0}), "200 0"),
        (json!({"hitsAddend": 15}), "429 0!"),
        (json!({"hitsAddend": 0}), "429 0!"),
        (json!({"isNegativeHits": true}), "200 0"),
        (
            json!({"limit": {"requestsPerUnit": 100, "unit": "YEAR"}}),
            "200 75",
        ),
        (
            json!({"limit": {"requestsPerUnit": 100, "unit": "WEEK"}}),
            "200 96",
        ),
        (json!({"hitsAddend": u64::MAX}), "429 0!"),
        (
            json!({"hitsAddend": u64::MAX, "isNegativeHits": true}),
            "200 10",
        ),
    ] {
        let mut body = request(&[descriptor("user=costs", extra)]);
        body["hitsAddend"] = 4.into();
        let answer = nodes
            .next()
            .unwrap()
            .post("/json", body.to_string())
            .unwrap();
        assert_eq!(summary(&answer), expected, "{body}");
    }
}

#[test]
fn responses_have_the_limit_and_the_time_until_a_retry_can_pass() {
    let cluster = start(1, LIMITS);
    let node = &mut cluster.node(0);
    let mut body = hit(node, "user=a").body;
    body["statuses"][0]["durationUntilReset"].take();
    let limit = json!({"name": "per-user", "requestsPerUnit": 10, "unit": "YEAR"});
    let status = json!({"code": "OK", "currentLimit": limit, "limitRemaining": 9, "durationUntilReset": null});
    assert_eq!(body, json!({"overallCode": "OK", "statuses": [status]}));
    for (descriptors, decisive) in [("daily=a daily=a user=a", 1), ("daily=b daily=b once=b", 2)] {
        let body = hit(node, descriptors).body;
        let seconds = body["statuses"][decisive]["durationUntilReset"]
            .as_str()
            .unwrap()
            .strip_suffix('s');
        assert_eq!(
            body["responseHeadersToAdd"],
            json!([{"key": "retry-after", "value": seconds}])
        );
        assert_documented(node, "EnvoyResponse", &body);
    }
    assert!(hit(node, "once=b user=banned").body["responseHeadersToAdd"].is_null());
}

#[test]
fn an_invalid_request_counts_nothing() {
    let cluster = start(1, LIMITS);
    let node = &mut cluster.node(0);
    let valid = descriptor("user=a", json!({}));
    let after_valid = |entries: &str, extra| request(&[valid.clone(), descriptor(entries, extra)]);
    for (body, status, expected) in [
        (
            json!({"descriptors": [valid]}),
            400,
            "domain must not be empty",
        ),
        (request(&[]), 400, "descriptor list must not be empty"),
        (request(&vec![valid.clone(); 1001]), 400, "1000 descriptors"),
        (
            after_valid(&"k=v,".repeat(65), json!({})),
            400,
            "64 entries",
        ),
        (after_valid("k=v", json!({"limit": {}})), 400, "unit"),
        (
            after_valid("k=v", json!({"limit": {"unit": 8}})),
            400,
            "unit",
        ),
        (after_valid("k=v", json!({"cost": 1})), 400, "`cost`"),
        (
            after_valid(&format!("k={}", "v".repeat(1 << 20)), json!({})),
            413,
            "1 MiB",
        ),
    ] {
        let answer = node.post("/json", body.to_string()).unwrap();
        assert!(
            answer.status == status && answer.text.contains(expected),
            "{}",
            answer.text
        );
    }
    assert_eq!(
        summary(&hit(node, &format!("user=a user={}", "\n".repeat(100_000)))),
        "200 9 9"
    );
    assert_eq!(post(node, &vec![valid; 1000]).status, 429);
}

#[test]
fn operators_can_read_reset_monitor_and_switch_off_limits() {
    let cluster = start(1, LIMITS);
    let node = &mut cluster.node(0);
    hit(
        node,
        "path=/files/1,user=mallory path=/files/2,user=mallory mallory=1 quoted=a\"\\\n",
    );
    let key = "/v1/keys?domain=site&entry.path=/files/3&entry.user=mallory";
    let counter = node.get(key).unwrap().body;
    assert_eq!(
        json!([counter["policy"], counter["used"], counter["limit"]]),
        json!(["site", 2, 1])
    );
    assert_eq!(operate(node, Method::DELETE, key, ""), 204);
    assert_eq!(summary(&hit(node, "path=/files/1,user=mallory")), "200 0");
    for (query, status) in [
        ("site", 400),
        ("site&entry.user=a&limit=l", 400),
        ("other&entry.user=a", 404),
        ("site&entry.staff=a", 404),
    ] {
        assert_eq!(
            node.get(&format!("/v1/keys?domain={query}"))
                .unwrap()
                .status,
            status,
            "{query}"
        );
    }

    let unknown = json!({"domain": "mallory", "descriptors": [descriptor("k=v", json!({"limit": {"unit": "DAY"}}))]});
    assert_documented(node, "EnvoyRequest", &unknown);
    assert_eq!(
        summary(&node.post("/json", unknown.to_string()).unwrap()),
        "200 -"
    );
    for (domain, rule, outcome, count) in [
        ("site", "path=/files/*,user", "within_limit", 2),
        ("site", "path=/files/*,user", "over_limit", 1),
        ("site", r#"quoted=a\"\\\n"#, "within_limit", 1),
        ("site", "(unmatched)", "not_counted", 1),
        ("", "(unmatched)", "not_counted", 1),
    ] {
        let labels = format!(r#"domain="{domain}",rule="{rule}",outcome="{outcome}""#);
        assert_eq!(
            node.metric(&format!("tollgate_envoy_descriptors_total{{{labels}}}")),
            count
        );
    }
    assert!(!node.get("/metrics").unwrap().text.contains("mallory"));

    for (switch, expected) in [("shadow", "200 9 0! -"), ("kill", "200 - - -")] {
        assert_eq!(
            operate(
                node,
                Method::PUT,
                &format!("/v1/switches/{switch}"),
                r#"{"on": true}"#
            ),
            200
        );
        assert_eq!(summary(&hit(node, "user=a user=banned other=a")), expected);
    }
}

#[test]
fn settings_refund_refused_requests_add_metadata_and_forbid_overrides() {
    let mut cluster = start(2, LIMITS);
    reconfigure(
        &mut cluster,
        &[
            ("", "inline_limits = false"),
            ("[envoy]", "charge_refused = 'exceeded'\nmetadata = true"),
        ],
    );
    let node = &mut cluster.node(0);
    let passed = hit(node, "user=a once=a").body;
    let expected = json!({
        "domain": "site",
        "descriptors": [{"entries": ["user=a"]}, {"entries": ["once=a"]}],
        "metadata": {"tier": "free", "route": {"weight": 1, "zones": ["a", true]}},
    });
    assert_eq!(passed["dynamicMetadata"], expected);
    assert_documented(node, "EnvoyResponse", &passed);
    let refused = hit(node, "once=a user=a");
    assert_eq!(summary(&refused), "429 0! 9");
    assert_eq!(refused.body["dynamicMetadata"]["metadata"]["tier"], "free");
    let forbidden = post(
        node,
        &[descriptor("user=a", json!({"limit": {"unit": "YEAR"}}))],
    );
    assert!(forbidden.status == 403 && forbidden.text.contains("inline_limits"));
    assert_eq!(summary(&hit(&mut cluster.node(1), "user=a")), "200 8");
}
