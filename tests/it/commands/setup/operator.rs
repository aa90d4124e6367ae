//! `tollgate keys` and `tollgate switch`.

use serde_json::{Value, json};

use super::{Host, POLICIES};
use crate::harness::text;

fn used(host: &Host, key: &str) -> Value {
    let counter = host.run(&format!("keys show --json --to $URL {key}"));
    serde_json::from_str::<Value>(&counter).unwrap()["used"].take()
}

#[test]
fn a_key_is_shown_and_reset() {
    let host = Host::new();
    host.write("policies.toml", POLICIES.replace("ip", "user"));
    host.write("token", "\u{feff}a-token-for-operators\r\n");
    let _node = host.start("--policies policies.toml --token-file token");
    let [key, other] = ["user=a&b=ä+%20#", "user=a"].map(|user| {
        host.run(&format!("check --to $URL --cost 7 {user}"));
        format!("--token-file token --limit per-user {user}")
    });
    let table = host.run(&format!("keys show --to $URL {key}"));
    assert!(
        table.replace(' ', "").contains("used7\nremaining13\n"),
        "{table}"
    );
    host.run(&format!("keys reset --to $URL {key}"));
    assert_eq!([used(&host, &key), used(&host, &other)], [0, 7]);

    host.assert_rejects(
        "keys reset --to $URL --limit per-user user=a",
        "--token-file",
    );
    host.assert_rejects("keys show --to $URL --token-file token --limit typo", "404");
    host.assert_rejects(
        "keys show --to $URL --token-file token --limit per-user",
        "user",
    );
}

#[test]
fn an_envoy_counter_is_shown_and_reset() {
    let host = Host::new();
    std::fs::create_dir(host.path("envoy")).unwrap();
    host.write("envoy/site.yaml", crate::protocols::envoy::LIMITS);
    host.write("node.toml", "[envoy]\nconfig = 'envoy'");
    let _node = host.start("--config node.toml");
    let request =
        json!({"domain": "site", "descriptors": [{"entries": [{"key": "user", "value": "a"}]}]});
    host.api().post("/json", request.to_string()).unwrap();
    assert_eq!(used(&host, "--domain site user=a"), 1);
    host.run("keys reset --to $URL --domain site user=a");
    assert_eq!(used(&host, "--domain site user=a"), 0);
}

#[test]
fn each_switch_lifts_a_limit_until_it_is_turned_off() {
    let host = Host::new();
    let node = host.start("--policies policies.toml");
    host.run("check --to $URL --cost 20 ip=192.0.2.1");
    for (change, shown, is_allowed) in [
        ("kill on", "kill: on\nshadow: off\n", true),
        ("--json", "{\"kill\":true,\"shadow\":false}\n", true),
        ("kill off", "kill: off\nshadow: off\n", false),
        ("shadow on", "kill: off\nshadow: on\n", true),
        ("shadow off", "kill: off\nshadow: off\n", false),
    ] {
        assert_eq!(host.run(&format!("switch --to $URL {change}")), shown);
        assert_eq!(
            host.api().check("192.0.2.1").unwrap().is_allowed(),
            is_allowed,
            "{change}"
        );
    }
    host.assert_rejects("switch --to $URL kill", "<STATE>");
    drop(node);
    let unreachable = host.command("switch --to $URL").output().unwrap();
    assert_eq!(unreachable.status.code(), Some(3));
}

const TWO_POLICIES: &str = "
[[limit]]
name = 'per-ip'
key = ['ip']
limit = 20
window = '1h'
[[limit]]
policy = 'api'
name = 'per-key'
match.path = '/v1/*'
key = ['api_key']
limit = 5
window = '1h'
[[limit]]
policy = 'api'
name = 'staff'
match.plan = 'staff'
unlimited = true";

#[test]
fn check_says_why_no_limit_applied() {
    let host = Host::new();
    host.write("policies.toml", TWO_POLICIES);
    host.write("token", "a-token-for-operators");
    let _node = host.start("--policies policies.toml --token-file token");
    for (check, causes) in [
        (
            "ipp=192.0.2.1",
            "per-ip: key attribute ip is absent\n  no limit of the policy uses the attribute ipp",
        ),
        ("--policy api path=/a", "per-key: path=/a does not match"),
        (
            "--policy api path=/v1/a plan=staff",
            "per-key: staff exempts this request",
        ),
    ] {
        let output = host
            .command(&format!("check --to $URL {check}"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        let decision: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(decision["limits"], json!([]));
        let expected = format!("warning: no limit applied, so nothing was counted\n  {causes}\n");
        assert_eq!(text(&output.stderr), expected);
    }
    let counted = host.command("check --to $URL ip=192.0.2.1").output();
    assert_eq!(text(&counted.unwrap().stderr), "");

    let mut api = host.api();
    let check = json!({"attributes": {"ip": "192.0.2.1"}}).to_string();
    assert_eq!(
        api.post("/v1/explain", check).unwrap().body,
        json!({"limits": [{"name": "per-ip", "applies": true, "reason": null}], "unused_attributes": []})
    );
    let key = "--token-file token --limit per-ip ip=192.0.2.1";
    assert_eq!(used(&host, key), 1, "an explanation charges nothing");
}

#[test]
fn commands_take_names_as_printed_and_explain_typos() {
    let host = Host::new();
    host.write("policies.toml", TWO_POLICIES);
    let _node = host.start("--policies policies.toml");
    let address = host.http;
    host.run(&format!(
        "check --to {address} --policy api path=/v1/a api_key=k"
    ));
    host.run(&format!("health --to {address}"));
    assert_eq!(used(&host, "--limit api/per-key api_key=k"), 1);
    for (command, cause) in [
        ("check --to $URL --policy apii", "one of `api`, `default`"),
        (
            "keys show --to $URL --limit apii/a",
            "one of `api`, `default`",
        ),
        ("keys show --to $URL --limit perip", "one of `per-ip`"),
        (
            "keys reset --to $URL --limit api/a",
            "one of `per-key`, `staff`",
        ),
        (
            "keys show --to $URL --policy b --limit api/a",
            "leave out --policy",
        ),
        ("keys list", "show, reset"),
        ("keys list", "`tollgate top`"),
    ] {
        let error = host.assert_rejects(command, cause);
        assert!(!error.contains('{'), "{error}");
    }
    for (key, warns) in [("typo", true), ("k", false)] {
        let reset = format!("keys reset --to {address} --limit api/per-key api_key={key}");
        let output = host.command(&reset).output().unwrap();
        assert_eq!(text(&output.stdout), "reset\n");
        assert_eq!(text(&output.stderr).contains("had no usage"), warns);
    }
}

#[test]
fn a_missing_token_is_reported_in_a_sentence() {
    let host = Host::new();
    host.write("token", "\u{feff}a-token-for-operators\r\n");
    let _node = host.start("--policies policies.toml --token-file token");
    for command in ["status", "top --count 1", "switch"] {
        let output = host
            .command(&format!("{command} --to $URL"))
            .output()
            .unwrap();
        let error = text(&output.stderr);
        assert!(!output.status.success() && !error.contains('{'), "{error}");
        assert!(
            error.ends_with("pass the token with --token-file\n"),
            "{error}"
        );
        host.run(&format!("{command} --to $URL --token-file token"));
    }
}
