//! The manual's tables list exactly the metrics and settings that the program has.

use std::{collections::BTreeSet, fs};

use tollgate_cluster::Cause;

use crate::harness::{Dev, DevOptions, run_in, text};

const ATTRIBUTES: &str = include_str!("../../../docs/reference/attributes.md");
const CONFIGURATION: &str = include_str!("../../../docs/reference/configuration.md");
const EVENTS: &str = include_str!("../../../docs/reference/events.md");
const FAILURES: &str = include_str!("../../../docs/reference/failures.md");
const MONITORING: &str = include_str!("../../../docs/reference/monitoring.md");
const POLICIES: &str = include_str!("../../../docs/reference/policies.md");

/// The files that name metrics. A scrape would lack those of features that are off.
const METRIC_SOURCES: [&str; 4] = [
    include_str!("../../../crates/api/src/metrics.rs"),
    include_str!("../../../crates/api/src/metrics/cluster.rs"),
    include_str!("../../../crates/api/src/envoy/metrics.rs"),
    include_str!("../../../crates/api/src/envoy/rule_set.rs"),
];

#[test]
fn the_metric_tables_match_the_code() {
    let mut documented = BTreeSet::new();
    for name in documented_metrics() {
        // The encoder adds this suffix to counters.
        documented.insert(name.trim_end_matches("_total").to_owned());
    }
    let mut actual = BTreeSet::new();
    for source in METRIC_SOURCES {
        for rest in source.split("\"tollgate_").skip(1) {
            let (name, _) = rest.split_once('"').unwrap();
            actual.insert(format!("tollgate_{name}"));
        }
    }
    assert_same(&documented, &actual);
}

#[test]
fn every_scraped_metric_is_documented_under_its_full_name() {
    let dev = Dev::start(&DevOptions {
        nodes: 1,
        policies: "[[limit]]\nname = \"all\"\nlimit = 1\nwindow = \"1m\"\n",
        more: &[],
    });
    let scrape = dev.node(0).get("/metrics").unwrap().text;
    assert!(scrape.contains("# TYPE "), "{scrape}");
    let documented = documented_metrics();
    for family in scrape
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "))
    {
        let (name, kind) = family.split_once(' ').unwrap();
        let suffix = if kind == "counter" { "_total" } else { "" };
        assert!(documented.contains(&format!("{name}{suffix}")), "{family}");
    }
}

#[test]
fn the_values_of_the_call_label_match_the_code() {
    let source = include_str!("../../../crates/api/src/endpoint.rs");
    let arms = between(source, "The value of the `call` label", "}");
    let list = between(MONITORING, "`call` is ", ".");
    assert_same(&quoted(list, '`'), &quoted(arms, '"'));
}

#[test]
fn the_causes_of_degraded_responses_match_the_code() {
    let names = Cause::ALL.iter().map(|cause| cause.name().to_owned());
    assert_same(&first_column(FAILURES, "| Cause | What"), &names.collect());
    for cause in Cause::ALL {
        let row = format!(
            "| `{}` | {} | {} |",
            cause.name(),
            cause.reason(),
            cause.end()
        );
        assert!(
            FAILURES.to_lowercase().contains(&row.to_lowercase()),
            "{row}"
        );
    }
}

#[test]
fn the_node_settings_match_the_parser() {
    let general = between(CONFIGURATION, "## node.toml", "### Unix sockets");
    let sockets = between(CONFIGURATION, "### Unix sockets", "\n#");
    let logs = between(CONFIGURATION, "### Logs and traces", "\n#");
    let mut documented = BTreeSet::new();
    for (prefix, section) in [
        ("", general),
        ("", logs),
        ("", EVENTS),
        ("http.", sockets),
        ("grpc.", sockets),
        ("redis.", sockets),
    ] {
        for name in first_column(section, "| Setting |") {
            documented.insert(format!("{prefix}{}", name.trim_matches(['[', ']'])));
        }
    }
    let mut actual = accepted_fields("node --config", "");
    for table in "http quic grpc redis envoy persistence events log traces".split(' ') {
        assert!(actual.remove(table), "{table}");
        for field in accepted_fields("node --config", &format!("[{table}]")) {
            actual.insert(format!("{table}.{field}"));
        }
    }
    // Only the changelog names a retired setting.
    for retired in [
        "events.compress",
        "events.cutoff_as_threshold",
        "http.unloaded_policy_status",
    ] {
        assert!(actual.remove(retired) && include_str!("../../../CHANGELOG.md").contains(retired));
    }
    assert_same(&documented, &actual);
}

#[test]
fn the_policy_fields_match_the_parser() {
    let (limits, policies) = POLICIES.split_once("## Policy settings").unwrap();
    for (table, section) in [
        ("[[limit]]", limits),
        ("[[policy]]", policies),
        ("[attributes]", ATTRIBUTES),
    ] {
        let documented = first_column(section, "| field |");
        assert_same(&documented, &accepted_fields("policies check", table));
    }
}

fn documented_metrics() -> BTreeSet<String> {
    first_column(MONITORING, "| Metric |")
}

/// The fields that `command` lists when it rejects an unknown one in a TOML table.
fn accepted_fields(command: &str, table: &str) -> BTreeSet<String> {
    let folder = tempfile::tempdir().unwrap();
    let content = format!("{table}\nzzz = 1\n");
    fs::write(folder.path().join("file.toml"), content).unwrap();
    let output = run_in(folder.path(), &format!("{command} file.toml"));
    let error = text(&output.stderr);
    quoted(between(&error, "unknown field `zzz`", "\n"), '`')
}

/// The code spans in the first column of each Markdown table that starts with `header`.
fn first_column(markdown: &str, header: &str) -> BTreeSet<String> {
    markdown
        .split("\n\n")
        .filter(|block| block.starts_with(header))
        .flat_map(str::lines)
        .filter_map(|row| row.split('|').nth(1))
        .flat_map(|cell| quoted(cell, '`'))
        .collect()
}

fn quoted(source: &str, quote: char) -> BTreeSet<String> {
    let spans = source.split(quote).skip(1).step_by(2);
    spans.map(str::to_owned).collect()
}

fn between<'a>(source: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = source.split_once(start).expect(start);
    rest.split_once(end).expect(end).0
}

#[track_caller]
fn assert_same(documented: &BTreeSet<String>, actual: &BTreeSet<String>) {
    assert!(!actual.is_empty(), "found no names in the code");
    let missing: Vec<_> = actual.difference(documented).collect();
    let stale: Vec<_> = documented.difference(actual).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "only in the code: {missing:?}; only in the manual: {stale:?}"
    );
}
