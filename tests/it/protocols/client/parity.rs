//! The client and the HTTP API give the same results.

use std::{
    future::{Ready, ready},
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollgate_ratelimit::{
    Answer, CallError, Check, CheckError, Client, Decision, Ending, FaultKind, Outcome, Receipt,
    Rejection, Usage, tower::RateLimitLayer,
};
use tower_layer::Layer as _;
use tower_service::Service;

use super::{connect, options};
use crate::harness::Dev;

#[test]
fn every_call_through_three_nodes_equals_http() {
    let (cluster, runtime) = (Dev::start(&options(3)), Runtime::new().unwrap());
    let clients = [0, 1, 2].map(|node| connect(&runtime, &cluster, node, &["--allow-adjust"]));
    // Consecutive calls go to different nodes.
    let run = |user: &str, first_node: usize, uses_quic: fn(usize) -> bool| {
        let mut results = Vec::new();
        script(user, &mut |call, body, expected| {
            let node = (first_node + results.len()) % 3;
            let response = if uses_quic(results.len()) {
                runtime
                    .block_on(over_quic(&clients[node], call, &body))
                    .unwrap_or_else(problem)
            } else {
                cluster
                    .node(node)
                    .post(&format!("/v1/{call}"), body.to_string())
                    .unwrap()
                    .body
            };
            let status = response["status"].as_u64().unwrap_or(200);
            assert_eq!(status, expected, "{user}: {call} {body}: {response}");
            results.push(format!("{call} {}", comparable(&response)));
            response
        });
        results
    };
    let expected = run("http", 0, |_| false);
    for (node, user) in ["a", "b", "c"].into_iter().enumerate() {
        assert_eq!(run(user, node, |_| true), expected);
    }
    // Each protocol accepts the other's receipts.
    assert_eq!(run("even", 0, |step| step % 2 == 0), expected);
    assert_eq!(run("odd", 0, |step| step % 2 == 1), expected);
}

/// Makes each call with an HTTP body and the expected status.
fn script(user: &str, call: &mut dyn FnMut(&str, Value, u64) -> Value) {
    let estimate = json!({ "attributes": { "user": user, "tokens": "400" }, "cost": 10 });
    let id = call("reserve", estimate.clone(), 200)["id"].take();
    call("settle", json!({ "id": id }), 400);
    call("settle", json!({ "id": id, "cost": u64::MAX }), 400);
    call(
        "settle",
        json!({ "id": id, "attributes": { "tokens": u64::MAX } }),
        400,
    );
    call("report", json!({ "id": id, "outcome": "failure" }), 400);
    let settled = call(
        "settle",
        json!({ "id": id, "cost": 30, "attributes": { "tokens": 150 } }),
        200,
    );
    assert_eq!(settled["limits"][0]["used"], 30);
    assert_eq!(settled["limits"][1]["used"], 150);
    call("refund", json!({ "id": id }), 409);
    call("refund", json!({ "id": "nonsense" }), 404);
    let id = call("check", estimate, 200)["id"].take();
    call("refund", json!({ "id": id }), 200);

    let attributes = json!({ "user": user });
    for cost in [0, 7] {
        call(
            "refund",
            json!({ "attributes": attributes, "cost": cost }),
            200,
        );
    }
    call(
        "refund",
        json!({ "attributes": attributes, "peek": true }),
        400,
    );
    call(
        "reserve",
        json!({ "attributes": attributes, "cost": 0 }),
        200,
    );
    // A reservation would also apply `tokens`, which a refusal lists or not depending on its owner.
    call(
        "check",
        json!({ "attributes": attributes, "cost": 78 }),
        429,
    );

    let job = json!({ "policy": "jobs", "attributes": attributes });
    call("reserve", job.clone(), 400);
    let id = call("acquire", job.clone(), 200)["permit_id"].take();
    call("acquire", job, 429);
    for _ in 0..2 {
        call("release", json!({ "permit_id": id }), 200);
    }

    let login = json!({ "policy": "login", "attributes": attributes });
    for outcome in ["success", "failure", "failure"] {
        let id = call("check", login.clone(), 200)["id"].take();
        call("report", json!({ "id": id, "outcome": outcome }), 200);
    }
    for name in ["check", "reserve"] {
        assert_eq!(call(name, login.clone(), 429)["reason"], "banned");
    }
}

/// The parts of a response that depend on neither the time nor the key.
fn comparable(response: &Value) -> Value {
    let limits = response["limits"].as_array().into_iter().flatten();
    let limits: Vec<_> = limits
        .map(|it| ["name", "algorithm", "limit", "used", "remaining"].map(|field| &it[field]))
        .collect();
    json!([response["reason"], response["field"], limits])
}

/// Makes the call that an HTTP body describes, and renders the result as HTTP would.
async fn over_quic(client: &Client, call: &str, body: &Value) -> Result<Value, CallError> {
    let mut check = Check::policy(body["policy"].as_str().unwrap_or("default"));
    let mut usage = Usage::new();
    for (name, value) in body["attributes"].as_object().into_iter().flatten() {
        match value.as_str() {
            Some(text) => check = check.attribute(name, text),
            None => usage = usage.attribute(name, value.as_u64().unwrap()),
        }
    }
    if let Some(cost) = body["cost"].as_u64() {
        (check, usage) = (check.cost(cost), usage.cost(cost));
    }
    check.peek = body["peek"] == true;
    let receipt = |field: &str| Receipt::from(body[field].as_str().unwrap());
    let limits = match call {
        "check" => return Ok(decided(&client.check_with_receipt(&check).await?)),
        "reserve" => return Ok(decided(&client.reserve(&check).await?)),
        "acquire" => {
            return Ok(match client.acquire(&check).await? {
                Ok(permit) => {
                    let mut response = decided(permit.decision());
                    response["permit_id"] = permit.detach().unwrap().as_str().into();
                    response
                }
                Err(refusal) => answered(&refusal),
            });
        }
        "settle" => client.settle(&receipt("id"), &usage).await?,
        "refund" if body["id"].is_null() => client.refund_cost(&check).await?,
        "refund" => client.refund(&receipt("id")).await?,
        "report" if body["outcome"] == "success" => {
            client.report(&receipt("id"), Ending::Success).await?
        }
        "report" => client.report(&receipt("id"), Ending::Failure).await?,
        "release" => client.release(&receipt("permit_id")).await?,
        other => panic!("unknown call {other}"),
    };
    let limits = limits.iter().map(|it| {
        let verdict = it.verdict.unwrap();
        json!({ "name": it.name, "algorithm": it.algorithm.as_str(), "limit": it.capacity,
                "used": verdict.used, "remaining": verdict.remaining })
    });
    Ok(json!({ "limits": limits.collect::<Value>() }))
}

fn decided(decision: &Decision) -> Value {
    let mut response = answered(&decision.answer);
    response["id"] = decision.receipt.as_str().into();
    response
}

fn answered(answer: &Answer) -> Value {
    let limits = answer.limits.iter().map(|it| {
        json!({ "name": it.name, "algorithm": it.algorithm.as_str(), "limit": it.capacity,
                "used": it.verdict.used, "remaining": it.verdict.remaining })
    });
    let mut response = json!({ "limits": limits.collect::<Value>() });
    if let Outcome::Refuse(reason) = answer.limits[0].verdict.outcome {
        response["status"] = 429.into();
        response["reason"] = reason.as_str().into();
    }
    response
}

fn problem(error: CallError) -> Value {
    if let CallError::Failed(CheckError::Fault(fault)) = error {
        assert_eq!(fault.kind, FaultKind::BadRequest);
        json!({ "status": 400, "field": fault.field })
    } else if error == CallError::Rejected(Rejection::ReceiptUsed) {
        json!({ "status": 409, "field": "id" })
    } else {
        assert_eq!(error, CallError::Rejected(Rejection::UnknownReceipt));
        json!({ "status": 404, "field": "id" })
    }
}

#[test]
fn the_tower_layer_advertises_the_same_rates_as_http() {
    let (cluster, runtime) = (Dev::start(&options(1)), Runtime::new().unwrap());
    let layer = RateLimitLayer::new(connect(&runtime, &cluster, 0, &[]), "buckets")
        .attributes(|_| [("user", "a")]);
    let response = runtime
        .block_on(layer.layer(Empty).call(Request::new(())))
        .unwrap();
    let advertised = &response.headers()["ratelimit-policy"];
    assert_eq!(advertised, r#""token";q=20;w=4, "leaky";q=5;w=30"#);

    let body = json!({ "policy": "buckets", "attributes": { "user": "b" } });
    let http = cluster.node(0).post("/v1/check", body.to_string()).unwrap();
    assert_eq!(advertised, &http.headers["ratelimit-policy"]);
}

#[derive(Clone)]
struct Empty;

impl Service<Request<()>> for Empty {
    type Response = Response<Bytes>;
    type Error = !;
    type Future = Ready<Result<Response<Bytes>, !>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<()>) -> Self::Future {
        ready(Ok(Response::default()))
    }
}
