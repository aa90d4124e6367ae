//! Runs the commands of the guide to backtests.

use std::process::Command;

use serde_json::json;

use super::traffic::{COMBINED, GUESSER, Traffic};
use crate::harness::{
    Host, assert_exit,
    host::{PATIENCE, succeeded},
    tollgate, until,
};

const GUIDE: &str = include_str!("../../../../docs/guide/backtest.md");

#[test]
fn the_commands_lead_from_a_log_to_live_limits() {
    let [suggest, backtest, add, test, node, watch, go_live, go_back] = blocks("sh\n")[..] else {
        panic!("the guide has other steps");
    };
    let host = Host::new();
    std::fs::remove_file(host.path("policies.toml")).unwrap();
    host.write("access.log", Traffic::shop(1, 200).abused().log(COMBINED));
    shell(&host, suggest);
    let policy = host.read("policies.toml");
    assert!(policy.contains(blocks("text\n")[0]), "{policy}");
    assert!(policy.contains("\nrefusal_page = true"), "{policy}");
    assert!(shell(&host, backtest).contains("POST /login (status 401)"));
    shell(&host, add);
    assert!(shell(&host, test).contains("Rows tested: 6, failed: 0."));

    let flags = node.strip_prefix("tollgate node").unwrap();
    let _node = host.start(&format!("{flags} --data-dir data"));
    let attributes = json!({"ip": GUESSER, "method": "POST", "path": "/contact"});
    let body = json!({"policy": "default", "attributes": attributes}).to_string();
    let check = || host.api().post("/v1/check", body.as_str()).unwrap().status;
    until("top lists the client", PATIENCE, || {
        assert_eq!([(); 4].map(|()| check()), [200; 4]);
        let printed = shell(&host, watch);
        printed
            .split_once("shadow key")?
            .1
            .contains(GUESSER)
            .then_some(())
    });
    shell(&host, go_live);
    assert_eq!(check(), 429);
    shell(&host, go_back);
    assert_eq!(check(), 200);
}

#[test]
fn the_policy_test_names_the_row_that_a_mistake_breaks() {
    let host = Host::new();
    host.write("policies.toml", "");
    shell(&host, &blocks("sh\n")[2..4].concat());
    let policy = host.read("policies.toml");
    let admitted = "line 5: expected refused by contact, but it was admitted by contact";
    let refused = "line 7: expected admitted, but it was refused by contact";
    for (right, wrong, words) in [
        ("key = [\"ip\"]", "", blocks("text\n")[1]),
        ("1h", "1m", admitted),
        ("1h", "30m", admitted),
        ("1h", "2h", refused),
        ("1h", "1d", refused),
        ("limit = 3", "limit = 4", admitted),
    ] {
        host.write("policies.toml", policy.replace(right, wrong));
        let command = "backtest --log cases.csv --policies policies.toml --expect";
        assert_exit(host.directory.path(), command, 1, words);
    }
}

fn blocks(opening: &str) -> Vec<&'static str> {
    GUIDE
        .split("```")
        .filter_map(|block| block.strip_prefix(opening))
        .collect()
}

/// Runs commands, which must succeed, against the host's node.
fn shell(host: &Host, commands: &str) -> String {
    let output = Command::new("sh")
        .args([
            "-ec",
            &format!("tollgate() {{ \"$PROGRAM\" \"$@\"; }}\n{commands}"),
        ])
        .env("PROGRAM", tollgate().get_program())
        .env("TOLLGATE_TO", host.url())
        .current_dir(&host.directory)
        .output();
    succeeded(&output.unwrap())
}
