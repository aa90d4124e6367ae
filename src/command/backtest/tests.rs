//! Whole backtests of the log excerpts in `tests/data` and of generated logs.

use std::fs;

use clap::Parser as _;
use serde_json::{Value, json};

use super::{SortBounds, backtest};
use crate::arguments::{Arguments, Command};

const ACCESS_LOG: &str = include_str!("../../../tests/data/access-excerpt.log");
const TOKENS: &str = include_str!("../../../tests/data/llm-tokens-excerpt.csv");

fn limit(algorithm: &str, settings: &str) -> String {
    format!(
        "[[limit]]\nname = 'l'\npolicy = '{algorithm}'\nalgorithm = '{algorithm}'\n{settings}\n"
    )
}

fn report(log: &str, policies: &str, options: &[&str], bounds: SortBounds) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let files = [("log", log), ("policies", policies)].map(|(name, text)| {
        let path = folder.path().join(name);
        fs::write(&path, text).unwrap();
        format!("--{name}={}", path.display())
    });
    let line = [&["tollgate", "backtest", &files[0], &files[1]], options].concat();
    let Command::Backtest(arguments) = Arguments::parse_from(line).command else {
        panic!("not a backtest");
    };
    serde_json::to_value(backtest(&arguments, bounds).unwrap()).unwrap()
}

fn counts(section: &Value) -> [u64; 2] {
    ["admitted", "refused"].map(|name| section[name].as_u64().unwrap())
}

#[test]
fn the_unsorted_excerpt_gives_the_same_report_when_the_sort_spills() {
    let policies = limit("fixed-window", "key = ['ip']\nlimit = 10\nwindow = '1m'");
    let in_memory = report(ACCESS_LOG, &policies, &[], SortBounds::default());
    let tiny = SortBounds {
        bytes: 1024,
        fan_in: 3,
    };
    assert_eq!(report(ACCESS_LOG, &policies, &[], tiny), in_memory);
    assert_eq!(counts(&in_memory["policies"][0]), [193, 61]);
}

#[test]
fn a_generated_log_is_evaluated_by_three_algorithms_in_one_pass() {
    // One request per second for three minutes.
    let log: String = (0..180)
        .map(|second| format!("{{\"time\":{second}}}\n"))
        .collect();
    let policies = [
        limit("concurrency", "limit = 1\nttl = '1m'"),
        limit("fixed-window", "limit = 30\nwindow = '1m'"),
        limit("token-bucket", "limit = 30\nwindow = '1m'"),
    ];
    let report = report(&log, &policies.concat(), &[], SortBounds::default());
    let policies = &report["policies"];
    assert_eq!(policies[0]["skipped"], json!(["l"]));
    assert_eq!(counts(&policies[0]), [180, 0]);
    assert_eq!(counts(&policies[1]), [90, 90]);
    // A full bucket of 30, and 89 refills in 179 seconds.
    assert_eq!(counts(&policies[2]), [119, 61]);
}

#[test]
fn the_peak_of_the_token_excerpt_is_the_sum_of_its_cost_columns() {
    let cells = TOKENS
        .lines()
        .skip(1)
        .flat_map(|row| row.split(',').skip(1));
    let total: u64 = cells.map(|cell| cell.parse::<u64>().unwrap()).sum();
    let policies = limit("fixed-window", "limit = 500000\nwindow = '1m'");
    let cost = ["--cost=ContextTokens+GeneratedTokens"];
    let report = report(TOKENS, &policies, &cost, SortBounds::default());
    assert_eq!(
        report["policies"][0]["limits"][0]["peaks"][0]["most"],
        total
    );
    assert_eq!(counts(&report["policies"][0]), [311, 191]);
}

#[test]
fn a_cost_attribute_must_be_a_whole_number() {
    let policies = limit("fixed-window", "limit = 5\nwindow = '1m'\ncost = 'n'");
    let log = "time,n\n1,3.0\n2,3\n3,1.5\n4,1.000\n";
    let report = report(log, &policies, &[], SortBounds::default());
    assert_eq!(counts(&report["policies"][0]), [1, 1]);
    assert_eq!(report["policies"][0]["faulty"], 2);
}
