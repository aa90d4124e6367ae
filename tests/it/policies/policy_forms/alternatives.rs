//! An operator's commands on a limit with several matches, a cost by method and a key with alternatives.

use serde_json::{Value, json};

use super::{FULL, OK, result_of};
use crate::harness::{Dev, DevOptions, PATIENT, run, text};

const POLICIES: &str = r#"
[[limit]]
name = "a"
match = [{ path = "/a" }, { "query.q" = "*" }]
key = [["header.apikey", "query.k", "ip"]]
cost = { by = "method", values = { POST = 5 }, default = 1 }
limit = 6
window = "1h"
"#;

struct Site(Dev);

impl Site {
    fn start(policies: &'static str) -> Self {
        Self(Dev::start(&DevOptions {
            nodes: 1,
            policies,
            more: &PATIENT,
        }))
    }

    fn post(&self, call: &str, body: &Value) -> Value {
        self.0
            .node(0)
            .post(&format!("/v1/{call}"), body.to_string())
            .unwrap()
            .body
    }

    fn request(&self, method: &str, target: &str, headers: &[&str]) -> Value {
        self.post(
            "check-request",
            &json!({"peer": "192.0.2.1", "method": method, "target": target, "headers": headers}),
        )
    }

    /// The limit, or 0 if blocked, of a key in the header, the same key in the query, and a request without a key.
    fn limits(&self, key: &str) -> [Value; 3] {
        [
            self.request("GET", "/a", &["apikey", key]),
            self.request("GET", &format!("/a?k={key}"), &[]),
            self.request("GET", "/a", &[]),
        ]
        .map(|body| body["limits"][0]["limit"].clone())
    }

    fn command(&self, line: &str) -> String {
        let line = format!("{line} --to {}", self.0.nodes[0].http);
        let output = run(&Vec::from_iter(line.split(' ')));
        assert!(output.status.success(), "{line}: {output:?}");
        Vec::from_iter(text(&output.stdout).split_whitespace()).join(" ")
    }
}

#[test]
fn a_counter_is_shown_and_reset_through_any_alternative() {
    let site = Site::start(POLICIES);
    assert_eq!(
        result_of(&site.request("POST", "/a", &["apikey", "hush"])),
        OK
    );
    assert_eq!(result_of(&site.request("GET", "/b?q=1&k=hush", &[])), OK);
    assert_eq!(result_of(&site.request("GET", "/a?k=hush", &[])), FULL);
    assert!(
        site.command("keys show --limit a query.k=hush")
            .contains("used 6 ")
    );
    for given in ["header.apikey=hush", "query.k=hush", "hush"] {
        let shown: Value =
            serde_json::from_str(&site.command(&format!("keys show --json {given}"))).unwrap();
        let limits = shown["limits"].as_array().unwrap().iter();
        let used = Vec::from_iter(limits.filter(|limit| limit["counter"]["used"] == 6));
        assert_eq!(used.len(), 1, "{shown}");
        assert!(
            used[0]["attributes"]["header.apikey"]
                .as_str()
                .unwrap()
                .starts_with("***")
        );
    }
    site.command("keys reset --limit a query.k=hush");
    assert!(!site.0.log(0).contains("hush"));

    let attributes = json!({"path": "/a", "method": "POST", "header.apikey": "hush"});
    let reserved = site.post("reserve", &json!({"attributes": attributes}));
    assert_eq!(result_of(&reserved), OK);
    site.post("settle", &json!({"id": reserved["id"], "cost": 1}));
    assert!(
        site.command("keys show --limit a query.k=hush")
            .contains("used 5 ")
    );

    let shown = site.command("policies show");
    for part in [
        "header.apikey or query.k or ip",
        "by method: POST 5; otherwise 1",
        "path = /a, or query.q = *",
    ] {
        assert!(shown.contains(part), "{shown}");
    }
    for (path, reason) in [
        ("/a", "query.k and ip are absent"),
        ("/b", "no other table"),
    ] {
        let explained = site.post("explain", &json!({"attributes": {"path": path}}));
        assert!(explained.to_string().contains(reason), "{explained}");
    }
}

#[test]
fn overrides_and_blocks_follow_a_value_into_every_alternative() {
    let site = Site::start(POLICIES);
    site.command("overrides set --limit a --value 50 query.k=hush");
    site.command("overrides set --limit a --value 70 ip=192.0.2.1");
    assert_eq!(site.limits("hush"), [50, 50, 70]);
    assert_eq!(site.limits("192.0.2.1"), [6, 6, 70]);
    site.command("overrides set --limit a --value 60 header.apikey=hush");
    assert_eq!(site.limits("hush"), [60, 60, 70]);
    site.command("overrides remove --limit a query.k=hush");
    assert_eq!(site.limits("hush"), [6, 6, 70]);

    let file = site.0.folder.join("plans.csv");
    std::fs::write(&file, "query.k,value\nhush,80\n").unwrap();
    site.command(&format!("overrides import {}", file.display()));
    assert_eq!(site.limits("hush"), [80, 80, 70]);

    for (name, key) in [("header.apikey", "hush1"), ("query.k", "hush2")] {
        site.command(&format!("overrides block {name}={key}"));
        assert_eq!(site.limits(key), [0, 0, 70]);
    }
    assert!(!site.command("overrides list").contains("hush"));
}

#[test]
fn a_block_follows_a_value_into_a_route_parameter() {
    let site = Site::start(
        "[[limit]]\nname = 'a'\nmatch.route = ['/a', '/a/{key}', '/b/{key}']\n\
         key = [['header.apikey', 'route.key']]\nlimit = 60\nwindow = '1h'",
    );
    let limits = || {
        [
            site.request("GET", "/a", &["apikey", "hush"]),
            site.request("GET", "/a/hush", &[]),
            site.request("GET", "/b/hush", &[]),
            site.request("GET", "/a/x%2F..%2Fhush", &[]),
            site.request("GET", "/a/other", &[]),
        ]
        .map(|body| body["limits"][0]["limit"].clone())
    };
    for name in ["header.apikey", "route.key"] {
        site.command(&format!("overrides block {name}=hush"));
        assert_eq!(limits(), [0, 0, 0, 0, 60], "{name}");
        site.command(&format!("overrides unblock {name}=hush"));
        assert_eq!(limits(), [60; 5], "{name}");
    }
}
