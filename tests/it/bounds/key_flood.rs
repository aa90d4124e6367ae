//! P7, over a real process: a flood of keys cannot reset a limit, and memory is bounded.

use std::{ops::Range, time::Duration};

use serde_json::{Value, json};

use crate::{
    failures::fleet::settle,
    harness::{
        Dev, DevOptions, Node, PATIENT, Signal, assert_exit, resident_bytes, send_signal, until,
    },
};

/// Keys of the flood.
const KEYS: u32 = 1_000_000;
/// Checks of one request.
const BATCH: u32 = 1000;
/// The counters' memory, in MiB.
const MEMORY_MB: u64 = 16;
/// The memory allowed for buffers and the allocator, in addition to the counters.
const SLACK_MB: u64 = 48;
/// The client whose limit must stay exhausted.
const HELD: &str = "192.0.2.1";

#[test]
#[ignore = "long tier"]
fn a_flood_of_keys_does_not_reset_a_limit_of_twenty() {
    let flood = flooded(20);
    assert_eq!(flood.readmitted, 0, "the limit was reset");
    assert_eq!(
        flood.dropped("at_limit"),
        0,
        "keys below their limit go first"
    );
    assert!(flood.dropped("live") > 0, "the flood was none");
}

/// With a limit of one, every key is exhausted. The first to recover is evicted, and that is the held key.
#[test]
#[ignore = "long tier"]
fn evictions_of_exhausted_keys_are_counted() {
    let flood = flooded(1);
    assert!(flood.dropped("at_limit") > 0);
    assert!(
        flood.readmitted <= flood.dropped("at_limit"),
        "a limit was reset and not counted"
    );
    let gone: u64 = ["expired", "live", "at_limit"]
        .map(|kind| flood.dropped(kind))
        .iter()
        .sum();
    let held = metric(&flood.metrics, "tollgate_store_keys ");
    assert_eq!(
        held + gone,
        u64::from(KEYS) + 1 + flood.readmitted,
        "a counter is lost"
    );
}

fn site_with_quotas(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: r#"limit = [
            { name = "quota", key = ["customer"], limit = 1000, algorithm = "fixed-window", window = "3660d" },
            { name = "minute", key = ["ip"], limit = 100, window = "1m" },
            { name = "hour", key = ["ip"], limit = 100, window = "1h" },
            { name = "day", key = [["user", "ip"]], limit = 100, window = "1d" },
        ]"#,
        more: &[&["--max-memory-mb", "16"], &PATIENT[..]].concat(),
    })
}

/// Charges each customer more than half of its quota, and returns how many were admitted.
fn charge_quotas(node: &mut Node, customers: Range<u32>) -> usize {
    let results = crate::monitoring::events::charge(node, customers, 600);
    results
        .iter()
        .filter(|result| result["allowed"] == true)
        .count()
}

#[test]
#[ignore = "long tier"]
fn quotas_outlast_a_flood_a_restart_and_a_kill() {
    let mut cluster = site_with_quotas(3);
    let node = &mut cluster.node(0);
    assert_eq!(charge_quotas(node, 0..96_000), 96_000);
    (0..50).for_each(|batch| flood(node, batch * BATCH));
    cluster.stop(1);
    cluster.restart(1);
    settle(&cluster, 0..3);
    (50..75).for_each(|batch| flood(node, batch * BATCH));
    send_signal(cluster.nodes[2].pid, Signal::Kill);
    settle(&cluster, 0..2);
    (75..100).for_each(|batch| flood(node, batch * BATCH));
    assert!(node.metric("tollgate_store_evictions_total{kind=\"live\"}") > 0);
    assert_eq!(charge_quotas(node, 0..96_000), 0);
}

#[test]
#[ignore = "long tier"]
fn a_node_advises_before_a_flood_could_reset_a_quota() {
    let cluster = site_with_quotas(1);
    let node = &mut cluster.node(0);
    let status = || {
        assert_exit(
            &cluster.folder,
            &format!("status --to {}", cluster.nodes[0].http),
            0,
            "",
        )
    };
    charge_quotas(node, 0..60_000);
    assert!(!status().contains("quotas and bans need"));
    let mut customers = 60_000;
    until("the node advises", Duration::from_secs(120), || {
        if customers < 68_000 {
            charge_quotas(node, customers..customers + 1_000);
            customers += 1_000;
        }
        status().contains("quotas and bans need 7").then_some(())
    });
    (0..30).for_each(|batch| flood(node, batch * BATCH));
    assert_eq!(charge_quotas(node, 0..customers), 0);
}

/// The result of a flood.
struct Flood {
    /// How often the held key was admitted again.
    readmitted: u64,
    metrics: String,
}

impl Flood {
    fn dropped(&self, kind: &str) -> u64 {
        metric(
            &self.metrics,
            &format!("tollgate_store_evictions_total{{kind=\"{kind}\"}} "),
        )
    }
}

/// Floods a node while one key stays at its limit.
fn flooded(limit: u64) -> Flood {
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies: &format!(
            "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = {limit}\nwindow = \"1h\"\n"
        ),
        more: &[&["--max-memory-mb", "16"], &PATIENT[..]].concat(),
    });
    let mut node = cluster.node(0);
    for _ in 0..limit {
        assert!(node.check(HELD).unwrap().is_allowed());
    }
    let process_id = cluster.nodes[0].pid;
    let before = resident_bytes(process_id);
    let mut readmitted = 0;
    for first in (0..KEYS).step_by(usize::try_from(BATCH).unwrap()) {
        flood(&mut node, first);
        let held = node.check(HELD).unwrap();
        assert!(!held.is_degraded(), "{}", held.text);
        readmitted += u64::from(held.is_allowed());
    }
    if let (Some(before), Some(after)) = (before, resident_bytes(process_id)) {
        let most = before + ((MEMORY_MB + SLACK_MB) << 20);
        assert!(
            after < most,
            "{} MiB resident, {} before",
            after >> 20,
            before >> 20
        );
    }
    let metrics = node.get("/metrics").unwrap().text;
    Flood {
        readmitted,
        metrics,
    }
}

fn flood(node: &mut Node, first: u32) {
    let checks: Vec<Value> = (first..first + BATCH)
        .map(|number| json!({ "attributes": { "ip": format!("flood-{number}") } }))
        .collect();
    let answer = node
        .post("/v1/checks", json!({ "checks": checks }).to_string())
        .unwrap();
    assert_eq!(answer.status, 200, "{}", answer.text);
}

/// The integer value of the series with this name and labels.
fn metric(metrics: &str, series: &str) -> u64 {
    let value = metrics.lines().find_map(|line| line.strip_prefix(series));
    let value = value.unwrap_or_else(|| panic!("no {series} in\n{metrics}"));
    value.trim_end_matches(".0").parse().unwrap()
}
