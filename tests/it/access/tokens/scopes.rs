//! The token of the policy `shop` neither sees nor changes anything of the policy `bank`.

use serde_json::{Value, json};

use super::{PATIENCE, POLICIES, SECRET, call, start};
use crate::harness::{Dev, until};

#[track_caller]
fn post(dev: &Dev, name: &str, path: &str, body: &Value, status: u16) -> Value {
    call(dev, name, &format!("POST /v1/{path} {body}"), status).body
}

fn check(policy: &str) -> Value {
    json!({"policy": policy, "attributes": {"api_key": SECRET}})
}

fn raise(policy: &str) -> Value {
    json!({"policy": policy, "limit": "l", "attributes": {"api_key": SECRET}, "value": 9})
}

fn block() -> Value {
    json!({"block": true, "attributes": {"ip": "192.0.2.0/24"}, "note": "bank fraud"})
}

fn assert_checks_are_refused(dev: &Dev, inline: &Value) {
    let shop = |path, body: &Value, status| post(dev, "shop-operator", path, body, status);
    for body in [
        check("bank"),
        check("absent"),
        json!({}),
        json!({"limit": inline, "key": {"a": 1}}),
    ] {
        for path in [
            "check",
            "check?max_wait_ms=1",
            "reserve",
            "acquire",
            "refund",
        ] {
            shop(path, &body, 403);
        }
        let mut pause = body.clone();
        pause["for_ms"] = 1.into();
        shop("pause", &pause, 403);
        let batch = shop(
            "checks",
            &json!({"checks": [body, {"policy": "shop"}]}),
            200,
        );
        assert_eq!(batch["results"][0]["error"]["status"], 403);
        assert_eq!(batch["results"][1]["allowed"], true);
    }
    for (field, value, status) in [
        ("policy", json!("shop"), 200),
        ("policy", json!("bank"), 403),
        ("limit", inline.clone(), 403),
    ] {
        shop(
            "check-request",
            &json!({field: value, "peer": "::1", "method": "GET", "target": "/"}),
            status,
        );
    }
    shop("explain", &check("bank"), 403);
}

#[test]
fn other_policies_cannot_be_changed() {
    let dev = start(Dev::start);
    let shop = |path, body: &Value, status| post(&dev, "shop-operator", path, body, status);
    let receipt = post(&dev, "check", "check", &check("bank"), 200)["id"].take();
    let others = [raise("bank"), block()].map(|it| post(&dev, "operator", "overrides", &it, 200));
    let key = format!("/v1/keys?policy=bank&limit=l&attr.api_key={SECRET}");
    let state = || {
        let used = call(&dev, "read", &format!("GET {key}"), 200).body["used"].take();
        (used, call(&dev, "read", "GET /v1/overrides", 200).body)
    };
    let (before, inline) = (state(), json!({"name": "shop", "limit": 1, "window": "1m"}));
    assert_checks_are_refused(&dev, &inline);
    for body in [
        raise("bank"),
        block(),
        json!({"limit": "l", "value": 1}),
        json!({"overrides": [raise("shop"), raise("bank")]}),
    ] {
        shop("overrides", &body, 403);
    }
    let unknown = shop("overrides/remove", &json!({"id": "0123456789abcdef"}), 404);
    for other in &others {
        let delete = format!("DELETE /v1/overrides/{}", other["id"].as_str().unwrap());
        assert_eq!(call(&dev, "shop-operator", &delete, 404).body, unknown);
        assert_eq!(
            shop("overrides/remove", &json!({"id": other["id"]}), 404),
            unknown
        );
        shop(
            "overrides/remove",
            &json!({"attributes": other["attributes"]}),
            404,
        );
    }
    let mask = others[0]["attributes"]["api_key"]
        .as_str()
        .unwrap()
        .replace('#', "%23");
    for path in [
        &key,
        &key.replace(SECRET, &mask),
        &format!("/v1/keys?inline={inline}&attr.a=1"),
        "/v1/keys?domain=shop&entry.a=1",
    ] {
        for method in ["GET", "DELETE"] {
            call(&dev, "shop-operator", &format!("{method} {path}"), 403);
        }
    }
    for request in [
        r#"PUT /v1/switches/kill {"on": true}"#,
        "PUT /v1/switches/shadow",
        "DELETE /v1/members/n2",
        "POST /json",
    ] {
        call(&dev, "shop-operator", request, 403);
    }
    assert_eq!(state(), before);

    // A receipt is a capability.
    post(&dev, "shop-service", "refund", &json!({"id": receipt}), 200);
    assert_eq!((before.0, state().0), (json!(1), json!(0)));
}

#[test]
fn other_policies_cannot_be_seen() {
    let dev = start(Dev::start);
    let raised = post(&dev, "operator", "overrides", &raise("bank"), 200);
    post(&dev, "operator", "overrides", &block(), 200);
    let mask = raised["attributes"]["api_key"].as_str().unwrap();
    let short = mask[..mask.len() - 8].replace('#', "%23");
    std::fs::write(
        crate::policies::reload::policies(&dev),
        format!("bank = 1\n{POLICIES}"),
    )
    .unwrap();
    let checks = Vec::from_iter(
        (0..50).flat_map(|_| [check("shop"), check("bank"), json!({"policy": "bank"})]),
    );
    let hides = |request: &str, status| {
        until(request, PATIENCE, || {
            post(&dev, "check", "checks", &json!({"checks": checks}), 200);
            let text = call(&dev, "operator", request, status).text;
            text.find("bank").or_else(|| text.find("/24"))
        });
        let text = call(&dev, "shop-operator", request, status).text;
        assert!(
            !["bank", "/24", mask].iter().any(|it| text.contains(it)),
            "{request}: {text}"
        );
        text
    };
    for path in [
        "cluster",
        "traffic",
        "cluster/traffic",
        "cluster/warnings",
        "policies",
        &format!("usage?value={SECRET}"),
        &format!("usage?attr.api_key={short}"),
    ] {
        assert!(
            hides(&format!("GET /v1/{path}"), 200).contains("\"shop\""),
            "{path}"
        );
    }
    hides("GET /v1/overrides", 200);
    assert!(hides("GET /v1/usage?attr.ip=192.0.2.1", 200).contains("\"block\":true"));
    for request in [
        "GET /v1/usage?policy=planned&value=a",
        "GET /v1/keys?policy=planned&limit=l",
        &format!("POST /v1/explain {}", check("planned")),
        &format!("POST /v1/overrides {}", raise("planned")),
        r#"POST /v1/overrides/remove {"attributes": {"ip": "192.0.2.1"}}"#,
    ] {
        hides(request, 404);
    }
    call(&dev, "shop-read", "GET /v1/usage?policy=bank&value=a", 403);
}

#[test]
fn own_overrides_are_found_by_their_mask_and_fill_their_pages() {
    let dev = start(Dev::start);
    let own = post(&dev, "shop-operator", "overrides", &raise("shop"), 200);
    let mask = own["attributes"]["api_key"].as_str().unwrap();
    let short = mask[..mask.len() - 8].replace('#', "%23");
    let usage = call(
        &dev,
        "shop-read",
        &format!("GET /v1/usage?attr.api_key={short}"),
        200,
    )
    .body;
    assert_eq!(usage["limits"][0]["override"]["id"], own["id"]);
    let blocks = (0..300).map(|it| json!({"block": true, "policy": if it < 4 { "shop" } else { "bank" }, "attributes": {"api_key": it}}));
    post(
        &dev,
        "operator",
        "overrides",
        &json!({"overrides": Vec::from_iter(blocks)}),
        200,
    );
    let page = |query: &str| {
        call(
            &dev,
            "shop-read",
            &format!("GET /v1/overrides?{query}"),
            200,
        )
        .body
    };
    let first = page("page_size=3");
    let second = page(&format!("after={}", first["next"].as_str().unwrap()));
    assert_eq!(
        [first, second].map(|it| it["overrides"].as_array().unwrap().len()),
        [3, 2]
    );
}

#[test]
fn tenants_are_masked_and_shown_only_within_the_scope() {
    let dev = start(Dev::start);
    let shared = POLICIES.replace(
        "key = ['api_key']",
        "algorithm = 'token-bucket', fair_by = ['api_key']",
    );
    std::fs::write(dev.folder.join("policies.toml"), shared).unwrap();
    dev.until_logged(0, "new policies are in force", 1);
    for policy in ["shop", "bank"] {
        post(&dev, "check", "check", &check(policy), 200);
    }
    for (name, sees_bank) in [("read", true), ("shop-read", false)] {
        let text = call(&dev, name, "GET /v1/cluster/tenants", 200).text;
        assert!(
            text.contains("api_key=***") && !text.contains(SECRET),
            "{text}"
        );
        assert_eq!(text.contains("bank"), sees_bank);
    }
}
