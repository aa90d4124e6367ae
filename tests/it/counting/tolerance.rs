//! A limit with a `tolerance`, as HTTP callers and operators see it. The simulator tests its bound.

use std::{fs, time::Duration};

use serde_json::{Value, json};

use crate::{
    harness::{Dev, DevOptions, Node, PATIENT, assert_exit, until},
    monitoring::warnings::{until_no_warning, until_warned},
};

const EXACT: &str = "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nlimit = 600\nwindow = '1h'\n";
const WITHIN: Duration = Duration::from_secs(30);

fn options(policies: &str) -> DevOptions<'_> {
    DevOptions {
        nodes: 3,
        policies,
        more: &PATIENT,
    }
}

/// Returns an address that has used two units, and the response that admitted the second on credit.
fn until_on_credit(node: &mut Node) -> (String, Value) {
    let mut addresses = (0..).map(|it| format!("198.51.{}.{}", it / 256, it % 256));
    until("a check is admitted on credit", WITHIN, || {
        let ip = addresses.next().unwrap();
        node.check(&ip).unwrap();
        let second = node.check(&ip).unwrap();
        (second.limit()["decided_by"] == "cached").then_some((ip, second.body))
    })
}

fn until_remaining(node: &mut Node, ip: &str, remaining: u64) {
    let peek = json!({"attributes": {"ip": ip}, "cost": 0}).to_string();
    until(&format!("{remaining} remain"), WITHIN, || {
        (node.post("/v1/check", &*peek).unwrap().limit()["remaining"] == remaining).then_some(())
    });
}

/// Admits on credit through the first node, and refunds through the second.
fn assert_refunds(dev: &Dev) -> String {
    let (ip, response) = until_on_credit(&mut dev.node(0));
    let limit = &response["limits"][0];
    assert_eq!(
        json!([
            response["allowed"],
            limit["remaining"],
            limit["node"],
            limit["degraded"]
        ]),
        json!([true, 598, "n1", false])
    );
    let mut other = dev.node(1);
    until_remaining(&mut other, &ip, 598);
    let refund = other
        .post("/v1/refund", json!({"id": response["id"]}).to_string())
        .unwrap();
    assert_eq!(refund.status, 200, "{}", refund.text);
    until_remaining(&mut other, &ip, 599);
    ip
}

#[test]
fn only_plain_checks_use_credit_and_operators_see_their_share() {
    let dev = Dev::start(&options(&format!("{EXACT}tolerance = 0.05\n")));
    let (ip, mut node) = (assert_refunds(&dev), dev.node(0));
    let metric = r#"tollgate_limit_remote_checks_total{policy="default",limit="per-ip"}"#;
    let before = node.metric(metric);
    for (path, decided_by) in [
        ("/v1/check", "cached"),
        ("/v1/reserve", "owner"),
        ("/v1/check?max_wait_ms=1", "owner"),
    ] {
        let response = node
            .post(
                path,
                json!({"attributes": {"ip": ip}, "cost": 1}).to_string(),
            )
            .unwrap();
        assert_eq!(response.limit()["decided_by"], decided_by, "{path}");
    }
    let remote = node.metric(metric);
    assert_eq!(remote, before + 2);
    let traffic = dev.node(2).get("/v1/cluster/traffic").unwrap().body;
    let local = traffic["total"]["admitted"].as_u64().unwrap() - remote;
    assert_eq!(traffic["local"][0]["checks"], local, "{traffic}");
}

#[test]
fn a_tier_without_credit_causes_a_warning_whose_advice_ends_it() {
    let tiers = EXACT.replace(
        "600",
        "{ by = 'plan', values = { free = 80, closed = 0 }, default = 600 }\ncost = 2",
    );
    let dev = Dev::start(&options(&format!("{tiers}tolerance = 0.05\n")));
    until_warned(&dev, "no_credit", &["default/per-ip", "0.075"]);
    fs::write(
        dev.folder.join("policies.toml"),
        format!("{tiers}tolerance = 0.075\n"),
    )
    .unwrap();
    until_no_warning(&dev);
}

#[test]
fn a_limit_that_makes_tolerant_checks_wait_gets_a_note() {
    let host = crate::harness::Host::new();
    let other = EXACT.replace("per-ip", "other");
    for (fields, remedy) in [
        ("statuses = [404]", Some("cannot have a tolerance")),
        ("match.method = 'POST'", Some("give that limit a tolerance")),
        ("match.path = '/*'", Some("give that limit a tolerance")),
        ("tolerance = 0.1", None),
        ("match.path = '/login'", None),
        ("except.path = '/search'", None),
    ] {
        let policies = format!("{EXACT}tolerance = 0.05\nmatch.path = '/search'\n{other}{fields}");
        host.write("p.toml", policies);
        let command = "policies check p.toml";
        let output = assert_exit(
            host.directory.path(),
            command,
            0,
            remedy.unwrap_or_default(),
        );
        assert_eq!(
            output.contains("must still wait"),
            remedy.is_some(),
            "{fields}"
        );
    }
}

mod upgrade {
    use super::{Dev, EXACT, WITHIN, assert_refunds, fs, options, until};
    use crate::{
        harness::{previous_release, tollgate},
        protocols::listeners::config_with,
    };

    #[test]
    #[ignore = "long tier"]
    fn older_owners_count_credit_within_the_bound() {
        let mut dev = Dev::start_program(previous_release().as_ref(), &options(EXACT));
        // Only the upgraded node has a tolerance.
        let policies = dev.folder.join("tolerant.toml");
        fs::write(&policies, format!("{EXACT}tolerance = 0.05\n")).unwrap();
        dev.stop(0);
        let config = config_with(&dev, &format!("policies = {policies:?}"));
        fs::write(&dev.nodes[0].config, config).unwrap();
        dev.program = tollgate().get_program().into();
        dev.restart(0);
        until("n1 is ready", WITHIN, || {
            dev.node(0)
                .get("/readyz")
                .ok()
                .filter(|it| it.status == 200)
        });
        let ip = assert_refunds(&dev);
        let mut nodes = [0, 1, 2].map(|it| dev.node(it));
        let responses: Vec<_> = (0..900)
            .map(|it| nodes[it % 3].check(&ip).unwrap())
            .collect();
        assert!(!responses.iter().any(|it| it.is_degraded()));
        let admitted = 1 + responses.iter().filter(|it| it.is_allowed()).count();
        assert!((600..=610).contains(&admitted), "{admitted}");
    }
}
