//! `usage` without files: the members' sums equal the report from all their files.

use std::{collections::BTreeMap, fs, path::Path, thread};

use jiff::tz::TimeZone;
use serde_json::{Value, json};
use tollgate_events::usage::{
    Ledger, NumberRun, Period, Query, Totals,
    poll::{Download, Response},
    reporter::{Reporter, Source},
};
use tollgate_node::TokioClock;

use super::{
    QUOTA, WITHIN, charge, restart, start,
    world::{HOUR, MONTH_END, World},
};
use crate::{
    harness::{Dev, assert_exit, now, run_in, until},
    protocols::listeners::kill,
};

fn reporter(data_dir: &Path) -> Reporter {
    let source = Source {
        data_dir: data_dir.to_owned(),
        file: Some(data_dir.join("events.jsonl")),
        saved_until: Default::default(),
    };
    // So little memory that a member sends its sums many times.
    Reporter::new(
        source,
        20_000,
        TokioClock::new(MONTH_END),
        Box::new(|| None),
    )
}

fn poll(reporter: &Reporter, download: &Download) -> Response {
    let poll = serde_json::to_string(download.next_poll()).unwrap();
    serde_json::from_str(&reporter.respond(&poll)).unwrap()
}

fn fetch(data_dir: &Path, query: &Query, known: Vec<NumberRun>) -> Totals {
    let reporter = reporter(data_dir);
    let (mut download, started) = (Download::new(1, query.clone(), known), now());
    loop {
        match poll(&reporter, &download) {
            Response::Pending(_) if started.elapsed() < WITHIN => thread::yield_now(),
            Response::Page(page) => download.add_page(&page).unwrap(),
            Response::Done => return download.into_totals(),
            other @ (Response::Pending(_) | Response::Failed(_)) => panic!("{other:?}"),
        }
    }
}

/// The report of a cluster in which each node has its own `files`. The first quarter is also with every other node,
/// and the last node is gone, so that its files are added.
pub(super) fn report_of_members(files: &[String], query: &Query) -> Value {
    let mut texts = BTreeMap::<String, String>::new();
    for file in files {
        let first: Value = file.lines().next().unwrap().parse().unwrap();
        let text = texts.entry(first["node"].to_string());
        *text.or_insert_with(|| files[..files.len() / 4].concat()) += file;
    }
    let (_, departed) = texts.pop_last().unwrap();
    let mut ledger = Ledger::new(query.clone());
    for text in texts.values() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("events.jsonl"), text).unwrap();
        let known = ledger.known_runs(&fetch(folder.path(), query, Vec::new()));
        ledger.add_totals(fetch(folder.path(), query, known));
    }
    ledger
        .read_text(departed.as_bytes(), Path::new("added"))
        .unwrap();
    json_of(ledger)
}

fn json_of(mut ledger: Ledger) -> Value {
    let mut json = Vec::new();
    ledger.report().unwrap().write_json(&mut json).unwrap();
    serde_json::from_slice(&json).unwrap()
}

fn by_month() -> Query {
    Query {
        by: Period::Month,
        time_zone: TimeZone::get("Europe/Berlin").unwrap(),
        from: None,
        to: None,
        local_times: [None; 2],
        is_whole: false,
        over: None,
    }
}

#[test]
fn a_month_with_refunds_a_crash_and_a_rolling_restart_is_summed_by_the_members() {
    let mut world = World::new(1, 3);
    for day in 0..31 {
        for number in 0..3 {
            // The names fill several pages.
            for customer in 0..10 {
                world.reserve(number, [&format!("é{day}-{customer:100}"), "pro"], 100);
                world.settle((number + customer) % 3, day);
            }
        }
        match day {
            10 => world.crash(1),
            20 => (0..3).for_each(|number| {
                world.stop(number);
                world.start(number);
            }),
            _ => {}
        }
        world.pass(24 * HOUR);
    }
    let report = report_of_members(&world.disk.files, &by_month());
    let mut of_files = Ledger::new(by_month());
    let text = world.disk.files.concat();
    of_files
        .read_text(text.as_bytes(), Path::new("all"))
        .unwrap();
    assert_eq!(report, json_of(of_files));
    let rows = report["rows"].as_array().unwrap().iter();
    let billed: i64 = rows.map(|row| row["total_units"].as_i64().unwrap()).sum();
    assert_eq!(billed, world.charges.iter().map(|it| it.units).sum::<i64>());
}

#[test]
fn a_member_runs_one_report_at_a_time_and_names_a_bad_file() {
    let folder = tempfile::tempdir().unwrap();
    let reporter = reporter(folder.path());
    let [mut first, second] = [1, 2].map(|id| Download::new(id, by_month(), Vec::new()));
    let page = until("a page", WITHIN, || {
        let Response::Page(page) = poll(&reporter, &first) else {
            return None;
        };
        Some(page)
    });
    assert!(matches!(poll(&reporter, &second), Response::Pending(0)));
    assert!(matches!(poll(&reporter, &first), Response::Page(again) if again == page));
    first.add_page(&page).unwrap();
    fs::write(folder.path().join("events.jsonl.1"), "tollgate.usage").unwrap();
    until("the end", WITHIN, || {
        matches!(poll(&reporter, &first), Response::Done).then_some(())
    });
    let cause = until("the failure", WITHIN, || {
        let Response::Failed(cause) = poll(&reporter, &second) else {
            return None;
        };
        Some(cause)
    });
    assert!(cause.contains("events.jsonl.1: line 1"), "{cause}");
    assert!(matches!(poll(&reporter, &first), Response::Failed(_)));
}

/// The exit code, and each customer's units.
fn units(dev: &Dev, source: &str) -> (Option<i32>, Value) {
    let output = run_in(&dev.folder, &format!("usage --by period --json {source}"));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let rows = report["rows"].as_array().into_iter().flatten();
    let name = |row: &Value| {
        row["attributes"]["customer"]
            .as_str()
            .unwrap_or("?")
            .to_owned()
    };
    let units = rows.map(|row| (name(row), row["total_units"].clone()));
    (output.status.code(), units.collect())
}

#[test]
fn any_node_gives_the_whole_report_or_names_the_missing_member() {
    let mut dev = start(3, &QUOTA.replace("= 10\n", "= 1000\n"), "");
    for number in 1..=3 {
        // The first process wrote this, under the settings of `dev`.
        fs::remove_file(dev.folder.join(format!("n{number}/events.jsonl"))).unwrap();
    }
    let node = |dev: &Dev, number: usize| format!("--node {}", dev.nodes[number].http);
    let charge_everywhere = |dev: &Dev, round: i64| {
        for number in 0..3 {
            let results = charge(&mut dev.node(number), ["acme", "globex"], 5);
            let refund = json!({"id": results[1]["id"], "cost": 2}).to_string();
            let settled = dev.node((number + 1) % 3).post("/v1/settle", refund);
            assert_eq!(settled.unwrap().status, 200);
        }
        let expected = (Some(0), json!({"acme": 15 * round, "globex": 6 * round}));
        until("the journals have it", WITHIN, || {
            (units(dev, &node(dev, 0)) == expected).then_some(())
        });
        expected
    };
    charge_everywhere(&dev, 1);
    kill(&dev);
    restart(&mut dev, 0);
    for number in 0..3 {
        dev.stop(number);
        restart(&mut dev, number);
    }
    let expected = charge_everywhere(&dev, 2);
    for source in [node(&dev, 1), node(&dev, 2), "n1 n2 n3".to_owned()] {
        assert_eq!(units(&dev, &source), expected, "{source}");
    }

    dev.stop(2);
    let command = format!("usage {}", node(&dev, 0));
    assert!(assert_exit(&dev.folder, &command, 1, "n3 ").contains("--add"));
    for added in ["n3", "n1 n2 n3/events"] {
        let source = format!("{} --add {added}", node(&dev, 1));
        assert_eq!(units(&dev, &source), expected, "{source}");
    }
    let mistaken = format!("usage --to {}", dev.nodes[0].http);
    assert_exit(&dev.folder, &mistaken, 2, "name the node with --node");
}

#[test]
fn an_idle_member_is_complete_up_to_its_last_second() {
    let dev = start(2, QUOTA, "");
    let traffic = dev.node(0).get("/v1/cluster/traffic").unwrap();
    let soon = jiff::Timestamp::from_millisecond(traffic.body["now_ms"].as_i64().unwrap() + 2_000);
    let command = format!("usage --node {} --to {}", dev.nodes[0].http, soon.unwrap());
    until("the report is complete", WITHIN, || {
        run_in(&dev.folder, &command).status.success().then_some(())
    });
}

#[test]
fn a_member_without_an_event_file_fails_the_report() {
    let dev = start(1, QUOTA, "file = '-'");
    let command = format!("usage --node {}", dev.nodes[0].http);
    assert_exit(
        &dev.folder,
        &command,
        1,
        "the usage of n1 is missing: sends its usage to",
    );
}
