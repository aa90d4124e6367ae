//! The manual's tables list exactly the settings that the program has.

use std::{collections::BTreeSet, fs};

use crate::harness::{run_in, text};

const ATTRIBUTES: &str = include_str!("../../../docs/reference/attributes.md");
const CONFIGURATION: &str = include_str!("../../../docs/reference/configuration.md");
const POLICIES: &str = include_str!("../../../docs/reference/policies.md");

#[test]
fn the_node_settings_match_the_parser() {
    let general = between(CONFIGURATION, "## node.toml", "### Unix sockets");
    let sockets = between(CONFIGURATION, "### Unix sockets", "\n#");
    let logs = between(CONFIGURATION, "### Logs and traces", "\n#");
    let mut documented = BTreeSet::new();
    for (prefix, section) in [
        ("", general),
        ("", logs),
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
