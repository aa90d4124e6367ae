//! Invoices from real nodes: plans, billing periods, units without a counter, and crashes.

use std::{collections::BTreeMap, fs, io::Write as _};

use flate2::read::GzDecoder;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::{net::TcpStream, runtime::Runtime};
use tollgate_node::TokioClock;

use super::{
    FILE, FIXTURES, QUOTA, WITHIN, charge, files,
    metering::trace,
    restart, start,
    world::{HOUR, World},
    written,
};
use crate::{
    harness::{Dev, Node, assert_exit, tollgate, until},
    protocols::listeners::{config_with, kill},
};

const PLANS: &str = "[[limit]]\nname = 'quota'\nkey = ['customer']\ncost = 'tokens'\nmeter = true\n\
    algorithm = 'fixed-window'\ncalendar = 'month'\nstarts = { from = 'subscribed_at', default = 1 }\n\
    limit = { by = 'plan', values = { free = 8000, pro = 100000000, top = 'unlimited' }, default = 1000 }\n";

pub(super) fn report(dev: &Dev) -> Value {
    let mut usage = tollgate();
    usage
        .args(["usage", "--json", "--by=period"])
        .args(files(&dev.folder.join("events")));
    let output = usage.output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        output.status.code(),
        Some(report["warnings"][0].is_string().into())
    );
    report
}

/// Each customer's `units` and `total_units`.
fn totals(report: &Value) -> Value {
    let rows = report["rows"].as_array().unwrap().iter();
    rows.map(|row| {
        (
            row["attributes"]["customer"].as_str().unwrap(),
            json!([row["units"], row["total_units"]]),
        )
    })
    .collect()
}

fn post(node: &mut Node, path: &str, body: &Value) -> Value {
    let response = until(path, WITHIN, || {
        node.post(&format!("/v1/{path}"), body.to_string())
            .ok()
            .filter(|response| response.status != 503)
    });
    assert!(
        response.status.is_success() || response.status == 429,
        "{}",
        response.text
    );
    response.body
}

fn operate(dev: &Dev, command: &str) -> String {
    assert_exit(
        &dev.folder,
        &format!("{command} --to {}", dev.nodes[0].http),
        0,
        "",
    )
}

/// Waits until the first node has saved its usage so far. Each marker's write begins after the one before has ended.
fn until_saved(dev: &Dev) {
    for marker in ["marker-1", "marker-2", "marker-3"] {
        post(
            &mut dev.node(0),
            "check",
            &json!({"attributes": {"customer": marker, "tokens": 1}}),
        );
        until("the journal has the marker", WITHIN, || {
            let saved = files(&dev.folder.join("n1/usage"))
                .into_iter()
                .chain(files(&dev.folder.join("events")));
            saved
                .flat_map(fs::read)
                .find(|bytes| String::from_utf8_lossy(bytes).contains(marker))
        });
    }
}

/// The units by customer, by whether the period follows the renewal, and by plan.
fn billed(report: &Value, renewed_at: &str) -> BTreeMap<(String, bool, String), i64> {
    let mut billed = BTreeMap::new();
    for row in report["rows"].as_array().unwrap() {
        let customer = row["attributes"]["customer"].as_str().unwrap();
        let is_renewed = row["period"].as_str().unwrap().starts_with(renewed_at);
        for (plan, units) in row["tiers"].as_object().unwrap() {
            billed.insert(
                (customer.to_owned(), is_renewed, plan.clone()),
                units.as_i64().unwrap(),
            );
        }
    }
    billed.retain(|(customer, ..), units| !customer.starts_with("marker") && *units != 0);
    billed
}

/// Chooses a renewal in a few seconds, and charges customer 1000 a unit in each of two plans before it.
fn charge_before_renewal(node: &mut Node) -> (u64, String) {
    let unix = TokioClock::system_unix_seconds;
    // Try again if the machine is so slow that no check is certain to precede the renewal.
    loop {
        let renewal = unix() + 3;
        let renewed_at = Timestamp::from_second(renewal.cast_signed())
            .unwrap()
            .to_string();
        let reservations = ["free", "top"].map(|plan| {
            let attributes =
                json!({"customer": "1000", "plan": plan, "subscribed_at": renewed_at, "tokens": 1});
            post(node, "reserve", &json!({"attributes": attributes}))
        });
        if unix() + 1 < renewal {
            return (renewal, renewed_at);
        }
        for reserved in reservations {
            post(node, "refund", &json!({"id": reserved["id"]}));
        }
    }
}

#[test]
#[ignore = "slow"]
fn invoices_are_exact_through_an_upgrade_a_renewal_and_a_crash() {
    let trace = trace();
    let mut dev = start(3, PLANS, &format!("{FILE}usage_interval = '1d'"));
    let mut nodes = [0, 1, 2].map(|number| dev.node(number));
    let unix = TokioClock::system_unix_seconds;
    let (renewal, renewed_at) = charge_before_renewal(&mut nodes[0]);
    let mut expected = BTreeMap::from(
        ["free", "top"].map(|plan| (("1000".to_owned(), false, plan.to_owned()), 1)),
    );
    for (number, [prompt, completion]) in trace.iter().enumerate() {
        if number == 100 {
            until("the renewal", WITHIN, || (unix() > renewal).then_some(()));
        }
        if number == trace.len() * 3 / 4 {
            until_saved(&dev);
            kill(&dev);
            restart(&mut dev, 0);
        }
        let customer = format!("{}", 1000 + number % 20);
        let is_upgraded = number % 20 == 0 && number > trace.len() / 2;
        let plan = ["free", "pro", "top"][number % 20 % 3 + usize::from(is_upgraded)];
        let is_renewed = unix() > renewal;
        let attributes = json!({"customer": customer, "plan": plan, "subscribed_at": renewed_at, "tokens": prompt + 200});
        let reserved = post(
            &mut nodes[number % 3],
            "reserve",
            &json!({"attributes": attributes}),
        );
        if reserved["allowed"] == true {
            // The period of a check near the renewal is unknown, so it uses nothing.
            let is_certain = is_renewed || unix() + 1 < renewal;
            let tokens = i64::from(is_certain) * (prompt + completion);
            let actual = json!({"id": reserved["id"], "attributes": {"tokens": tokens}});
            post(&mut nodes[(number + 1) % 3], "settle", &actual);
            *expected
                .entry((customer, is_renewed, plan.to_owned()))
                .or_insert(0) += tokens;
        }
    }
    expected.retain(|_, units| *units != 0);
    (0..3).for_each(|number| assert_eq!(dev.stop(number), Some(0)));
    let report = report(&dev);

    assert_eq!(report["warnings"], json!([]));
    let notes = report["notes"].as_array().unwrap();
    assert!(
        notes.len() == 1
            && notes[0]
                .as_str()
                .unwrap()
                .starts_with("n1 crashed between 2"),
        "{notes:?}"
    );
    assert!(
        notes[0]
            .to_string()
            .contains("its estimate stays on the bill")
    );
    assert_eq!(billed(&report, &renewed_at), expected);
    for (is_renewed, plan) in [(false, "free"), (true, "free"), (true, "pro")] {
        assert!(expected.contains_key(&("1000".to_owned(), is_renewed, plan.to_owned())));
    }
    assert_exit(
        &dev.folder,
        "usage events/n2.jsonl",
        1,
        "n3 was a member at 2",
    );
}

#[test]
fn a_first_report_is_strict_once_it_states_when_metering_began() {
    let mut dev = start(1, QUOTA, FILE);
    charge(&mut dev.node(0), ["42"], 7);
    dev.stop(0);
    let usage = |flags: &str, code, words| {
        let command = format!("usage --csv --from 2020-01-01 events/n1.jsonl{flags}");
        assert_exit(&dev.folder, &command, code, words)
    };
    let printed = usage("", 1, "pass that time to --metering-began");
    let (_, warning) = printed.split_once("the records begin at ").unwrap();
    let (time, _) = warning.split_once(',').unwrap();
    for began in [
        time,
        &time[.."2026-11-01T10:00".len()],
        &time[.."2026-11-01".len()],
    ] {
        usage(&format!(" --metering-began {began}"), 0, ",'42,7");
    }
    usage(
        " --metering-began soon",
        2,
        "--metering-began: expected a date",
    );
}

#[tokio::test]
async fn the_first_invoice_passes_only_with_the_true_beginning_and_all_files() {
    // Metering begins on 31 October, within the period of the first invoice.
    let mut world = World::new(1, 2);
    world.reserve(0, ["ada", "pro"], 7);
    world.pass(5 * HOUR);
    let usage = |files: &[String], began: &str, code, words| {
        fs::write(world.folder.path().join("all"), files.concat()).unwrap();
        let command = format!(
            "usage --by period --whole --from 2026-10-01 --to 2026-12-01 --csv all --metering-began {began}"
        );
        assert_exit(world.folder.path(), &command, code, words);
    };
    let files = &world.disk.files;
    usage(files, "2026-10-31", 0, ",ada,7");
    for wrong in ["2026-10-30", "2026-11-01", "2026-10-31T00:02"] {
        usage(files, wrong, 1, "the records begin at 2026-10-31T00:00:00Z");
    }
    usage(&files[1..], "2026-10-31", 1, "are missing");
}

#[test]
fn a_check_that_is_withdrawn_by_its_id_is_not_billed_and_its_turn_passes() {
    let paced = "[[limit]]\nname = 'paced'\nkey = ['customer']\nalgorithm = 'leaky-bucket'\n\
        limit = 1\nwindow = '1h'\nqueue = 9\nmeter = true\n";
    let mut dev = start(1, paced, FILE);
    let mut node = dev.node(0);
    let checks = charge(&mut node, ["ada"; 3], 1);
    let statuses = [json!("yes"), json!(true), json!(true), json!(false)].map(|withdraw| {
        let body = json!({"id": checks[1]["id"], "withdraw": withdraw});
        node.post("/v1/refund", body.to_string()).unwrap().status
    });
    assert_eq!(statuses, [400, 200, 409, 409]);
    let delay = charge(&mut node, ["ada"], 1)[0]["delay_ms"].as_u64();
    assert_eq!(delay.unwrap().div_ceil(HOUR), 3);
    dev.stop(0);
    assert_eq!(totals(&report(&dev)), json!({"ada": [3, 3]}));
}

fn await_whole_second() {
    let second = TokioClock::system_unix_seconds();
    until("a second begins", WITHIN, || {
        (TokioClock::system_unix_seconds() > second + 1).then_some(())
    });
}

#[test]
fn every_admitted_unit_is_recorded_and_settled_once() {
    let later = format!("{PLANS}policy = 'later'\n");
    let policies = format!(
        "{PLANS}{PLANS}policy = 'overage'\nshadow = true\n{}",
        later.replace("meter = true", "")
    );
    let mut dev = start(1, &policies, FILE);
    let mut node = dev.node(0);
    let reserve = |policy: &str, customer: &str, plan: &str, tokens: u64| {
        let attributes = json!({"customer": customer, "plan": plan, "tokens": tokens});
        post(
            &mut dev.node(0),
            "reserve",
            &json!({"policy": policy, "attributes": attributes}),
        )
    };
    let mut settle = |reserved: &Value| {
        let body = json!({"id": reserved["id"], "attributes": {"tokens": 10}}).to_string();
        assert_eq!(
            [(); 2].map(|()| node.post("/v1/settle", body.clone()).unwrap().status),
            [200, 409]
        );
    };
    let unlimited = reserve("default", "tier", "top", 500);
    assert_eq!(unlimited["limits"], json!([]));
    settle(&unlimited);
    post(
        &mut dev.node(0),
        "refund",
        &json!({"attributes": {"customer": "tier", "plan": "top", "tokens": 3}}),
    );
    operate(
        &dev,
        "overrides set --limit default/quota --value unlimited customer=override",
    );
    settle(&reserve("default", "override", "free", 0));
    reserve("overage", "overage", "", 1000);
    settle(&reserve("overage", "overage", "", 500));
    for switch in ["kill", "shadow"] {
        let before = reserve("default", switch, "", 700);
        operate(&dev, &format!("switch {switch} on"));
        let during = reserve("default", switch, "", 700);
        settle(&before);
        operate(&dev, &format!("switch {switch} off"));
        settle(&during);
    }
    // A receipt from the second of the node's start could be that of an older release.
    await_whole_second();
    let open = [
        reserve("default", "renamed", "", 500),
        reserve("later", "added", "", 500),
    ];
    fs::write(
        dev.folder.join("policies.toml"),
        PLANS.replace("quota", "other") + &later,
    )
    .unwrap();
    dev.until_logged(0, "new policies are in force", 1);
    open.iter().for_each(settle);
    reserve("later", "added", "", 3);
    dev.stop(0);
    let report = report(&dev);
    assert_eq!(report["warnings"], json!([]));
    let expected = json!({"tier": [0, 7], "override": [0, 10], "overage": [1000, 1010], "kill": [10, 20],
        "shadow": [10, 20], "renamed": [10, 10], "added": [3, 3]});
    assert_eq!(totals(&report), expected);
    assert!(
        written(&dev, "usage")
            .iter()
            .all(|event| expected[event["subject"].as_str().unwrap()].is_array())
    );
}

#[test]
fn an_http2_caller_that_leaves_the_queue_is_not_billed() {
    let policy = "[[limit]]\nname = 'paced'\nkey = ['customer']\nalgorithm = 'leaky-bucket'\nlimit = 1\nwindow = '20s'\n\
                  queue = 9\nmeter = true";
    let mut dev = start(1, policy, &format!("{FILE}usage_interval = '1s'"));
    dev.stop(0);
    fs::write(
        &dev.nodes[0].config,
        config_with(&dev, "http.max_wait_ms = 30000"),
    )
    .unwrap();
    restart(&mut dev, 0);
    let mut expected = json!({});
    for query in ["wait=true", "max_wait_ms=30000"] {
        charge(&mut dev.node(0), [query], 1);
        let body = json!({"attributes": {"customer": query}}).to_string();
        let request = http::Request::post(format!("{}/v1/check?{query}", dev.nodes[0].http))
            .body(body)
            .unwrap();
        // Dropping it closes the connection.
        let caller = Runtime::new().unwrap();
        caller.spawn(async move {
            let stream = TcpStream::connect(request.uri().authority().unwrap().to_string())
                .await
                .unwrap();
            let (mut sender, connection) =
                http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
                    .await
                    .unwrap();
            tokio::join!(sender.send_request(request), connection)
        });
        until("the caller waits", WITHIN, || {
            (totals(&report(&dev))[query][0] == 2).then_some(())
        });
        expected[query] = json!([1, 1]);
    }
    until("their units are taken back", WITHIN, || {
        (totals(&report(&dev)) == expected).then_some(())
    });
    assert_eq!(report(&dev)["warnings"], json!([]));
}

#[test]
fn a_report_can_be_imported_as_overrides() {
    let names = ["1001", "=1+2", "'a", "b;-1"];
    let other = QUOTA.replace("customer", "team").replace("quota", "teams");
    let mut dev = start(1, &format!("{QUOTA}{other}"), FILE);
    charge(&mut dev.node(0), names, 10);
    post(
        &mut dev.node(0),
        "check",
        &json!({"attributes": {"team": "x"}}),
    );
    dev.stop(0);
    restart(&mut dev, 0);
    let csv = tollgate()
        .args(["usage", "--csv"])
        .arg(dev.folder.join("events/n1.jsonl"))
        .output()
        .unwrap();
    fs::write(dev.folder.join("report.csv"), csv.stdout).unwrap();
    assert_eq!(
        operate(&dev, "overrides import report.csv --value 50"),
        "imported 5, skipped 0 expired\n"
    );
    assert!(
        charge(&mut dev.node(0), names, 20)
            .iter()
            .all(|result| result["allowed"] == true)
    );
    fs::write(
        dev.folder.join("ids.csv"),
        "customer;value\n1.23457E+15;5\n1002.0;5\n1,2E+11;5\n'7;5\n1.5;5\n10.0.0.0;5\n",
    )
    .unwrap();
    let printed = operate(&dev, "overrides import ids.csv");
    assert!(
        printed.contains("line 2: `customer`: a spreadsheet") && printed.contains("3 more"),
        "{printed}"
    );
}

#[test]
fn a_journal_of_format_1_is_written_out() {
    let mut dev = start(1, &QUOTA.replace("meter = true", ""), FILE);
    dev.stop(0);
    fs::create_dir(dev.folder.join("n1/usage")).unwrap();
    let mut fixture =
        GzDecoder::new(fs::File::open(format!("{FIXTURES}/journal.redb.gz")).unwrap());
    let segment = dev
        .folder
        .join("n1/usage/v1-0000000000000000-000000000001.redb");
    std::io::copy(&mut fixture, &mut fs::File::create(segment).unwrap()).unwrap();
    fs::copy(
        format!("{FIXTURES}/numbered.jsonl"),
        dev.folder.join("events/earlier"),
    )
    .unwrap();
    restart(&mut dev, 0);
    dev.stop(0);
    let report = report(&dev);
    assert_eq!(
        totals(&report),
        json!({"acme": [511, 511], "birch": [0, 30]})
    );
    assert!(
        report["notes"][0].to_string().contains("crashed") && report["warnings"][0].is_null(),
        "{report}"
    );
}

#[test]
fn unchecked_requests_are_named_with_their_number() {
    let mut dev = start(1, QUOTA, FILE);
    assert_eq!(
        crate::monitoring::warnings::unchecked::report(&dev, 0, "POST /v1/check", "300", ""),
        200
    );
    dev.stop(0);
    let words = "applications admitted 300 requests unchecked";
    assert_exit(&dev.folder, "usage events/n1.jsonl", 1, words);
}

#[test]
fn unchecked_requests_fail_a_report_only_if_their_policy_may_be_metered() {
    let policies = "[[limit]]\nname = 'quota'\nlimit = 9\nwindow = '1h'\nmeter = true\n\
        [[limit]]\npolicy = 'free'\nname = 'rate'\nlimit = 9\nwindow = '1h'\n";
    let mut dev = start(1, policies, FILE);
    let free = r#"{"policy":"free"}"#;
    let member = format!(
        "POST /v1/check HTTP/1.1\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{free}",
        free.len()
    );
    let request = r#"{"policy":"free","method":"GET","target":"/","peer":"192.0.2.1"}"#;
    let inline = r#"{"key":{"a":1},"limit":{"name":"a","limit":5,"window":"1m"}}"#;
    for (count, route, media, body) in [
        (1, "check", "json", free),
        (2, "check-request", "json", request),
        (4, "checks", "json", r#"{"checks":[{"policy":"free"}]}"#),
        (8, "checks", "http", &member),
        (16, "check", "json", inline),
        (
            100,
            "checks",
            "json",
            r#"{"checks":[{"policy":"free"},{}]}"#,
        ),
        (200, "refund", "json", r#"{"id":"unknown"}"#),
    ] {
        let mut stream =
            std::net::TcpStream::connect(dev.nodes[0].http.trim_prefix("http://")).unwrap();
        stream.set_read_timeout(Some(WITHIN)).unwrap();
        let call = format!(
            "POST /v1/{route} HTTP/1.0\r\nHost: localhost\r\nTollgate-Unchecked: {count}\r\n\
             Content-Type: application/{media}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(call.as_bytes()).unwrap();
        std::io::read_to_string(stream).unwrap();
    }
    dev.stop(0);
    let report = report(&dev);
    let sum = |list: &str| -> u64 {
        let texts = report[list].as_array().unwrap().iter();
        let counts = texts.map(|text| text.as_str().unwrap().split(' ').nth(2).unwrap());
        counts.map(|count| count.parse::<u64>().unwrap()).sum()
    };
    assert_eq!([sum("notes"), sum("warnings")], [31, 300], "{report}");
}

#[test]
fn undelivered_adjustments_are_named_with_their_number() {
    let mut dev = start(1, QUOTA, FILE);
    let report = |call, count| {
        let header = format!("Tollgate-Undelivered: {count}");
        crate::monitoring::warnings::unchecked::send(&dev, 0, call, &header, "")
    };
    for count in ["", "0", "-1", "1000000001", "7"] {
        assert_eq!(report("POST /v1/check", count), 200);
    }
    // End users choose the headers of this call.
    report("GET /v1/forward-auth/default", "100");
    dev.stop(0);
    let words = "could not deliver 7 refunds or settlements, so the bill may be too high";
    assert_exit(&dev.folder, "usage events/n1.jsonl", 1, words);
}
