//! `tollgate policies diff` names the overrides and blocks that an edit ends, and no others.

use std::fmt::Write as _;

use serde_json::{Value, json};

use crate::harness::{Host, assert_exit};

const FOLD: &str = "[[policy]]\nname = 'POLICY'\nattributes.ignore_case = ['api_key', 'user']";
const BY_ROUTE: &str = "key = ['route']\nmatch.route = ['/reports/{id}']";
const BY_ID: &str = "key = ['route.id']\nmatch.route = ['/reports/{id}']";
const BY_ID_OR_USER: &str =
    "key = [['route.id', 'user']]\nmatch.route = ['/reports/*', '/teams/{id}']";
const BY_REPORT_OR_USER: &str =
    "key = [['route.id', 'user']]\nmatch.route = ['/reports/*', '/reports/{id}', '/teams/{id}']";

/// An edit, and a caller that an override or a block refuses before it.
struct Case {
    old: &'static str,
    /// The text to replace or else nothing, and the new text.
    edit: (&'static str, &'static str),
    is_block: bool,
    /// The attribute that the override or block names. A check also has the path `/reports/042`.
    attribute: (&'static str, &'static str),
    ends: bool,
}

const fn case(
    old: &'static str,
    edit: (&'static str, &'static str),
    attribute: (&'static str, &'static str),
    ends: bool,
) -> Case {
    Case {
        old,
        edit,
        is_block: false,
        attribute,
        ends,
    }
}

const fn block(case: Case) -> Case {
    Case {
        is_block: true,
        ..case
    }
}

const API_KEY: (&str, &str) = ("api_key", "Key-0123456789abcdef");
const ROUTE: (&str, &str) = ("route", "/reports/{id}");

#[rustfmt::skip]
const CASES: &[Case] = &[
    case("key = ['api_key']", ("", FOLD), API_KEY, true),
    block(case("key = ['api_key']", ("", FOLD), API_KEY, true)),
    block(case("", ("", FOLD), API_KEY, true)),
    case("key = ['user']", ("", FOLD), ("user", "Bob"), false),
    block(case("key = ['user']", ("", FOLD), ("user", "Bob"), false)),
    case("key = ['user']\n[[policy]]\nname = 'POLICY'\nattributes.ignore_case = ['user']", ("case = ['user']", "case = []"), ("user", "Bob"), true),
    case("key = ['api_key']", ("", "slices = 5"), API_KEY, false),
    case("key = ['user']", ("'user'", "['user', 'ip']"), ("user", "Bob"), false),
    case("key = ['user']", ("'user'", "'user', 'path'"), ("user", "Bob"), true),
    case("key = ['ip']", ("", "ipv6_prefix = 48"), ("ip", "2001:db8:0:1::1"), true),
    case("key = ['ip']", ("", "ipv6_prefix = 48"), ("ip", "192.0.2.1"), false),
    case(BY_ROUTE, ("{id}", "{report}"), ROUTE, true),
    block(case(BY_ROUTE, ("{id}", "{report}"), ROUTE, true)),
    case(BY_ROUTE, ("['/r", "['/reports/*', '/r"), ROUTE, true),
    case(BY_ROUTE, ("}']", "}', '/reports/*']"), ROUTE, false),
    case(BY_ID, ("{id}", "{id:int}"), ("route.id", "042"), true),
    case(BY_ID, ("['/r", "['/users/{id}', '/r"), ("route.id", "042"), false),
    case(BY_ID_OR_USER, ("'/teams", "'/reports/{id}', '/teams"), ("user", "Bob"), true),
    case(BY_ID_OR_USER, ("'/teams", "'/users/{id}', '/teams"), ("user", "Bob"), false),
    case(BY_REPORT_OR_USER, ("'/reports/{id}', ", ""), ("route.id", "042"), true),
];

/// One policy for each case. The windows are short, so that no lost count fails the command.
fn file(is_edited: bool) -> String {
    let mut file = String::new();
    for (number, case) in CASES.iter().enumerate() {
        let lines = match (is_edited, case.edit) {
            (false, _) => case.old.to_owned(),
            (true, ("", new)) => format!("{}\n{new}", case.old),
            (true, (old, new)) => case.old.replace(old, new),
        };
        let limit =
            format!("[[limit]]\npolicy = 'POLICY'\nname = 'l'\nlimit = 9\nwindow = '1m'\n{lines}");
        writeln!(file, "{}", limit.replace("POLICY", &format!("p{number}"))).unwrap();
    }
    file
}

fn is_refused(host: &Host, number: usize) -> bool {
    let mut attributes = json!({"path": "/reports/042"});
    let (name, value) = CASES[number].attribute;
    if !name.starts_with("route") {
        attributes[name] = json!(value);
    }
    let check = json!({"policy": format!("p{number}"), "attributes": attributes});
    !host
        .api()
        .post("/v1/check", check.to_string())
        .unwrap()
        .is_allowed()
}

#[test]
fn it_fails_for_exactly_the_overrides_and_blocks_that_end() {
    let host = Host::new();
    host.write("policies.toml", file(false));
    host.write("new.toml", file(true));
    let _node = host.start("--policies policies.toml");
    let (folder, diff) = (
        host.directory.path(),
        format!("policies diff new.toml --to {}", host.url()),
    );
    assert_exit(folder, &diff, 0, "blocks of api_key may end");

    let mut ids = Vec::new();
    for (number, case) in CASES.iter().enumerate() {
        let mut body = match case.is_block {
            true => json!({"block": true}),
            false => json!({"limit": "l", "value": 0}),
        };
        body["policy"] = json!(format!("p{number}"));
        body["attributes"] = json!({case.attribute.0: case.attribute.1});
        let response = host.api().post("/v1/overrides", body.to_string()).unwrap();
        assert!(is_refused(&host, number), "{number}: {}", response.text);
        ids.push(response.body["id"].clone());
    }
    assert_exit(folder, &diff, 1, "overrides or blocks that may end");
    let output = host.command(&format!("{diff} --json")).output().unwrap();
    let said: Value = serde_json::from_slice(&output.stdout).unwrap();

    host.write("policies.toml", file(true));
    host.run("status --expect new.toml --wait 1m --to $URL");
    for (number, (case, id)) in CASES.iter().zip(&ids).enumerate() {
        let is_named = said["ended_overrides"].as_array().unwrap().contains(id);
        assert_eq!(is_named, case.ends, "{number}: {said}");
        assert_eq!(is_refused(&host, number), !case.ends, "{number}");
    }
}
