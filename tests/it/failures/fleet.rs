//! Large clusters, CPU pressure and network faults, with real processes: `.ci/long fleet`.
//!
//! The nodes have default timeouts and need the CPU, so the tests run one at a time. They print durations; the
//! simulator asserts them.

#![allow(clippy::print_stdout, reason = "each test prints its figures")]

mod faults;
mod idle;
pub(crate) mod network;
mod regions;
mod repeated_faults;
mod scale;

use std::{ops::Range, time::Duration};

use serde_json::json;

use crate::harness::{Answered, Dev, DevOptions, Node, hold, now, until};

/// A longer wait is a hang.
const PATIENCE: Duration = Duration::from_secs(120);

/// A cluster with default settings and one hard limit for each key.
fn start(nodes: u16, limit: u64) -> Dev {
    Dev::start_alone(&DevOptions {
        nodes,
        policies: &policies(limit),
        more: &[],
    })
}

fn policies(limit: u64) -> String {
    format!(
        "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = {limit}\nwindow = \"1h\"\nhard = true\n"
    )
}

/// Waits until exactly these nodes are active, reach each other and move no slots. Returns how long that took.
pub(crate) fn settle(cluster: &Dev, members: impl IntoIterator<Item = usize>) -> Duration {
    let begun = now();
    let mut nodes: Vec<_> = members.into_iter().map(|it| cluster.node(it)).collect();
    let count = nodes.len();
    let (mut placement, mut agreeing) = (String::new(), 0);
    while agreeing < count {
        let seen = settled_placement(&mut nodes[0], count);
        assert!(
            begun.elapsed() < PATIENCE,
            "not settled after {PATIENCE:?}: {seen:?}"
        );
        if let Ok(seen) = seen {
            agreeing = if seen == placement { agreeing + 1 } else { 1 };
            placement = seen;
            nodes.rotate_left(1);
        } else {
            agreeing = 0;
            hold(Duration::from_millis(200));
        }
    }
    begun.elapsed()
}

fn settled_placement(node: &mut Node, count: usize) -> Result<String, String> {
    let answer = node.get("/v1/cluster").map_err(|error| error.to_string())?;
    let (members, motion) = (
        answer.body["members"].as_array().unwrap(),
        &answer.body["motion"],
    );
    let is_settled = members.len() == count
        && members
            .iter()
            .all(|it| it["phase"] == "active" && it["reachable"] == true)
        && motion["slots_in"] == 0
        && motion["slots_out"] == 0;
    is_settled
        .then(|| answer.body["placement"].to_string())
        .ok_or(answer.text)
}

fn until_ready(cluster: &Dev, node: usize) {
    let mut api = cluster.node(node);
    until("the node is ready", PATIENCE, || {
        api.get("/readyz").ok().filter(|it| it.status == 200)
    });
}

/// Waits until a whole round of fresh keys is decided without a mark, and asserts that those counts are exact.
///
/// Without this, a cluster that marked every response would pass any bound on unmarked admissions.
fn assert_recovers(cluster: &Dev, members: Range<usize>, limit: u64) {
    const KEYS: usize = 200;
    let mut entries = members.cycle();
    let mut keys = 0_u32..;
    let mut is_next_key_unmarked = || {
        let ip = format!("fresh-{}", keys.next().unwrap());
        let responses = [limit - 1, 1, 1].map(|cost| {
            let check = json!({"attributes": {"ip": ip}, "cost": cost});
            let mut entry = cluster.node(entries.next().unwrap());
            entry.post("/v1/check", check.to_string()).unwrap()
        });
        let has_failed_over = |response: &Answered| {
            response.is_degraded() || response.limit()["decided_by"] == "standby"
        };
        if responses.iter().any(has_failed_over) {
            return false;
        }
        let admissions = responses.each_ref().map(Answered::is_allowed);
        assert_eq!(admissions, [true, true, false], "{responses:#?}");
        true
    };
    until("fresh keys are unmarked", PATIENCE, || {
        (0..KEYS).all(|_| is_next_key_unmarked()).then_some(())
    });
}
