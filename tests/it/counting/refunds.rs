//! Limits with `refund_statuses` or a `refusal_message` of their own. The packages' tests cover the middleware.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Answered, Dev, DevOptions, Host, Node, PATIENT, assert_exit, until};

const WITHIN: Duration = Duration::from_secs(90);
pub(crate) const POLICIES: &str = "
[[limit]]
policy = 'paid'
name = 'quota'
key = ['user']
limit = 100
algorithm = 'sliding-log'
window = '30d'
meter = true
refund_statuses = ['5xx', 422]
refusal_message = 'Upgrade at \"/plans\"'

[[limit]]
policy = 'paid'
name = 'rate'
key = ['user']
limit = 20
window = '3h'
";

fn start(nodes: u16, policies: &str) -> Dev {
    let more = &PATIENT;
    Dev::start(&DevOptions {
        nodes,
        policies,
        more,
    })
}

/// Calls without saying that it can refund.
fn check(node: &mut Node, user: &str, cost: u64) -> Answered {
    let body = json!({"policy": "paid", "peer": "::1", "method": "GET", "target": "/", "attributes": {"user": user}, "cost": cost});
    node.post("/v1/check-request", body.to_string()).unwrap()
}

fn refund(node: &mut Node, id: &Value, limits: &Value) -> Answered {
    let body = json!({"id": id, "limits": limits});
    node.post("/v1/refund", body.to_string()).unwrap()
}

fn used(node: &mut Node, user: &str) -> [Value; 2] {
    ["quota", "rate"].map(|limit| {
        let path = format!("/v1/keys?policy=paid&limit={limit}&attr.user={user}");
        node.get(&path).unwrap().body["used"].take()
    })
}

pub(crate) fn is_advised(dev: &Dev) -> bool {
    let advice = &dev.node(0).get("/v1/cluster/warnings").unwrap().body["advice"];
    advice
        .to_string()
        .contains("paid/quota has `refund_statuses`")
}

#[test]
fn a_refund_of_one_limit_counts_once_through_any_node() {
    let dev = start(3, POLICIES);
    let node = &mut dev.node(0);
    check(node, "a", 3);
    let id = &check(node, "a", 5).body["id"];
    for wrong in [json!([]), json!("quota"), json!([1]), json!(vec!["a"; 65])] {
        let response = refund(node, id, &wrong);
        assert_eq!(response.status, 400);
        assert_eq!(response.body["field"], "limits");
    }
    assert_eq!(
        refund(node, id, &json!(["other"])).body["limits"],
        json!([])
    );
    // The limits' windows differ, but each action must find the others' use of the receipt.
    assert_eq!(refund(node, id, &json!(["quota"])).status, 200);
    for (number, limits) in [json!(["quota"]), json!(["rate"]), json!(["quota", "rate"])]
        .iter()
        .enumerate()
    {
        assert_eq!(refund(&mut dev.node(number), id, limits).status, 409);
    }
    let whole = node.post("/v1/refund", json!({"id": id}).to_string());
    assert_eq!(whole.unwrap().status, 409);
    assert_eq!(used(node, "a"), [3, 8]);
}

#[test]
fn older_middleware_gets_no_entry_and_causes_advice() {
    let dev = start(1, POLICIES);
    for _ in 0..5 {
        let decision = check(&mut dev.node(0), "a", 1);
        assert!(decision.is_allowed() && !decision.headers.contains_key("tollgate-report"));
    }
    until("the advice", WITHIN, || is_advised(&dev).then_some(()));
}

#[test]
fn only_the_limit_that_refuses_gives_its_message() {
    let dev = start(1, &POLICIES.replace("limit = 100", "limit = 30"));
    let node = &mut dev.node(0);
    assert!(check(node, "a", 20).is_allowed());
    let of_rate = check(node, "a", 1);
    let seconds = of_rate.headers["retry-after"].to_str().unwrap();
    let hours = seconds.parse::<u64>().unwrap().div_ceil(3600);
    let expected = format!("Too many requests, retry in {seconds} seconds (about {hours} hours)");
    assert_eq!(of_rate.body["message"], expected);
    assert_eq!(
        check(node, "a", 11).body["message"],
        "Upgrade at \"/plans\""
    );
    let mut acquire = |cost: u64| {
        let body = json!({"policy": "paid", "attributes": {"user": "b"}, "cost": cost});
        node.post("/v1/acquire", body.to_string()).unwrap().body
    };
    assert_eq!(acquire(20)["allowed"], true);
    assert_eq!(acquire(1).get("refusal_message"), None);
    let of_quota = acquire(11);
    assert_eq!(of_quota["refusal_message"], "Upgrade at \"/plans\"");
    assert!(of_quota["message"].to_string().contains("retry in"));
}

#[test]
fn a_backtest_refunds_as_middleware_does() {
    let host = Host::new();
    host.write(
        "policies.toml",
        POLICIES
            .replace("limit = 100", "limit = 3")
            .replace("422", "'4xx'"),
    );
    let rows = |row: &str, count| format!("2027-01-02T00:00:00Z,{row}\n").repeat(count);
    let log = [
        "time,user,status,expect\n".to_owned(),
        rows("failing,500,admitted", 20),
        rows("failing,500,refused", 40),
        rows("mixed,422,admitted", 5),
        rows("mixed,200,admitted", 2),
        rows("mixed,499,admitted", 1),
        rows("mixed,500,refused", 1),
    ];
    host.write("a.csv", log.concat());
    let command = "backtest --policies policies.toml --log a.csv --json";
    let report: Value = assert_exit(host.directory.path(), command, 0, "")
        .parse()
        .unwrap();
    assert_eq!(
        report["policies"][0]["limits"][0]["admitted_units"], 3,
        "{report}"
    );
}

#[test]
fn invalid_settings_name_their_cause() {
    let host = Host::new();
    let valid = "limit = 1\nwindow = '1h'";
    for (lines, cause) in [
        ("refund_statuses = ['6xx']", "\"6xx\" is not a status"),
        ("refund_statuses = ['50x']", "\"50x\" is not a status"),
        ("refund_statuses = ['xx5']", "\"xx5\" is not a status"),
        ("refund_statuses = [500, 199]", "\"199\" is not a status"),
        ("refund_statuses = []", "empty list"),
        ("refund_statuses = [500]\nstatuses = [404]", "with statuses"),
        ("refund_statuses = [500]\ncount = 'failures'", "with count"),
        (
            "refund_statuses = [500]\nalgorithm = 'leaky-bucket'",
            "with algorithm",
        ),
        ("refusal_message = \"a\\nb\"", "line break"),
    ] {
        host.write(
            "p.toml",
            format!("[[limit]]\nname = 'a'\n{valid}\n{lines}\n"),
        );
        host.assert_rejects("policies check p.toml", cause);
    }
}

/// `.ci/long` selects tests by this module's name.
mod upgrade {
    use std::fs;

    use serde_json::json;

    use super::{POLICIES, check, refund, used};
    use crate::{
        failures::fleet::settle,
        harness::{Dev, DevOptions, PATIENT, previous_release, tollgate},
    };

    /// The older members have a file without the new fields, and own most of the keys.
    #[test]
    #[ignore = "long tier"]
    fn members_of_the_previous_release_apply_a_refund_of_one_limit() {
        let older = POLICIES.lines().filter(|line| !line.starts_with("refu"));
        let options = DevOptions {
            nodes: 3,
            policies: &Vec::from_iter(older).join("\n"),
            more: &PATIENT,
        };
        let mut dev = Dev::start_program(previous_release().as_ref(), &options);
        dev.stop(0);
        let own = dev.folder.join("newer.toml");
        fs::write(&own, POLICIES).unwrap();
        let path = &dev.nodes[0].config;
        let mut config: toml::Table = fs::read_to_string(path).unwrap().parse().unwrap();
        config.insert("policies".to_owned(), own.to_str().unwrap().into());
        fs::write(path, config.to_string()).unwrap();
        dev.program = tollgate().get_program().into();
        dev.restart(0);
        settle(&dev, 0..3);
        let node = &mut dev.node(0);
        for user in (0..20).map(|number| number.to_string()) {
            let id = &check(node, &user, 2).body["id"];
            assert_eq!(refund(node, id, &json!(["quota"])).status, 200);
            // Such a member must not refund the other limits too.
            let repeat = refund(&mut dev.node(1), id, &json!(["quota"]));
            assert!(repeat.status.is_client_error());
            crate::harness::until("the refund", super::WITHIN, || {
                (used(node, &user) == [0, 2]).then_some(())
            });
        }
    }
}
