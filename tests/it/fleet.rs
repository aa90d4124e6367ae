//! Large clusters, CPU pressure and network faults, with real processes: `.ci/long fleet`.
//!
//! These tests measure time and CPU use, so they run one at a time on an idle machine.

#![allow(clippy::print_stdout, reason = "each test prints its figures")]

mod deploys;
mod faults;
mod idle;
mod latency;
mod network;
mod regions;
mod scale;

use std::time::Duration;

use crate::harness::{Dev, DevOptions, Node, hold, now, until};

/// The limit for waits that have no stated bound.
const PATIENCE: Duration = Duration::from_secs(60);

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

/// The size of a large cluster: `FLEET_NODES`, or else `default`.
fn size(default: u16) -> u16 {
    let nodes = std::env::var_os("FLEET_NODES");
    nodes.map_or(default, |nodes| {
        nodes
            .to_string_lossy()
            .parse()
            .expect("FLEET_NODES is a number")
    })
}

/// Waits until exactly these nodes are active, reach each other and move no slots. Returns how long that took.
fn settle(cluster: &Dev, members: impl IntoIterator<Item = usize>) -> Duration {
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

/// How often all nodes together have logged a message.
fn logged(cluster: &Dev, message: &str) -> usize {
    (0..cluster.nodes.len())
        .map(|node| cluster.log(node).matches(message).count())
        .sum()
}
