//! No command does harm unasked, and no switch or spelling lets a call miss its effect.

use serde_json::{Value, json};

use super::{Host, POLICIES, text};

fn post(host: &Host, path: &str, body: &Value) -> Value {
    host.api().post(path, body.to_string()).unwrap().body
}

fn is_admitted(host: &Host, ip: &str) -> bool {
    host.api().check(ip).unwrap().is_allowed()
}

#[test]
fn no_override_takes_from_a_customer_unasked() {
    let host = Host::new();
    let _node = host.start("--policies policies.toml");
    let set = |flags: &str| format!("overrides set --to $URL --limit per-ip {flags}");
    let limit_of = |ip| host.api().check(ip).unwrap().body["limit"].take();
    host.assert_rejects(&set("--value +50 ip=192.0.2.1"), "give the new total");
    host.write("rows.csv", "ip,value\n192.0.2.1,+50\n");
    host.assert_rejects(
        "overrides import --to $URL rows.csv",
        "line 2: an override replaces",
    );
    host.assert_rejects(
        &set("--value 5"),
        "add ip=VALUE for one, or pass --all-keys",
    );
    assert_eq!(limit_of("192.0.2.1"), 20);

    host.run(&set("--value 5000 ip=192.0.2.1"));
    host.assert_rejects(&set("--value 5050 --for 1d ip=192.0.2.1"), "or --replace");
    host.write("rows.csv", "ip,value\n192.0.2.9,1\n192.0.2.1,5050\n");
    host.assert_rejects(
        "overrides import --to $URL rows.csv --for 1d",
        "line 3: for: the key has",
    );
    assert_eq!([limit_of("192.0.2.1"), limit_of("192.0.2.9")], [5000, 20]);
    host.run(&set("--value 5050 --for 1d --replace ip=192.0.2.1"));
    host.run(&set("--value 5060 --for 1d ip=192.0.2.1"));
    host.run(&set("--value 5 --all-keys"));
    assert_eq!([limit_of("192.0.2.1"), limit_of("192.0.2.9")], [5060, 5]);
}

#[test]
fn a_list_spares_own_addresses_and_shortens_no_block() {
    let host = Host::new();
    let exempt = "[[limit]]\nname = 'partner'\nmatch.ip = '203.0.113.64/26'\nunlimited = true\n";
    host.write("policies.toml", format!("{exempt}{POLICIES}"));
    host.write("node.toml", "http.trusted_proxies = ['198.51.100.7']");
    let _node = host.start("--config node.toml");
    host.run("overrides block --to $URL ip=192.0.2.1 --note fraud");
    host.write(
        "list",
        "10.0.0.0/8\n192.0.2.1\n198.51.100.0/24\n203.0.113.0/24\n",
    );
    let import = host
        .command("overrides import --to $URL list --for 1d")
        .output()
        .unwrap();
    let notes = text(&import.stderr);
    assert!(import.status.success(), "{notes}");
    for words in [
        "line 1: 10.0.0.0/8",
        "line 3: 198.51.100.7",
        "use `overrides block`",
        "lasts longer",
    ] {
        assert!(notes.contains(words), "{notes}");
    }
    for ip in ["10.1.2.3", "198.51.100.7", "203.0.113.64", "203.0.113.127"] {
        assert!(is_admitted(&host, ip), "{ip}");
    }
    for ip in [
        "198.51.100.6",
        "198.51.100.8",
        "203.0.113.63",
        "203.0.113.128",
    ] {
        assert!(!is_admitted(&host, ip), "{ip}");
    }
    let wait = || host.api().check("192.0.2.1").unwrap().body["retry_after_ms"].take();
    assert_eq!(wait(), Value::Null);
    assert!(host.run("overrides list --to $URL").contains("fraud"));
    host.run("overrides block --to $URL ip=192.0.2.1 --for 1h --replace");
    assert!(wait().is_u64());
}

#[test]
fn replay_and_bench_charge_a_metered_limit_only_if_asked() {
    let host = Host::new();
    host.write("policies.toml", format!("{POLICIES}meter = true"));
    host.write("requests.csv", "time,ip\n2026-01-01T00:00:00Z,192.0.2.1\n");
    let _node = host.start("--policies policies.toml");
    let replay = "replay --to $URL --log requests.csv";
    for command in [replay, "bench --to $URL --seconds 1"] {
        let error = host.assert_rejects(command, "default/per-ip has `meter`");
        assert!(error.contains("--allow-billed"), "{error}");
    }
    host.run(&format!("{replay} --allow-billed"));
    assert_eq!(host.api().check("192.0.2.1").unwrap().limit()["used"], 2);
}

#[test]
fn a_check_fails_for_a_limit_that_cannot_work_or_whose_key_the_visitor_chooses() {
    let host = Host::new();
    for name in [
        "remote_addr",
        "x-forwarded-for",
        "header.X-Forwarded-For",
        "header.forwarded",
    ] {
        let policies = POLICIES.replace("'ip'", &format!("'{name}'"));
        host.write("policies.toml", &policies);
        host.assert_rejects("policies check policies.toml", "write \"ip\"");
        host.write(
            "policies.toml",
            format!("attributes.from_caller = ['{name}']\n{policies}"),
        );
        host.run("policies check policies.toml");
    }
    for all in ["0.0.0.0/0", "::/0"] {
        let cause = "lets each visitor choose their own address";
        host.write("node.toml", format!("http.trusted_proxies = ['{all}']"));
        host.assert_rejects("node --until-stdin-ends --config node.toml", cause);
        host.assert_rejects(&format!("replay --log - --trusted-proxies {all}"), cause);
    }
}

#[test]
fn a_reservation_without_a_cost_needs_room_and_a_refund_passes_the_kill_switch() {
    let host = Host::new();
    host.write("policies.toml", format!("{POLICIES}cost = 'tokens'"));
    let _node = host.start("--policies policies.toml");
    let without_cost = json!({"attributes": {"ip": "192.0.2.1"}});
    let all = json!({"attributes": {"ip": "192.0.2.1", "tokens": 20}});
    let spent = post(&host, "/v1/check", &all);
    assert_eq!(post(&host, "/v1/reserve", &without_cost)["allowed"], false);

    host.run("switch kill on --to $URL");
    let uncharged = post(&host, "/v1/check", &all);
    for check in [spent, uncharged] {
        let refund = json!({"id": check["id"]}).to_string();
        assert_eq!(host.api().post("/v1/refund", refund).unwrap().status, 200);
    }
    host.run("switch kill off --to $URL");
    assert_eq!(post(&host, "/v1/check", &all)["remaining"], 0);
    assert_eq!(post(&host, "/v1/check", &all)["allowed"], false);
}

#[test]
fn a_block_in_all_policies_refuses_middleware_with_an_inline_limit() {
    for policies in [POLICIES, ""] {
        let host = Host::new();
        host.write("policies.toml", policies);
        let _node = host.start("--policies policies.toml");
        host.run("overrides block --to $URL ip=192.0.2.0/28");
        for attributes in [json!({}), json!({"user": "ada"})] {
            for (peer, is_allowed) in [("192.0.2.1", false), ("192.0.2.99", true)] {
                let limit = json!({"name": "inline", "limit": 5, "window": "1h"});
                let request = json!({"limit": limit, "attributes": attributes, "peer": peer, "method": "GET", "target": "/"});
                let response = post(&host, "/v1/check-request", &request);
                assert_eq!(
                    response["allowed"], is_allowed,
                    "{peer} {attributes}: {response}"
                );
            }
        }
    }
}

#[test]
fn wait_true_never_admits_before_the_turn() {
    let host = Host::new();
    host.write(
        "policies.toml",
        format!("{POLICIES}algorithm = 'leaky-bucket'"),
    );
    let _node = host.start("--policies policies.toml");
    let check = json!({"attributes": {"ip": "192.0.2.1"}});
    for is_allowed in [true, false] {
        assert_eq!(
            post(&host, "/v1/check?wait=true", &check)["allowed"],
            is_allowed
        );
    }
    assert_eq!(host.api().check("192.0.2.1").unwrap().limit()["used"], 2);
}

#[test]
fn visitors_behind_nat64_count_as_their_ipv4_addresses() {
    let host = Host::new();
    let _node = host.start("--policies policies.toml");
    host.run("overrides block --to $URL ip=64:ff9b::/96");
    for (ip, used) in [
        ("192.0.2.1", 1),
        ("64:ff9b::c000:201", 2),
        ("64:ff9b::c000:202", 1),
    ] {
        assert_eq!(host.api().check(ip).unwrap().limit()["used"], used, "{ip}");
    }
}
