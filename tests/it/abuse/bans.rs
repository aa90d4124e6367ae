//! Bans through shadow mode and reloads, and the responses that count only once.

use std::{fmt::Write as _, fs, process::Stdio, time::Duration};

use serde_json::{Value, json};

use crate::{
    abuse::statuses::{Follower, rows, used},
    harness::{Answered, Dev, DevOptions, Node, PATIENT, assert_exit, until},
};

const WITHIN: Duration = Duration::from_secs(90);
const SCANNERS: &str = "[[limit]]\nname = 'scanners'\nkey = ['ip']\nlimit = 2\nwindow = '15m'\n";
const BY_STATUS: &str = "statuses = [404]\nban.for = '1h'\n";

fn start(policies: &str) -> Dev {
    Dev::start(&DevOptions {
        nodes: 3,
        policies,
        more: &PATIENT,
    })
}

/// Returns once every node has loaded its `number`th new file.
fn reload(dev: &Dev, policies: &str, number: usize) {
    let beside = dev.folder.join("policies.new");
    fs::write(&beside, policies).unwrap();
    fs::rename(beside, dev.folder.join("policies.toml")).unwrap();
    for node in 0..dev.nodes.len() {
        dev.until_logged(node, "new policies are in force", number);
    }
}

fn command(dev: &Dev, line: &str) -> String {
    let line = format!("{line} --to {}", dev.nodes[0].http);
    assert_exit(&dev.folder, &line, 0, "")
}

/// The numbers of real bans and of those in shadow mode.
fn listed(dev: &Dev) -> [usize; 2] {
    let text = command(dev, "bans");
    ["is banned", "would be banned"].map(|words| text.matches(words).count())
}

fn addresses() -> impl Iterator<Item = String> {
    (1..=20).map(|host| format!("192.0.2.{host}"))
}

fn call(node: &mut Node, ip: &str, target: &str, more: &Value) -> Answered {
    let mut body = json!({"policy": "default", "peer": ip, "method": "GET", "target": target});
    let members = body.as_object_mut().unwrap();
    members.extend(more.as_object().cloned().unwrap_or_default());
    node.post("/v1/check-request", body.to_string()).unwrap()
}

fn check(node: &mut Node, ip: &str) -> Answered {
    call(node, ip, "/", &Value::Null)
}

/// Sends a request that fails, and reports it in the ways that the policy asks for.
fn fail(node: &mut Node, ip: &str) {
    let decision = check(node, ip);
    let wanted = decision.headers.get("tollgate-report");
    match wanted.map(|it| it.to_str().unwrap()) {
        Some("404") => drop(call(node, ip, "/", &json!({"status": 404}))),
        Some("outcome") => {
            let report = json!({"id": decision.body["id"], "outcome": "failure"});
            node.post("/v1/report", report.to_string()).unwrap();
        }
        _ => {}
    }
}

fn set_shadow_switch(dev: &Dev, state: &str) {
    command(dev, &format!("switch shadow {state}"));
}

#[test]
fn a_ban_that_began_in_shadow_mode_never_refuses() {
    let kinds = [
        BY_STATUS,
        "count = 'failures'\nban.for = '1h'\n",
        "ban = { after = 1, for = '1h' }\n",
    ];
    for (kind, uses_switch) in kinds.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let dev = start(&format!("{SCANNERS}{kind}shadow = {}\n", !uses_switch));
        let node = &mut dev.node(0);
        if uses_switch {
            set_shadow_switch(&dev, "on");
        }
        let mut would_ban = 0;
        for ip in addresses() {
            (0..3).for_each(|_| fail(node, &ip));
            let decision = check(node, &ip);
            assert!(decision.is_allowed());
            would_ban += usize::from(decision.limit()["would_ban"] == true);
        }
        let in_shadow_mode = listed(&dev);

        reload(&dev, &(SCANNERS.replace("= 2", "= 10") + kind), 1);
        set_shadow_switch(&dev, "off");
        for ip in addresses() {
            let decision = check(node, &ip);
            assert!(decision.is_allowed(), "{kind}: {}", decision.text);
        }
        assert_eq!((would_ban, in_shadow_mode), (20, [0, 20]), "{kind}");
        assert_eq!(listed(&dev), [0, 0]);
        (0..11).for_each(|_| fail(node, "192.0.2.99"));
        assert_eq!(check(node, "192.0.2.99").body["reason"], "banned");
        assert_eq!(listed(&dev), [1, 0]);
    }
}

#[test]
fn a_real_ban_outlasts_shadow_mode_and_a_reset_lifts_both_kinds() {
    let enforced = format!("{SCANNERS}{BY_STATUS}");
    let dev = start(&enforced);
    let node = &mut dev.node(0);
    (0..2).for_each(|_| fail(node, "192.0.2.1"));
    set_shadow_switch(&dev, "on");
    assert!(check(node, "192.0.2.1").is_allowed());
    assert_eq!(listed(&dev), [1, 0]);
    set_shadow_switch(&dev, "off");

    reload(&dev, &format!("{enforced}shadow = true\n"), 1);
    let mut follower = Follower::start(&dev, 1, Stdio::piped());
    follower.feed(rows(2, "192.0.2.2", 404, 0));
    follower.until_printed("192.0.2.2 would be banned by scanners");
    assert_eq!(listed(&dev), [0, 2]);
    command(&dev, "keys reset --limit default/scanners ip=192.0.2.2");
    assert_eq!(listed(&dev), [0, 1]);

    reload(&dev, &enforced, 2);
    assert_eq!(check(node, "192.0.2.1").body["reason"], "banned");
    assert_eq!(listed(&dev), [1, 0]);
}

#[test]
fn the_list_follows_a_reload_that_ends_bans() {
    let policies = format!("{SCANNERS}{BY_STATUS}");
    let dev = start(&policies);
    let node = &mut dev.node(0);
    let clients = || addresses().chain(["2001:db8::1".to_owned()]);
    for ip in clients() {
        (0..2).for_each(|_| fail(node, &ip));
    }
    let edits = [
        (policies.replace("= 2", "= 3"), 21, "2 to 3, bans kept"),
        (format!("{policies}ipv6_prefix = 48\n"), 20, "some bans end"),
        (policies.replace("15m", "20m"), 0, "window 15m to 20m"),
        (policies.clone(), 21, "window 20m to 15m"),
    ];
    for (number, (edited, banned, logged)) in (1..).zip(edits) {
        reload(&dev, &edited, number);
        assert_eq!(listed(&dev), [banned, 0]);
        assert_eq!(
            clients().filter(|ip| !check(node, ip).is_allowed()).count(),
            banned
        );
        dev.until_logged(0, logged, 1);
    }
}

#[test]
fn a_key_that_stayed_within_a_higher_limit_is_refused_but_not_banned() {
    let dev = start(&(SCANNERS.replace("= 2", "= 9") + BY_STATUS));
    let node = &mut dev.node(0);
    for ip in addresses() {
        (0..4).for_each(|_| fail(node, &ip));
    }
    reload(&dev, &format!("{SCANNERS}{BY_STATUS}"), 1);
    for ip in addresses().chain(addresses()) {
        assert_eq!(check(node, &ip).body["reason"], "limit_exceeded");
    }
    assert_eq!(listed(&dev), [0, 0]);
}

#[test]
fn the_printed_command_lifts_the_ban_of_a_masked_key() {
    let dev = start(&(SCANNERS.replace("'ip'", "'cookie.session'") + BY_STATUS));
    let node = &mut dev.node(1);
    let headers = json!(["cookie", "session=0123456789abcdef0123456789abcdef"]);
    // No check has named the key, so only the list of bans knows its mask.
    for _ in 0..2 {
        call(
            node,
            "192.0.2.1",
            "/",
            &json!({"headers": headers, "status": 404}),
        );
    }
    let text = command(&dev, "bans");
    let (_, reset) = text.split_once("to lift it: tollgate").unwrap();
    command(&dev, &reset.lines().next().unwrap().replace('\'', ""));
    assert_eq!(listed(&dev), [0, 0]);
    assert!(call(node, "192.0.2.1", "/", &json!({"headers": headers})).is_allowed());
}

#[test]
fn a_repeated_value_counts_once_on_nodes_and_in_a_backtest() {
    let statuses = "ban.for = '1h'\nstatuses = [{ status = 404, distinct = 'path' }, \
        { status = 401, distinct = 'header.authorization' }]";
    let dev = start(&(SCANNERS.replace("= 2", "= 10") + statuses));
    let mut nodes = [0, 1, 2].map(|number| dev.node(number));
    let mut cases = "time,ip,method,path,header.authorization,status,expect\n".to_owned();
    // `#` becomes the request's number.
    for (ip, (path, token, status), requests, admitted) in [
        ("192.0.2.1", ("/gone", "", 404), 500, 500),
        ("192.0.2.2", ("/#", "", 404), 12, 10),
        // Another key's marker does not count.
        ("192.0.2.3", ("/#", "", 404), 12, 10),
        ("192.0.2.4", ("/#", "Bearer stale", 401), 30, 30),
        ("192.0.2.5", ("/", "Bearer #", 401), 12, 10),
        ("192.0.2.6", ("/", "Basic REDACTED", 401), 12, 10),
        ("192.0.2.7", ("/", "", 401), 12, 10),
    ] {
        for number in 0..requests {
            let [path, token] = [path, token].map(|it| it.replace('#', &number.to_string()));
            let node = &mut nodes[number % 3];
            let mut more = json!({"headers": ["authorization", token]});
            let is_allowed = call(node, ip, &path, &more).is_allowed();
            assert_eq!(is_allowed, number < admitted, "request {number} of {ip}");
            if is_allowed {
                more["status"] = status.into();
                call(node, ip, &path, &more);
            }
            let expect = if is_allowed { "admitted" } else { "refused" };
            writeln!(
                cases,
                "2027-01-01T00:00:00Z,{ip},GET,{path},{token},{status},{expect}"
            )
            .unwrap();
        }
    }
    assert_eq!(
        ["192.0.2.1", "192.0.2.4"].map(|ip| used(&dev, "scanners", ip)),
        [1, 1]
    );
    until("five bans are listed", WITHIN, || {
        (listed(&dev) == [5, 0]).then_some(())
    });

    // The same ten paths count again in a later window.
    for number in 0..11 {
        let expect = if number < 10 { "admitted" } else { "refused" };
        writeln!(
            cases,
            "2027-01-01T02:00:00Z,192.0.2.2,GET,/{number},,404,{expect}"
        )
        .unwrap();
    }
    fs::write(dev.folder.join("cases.csv"), cases).unwrap();
    let backtest = "backtest --policies policies.toml --log cases.csv --expect";
    assert_exit(&dev.folder, backtest, 0, "Rows tested: 601, failed: 0.");
}
