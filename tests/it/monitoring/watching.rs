//! `/v1/traffic`, `tollgate top` and the Grafana dashboard, on a cluster with some traffic.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::harness::{Dev, DevOptions, Node, PATIENT, run, text};

const POLICIES: &str =
    "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 5\nwindow = \"1h\"\nhard = true\n";
/// A key that contains HTML.
const HOSTILE: &str = "<b id=x>";
const DASHBOARD: &str = include_str!("../../../deploy/grafana/tollgate.json");

#[test]
fn monitoring_shows_the_cluster_and_its_traffic() {
    let cluster = cluster_with_traffic(Dev::start);
    let mut node = cluster.node(0);
    assert_traffic_snapshot(&mut node);
    top_shows_it(&cluster);
    dashboard_knows_its_metrics(&mut node);
}

#[test]
#[ignore = "long tier"]
fn a_key_is_blocked_and_lifted_on_the_page_of_twenty_nodes() {
    crate::programs::page::on_call::block_and_lift_under_load(20);
}

/// Three nodes. The first has seen one client exceed its limit, and one key that contains HTML.
pub(crate) fn cluster_with_traffic(start: fn(&DevOptions<'_>) -> Dev) -> Dev {
    let cluster = start(&DevOptions {
        nodes: 3,
        policies: POLICIES,
        more: &PATIENT,
    });
    let mut node = cluster.node(0);
    for _ in 0..30 {
        node.check("192.0.2.9").unwrap();
    }
    for _ in 0..2 {
        node.check(HOSTILE).unwrap();
    }
    cluster
}

fn assert_traffic_snapshot(node: &mut Node) {
    let traffic = node.get("/v1/traffic").unwrap().body;
    let key = |key: &str, checks: u64, refused: u64| {
        json!({"policy": "default", "limit": "per-ip", "key": format!("ip={key}"),
               "checks": checks, "refused": refused})
    };
    let hot = key("192.0.2.9", 30, 25);
    assert_eq!(traffic["hottest"], json!([hot, key(HOSTILE, 2, 0)]));
    assert_eq!(traffic["most_refused"], json!([hot]));
    let limit = &traffic["limits"][0];
    assert_eq!(
        (&limit["admitted"], &limit["refused"]),
        (&json!(7), &json!(25))
    );
}

fn top_shows_it(cluster: &Dev) {
    let url = &cluster.nodes[1].http;
    let shown = run(&["top", "--to", url, "--count", "2", "--interval", "200ms"]);
    let shown = text(&shown.stdout);
    assert_eq!(shown.matches("3 of 3 members active").count(), 2, "{shown}");
    assert!(
        shown.contains("ip=192.0.2.9") && !shown.contains('\u{1b}'),
        "{shown}"
    );
    assert!(!shown.contains("excluded from the totals"), "{shown}");
}

/// Asserts that a node exports every metric that the dashboard queries.
fn dashboard_knows_its_metrics(node: &mut Node) {
    let exposed = node.get("/metrics").unwrap().text;
    let mut kinds = exposed
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE "));
    let mut known = BTreeSet::new();
    for (name, kind) in kinds.by_ref().filter_map(|line| line.split_once(' ')) {
        let ends: &[&str] = match kind {
            "counter" => &["_total"],
            "histogram" => &["_bucket", "_count", "_sum"],
            "info" => &["_info"],
            _ => &[""],
        };
        known.extend(ends.iter().map(|end| format!("{name}{end}")));
    }
    let dashboard: Value = serde_json::from_str(DASHBOARD).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let targets = panels
        .iter()
        .filter_map(|panel| panel["targets"].as_array());
    let asked = targets
        .flatten()
        .map(|target| target["expr"].as_str().unwrap());
    // A selector without the cluster's job would add up separate clusters.
    for query in asked.clone() {
        let selectors = query.matches(r#"{job="$job", namespace=~"$namespace", "#);
        assert_eq!(
            selectors.count(),
            query.matches("tollgate_").count(),
            "{query}"
        );
    }
    let is_of_name = |char: char| char.is_ascii_alphanumeric() || char == '_';
    let words = asked.flat_map(|asked| asked.split(move |char| !is_of_name(char)));
    let asked: BTreeSet<_> = words.filter(|word| word.starts_with("tollgate_")).collect();
    assert!(asked.contains("tollgate_degraded_decisions_total"));
    assert!(asked.contains("tollgate_unchecked_requests_total"));
    let unknown: Vec<_> = asked
        .iter()
        .filter(|name| !known.contains(**name))
        .collect();
    assert!(
        asked.len() > 15 && unknown.is_empty(),
        "{unknown:?} of {known:?}"
    );
}
