//! `tollgate keys` and `tollgate switch`.

use serde_json::{Value, json};

use super::{Host, POLICIES};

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
    host.write("envoy/site.yaml", crate::envoy::LIMITS);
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
