//! The output, reports and exit codes of `tollgate backtest`.

mod billing_periods;
mod expectations;
mod formats;
mod guide;
mod inputs;
mod refusals;
mod suggestions;
mod traffic;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
};

use serde_json::Value;

use crate::harness::{run, text};

const ACCESS_LOG: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/access-excerpt.log");
const TOKENS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/data/llm-tokens-excerpt.csv"
);

const TWO_POLICIES: &str = r#"
[[limit]]
policy = "ten"
name = "per-ip"
key = ["ip"]
limit = 10
window = "1m"
slices = 1

[[limit]]
policy = "many"
name = "per-ip"
key = ["ip"]
limit = 1000
window = "1h"
"#;

/// A folder with a log and policies.
struct Files {
    folder: tempfile::TempDir,
    log: PathBuf,
    policies: PathBuf,
}

impl Files {
    fn new(log: &str, policies: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let files = Self {
            log: folder.path().join("a.log"),
            policies: folder.path().join("policies.toml"),
            folder,
        };
        fs::write(&files.log, log).unwrap();
        fs::write(&files.policies, policies).unwrap();
        files
    }

    fn backtest(&self, more: &[&str]) -> Output {
        backtest(&self.log, &self.policies, more)
    }
}

fn backtest(log: &Path, policies: &Path, more: &[&str]) -> Output {
    let (log, policies) = (log.display().to_string(), policies.display().to_string());
    let named = ["backtest", "--log", &log, "--policies", &policies];
    run(&[&named[..], more].concat())
}

fn json(output: &Output) -> Value {
    let printed = text(&output.stderr);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {printed}"))
}

#[test]
fn a_real_log_is_tested_against_two_policies_in_one_pass() {
    let files = Files::new("", TWO_POLICIES);
    let output = backtest(ACCESS_LOG.as_ref(), &files.policies, &["--json"]);
    assert_eq!(output.status.code(), Some(0));
    let report = json(&output);
    let [many, ten] = &report["policies"].as_array().unwrap()[..] else {
        panic!("{report}");
    };
    assert_eq!(
        (&many["name"], &many["refused"]),
        (&"many".into(), &0.into())
    );
    let limit = &ten["limits"][0];
    let numbers = ["admitted", "refused"].map(|name| limit[name].as_u64().unwrap());
    assert_eq!(numbers, [193, 61]);
    let first = &limit["most_refused"][0];
    assert_eq!(first["values"][0], "10.0.1.121");
    assert_eq!(first["refused"], 39);
    assert_eq!(limit["busiest_minute"]["start"], "2015-05-19T19:05:00Z");
    assert_eq!(limit["busiest_minute"]["requests"], 136);
    assert_eq!(limit["peaks"][0]["p999"], 49);
}

#[test]
fn the_exit_code_reports_a_limit_that_refuses_too_much() {
    let files = Files::new("", TWO_POLICIES);
    let run = |share: &str, more: &[&str]| {
        let arguments = [&["--max-refused-share", share], more].concat();
        backtest(ACCESS_LOG.as_ref(), &files.policies, &arguments)
    };
    let output = run("0.01", &[]);
    assert_eq!(output.status.code(), Some(1));
    let printed = text(&output.stdout);
    assert!(
        printed.ends_with("--max-refused-share: ten/per-ip.\n"),
        "{printed}"
    );
    assert_eq!(run("0.01", &["--policy", "many"]).status.code(), Some(0));
    assert_eq!(run("1", &[]).status.code(), Some(0));
    for wrong in ["-0.1", "1.1", "NaN", "much"] {
        let share = format!("--max-refused-share={wrong}");
        let output = files.backtest(&[&share]);
        assert_eq!(output.status.code(), Some(2), "{wrong}");
    }
}

#[test]
fn a_share_that_is_just_reached_is_not_exceeded() {
    let line = "{\"time\": 5, \"ip\": \"a\"}\n";
    let policies = TWO_POLICIES.replace("limit = 10\n", "limit = 3\n");
    let files = Files::new(&line.repeat(4), &policies);
    let code = |share: &str| {
        files
            .backtest(&["--max-refused-share", share])
            .status
            .code()
    };
    assert_eq!(code("0.25"), Some(0));
    assert_eq!(code("0.2499"), Some(1));
}

#[test]
fn tokens_are_counted_by_their_sum() {
    let all = "[[limit]]\nname = \"all\"\nlimit = 500000\nwindow = \"1m\"\nslices = 1\n";
    let files = Files::new("", all);
    let cost = ["--json", "--cost", "ContextTokens+GeneratedTokens"];
    let report = json(&backtest(TOKENS.as_ref(), &files.policies, &cost));
    let limit = &report["policies"][0]["limits"][0];
    let names = ["admitted", "refused", "admitted_units", "refused_units"];
    let numbers = names.map(|name| limit[name].as_u64().unwrap());
    assert_eq!(numbers, [311, 191, 499_931, 280_736]);
    let wrong = backtest(TOKENS.as_ref(), &files.policies, &["--cost", "Tokens"]);
    assert_eq!(wrong.status.code(), Some(2));
    let printed = text(&wrong.stderr);
    assert!(
        printed.contains("has no column `Tokens`; its columns are TIMESTAMP"),
        "{printed}"
    );
}

#[test]
fn malformed_lines_are_reported_and_too_many_are_an_error() {
    let good = "192.0.2.1 - - [17/May/2015:10:05:03 +0000] \"GET / HTTP/1.1\" 200 1\n";
    let broken = "not a line of a log\n";
    let files = Files::new(&format!("{good}{broken}{good}{broken}"), TWO_POLICIES);
    let output = files.backtest(&[]);
    let printed = text(&output.stdout);
    assert_eq!(
        output.status.code(),
        Some(0),
        "half of them is not more than half"
    );
    assert!(
        printed.contains("unreadable lines: 2\n  line 2: not a common"),
        "{printed}"
    );
    let report = json(&files.backtest(&["--json"]));
    assert_eq!(report["log"]["requests"], 2);
    assert_eq!(report["log"]["unreadable"], 2);
    fs::write(&files.log, format!("{good}{broken}{broken}")).unwrap();
    let output = files.backtest(&[]);
    assert_eq!(output.status.code(), Some(2));
    let printed = text(&output.stderr);
    assert!(
        printed.contains("2 of 3 lines cannot be read as access-log:\n  line 2: "),
        "{printed}"
    );
    assert!(output.stdout.is_empty(), "a report of half a log misleads");
}

#[test]
fn wrong_files_and_names_exit_with_two() {
    let files = Files::new("{\"time\": 5}\n", TWO_POLICIES);
    assert_eq!(files.backtest(&[]).status.code(), Some(0));
    let code = |log: &str, policies: &str| {
        let path = |name: &str| files.folder.path().join(name);
        let output = backtest(&path(log), &path(policies), &[]);
        (output.status.code(), text(&output.stderr))
    };
    assert_eq!(code("none", "policies.toml").0, Some(2));
    assert_eq!(code("a.log", "none").0, Some(2));
    fs::write(files.folder.path().join("empty"), "").unwrap();
    assert_eq!(code("empty", "policies.toml").0, Some(2));
    let (exit, printed) = code("a.log", "empty");
    assert_eq!(exit, Some(2));
    assert!(printed.contains("there is no [[limit]]"), "{printed}");
    let output = files.backtest(&["--policy", "few"]);
    assert_eq!(output.status.code(), Some(2));
    let printed = text(&output.stderr);
    assert!(
        printed.contains("unknown policy \"few\"; the file defines: many, ten"),
        "{printed}"
    );
    let output = files.backtest(&["--html", "/nonexistent/a.html"]);
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn the_html_report_is_complete_and_escapes_log_text() {
    let evil = "/<script>alert('1')</script>&\"";
    let line = format!(
        "{{\"time\": 5, \"user\": {}}}\n",
        serde_json::to_string(evil).unwrap()
    );
    // A histogram needs a second key.
    let broken = "{\"time\": 5, \"user\": \"u\"}\n{\"time\": \"<b>\"}\n";
    let policies = "[[limit]]\nname = \"p\"\nkey = [\"user\"]\nlimit = 1\nwindow = \"1m\"\n";
    let files = Files::new(&format!("{}{broken}", line.repeat(3)), policies);
    let page = files.folder.path().join("report.html");
    let output = files.backtest(&["--html", &page.display().to_string()]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let page = fs::read_to_string(page).unwrap();
    assert!(page.starts_with("<!DOCTYPE html>"));
    let escaped = "/&lt;script&gt;alert('1')&lt;/script&gt;&amp;&quot;";
    assert!(page.contains(escaped), "{page}");
    assert!(
        page.contains("&quot;&lt;b&gt;&quot; is not a time"),
        "{page}"
    );
    for wrong in ["<script", "<b>", "http://", "https://", "url(", "@import"] {
        assert!(!page.contains(wrong), "{wrong}: {page}");
    }
    assert_eq!(
        page.matches("<svg").count(),
        2,
        "requests over time, and peaks"
    );
    assert!(page.contains("prefers-color-scheme: dark"));
}

/// Two limits that interact: a request that one refuses is not charged to the other.
fn interacting(algorithm: &str, per_ip: u64, images: u64) -> String {
    format!(
        "[[limit]]\nname = 'per-ip'\nkey = ['ip']\nalgorithm = '{algorithm}'\nlimit = {per_ip}\nwindow = '1m'\n\
         [[limit]]\nname = 'images'\nmatch.path = '*.png'\nlimit = {images}\nwindow = '1m'\n"
    )
}

#[test]
fn half_and_twice_a_limit_equal_a_backtest_of_the_edited_file() {
    for algorithm in [
        "sliding-window",
        "sliding-log",
        "fixed-window",
        "token-bucket",
        "leaky-bucket",
    ] {
        let limits = |per_ip, images| {
            let files = Files::new("", &interacting(algorithm, per_ip, images));
            let mut report = json(&backtest(ACCESS_LOG.as_ref(), &files.policies, &["--json"]));
            assert_eq!(report["counters"]["alternatives_evicted"], 0);
            report["policies"][0]["limits"].take()
        };
        let written = limits(9, 8);
        for (limit, scale, sizes) in [
            (0, 0, [5, 8]),
            (0, 1, [18, 8]),
            (1, 0, [9, 4]),
            (1, 1, [9, 16]),
        ] {
            let alternative = &written[limit]["alternatives"][scale];
            let edited = &limits(sizes[0], sizes[1])[limit];
            assert_eq!(alternative["limit"], sizes[limit]);
            assert_ne!(edited["refused"], written[limit]["refused"]);
            for field in ["refused", "refused_share"] {
                assert_eq!(alternative[field], edited[field], "{algorithm} {sizes:?}");
            }
        }
    }
}

#[test]
fn both_reports_open_with_the_answer_and_compare_sizes() {
    let unused = "[[limit]]\nname = 'unused'\nmatch.status = 401\nlimit = 1\nwindow = '1m'";
    let files = Files::new(
        &formats::log(formats::COMBINED),
        &format!("{}{unused}", formats::LOGIN),
    );
    let page = files.folder.path().join("report.html");
    let output = files.backtest(&["--html", page.to_str().unwrap()]);
    assert!(text(&output.stderr).contains("no proxied request has \"status\""));
    let answer = "Policy default would refuse 33.33 %: 2 of 6 requests.";
    let report = text(&output.stdout);
    assert_eq!(report.lines().next(), Some(answer));
    let sizes = "half 1 3 50.00 % as written 2 2 33.33 % twice 4 0 0.00 %";
    let words = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
    assert!(words(&report).contains(sizes), "{report}");

    let page = fs::read_to_string(page).unwrap();
    let parts = page.split("<body>").nth(1).unwrap().split('<');
    let parts = parts.filter_map(|part| Some(part.split_once('>')?.1));
    let visible = words(&Vec::from_iter(parts).join(" "));
    assert!(
        visible.starts_with(&format!("Backtest report {answer}")),
        "{visible}"
    );
    assert!(
        visible.contains(sizes) && visible.contains("limit: 2"),
        "{visible}"
    );
}

#[test]
fn the_limits_that_refused_come_first_except_in_json() {
    let limit = |policy: &str, name: &str, size: u32| {
        format!(
            "[[limit]]\npolicy = '{policy}'\nname = '{name}'\nkey = ['ip']\nlimit = {size}\nwindow = '1h'\n"
        )
    };
    let policies = limit("a", "idle", 9) + &limit("a", "few", 3) + &limit("b", "most", 1);
    let row = "192.0.2.1 - - [05/Jan/2026:09:00:00 +0000] \"GET / HTTP/1.1\" 200 1\n";
    let files = Files::new(&row.repeat(4), &policies);
    let page = files.folder.path().join("report.html");
    let output = files.backtest(&["--html", page.to_str().unwrap()]);
    for report in [text(&output.stdout), fs::read_to_string(page).unwrap()] {
        let names = ["b/most", "a/few", "a/idle"];
        let in_table = names.map(|name| report.find(name).unwrap());
        let in_sections = names.map(|name| report.rfind(name).unwrap());
        assert!(in_table.is_sorted() && in_sections.is_sorted(), "{report}");
    }
    let json: Value = serde_json::from_slice(&files.backtest(&["--json"]).stdout).unwrap();
    assert_eq!(json["policies"][0]["limits"][0]["name"], "idle");
}
