//! An override and a block on a route parameter, of a limit with a number from the request and a billing period.

use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tollgate_ratelimit::{Check, Outcome};

use super::{FULL, OK, attributes, check, forward_auth, result_of, start};
use crate::{
    harness::Dev,
    policies::overrides::{remove, set, until_listed},
    protocols::client::connect,
};

const POLICIES: &str = r#"
[[limit]]
name = "orders"
match = { route = "/users/{id}/orders" }
key = ["route.id"]
algorithm = "fixed-window"
calendar = "year"
starts = { from = "header.x-since", default = "01-01" }
limit = { from = "header.x-quota", default = 1, max = 100 }
"#;
const SINCE: &str = "2020-07-31T03:17:05Z";

/// The result of a check, and its limit.
type Decided = (String, Option<u64>);

/// Sends a request through each interface in turn, each to another node.
struct Interfaces<'a> {
    cluster: &'a Dev,
    runtime: Runtime,
}

impl Interfaces<'_> {
    fn send(&self, path: &str) -> [Decided; 3] {
        let decided = |body: Value| (result_of(&body), body["limits"][0]["limit"].as_u64());
        let mut given = attributes(&format!("path={path} x-quota=3"), "a");
        given.insert("header.x-since".to_owned(), SINCE.into());
        let by_check = decided(check(self.cluster, 0, "default", &given));

        let headers = ["X-Quota", "3", "X-Since", SINCE];
        let request =
            json!({"peer": "192.0.2.1", "method": "GET", "target": path, "headers": headers});
        let response = self
            .cluster
            .node(1)
            .post("/v1/check-request", request.to_string());
        let by_middleware = decided(response.unwrap().body);

        let mut question = Check::policy("default");
        for (name, value) in &given {
            question = question.attribute(name, value.as_str().unwrap());
        }
        let client = connect(&self.runtime, self.cluster, 2, &[]);
        let answer = self.runtime.block_on(client.check(&question)).unwrap();
        let limit = &answer.limits[0];
        let result = match limit.verdict.outcome {
            Outcome::Allow => OK,
            Outcome::Refuse(reason) => reason.as_str(),
        };
        [
            by_check,
            by_middleware,
            (result.to_owned(), Some(limit.capacity)),
        ]
    }

    #[track_caller]
    fn assert_all(&self, path: &str, result: &str, limit: u64) {
        let expected = [(); 3].map(|()| (result.to_owned(), Some(limit)));
        assert_eq!(self.send(path), expected, "{path}");
    }
}

#[test]
fn every_interface_applies_an_override_and_a_block_of_a_route_parameter() {
    let cluster = &start(POLICIES);
    let runtime = Runtime::new().unwrap();
    let interfaces = Interfaces { cluster, runtime };
    let (path, other) = ("/users/jos%C3%A9/orders", "/users/2/orders");
    interfaces.assert_all(path, OK, 3);
    interfaces.assert_all(path, FULL, 3);

    let raised = set(cluster, 0, "set --limit orders --value 6 route.id=josé");
    until_listed(cluster, &json!([raised]));
    interfaces.assert_all(path, OK, 6);
    interfaces.assert_all(path, FULL, 6);
    interfaces.assert_all(other, OK, 3);
    let given = json!({"attributes": {"path": path, "header.x-since": SINCE}});
    let response = cluster
        .node(0)
        .post("/v1/check", given.to_string())
        .unwrap();
    let reset = response.headers["x-ratelimit-reset"].to_str().unwrap();
    assert_eq!(
        reset.parse::<u64>().unwrap() % 86_400,
        3 * 3600 + 17 * 60 + 5
    );
    remove(cluster, 1, &raised);

    for selector in ["route.id=josé", "route=/users/{id}/orders"] {
        let blocked = set(cluster, 2, &format!("block {selector}"));
        until_listed(cluster, &json!([blocked]));
        interfaces.assert_all(path, "banned", 0);
        let proxied = attributes(&format!("path={path}"), "a");
        assert_eq!(forward_auth(cluster, 0, "default", &proxied), "banned");
        remove(cluster, 2, &blocked);
    }
    until_listed(cluster, &json!([]));
    interfaces.assert_all(path, FULL, 3);
}
