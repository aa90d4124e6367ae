//! A limit with `fair_by`, as callers and operators see it. The simulator tests its shares in more cases.
#![allow(clippy::print_stdout, reason = "the load tests print their figures")]

use std::{fmt::Write as _, fs, thread, time::Duration};

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde_json::{Value, json};

use crate::{
    harness::{Answered, Dev, DevOptions, Node, PATIENT, Workers, assert_exit, hold, now, until},
    monitoring::warnings::{until_no_warning, until_warned},
};

const BUCKET: &str = "[[limit]]\nname = 'budget'\nalgorithm = 'token-bucket'\n";
/// Refills too slowly to matter.
const SLOW: &str = "limit = 1\nwindow = '10m'\nburst = 400\n";
const FAIR: &str =
    "fair_by = ['tenant']\nfair_weight = { by = 'plan', values = { pro = 3 }, default = 1 }\n";
const WITHIN: Duration = Duration::from_secs(60);

pub(crate) fn policies() -> String {
    format!("{BUCKET}{SLOW}{FAIR}")
}

pub(crate) fn options(policies: &str) -> DevOptions<'_> {
    DevOptions {
        nodes: 3,
        policies,
        more: &PATIENT,
    }
}

pub(crate) fn check(node: &mut Node, tenant: &str, cost: u64) -> Answered {
    let body = json!({"attributes": {"tenant": tenant}, "cost": cost});
    node.post("/v1/check", body.to_string()).unwrap()
}

#[test]
fn a_refusal_names_the_share_and_the_cluster_shows_the_tenants() {
    let dev = Dev::start(&options(&policies()));
    let mut nodes = [0, 1, 2].map(|number| dev.node(number));
    for _ in 0..100 {
        check(&mut nodes[0], "", 0);
    }
    until_warned(
        &dev,
        "fair_share",
        &["default/budget", "none of its 100 checks had `tenant`"],
    );

    let body =
        json!({"attributes": {"tenant": "greedy", "plan": "pro"}, "cost": 10, "ttl_ms": 3_600_000});
    let reserved = nodes[1].post("/v1/reserve", body.to_string()).unwrap();
    let settlement = json!({"id": reserved.body["id"], "cost": 310});
    assert_eq!(
        nodes[2]
            .post("/v1/settle", settlement.to_string())
            .unwrap()
            .status,
        200
    );
    for node in &mut nodes {
        let refused = check(node, "greedy", 1);
        assert_eq!(
            json!([
                refused.status.as_u16(),
                refused.body["reason"],
                refused.body["cause"],
                refused.body["remaining"]
            ]),
            json!([429, "set_aside", "fair_share", 0])
        );
        assert!(refused.text.contains("fair share") && refused.headers.contains_key("retry-after"));
        assert!(check(node, "quiet", 10).is_allowed() && check(node, "", 1).is_allowed());
    }
    let too_large = check(&mut nodes[0], "quiet", 100).body;
    assert_eq!(
        json!([too_large["reason"], too_large["cause"]]),
        json!(["limit_exceeded", null])
    );

    let report = nodes[0].get("/v1/cluster/tenants").unwrap().body;
    let tenants = report["buckets"][0]["tenants"].as_array().unwrap();
    let named: Value = tenants
        .iter()
        .map(|tenant| json!([tenant["tenant"], tenant["weight"]]))
        .collect();
    assert_eq!(
        named,
        json!([["tenant=greedy", 3], ["tenant=quiet", 1], ["", 1]])
    );
    assert!(
        (0.85..0.91).contains(&tenants[0]["share"].as_f64().unwrap()),
        "{report}"
    );
    until_no_warning(&dev);
}

/// A cluster that has refused `acme` on each node, and never `globex`.
pub(crate) fn with_refused_tenant() -> Dev {
    let dev = Dev::start(&options(&policies()));
    assert!(check(&mut dev.node(0), "acme", 320).is_allowed());
    for number in 0..3 {
        assert!(!check(&mut dev.node(number), "acme", 1).is_allowed());
    }
    assert!(check(&mut dev.node(1), "globex", 30).is_allowed());
    dev
}

fn output(dev: &Dev, command: &str, words: &str) -> String {
    assert_exit(
        &dev.folder,
        &format!("{command} --to {}", dev.nodes[0].http),
        0,
        words,
    )
}

#[test]
fn each_tenant_has_its_own_refusals_and_rate() {
    let dev = with_refused_tenant();
    for customer in ["acme", "tenant=acme"] {
        output(
            &dev,
            &format!("keys show {customer}"),
            "default/budget: refused 3 checks of this tenant",
        );
    }
    for customer in ["globex", "tenant=globex"] {
        let text = output(
            &dev,
            &format!("keys show {customer}"),
            "all tenants share this counter",
        );
        assert!(
            !text.contains("refused") && !text.contains("check the spelling"),
            "{text}"
        );
    }
    output(
        &dev,
        "keys show initech",
        "no usage, override or block was found",
    );

    let report = dev.node(2).get("/v1/cluster/tenants").unwrap().body;
    let (bucket, tenants) = (&report["buckets"][0], &report["buckets"][0]["tenants"]);
    assert_eq!(
        json!([bucket["remaining"], bucket["capacity"]]),
        json!([50, 400])
    );
    assert_eq!(
        json!([tenants[0]["refused"], tenants[1]["refused"]]),
        json!([3, 0])
    );
    // Use is averaged over a quarter of the window.
    let rates = [0, 1].map(|index| tenants[index]["units_per_minute"].as_u64().unwrap());
    assert!(
        (80..=128).contains(&rates[0]) && (7..=12).contains(&rates[1]),
        "{report}"
    );
    assert!(output(&dev, "top --count 1", "50 of 400").contains("tenant=globex"));
}

#[test]
fn a_shared_key_is_not_blamed_on_one_of_its_refused_callers() {
    let per_tenant =
        "[[limit]]\nname = 'requests'\nkey = ['tenant']\ncost = 1\nlimit = 99\nwindow = '1h'\n";
    let dev = Dev::start(&options(&format!("{per_tenant}{BUCKET}{SLOW}")));
    let seen_with = |node: usize, tenant| {
        assert!(!check(&mut dev.node(node), tenant, 500).is_allowed());
        dev.node(2).get("/v1/cluster/traffic").unwrap().body["refused_keys"][0]["seen_with"].take()
    };
    assert_eq!(seen_with(0, "a"), json!({"tenant": "a"}));
    assert_eq!(seen_with(1, "b"), json!({}));
    assert_eq!(seen_with(0, "b"), json!({}));
    assert_eq!(seen_with(1, "a"), json!({}));
}

#[test]
fn a_pause_shows_until_it_is_lifted_and_is_no_warning() {
    let mut dev = Dev::start(&options(&policies()));
    until_no_warning(&dev);
    for _ in 0..3 {
        let pause = json!({"attributes": {}, "for_ms": 3_000_000}).to_string();
        assert_eq!(dev.node(2).post("/v1/pause", pause).unwrap().status, 200);
    }
    let pause = "default/budget is paused until ";
    output(&dev, "status --strict", pause);
    output(&dev, "status --json", r#""pauses":[{"#);
    output(&dev, "top --count 1", pause);
    output(
        &dev,
        "events",
        "default/budget is paused for all callers until ",
    );
    output(&dev, "keys show acme", "paused for ");
    assert!(
        dev.until_logged(2, "a caller paused a key", 1)
            .contains("until=")
    );

    dev.stop(2);
    assert_eq!(check(&mut dev.node(1), "acme", 1).body["cause"], "paused");
    output(&dev, "status", pause);
    output(&dev, "keys reset --limit budget", "reset");
    until("the pause is gone", WITHIN, || {
        (!output(&dev, "status", "active").contains(pause)).then_some(())
    });
}

#[test]
fn a_long_debt_names_its_tenant_and_the_remedy() {
    let dev = Dev::start(&options(&format!(
        "{BUCKET}limit = 400\nwindow = '10m'\n{FAIR}"
    )));
    let ids = ["globex", "acme"].map(|tenant| {
        let body = json!({"attributes": {"tenant": tenant}, "cost": 10});
        dev.node(1)
            .post("/v1/reserve", body.to_string())
            .unwrap()
            .body["id"]
            .take()
    });
    let settle = |id: &Value, cost: u64| {
        let settlement = json!({"id": id, "cost": cost}).to_string();
        assert_eq!(
            dev.node(2).post("/v1/settle", settlement).unwrap().status,
            200
        );
    };
    settle(&ids[0], 500);
    until_no_warning(&dev);
    settle(&ids[1], 1_000_000_010);
    let cause = "tenant=acme settled 1 000 000 000 above its estimate";
    until_warned(
        &dev,
        "debt",
        &[cause, "tollgate keys reset --limit default/budget`"],
    );
    output(&dev, "keys reset --limit default/budget", "reset");
    until_no_warning(&dev);
}

#[test]
fn usage_is_metered_by_tenant() {
    let mut dev = Dev::start(&options(&format!("{}meter_tenants = true", policies())));
    for (number, tenant, actual) in [(0, "acme", 70), (1, "globex", 5), (2, "acme", 1)] {
        let body = json!({"attributes": {"tenant": tenant}, "cost": 10});
        let reserved = dev
            .node(number)
            .post("/v1/reserve", body.to_string())
            .unwrap();
        let settlement = json!({"id": reserved.body["id"], "cost": actual}).to_string();
        assert_eq!(
            dev.node((number + 1) % 3)
                .post("/v1/settle", settlement)
                .unwrap()
                .status,
            200
        );
    }
    for number in 0..3 {
        dev.stop(number);
    }
    let files = "n1/events.jsonl n2/events.jsonl n3/events.jsonl";
    let report = assert_exit(&dev.folder, &format!("usage --json {files}"), 0, "rows");
    let report: Value = serde_json::from_str(report.lines().next().unwrap()).unwrap();
    let rows = report["rows"].as_array().unwrap().iter();
    let mut rows =
        Vec::from_iter(rows.map(|row| format!("{} {}", row["attributes"], row["units"])));
    rows.sort();
    assert_eq!(
        rows,
        [r#"{"tenant":"acme"} 71"#, r#"{"tenant":"globex"} 5"#]
    );
}

#[test]
fn a_large_waiting_check_gets_its_turn_in_a_leaky_bucket() {
    let policies = "[[limit]]\nname = 'a'\nalgorithm = 'leaky-bucket'\nlimit = 20000\nwindow = '1s'\nqueue = 20000";
    let dev = Dev::start(&options(policies));
    let wait = |node: &mut Node, cost: u64| {
        let body = json!({"attributes": {}, "cost": cost}).to_string();
        node.post("/v1/check?max_wait_ms=30000", body)
            .unwrap()
            .is_allowed()
    };
    let mut small_jobs = Workers::default();
    for number in [1, 1, 2, 2] {
        let mut node = dev.node(number);
        assert!(wait(&mut node, 500));
        small_jobs.repeat(move || assert!(wait(&mut node, 500)));
    }
    assert!((0..3).all(|_| wait(&mut dev.node(0), 4_000)));
}

#[test]
fn a_reset_for_one_tenant_is_refused() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        ..options(&policies())
    });
    let mut node = dev.node(0);
    assert!(check(&mut node, "a", 400).is_allowed());
    let reset = format!("keys reset --to {} --limit budget", dev.nodes[0].http);
    assert_exit(
        &dev.folder,
        &format!("{reset} tenant=a"),
        2,
        "all tenants share this counter",
    );
    assert!(!check(&mut node, "b", 400).is_allowed());
    assert_exit(&dev.folder, &reset, 0, "reset");
    assert!(check(&mut node, "b", 400).is_allowed());
}

#[test]
fn a_waiting_tenant_does_not_hold_up_another() {
    let policies = format!("{BUCKET}limit = 10\nwindow = '1s'\nburst = 40000\n{FAIR}");
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        ..options(&policies)
    });
    let wait = |node: &mut Node, tenant: &str, cost: u64| {
        let body = json!({"attributes": {"tenant": tenant}, "cost": cost});
        node.post("/v1/check?max_wait_ms=3600000", body.to_string())
    };
    let [mut node, mut other] = [0, 0].map(|number| dev.node(number));
    assert!(check(&mut node, "greedy", 40_000).is_allowed());
    // This check heads its line for over 2,000 s.
    let greedy = thread::spawn(move || drop(wait(&mut other, "greedy", 1)));
    // It may arrive during the first of these waits, each of which takes at least 400 ms.
    for _ in 0..3 {
        let free = check(&mut node, "quiet", 0).body["remaining"]
            .as_u64()
            .unwrap();
        assert!(wait(&mut node, "quiet", free + 4).unwrap().is_allowed());
    }
    assert!(!greedy.is_finished());
}

#[test]
fn mistakes_are_errors_and_poor_settings_warnings() {
    let folder = tempfile::tempdir().unwrap();
    let good = policies();
    let tiers = "{ by = 'plan', values = { pro = 3 }, default = 1 }";
    let assert_check = |text: String, flags: &str, code, words| {
        fs::write(folder.path().join("p.toml"), text).unwrap();
        assert_exit(
            folder.path(),
            &format!("policies check {flags} p.toml"),
            code,
            words,
        );
    };
    assert_check(good.clone(), "", 0, "valid");
    let metered = good.clone() + "meter = true";
    assert_check(metered, "", 0, "write meter_tenants = true");
    let unshared = format!("{BUCKET}{SLOW}meter_tenants = true");
    assert_check(unshared, "", 2, "meter_tenants: requires fair_by");
    for (text, words) in [
        (
            format!("[[limit]]\nname = 'a'\nlimit = 100\nwindow = '1m'\n{FAIR}"),
            "only with a token bucket",
        ),
        (good.clone() + "tolerance = 0.1", "combined with tolerance"),
        (
            good.clone() + "ban = { after = 3, for = '1h' }",
            "combined with ban",
        ),
        (
            good.clone() + "key = ['tenant']",
            "remove the tenant from key",
        ),
        (good.replace("['tenant']", "[]"), "fair_by: is empty"),
        (good.replace("['tenant']", "['a', 'a']"), "appears twice"),
        (good.replace("fair_by = ['tenant']", ""), "requires fair_by"),
        (good.replace("pro = 3", "pro = 0"), "fair_weight.values.pro"),
        (
            good.replace("default = 1", "default = 'unlimited'"),
            "fair_weight.default",
        ),
        (good.replace(tiers, "3"), "not a table of tiers"),
        (
            good.replace(tiers, "{ from = 'w', default = 1, max = 5 }"),
            "not a table of tiers",
        ),
    ] {
        assert_check(text, "", 2, words);
    }
    for (text, words) in [
        (
            good.replace("limit = 1\n", "limit = 60000\n"),
            "burst to at least 1000,",
        ),
        (
            good.replace(
                "400",
                "{ by = 'model', values = { small = 5 }, default = 400 }",
            ),
            "burst to at least 40,",
        ),
        (good.replace("10m", "1d"), "for 288 minutes"),
        (good.replace("'tenant'", "'x-tenant'"), "header.x-tenant"),
    ] {
        assert_check(text, "", 2, words);
    }
}

#[test]
fn a_backtest_shows_each_tenants_share() {
    let folder = tempfile::tempdir().unwrap();
    let mut log = "time,tenant,plan\n".to_owned();
    for tenth in 0..6_000 {
        let time = format!(
            "2026-01-01T00:{:02}:{:02}.{}Z",
            tenth / 600,
            tenth / 10 % 60,
            tenth % 10
        );
        writeln!(log, "{time},greedy,\n{time},paying,pro").unwrap();
        if tenth % 10 == 5 {
            writeln!(log, "{time},<quiet>,").unwrap();
        }
    }
    fs::write(folder.path().join("log.csv"), log).unwrap();
    fs::write(
        folder.path().join("p.toml"),
        format!("{BUCKET}limit = 300\nwindow = '1m'\n{FAIR}"),
    )
    .unwrap();
    let command = "backtest --log log.csv --policies p.toml";
    println!(
        "{}",
        assert_exit(
            folder.path(),
            &format!("{command} --html r.html"),
            0,
            "of its demand"
        )
    );
    assert!(
        fs::read_to_string(folder.path().join("r.html"))
            .unwrap()
            .contains("&lt;quiet&gt;")
    );
    let report: Value = serde_json::from_str(&assert_exit(
        folder.path(),
        &format!("{command} --json"),
        0,
        "tenants",
    ))
    .unwrap();
    let tenants = &report["policies"][0]["limits"][0]["tenants"];
    // The quiet tenant leaves 2,400 units and the burst, which the others split by weight.
    for (index, (name, units)) in [
        ("greedy", 600..750),
        ("paying", 1_850..2_100),
        ("<quiet>", 600..601),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(tenants[index]["tenant"], name);
        assert!(
            units.contains(&tenants[index]["admitted_units"].as_u64().unwrap()),
            "{tenants}"
        );
    }
}

#[test]
fn a_backtest_says_what_a_trace_cannot_show() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("log.csv"), "timestamp\n0\n1000\n2000\n").unwrap();
    fs::write(folder.path().join("p.toml"), policies()).unwrap();
    let command = "backtest --log log.csv --policies p.toml";
    let report = assert_exit(
        folder.path(),
        command,
        0,
        "read as seconds; state their unit with --time-format",
    );
    assert!(
        report.contains("saw only one tenant") && report.contains("1, holds 400"),
        "{report}"
    );
    let report = assert_exit(
        folder.path(),
        &format!("{command} --time-format ms"),
        0,
        "00:00:02Z",
    );
    assert!(!report.contains("read as seconds"), "{report}");
}

/// One sender waits for each response, so it cannot offer a greedy tenant's load.
const SENDERS: u32 = 8;

/// Sends checks against 3,000 a minute for 50 s, and asserts the shares of the last 30. Each demand is a multiple of
/// the limit, and a tenant with a demand above 1 is greedy.
fn assert_shares(attribute: &str, demands: &[f64], is_admitted: fn(&mut Node, &str) -> bool) {
    let policies =
        format!("{BUCKET}limit = 3000\nwindow = '1m'\nburst = 500\nfair_by = ['{attribute}']");
    let dev = Dev::start_alone(&options(&policies));
    let start = now();
    let send = |tenant: u32, sender: u32, demand: f64| {
        let mut nodes = [0, 1, 2].map(|number| Node::new(&dev.nodes[number].http));
        move || {
            let mut random = StdRng::seed_from_u64((tenant * SENDERS + sender).into());
            let mut due = Duration::ZERO;
            let mut counts = [0.0; 2];
            while start.elapsed().as_secs() < 50 {
                let is_admitted =
                    is_admitted(&mut nodes[random.random_range(0..3)], &format!("t{tenant}"));
                counts[usize::from(is_admitted)] += f64::from(start.elapsed().as_secs() >= 20);
                due +=
                    Duration::from_secs_f64(-(1.0 - random.random::<f64>()).ln() / (50.0 * demand));
                hold(due.saturating_sub(start.elapsed()));
            }
            counts
        }
    };
    let mut threads: Vec<Vec<_>> = Vec::new();
    for (tenant, demand) in (0..).zip(demands) {
        let senders = if *demand > 1.0 { SENDERS } else { 1 };
        let spawn = |sender| thread::spawn(send(tenant, sender, demand / f64::from(senders)));
        threads.push((0..senders).map(spawn).collect());
    }
    let counts: Vec<[f64; 2]> = threads
        .into_iter()
        .map(|senders| {
            senders
                .into_iter()
                .map(|sender| sender.join().unwrap())
                .fold([0.0; 2], |sum, counts| {
                    [sum[0] + counts[0], sum[1] + counts[1]]
                })
        })
        .collect();
    println!("refused and admitted: {counts:?}");
    let offered = counts[0].iter().sum::<f64>() / 1_500.0;
    assert!(
        offered > 0.9 * demands[0],
        "the machine is too slow to offer the load"
    );
    let (greedy, quiet) = counts.split_at(demands.partition_point(|demand| *demand > 1.0));
    let share = (1_500.0 - quiet.iter().flatten().sum::<f64>())
        / f64::from(u8::try_from(greedy.len()).unwrap());
    assert!(
        greedy
            .iter()
            .all(|[_, admitted]| (0.9..1.1).contains(&(admitted / share)))
    );
    assert!(
        quiet
            .iter()
            .all(|[refused, admitted]| admitted / (admitted + refused) >= 0.97)
    );
    assert!(counts.iter().map(|[_, admitted]| admitted).sum::<f64>() >= 0.97 * 1_500.0);
}

const ONE_GREEDY: [f64; 10] = [20.0, 0.05, 0.05, 0.05, 0.05, 0.05, 0.05, 0.05, 0.05, 0.05];

#[test]
#[ignore = "long tier"]
fn mixed_tenants_get_their_shares() {
    let demands = [20.0, 2.0, 0.2, 0.02, 0.02, 0.02, 0.02, 0.02, 0.02, 0.02];
    assert_shares("tenant", &demands, |node, tenant| {
        check(node, tenant, 1).is_allowed()
    });
}

#[test]
#[ignore = "long tier"]
fn tenants_behind_middleware_get_their_shares() {
    assert_shares("header.x-tenant", &ONE_GREEDY, |node, tenant| {
        let body = json!({"peer": "192.0.2.1", "method": "GET", "target": "/", "headers": ["X-Tenant", tenant]});
        node.post("/v1/check-request", body.to_string())
            .unwrap()
            .is_allowed()
    });
}

#[test]
#[ignore = "long tier"]
fn tenants_behind_a_proxy_get_their_shares() {
    assert_shares("query.tenant", &ONE_GREEDY, |node, tenant| {
        node.get(&format!("/v1/forward-auth/default/x?tenant={tenant}"))
            .unwrap()
            .status
            == 200
    });
}
