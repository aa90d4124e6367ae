//! What the commands say about a customer whose tier they do not know.

use std::fmt::Write as _;

use serde_json::json;

use crate::harness::{Dev, DevOptions, PATIENT, run, text};

/// Starts two nodes, on which `acme` has used 256 units of each limit.
fn cluster(limits: &[(&str, &str)]) -> Dev {
    let mut policies = String::new();
    for (name, settings) in limits {
        let rule = format!("name = '{name}'\nkey = ['customer']\nwindow = '52w'\n{settings}");
        writeln!(policies, "[[limit]]\n{rule}").unwrap();
    }
    let cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies: &policies,
        more: &PATIENT,
    });
    let attributes =
        json!({"customer": "acme", "plan": "pro", "quota": 1000, "api_key": "sk_live_0123456789"});
    let check = json!({"attributes": attributes, "cost": 256}).to_string();
    assert!(
        cluster
            .node(0)
            .post("/v1/check", check)
            .unwrap()
            .is_allowed()
    );
    cluster
}

/// Both outputs of a command, with single spaces between the words.
fn command(cluster: &Dev, line: &str) -> String {
    let line = format!("{line} --to {}", cluster.nodes[1].http);
    let output = run(&Vec::from_iter(line.split(' ')));
    let shown = text(&output.stdout) + &text(&output.stderr);
    assert!(output.status.success(), "{shown}");
    Vec::from_iter(shown.split_whitespace()).join(" ")
}

fn assert_has(shown: &str, parts: &[&str]) {
    for part in parts {
        assert!(shown.contains(part), "{part:?} in {shown}");
    }
}

const PLANS: &str =
    "limit = { by = 'plan', values = { pro = 100_000, staff = 'unlimited' }, default = 100 }";

#[test]
fn a_look_up_without_the_tier_shows_what_remains_in_each() {
    let cluster = cluster(&[("quota", PLANS)]);
    for line in ["acme", "customer=acme", "--limit quota customer=acme"] {
        let shown = command(&cluster, &format!("keys show {line}"));
        let parts = [
            "if plan=pro 100 000 per 52w 256 99 744",
            "if plan=staff unlimited - - - ok",
            "otherwise 100 per 52w 256 0",
            "no refusal is known since",
        ];
        assert_has(&shown, &parts);
        assert!(!shown.contains("remaining 0"), "{shown}");
    }
    let known = command(&cluster, "keys show customer=acme plan=pro");
    assert_has(&known, &["default/quota 100 000 per 52w 256 99 744"]);
    assert!(!known.contains("otherwise"), "{known}");
}

#[test]
fn usage_is_found_although_the_default_tier_is_unlimited() {
    let tiers = "limit = { by = 'plan', values = { pro = 300 }, default = 'unlimited' }";
    let shown = command(&cluster(&[("quota", tiers)]), "keys show acme");
    assert_has(&shown, &["pro 300 per 52w 256 44", "otherwise unlimited"]);
}

#[test]
fn each_tier_of_a_bucket_has_its_own_burst() {
    let bucket = "algorithm = 'token-bucket'\nlimit = { by = 'plan', values = { pro = 2 }, default = 1 }\n\
                  burst = { by = 'plan', values = { pro = 300 }, default = 10 }";
    let shown = command(&cluster(&[("bucket", bucket)]), "keys show acme");
    assert_has(&shown, &["if plan=pro 2 per 52w, burst 300 256 44"]);
}

#[test]
fn a_size_that_cannot_be_listed_gets_no_remainder() {
    let masked =
        "limit = { by = 'api_key', values = { sk_live_0123456789 = 1000 }, default = 100 }";
    let stated = "limit = { from = 'quota', default = 100, max = 5000 }";
    let cluster = cluster(&[("masked", masked), ("stated", stated)]);
    let shown = command(&cluster, "keys show customer=acme");
    assert_has(
        &shown,
        &["masked by api_key 256 -", "stated by quota 256 -"],
    );
    let one = command(&cluster, "keys show --limit stated customer=acme");
    assert_has(&one, &["used 256", "add quota=VALUE"]);
    assert!(!one.contains("remaining"), "{one}");
}

#[test]
fn costs_have_a_line_of_their_own() {
    let costs = "limit = 9\ncost = { by = 'plan', values = { pro = 2 }, default = 1 }";
    let cluster = cluster(&[("costly", costs)]);
    let line = "costs: by plan: pro 2; otherwise 1";
    for words in ["keys show acme", "policies show"] {
        assert_has(&command(&cluster, words), &["9 units per 52w", line]);
    }
    let policies = cluster.node(0).get("/v1/policies").unwrap().body;
    let released = "units (by plan: pro 2; otherwise 1) per 52w";
    assert_eq!(policies["limits"][0]["rule"]["text"], released);
}

#[test]
fn an_override_names_the_tiers_above_it() {
    let cluster = cluster(&[("quota", PLANS), ("plain", "limit = 1000")]);
    let set = |limit: &str, value: &str| {
        let line = format!("overrides set --limit {limit} --value {value} customer=acme");
        command(&cluster, &line)
    };
    let both = "allow more: plan=pro (100 000), plan=staff (unlimited);";
    assert_has(&set("quota", "200"), &[both]);
    assert_has(&set("quota", "50"), &["any other plan (100)"]);
    assert_has(&set("quota", "100000"), &["more: plan=staff (unlimited);"]);
    let everyone = "overrides set --limit quota --value 200 --all-keys";
    let shown = command(&cluster, everyone);
    assert!(shown.ends_with("plan=staff (unlimited)"), "{shown}");
    for shown in [set("quota", "unlimited"), set("plain", "5")] {
        assert!(!shown.contains("allow more"), "{shown}");
    }
}
