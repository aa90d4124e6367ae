//! The advice `tier_unlisted` and `counts_discarded`.

use serde_json::json;

use super::{command, reload, send, start_with};
use crate::harness::{Dev, assert_exit};

const POLICIES: &str = "limit = [
    { name = 'monthly', key = ['customer'], algorithm = 'fixed-window', window = '3660d', meter = true, limit = { by = 'plan', values = { pro = 900 }, default = 100 } },
    { name = 'unbilled', key = ['customer'], window = '1m', limit = { by = 'plan', values = { pro = 90 }, default = 10 } },
    { name = 'by-key', key = ['customer'], window = '1m', meter = true, limit = { by = 'customer', values = { big = 90 }, default = 10 } },
    { name = 'by-ip', key = ['customer'], window = '1m', meter = true, limit = { by = 'ip', values = { '10.0.0.0/8' = 90 }, default = 10 } },
]";

/// The advice of one kind. `status --strict` must pass, and print it.
fn advice(dev: &Dev, kind: &str) -> Vec<String> {
    let body = dev.node(2).get("/v1/cluster/warnings").unwrap().body;
    let all = body["advice"].as_array().unwrap().iter();
    let of_kind = all.filter(|advice| advice["kind"] == kind);
    let messages = Vec::from_iter(of_kind.map(|it| it["message"].as_str().unwrap().to_owned()));
    let (code, status) = command(dev, "status --strict");
    assert_eq!(code, 0, "{status}");
    assert!(messages.iter().all(|it| status.contains(it)), "{status}");
    messages
}

fn check_twice(dev: &Dev, plan: &str) {
    let attributes = json!({"customer": "acme", "plan": plan, "ip": "203.0.113.7"});
    send(dev, "/v1/check", 2, |_| json!({"attributes": attributes}));
}

#[test]
fn an_unlisted_plan_of_a_metered_limit_gets_advice_until_it_is_listed() {
    let dev = start_with(POLICIES);
    check_twice(&dev, "pro");
    assert_eq!(advice(&dev, "tier_unlisted"), [""; 0]);
    check_twice(&dev, "team");
    let [message] = advice(&dev, "tier_unlisted").try_into().unwrap();
    assert!(
        message.contains("default/monthly does not list plan=team"),
        "{message}"
    );
    let show = format!("keys show --to {} customer=acme", dev.nodes[2].http);
    for (arguments, note) in [
        (
            "plan=team",
            "monthly: default tier, because plan=team is not listed",
        ),
        (
            "plan=team --limit monthly",
            "default tier, because plan=team is not listed",
        ),
        ("plan=pro", "monthly: tier of plan=pro"),
    ] {
        assert_exit(&dev.folder, &format!("{show} {arguments}"), 0, note);
    }
    reload(
        &dev,
        &POLICIES.replace("pro = 900", "pro = 900, team = 500"),
        1,
    );
    check_twice(&dev, "team");
    assert_eq!(advice(&dev, "tier_unlisted"), [""; 0]);
}

#[test]
fn a_reload_that_discards_a_quota_gets_advice_until_it_is_undone() {
    let dev = start_with(POLICIES);
    check_twice(&dev, "pro");
    reload(&dev, &POLICIES.replace("monthly", "renamed"), 1);
    let [message] = advice(&dev, "counts_discarded").try_into().unwrap();
    assert!(
        message.contains("n1, n2, n3 discarded")
            && message.ends_with("default/monthly: counts end, any overrides end (removed)"),
        "{message}"
    );
    reload(&dev, POLICIES, 2);
    assert_eq!(advice(&dev, "counts_discarded"), [""; 0]);
    let counter = dev.node(2).get("/v1/keys?limit=monthly&attr.customer=acme");
    assert_eq!(counter.unwrap().body["used"], 2);
}
