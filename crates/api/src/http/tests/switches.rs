//! Setting the kill and shadow switches.

use http::{Method, Request, header};
use http_body_util::Full;
use serde_json::json;

use super::Tester;
use crate::operator::Switches;

fn switch_states(tester: &Tester) -> (bool, bool) {
    let Switches { kill, shadow } = *tester.operator.switches.lock().unwrap();
    (kill, shadow)
}

#[tokio::test]
async fn each_switch_is_set_separately_and_both_are_reported() {
    let tester = Tester::new();
    for (path, on, both) in [
        ("/v1/switches/kill", true, (true, false)),
        ("/v1/switches/shadow", true, (true, true)),
        // Setting a switch is idempotent.
        ("/v1/switches/shadow", true, (true, true)),
        ("/v1/switches/kill", false, (false, true)),
        ("/v1/switches/shadow", false, (false, false)),
    ] {
        let response = tester.put(path, json!({"on": on}).to_string()).await;
        assert_eq!(response.status, 200, "{}", response.text);
        assert_eq!(response.header("content-type"), Some("application/json"));
        let reported = json!({"kill": both.0, "shadow": both.1});
        assert_eq!(response.json(), reported, "{path} {on}");
        assert_eq!(switch_states(&tester), both, "{path} {on}");
        let cluster = tester.get("/v1/cluster").await.json();
        assert_eq!(cluster["switches"], reported);
    }
}

#[tokio::test]
async fn a_wrong_body_sets_nothing() {
    let tester = Tester::new();
    for (body, field) in [
        ("", "body"),
        ("true", "body"),
        ("[]", "body"),
        ("{\"on\": true", "body"),
        ("{\"on\": true} {}", "body"),
        ("{}", "on"),
        ("{\"on\": 1}", "on"),
        ("{\"on\": \"true\"}", "on"),
        ("{\"on\": null}", "on"),
        ("{\"on\": true, \"on\": true}", "on"),
        ("{\"on\": true, \"off\": false}", "off"),
    ] {
        for path in ["/v1/switches/kill", "/v1/switches/shadow"] {
            let response = tester.put(path, body).await;
            assert_eq!(response.status, 400, "{body}: {}", response.text);
            assert_eq!(response.json()["field"], field, "{body}");
        }
    }
    let form = Request::builder()
        .method(Method::PUT)
        .uri("/v1/switches/kill")
        .header(header::HOST, "localhost")
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    let form = form.body(Full::from("{\"on\": true}")).unwrap();
    assert_eq!(tester.send(form).await.status, 415);
    let large = format!("{{\"on\": true, \"x\": \"{}\"}}", "x".repeat(1 << 20));
    assert_eq!(tester.put("/v1/switches/kill", large).await.status, 413);
    assert_eq!(switch_states(&tester), (false, false));
}
