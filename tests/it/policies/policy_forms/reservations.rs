//! Reserving and settling costs, and the manual's policy for an LLM gateway.

use std::fs;

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollgate_ratelimit::{CallError, Check, CheckError, Usage};

use super::{POLICIES, start};
use crate::{
    harness::{Dev, run},
    protocols::client::connect,
};

const MANUAL: &str = include_str!("../../../../docs/guide/reservations.md");
const SUMMED: &str = "
[[limit]]
policy = 'llm'
name = 'requests'
key = ['customer']
required = true
limit = 500
window = '1m'
cost = 1

[[limit]]
policy = 'llm'
name = 'tokens'
key = ['customer']
limit = { from = 'tokens_per_minute', default = 400000, max = 10000000 }
window = '1m'
cost = 'input+output'
";

/// The text that follows each `start` in the guide's section on LLM gateways, up to `end`.
fn excerpts(start: &str, end: &str) -> Vec<&'static str> {
    let (_, section) = MANUAL.split_once("## Limit an LLM gateway").unwrap();
    let rests = section.split(start).skip(1);
    rests.map(|rest| rest.split_once(end).unwrap().0).collect()
}

fn post(cluster: &Dev, node: usize, call: &str, body: &Value) -> (u16, Value) {
    let response = cluster
        .node(node % 3)
        .post(&format!("/v1/{call}"), body.to_string())
        .unwrap();
    (response.status.as_u16(), response.body)
}

fn used(body: &Value) -> Value {
    let limits = body["limits"].as_array().unwrap().iter();
    limits
        .map(|it| (it["name"].as_str().unwrap(), it["used"].clone()))
        .collect()
}

#[test]
fn reservations_are_settled_at_their_actual_cost() {
    let cluster = start(&format!("{POLICIES}{SUMMED}"));
    the_gateway_counts_requests_and_tokens(&cluster);
    for node in 0..3 {
        an_estimate_of_zero_is_settled_and_needs_room(&cluster, node);
    }
    a_missing_estimate_and_a_cost_of_zero_are_settled(&cluster);
    a_missing_cost_needs_room(&cluster);
    let runtime = Runtime::new().unwrap();
    let client = connect(&runtime, &cluster, 1, &["--allow-adjust"]);
    let check = Check::policy("chat")
        .attribute("team", "client")
        .attribute("written", "0");
    runtime.block_on(async {
        let reserved = client.reserve(&check).await.unwrap();
        let usage = Usage::new().attribute("written", 1000);
        client.settle(&reserved.receipt, &usage).await.unwrap();
        assert!(!client.reserve(&check).await.unwrap().answer.is_allowed());

        let check = Check::policy("llm").attribute("customer", "client");
        let reserved = client.reserve(&check).await.unwrap();
        let partial = Usage::new().attribute("input", 5);
        let error = client
            .settle(&reserved.receipt, &partial)
            .await
            .unwrap_err();
        let CallError::Failed(CheckError::Fault(fault)) = error else {
            panic!("{error}");
        };
        assert_eq!(json!(fault.field), "attributes.output");
    });
}

fn the_gateway_counts_requests_and_tokens(cluster: &Dev) {
    let reserve =
        json!({"policy": "llm", "attributes": {"customer": "c1", "input": 1000, "output": 1000}});
    let mut settle = json!({"attributes": {"input": 1000, "output": 372}});
    let (_, reserved) = post(cluster, 0, "reserve", &reserve);
    assert_eq!(used(&reserved), json!({ "requests": 1, "tokens": 2000 }));
    let partial = json!({ "id": reserved["id"], "attributes": { "output": 372 } });
    let (status, refusal) = post(cluster, 1, "settle", &partial);
    assert_eq!(
        (status, &refusal["field"]),
        (400, &json!("attributes.input"))
    );
    assert!(
        refusal["detail"].to_string().contains("every attribute"),
        "{refusal}"
    );
    // The check's cost does not reach a limit with a fixed cost.
    let wrong = json!({ "id": reserved["id"], "cost": 1372 });
    assert_eq!(post(cluster, 1, "settle", &wrong).0, 400);
    settle["id"] = reserved["id"].clone();
    settle["cost"] = 1372.into();
    assert_eq!(
        used(&post(cluster, 2, "settle", &settle).1),
        json!({ "tokens": 1372 })
    );
    let (_, next) = post(cluster, 1, "reserve", &reserve);
    assert_eq!(used(&next), json!({ "requests": 2, "tokens": 3372 }));
}

fn an_estimate_of_zero_is_settled_and_needs_room(cluster: &Dev, node: usize) {
    let estimate =
        json!({ "policy": "chat", "attributes": { "team": node, "read": 100, "written": 0 } });
    for round in 0..2 {
        let (_, reserved) = post(cluster, node, "reserve", &estimate);
        assert_eq!(used(&reserved)["written"], 900 * round);
        let actual = json!({ "id": reserved["id"], "attributes": { "written": 900 } });
        let (_, settled) = post(cluster, node + 1, "settle", &actual);
        assert_eq!(used(&settled), json!({ "written": 900 * (round + 1) }));
    }
    let (status, refusal) = post(cluster, node, "reserve", &estimate);
    assert_eq!((status, &refusal["denied_by"]), (429, &json!(["written"])));
    // The refusal charged nothing, and a plain check of cost 0 is still admitted.
    let (_, checked) = post(cluster, node, "check", &estimate);
    assert_eq!(used(&checked), json!({ "read": 300, "written": 1800 }));
    let (_, refunded) = post(cluster, node, "refund", &json!({ "id": checked["id"] }));
    assert_eq!(used(&refunded), json!({ "read": 200 }));
}

fn a_missing_estimate_and_a_cost_of_zero_are_settled(cluster: &Dev) {
    let none = json!({ "policy": "chat", "attributes": { "team": "none" } });
    let zero = json!({ "policy": "quota", "attributes": { "header.x-user": "zero" }, "cost": 0 });
    let mut peek = zero.clone();
    peek["peek"] = true.into();
    for (estimate, expected) in [
        (peek, json!({})),
        (none, json!({ "written": 600_000 })),
        (zero, json!({ "a": 7 })),
    ] {
        let (_, reserved) = post(cluster, 0, "reserve", &estimate);
        let actual =
            json!({ "id": reserved["id"], "cost": 7, "attributes": { "written": 600_000 } });
        assert_eq!(used(&post(cluster, 1, "settle", &actual).1), expected);
    }
}

fn a_missing_cost_needs_room(cluster: &Dev) {
    let actual = json!({ "input": 0, "output": 400_000, "written": 1000 });
    for (policy, denied_by) in [("llm", "tokens"), ("chat", "written")] {
        let key = json!({ "customer": "unknown-size", "team": "unknown-size" });
        let reserve = json!({ "policy": policy, "attributes": key });
        let (_, reserved) = post(cluster, 0, "reserve", &reserve);
        let settle = json!({ "id": reserved["id"], "attributes": actual });
        assert_eq!(post(cluster, 1, "settle", &settle).0, 200);
        for node in 0..3 {
            let (_, next) = post(cluster, node, "reserve", &reserve);
            assert_eq!(next["denied_by"][0], denied_by, "{next}");
        }
    }
}

#[test]
fn the_gateways_policy_has_no_warning_and_can_be_backtested() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("llm.toml");
    let policies = excerpts("```toml\n", "```")[0];
    let path = file.to_str().unwrap();
    for policies in [policies, SUMMED] {
        fs::write(&file, policies).unwrap();
        let checked = run(&["policies", "check", path]);
        assert!(checked.status.success(), "{checked:?}");
    }

    let log = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/data/llm-tokens-excerpt.csv"
    );
    let in_manual = excerpts("--log requests.csv", "\n")[0];
    for (policies, fields) in [
        (policies, in_manual),
        (
            SUMMED,
            "--field input=ContextTokens --field output=GeneratedTokens",
        ),
        (SUMMED, "--field input=ContextTokens+GeneratedTokens"),
    ] {
        // The log has no customers.
        fs::write(&file, policies.replace("key = ", "# key = ")).unwrap();
        let mut arguments = vec!["backtest", "--json", "--log", log, "--policies", path];
        arguments.extend(fields.split_whitespace());
        let report: Value = serde_json::from_slice(&run(&arguments).stdout).unwrap();
        let [requests, tokens] = [0, 1].map(|at| {
            let limit = &report["policies"][0]["limits"][at];
            ["admitted_units", "refused_units"].map(|it| limit[it].as_u64().unwrap())
        });
        assert!(requests[0] <= 502 && requests[1] == 0, "{report}");
        assert_eq!(tokens[0] + tokens[1], 780_667, "{report}");
    }
}
