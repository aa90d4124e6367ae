//! Real processes count exactly, whichever node receives a check and at any concurrency.

use std::{
    collections::HashMap,
    fs,
    path::{Path, PathBuf},
    thread,
};

use serde_json::Value;

use crate::harness::{Dev, DevOptions, PATIENT, run, text};

const PER_IP: &str = r#"
[[limit]]
name = "per-ip"
key = ["ip"]
limit = 20
window = "1h"
"#;

#[test]
#[ignore = "slow"]
fn a_generated_log_is_counted_exactly_by_one_node() {
    replayed(1);
}

#[test]
#[ignore = "slow"]
fn a_generated_log_is_counted_exactly_by_three_nodes() {
    replayed(3);
}

#[test]
#[ignore = "long tier"]
fn a_generated_log_is_counted_exactly_by_five_nodes() {
    replayed(5);
}

fn replayed(nodes: u16) {
    let folder = tempfile::tempdir().unwrap();
    let log = log(folder.path().join("access.log"));
    let (lines, admitted) = expected(&log);
    assert!(admitted < lines, "some clients must exceed the limit");
    let cluster = Dev::start(&DevOptions {
        nodes,
        policies: PER_IP,
        more: &PATIENT,
    });
    let urls = cluster.urls();
    let log = log.display().to_string();
    let output = run(&[
        "replay", "--json", "--policy", "default", "--log", &log, "--to", &urls,
    ]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let counts = [
        "sent",
        "admitted",
        "refused",
        "errors",
        "degraded",
        "unreadable",
    ];
    let counted = counts.map(|name| report[name].as_u64().unwrap());
    assert_eq!(
        counted,
        [lines, admitted, lines - admitted, 0, 0, 0],
        "{report}"
    );
    assert_eq!(report["limits"][0]["admitted"], admitted);
    assert_eq!(cluster.end(), Some(0));
}

/// Writes 10,000 requests: some clients far above the limit, most below.
fn log(generated: PathBuf) -> PathBuf {
    let mut lines = String::new();
    for number in 0_u64..10_000 {
        // Skewed towards small numbers.
        let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        let client = (random * random) >> 37;
        let (high, low) = (client / 250, client % 250);
        lines.push_str(&format!(
            "10.1.{high}.{low} - - [17/May/2015:10:05:03 +0000] \"GET /{number} HTTP/1.1\" 200 1 \"-\" \"-\"\n"
        ));
    }
    fs::write(&generated, lines).unwrap();
    generated
}

/// The number of lines in a log, and how many a limit of 20 per client admits.
fn expected(log: &Path) -> (u64, u64) {
    let text = fs::read_to_string(log).unwrap();
    let mut clients: HashMap<&str, u64> = HashMap::new();
    for line in text.lines() {
        *clients.entry(line.split(' ').next().unwrap()).or_default() += 1;
    }
    (
        clients.values().sum(),
        clients.values().map(|count| count.min(&20)).sum(),
    )
}

#[test]
fn concurrent_checks_through_all_nodes_admit_exactly_the_limit() {
    let cluster = Dev::start(&DevOptions {
        nodes: 3,
        policies: &PER_IP.replace("limit = 20", "limit = 1000"),
        more: &PATIENT,
    });
    let mut clients = Vec::new();
    for client in 0..8 {
        let urls: Vec<_> = cluster.nodes.iter().map(|node| node.http.clone()).collect();
        clients.push(thread::spawn(move || {
            let mut nodes: Vec<_> = urls
                .iter()
                .map(|url| crate::harness::Node::new(url))
                .collect();
            let mut admitted = 0;
            for number in 0..500 {
                let place = (number + client) % nodes.len();
                let answer = nodes[place].check("192.0.2.1").unwrap();
                assert!(!answer.is_degraded(), "{}", answer.text);
                admitted += u64::from(answer.is_allowed());
            }
            admitted
        }));
    }
    let admitted: u64 = clients
        .into_iter()
        .map(|client| client.join().unwrap())
        .sum();
    assert_eq!(admitted, 1000);
}
