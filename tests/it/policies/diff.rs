//! `tollgate policies diff` says what an edit will do.

use std::{fmt::Write as _, fs};

use serde_json::{Value, json};

use crate::harness::{
    host::{Host, POLICIES},
    text,
};

const CLIENTS: [(&str, &str); 2] = [("ada", "192.0.2.1"), ("Bob", "2001:db8:0:1::1")];
const SLIDING: &str = "key = ['user']\nlimit = 20\nwindow = '1h'";
const MONTHLY: &str = "key = ['user']\nlimit = 20\nalgorithm = 'fixed-window'\ncalendar = 'year'";
const BUCKET: &str = "key = ['user']\nlimit = 20\nwindow = '7d'\nalgorithm = 'token-bucket'";
const QUEUE: &str = "key = ['user']\nlimit = 20\nwindow = '7d'\nalgorithm = 'leaky-bucket'";
const PERMITS: &str = "key = ['user']\nlimit = 20\nttl = '1h'\nalgorithm = 'concurrency'";
const BY_ADDRESS: &str = "key = ['ip']\nlimit = 20\nwindow = '1h'";
const LOGIN: &str = "key = ['user']\nlimit = 1\nwindow = '15m'\nban = { after = 1, for = '2h' }";

/// A limit, the text to replace in it or else nothing, the new text, and what the command says.
#[rustfmt::skip]
const EDITS: &[(&str, &str, &str, &str)] = &[
    (SLIDING, "20", "10", "20 to 10, counts kept"),
    (SLIDING, "20", "{ by = 'plan', values = { pro = 50 }, default = 20 }", "limit for plan=pro set to 50, counts kept"),
    (SLIDING, "20", "{ from = 'quota', max = 99, default = 20 }", "limit.from set to quota, limit.max set to 99, counts kept"),
    (SLIDING, "1h", "2h", "counts restart (window 1h to 2h)"),
    (SLIDING, "['user']", "['plan']", "counts restart, any overrides end (key [user] to [plan])"),
    (SLIDING, "['user']", "['user', 'plan']", "counts restart, any overrides end (key [user] to [user, plan])"),
    (SLIDING, "['user']", "[['user', 'ip']]", "key [user] to [user or ip], counts kept"),
    (SLIDING, "['user']", "[['account', 'user']]", "counts restart, some overrides may end (key [user] to [account or user])"),
    (SLIDING, "", "algorithm = 'sliding-log'", "counts restart (algorithm sliding-window to sliding-log, slices removed)"),
    (SLIDING, "", "slices = 20", "counts restart (slices 10 to 20)"),
    (SLIDING, "", "match.plan = 'free'", "match added, counts kept"),
    (SLIDING, "", "except.api_key = 'secret'", "except added, counts kept"),
    (SLIDING, "", "absent = ['trial']", "absent set to trial, counts kept"),
    (SLIDING, "", "cost = 1", "cost set to 1, counts kept"),
    (SLIDING, "", "count = 'failures'", "count set to failures, counts kept"),
    (SLIDING, "", "statuses = [404]", "statuses added, counts kept"),
    (SLIDING, "", "refund_statuses = ['5xx']", "refund_statuses set to 5xx, counts kept"),
    (SLIDING, "", "set_aside = { by = 'plan', values = ['pro'], share = 0.1 }", "set_aside added, counts kept"),
    (SLIDING, "", "shadow = true", "shadow set to true, counts kept"),
    (SLIDING, "", "fallback = 'deny'", "fallback set to deny, counts kept"),
    (SLIDING, "", "share = 'fair'", "share set to fair, counts kept"),
    (SLIDING, "", "minority = 'fallback'", "minority set to fallback, counts kept"),
    (SLIDING, "", "required = true", "required set to true, counts kept"),
    (SLIDING, "", "tolerance = 0.1", "tolerance set to 10%, counts kept"),
    (SLIDING, "", "notify_at = [0.8]", "notify_at set to 80%, counts kept"),
    (SLIDING, "", "meter = true", "meter set to true, counts kept"),
    (SLIDING, "", "refusal_message = 'Later.'", "refusal_message added, counts kept"),
    (SLIDING, "", "ban = { after = 9, for = '1h' }", "ban added, counts kept"),
    (SLIDING, "", "[[policy]]\nname = 'POLICY'\nattributes.ignore_case = ['user']", "some counts restart, some overrides may end (attributes added, ignore_case of user set to true)"),
    (MONTHLY, "", "time_zone = 'Asia/Tokyo'", "counts restart (time_zone UTC to Asia/Tokyo)"),
    (MONTHLY, "year", "month", "counts restart (calendar year to month)"),
    (MONTHLY, "", "starts = '2020-03-15T00:00:00Z'", "starts set to 2020-03-15T00:00:00Z, counts kept"),
    (BUCKET, "", "burst = 40", "burst set to 40, counts kept"),
    (BUCKET, "", "fair_by = ['plan']", "fair_by set to plan, counts kept"),
    (QUEUE, "", "queue = 40", "queue set to 40, counts kept"),
    (PERMITS, "1h", "2h", "counts restart (ttl 1h to 2h)"),
    (BY_ADDRESS, "", "ipv6_prefix = 48", "some counts restart, some overrides may end (ipv6_prefix of ip set to 48)"),
    (BY_ADDRESS, "", "ipv4_prefix = 24", "some counts restart, some overrides may end (ipv4_prefix of ip set to 24)"),
    (LOGIN, "15m", "30m", "bans end, counts restart (window 15m to 30m)"),
    (LOGIN, "2h", "3h", "ban changed, bans kept, counts kept"),
    (LOGIN, "\nban = { after = 1, for = '2h' }", "", "bans end, counts kept (ban removed)"),
];

/// One policy for each edit.
fn file(is_edited: bool) -> String {
    let mut file = String::new();
    for (number, (limit, old, new, _)) in EDITS.iter().enumerate() {
        let limit = match (is_edited, *old) {
            (false, _) => (*limit).to_owned(),
            (true, "") => format!("{limit}\n{new}"),
            (true, old) => limit.replace(old, new),
        };
        let limit = limit.replace("POLICY", &format!("p{number}"));
        writeln!(file, "[[limit]]\npolicy = 'p{number}'\nname = 'l'\n{limit}").unwrap();
    }
    file
}

fn diff(host: &Host, arguments: &str, code: i32) -> String {
    let output = host
        .command(&format!("policies diff {arguments}"))
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    text(&output.stdout)
}

/// Compares a change with the counters and bans of the clients after it.
fn assert_happened(host: &Host, number: usize, change: &Value, line: &str) {
    let counters = CLIENTS.map(|(user, ip)| {
        let key = if line.contains("of ip") {
            format!("attr.ip={ip}")
        } else if line.contains("to [plan]") {
            "attr.plan=free".to_owned()
        } else {
            format!("attr.user={user}&attr.plan=free")
        };
        let counter = host
            .api()
            .get(&format!("/v1/keys?policy=p{number}&limit=l&{key}"))
            .unwrap();
        assert_eq!(counter.status, 200, "{line}: {}", counter.text);
        counter.body
    });
    let fate = |kept: usize| ["lost", "partly_lost", "kept"][kept];
    if change["bans"].is_null() {
        let counted = counters.iter().filter(|it| it["used"] != 0);
        assert_eq!(
            change["counts"],
            fate(counted.count()),
            "{line}: {counters:?}"
        );
    } else {
        let is_banned = |(user, _): &&(&str, &str)| {
            let check = json!({"policy": format!("p{number}"), "attributes": {"user": user}});
            host.api()
                .post("/v1/check", check.to_string())
                .unwrap()
                .body["reason"]
                == "banned"
        };
        assert_eq!(
            change["bans"],
            fate(CLIENTS.iter().filter(is_banned).count()),
            "{line}"
        );
    }
}

#[test]
fn what_it_says_of_each_field_is_what_happens() {
    let host = Host::new();
    host.write("policies.toml", file(false));
    host.write("new.toml", file(true));
    let _node = host.start("--policies policies.toml");
    for (number, (limit, ..)) in EDITS.iter().enumerate() {
        let path = if *limit == PERMITS {
            "/v1/acquire"
        } else {
            "/v1/check"
        };
        for (user, ip) in CLIENTS.repeat(2) {
            let attributes = json!({"user": user, "ip": ip, "plan": "free"});
            let check = json!({"policy": format!("p{number}"), "attributes": attributes});
            host.api().post(path, check.to_string()).unwrap();
        }
    }
    let said = diff(&host, "policies.toml new.toml", 1);
    assert_eq!(diff(&host, "new.toml --to $URL", 1), said);
    let expecting = host
        .command("status --expect new.toml --to $URL")
        .output()
        .unwrap();
    let changes: Value =
        serde_json::from_str(&diff(&host, "new.toml --to $URL --json", 1)).unwrap();
    host.write("policies.toml", file(true));
    host.run("status --expect new.toml --wait 1m --to $URL");
    let status = host.run("status --to $URL");
    assert_eq!(diff(&host, "new.toml --to $URL", 0), "no limit changes\n");

    for (number, (.., expected)) in EDITS.iter().enumerate() {
        let (name, line) = (format!("p{number}/l"), format!("p{number}/l: {expected}"));
        assert!(
            said.lines().any(|it| it == line),
            "{line} is not in:\n{said}"
        );
        assert!(text(&expecting.stderr).contains(&line), "{line}");
        host.until_logged(&line, 1);
        let mut all = changes["changes"].as_array().unwrap().iter();
        let change = all.find(|it| it["limit"] == name).unwrap();
        assert_eq!(
            status.contains(&line),
            change["loses_state"] == true,
            "{line}: {status}"
        );
        assert_happened(&host, number, change, &line);
    }
}

#[test]
fn an_edit_within_a_policy_fails_only_if_a_quota_or_ban_would_be_lost() {
    let host = Host::new();
    let rate = POLICIES.replace("1h", "1m");
    for (old, new, code, said) in [
        (
            POLICIES,
            POLICIES.replace("1h", "60m"),
            0,
            "no limit changes\n",
        ),
        (
            POLICIES,
            POLICIES.replace("20", "10"),
            0,
            "default/per-ip: 20 to 10, counts kept\n",
        ),
        (
            &format!("{POLICIES}meter = true"),
            POLICIES.to_owned(),
            0,
            "default/per-ip: meter removed: usage is no longer billed, counts kept\n",
        ),
        (
            &rate,
            rate.replace("1m", "2m"),
            0,
            "default/per-ip: counts restart (window 1m to 2m)\n",
        ),
        (
            POLICIES,
            POLICIES.replace("per-ip", "b"),
            1,
            "default/b: added\ndefault/per-ip: counts end, any overrides end (removed)\n",
        ),
    ] {
        host.write("old.toml", old);
        host.write("new.toml", new);
        assert_eq!(diff(&host, "old.toml new.toml", code), said);
    }
    host.write("new.toml", "[[limit]");
    host.assert_rejects("policies diff old.toml new.toml", "new.toml:1");
}

#[test]
fn a_setting_that_reads_a_key_differently_restarts_some_counts() {
    let host = Host::new();
    for (key, setting) in [
        ("path", "exact_paths = true"),
        ("header.x-api-key", "repeated = 'first'"),
        ("query.id", "repeated = 'last'"),
    ] {
        for (key, code, fate) in [(key, 1, "some counts restart"), ("ip", 0, "counts kept")] {
            let old = POLICIES.replace("'ip'", &format!("'{key}'"));
            host.write("new.toml", format!("{old}[attributes]\n{setting}"));
            host.write("old.toml", old);
            let said = diff(&host, "old.toml new.toml", code);
            assert!(said.contains(fate), "{said}");
            assert_eq!(
                said.contains("blocks of"),
                key == "header.x-api-key",
                "{said}"
            );
        }
    }
}

const API: &str = "[[limit]]\npolicy = 'api'\nname = 'rate'\nlimit = 0\nwindow = '1m'\n";
const API_OFF: &str = "[[policy]]\nname = 'api'\n";

fn check_api(host: &Host) -> u16 {
    let response = host.api().post("/v1/check", r#"{"policy": "api"}"#);
    response.unwrap().status.as_u16()
}

#[test]
fn it_fails_if_a_policy_disappears_but_not_if_it_is_switched_off() {
    const WARNING: &str = "api: the policy disappears, so its callers would go unchecked; to switch it off, keep a \
                           [[policy]] with only name = \"api\"\n";
    let host = Host::new();
    host.write("policies.toml", format!("{POLICIES}{API}"));
    host.write("off.toml", format!("{POLICIES}{API_OFF}"));
    host.write("gone.toml", POLICIES);
    let _node = host.start("--policies policies.toml");
    assert_eq!(check_api(&host), 429);

    let removed = "api/rate: counts end, any overrides end (removed)\n";
    for old in ["policies.toml", "--to $URL"] {
        let said = diff(&host, &format!("{old} gone.toml"), 1);
        assert_eq!(said, format!("{removed}{WARNING}"));
        let said = diff(&host, &format!("{old} off.toml"), 0);
        assert_eq!(said, format!("api/off: added\n{removed}"));
    }
    let said: Value = serde_json::from_str(&diff(&host, "gone.toml --to $URL --json", 1)).unwrap();
    assert_eq!(said["removed_policies"], json!(["api"]));
    assert_eq!(said["loses_state"], false);

    host.run("policies check off.toml");
    host.write("policies.toml", host.read("off.toml"));
    host.run("status --expect off.toml --wait 1m --to $URL");
    assert_eq!(check_api(&host), 200);
    assert!(diff(&host, "gone.toml --to $URL", 1).ends_with(WARNING));
}

#[test]
fn a_folders_only_policy_stays_switched_off_through_a_restart() {
    let host = Host::new();
    fs::create_dir(host.path("policies")).unwrap();
    host.write("policies/api.toml", API);
    let node = host.start("--policies policies");
    assert_eq!(check_api(&host), 429);
    host.write("policies/api.toml", API_OFF);
    host.run("status --expect policies --wait 1m --to $URL");
    assert_eq!(check_api(&host), 200);
    drop(node);
    let _node = host.start("--policies policies");
    assert_eq!(check_api(&host), 200);
}

#[test]
fn misplaced_settings_are_reported_and_switch_no_limit_off() {
    let host = Host::new();
    fs::create_dir(host.path("policies")).unwrap();
    for setting in ["deny_status = 403", "attributes.raw_path = true"] {
        host.write("policies/api.toml", format!("{API_OFF}{setting}"));
        host.assert_rejects("policies check policies", "has settings but no limit");
    }
    host.write("policies/limits.toml", API);
    host.assert_rejects(
        "policies check policies",
        "already defined in policies/limits.toml",
    );
    let _node = host.start("--policies policies");
    assert_eq!(check_api(&host), 429);
}
