//! Envoy's rate limit service on real nodes. `programs::envoy` tests it with real clients.

mod access;
mod command;
mod counting;
mod failover;
pub(crate) mod gateway;
mod grpc_client;
mod migration;
mod reload;

use std::{fs, time::Duration};

use serde_json::{Value, json};
use tollgate::http_client::Call;

use crate::harness::{Answered, Dev, DevOptions, Node, PATIENT, until};

pub(crate) const TOKEN: &str = "0123456789abcdef";
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Its windows are a year long, so that tests do not cross their end.
pub(crate) const LIMITS: &str = include_str!("envoy/limits.yaml");

/// Starts a cluster whose configuration is `envoy/limits.yaml` in its folder.
pub(crate) fn start(nodes: u16, yaml: &str) -> Dev {
    start_with(Dev::start, nodes, yaml, &PATIENT)
}

pub(crate) fn start_with(
    start: fn(&DevOptions<'_>) -> Dev,
    nodes: u16,
    yaml: &str,
    flags: &[&str],
) -> Dev {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("limits.yaml"), yaml).unwrap();
    let more = [flags, &["--envoy-config", folder.path().to_str().unwrap()]].concat();
    start(&DevOptions {
        nodes,
        policies: "",
        more: &more,
    })
}

/// Restarts the first node with more lines in these tables of its file; `""` is the top level. The cluster
/// needs a second node, because `dev` ends with its last one.
pub(crate) fn reconfigure(cluster: &mut Dev, additions: &[(&str, &str)]) {
    cluster.stop(0);
    let mut text = fs::read_to_string(&cluster.nodes[0].config).unwrap();
    for (table, lines) in additions {
        text = text.replacen(table, &format!("{table}\n{lines}\n"), 1);
    }
    fs::write(&cluster.nodes[0].config, text).unwrap();
    cluster.restart(0);
    until("the node is ready", PATIENCE, || {
        cluster
            .node(0)
            .get("/healthcheck")
            .ok()
            .filter(|answer| answer.text == "OK")
    });
    // Until then, refunds are queued instead of confirmed.
    for number in 0..cluster.nodes.len() {
        let mut node = cluster.node(number);
        until("the handoff is complete", PATIENCE, || {
            let view = node
                .call(Call {
                    token: Some(TOKEN),
                    ..Call::read("/v1/cluster")
                })
                .ok()?
                .body;
            let members = view["members"].as_array()?.iter();
            let active =
                members.filter(|member| member["phase"] == "active" && member["reachable"] == true);
            let is_still = view["motion"]["slots_in"] == 0 && view["motion"]["slots_out"] == 0;
            (is_still && active.count() == cluster.nodes.len()).then_some(())
        });
    }
}

/// A descriptor from `key=value,key=value`, with the other fields of `extra`.
fn descriptor(entries: &str, mut extra: Value) -> Value {
    let pairs = entries.split(',').filter_map(|pair| pair.split_once('='));
    extra["entries"] = pairs
        .map(|(key, value)| json!({"key": key, "value": value}))
        .collect();
    extra
}

fn request(descriptors: &[Value]) -> Value {
    json!({"domain": "site", "descriptors": descriptors})
}

fn post(node: &mut Node, descriptors: &[Value]) -> Answered {
    node.post("/json", request(descriptors).to_string())
        .unwrap()
}

/// Sends descriptors that are separated by spaces.
fn hit(node: &mut Node, descriptors: &str) -> Answered {
    let descriptors: Vec<_> = descriptors
        .split(' ')
        .map(|entries| descriptor(entries, json!({})))
        .collect();
    post(node, &descriptors)
}

/// The HTTP status, then what remains for each descriptor: `-` if it has no limit, with `!` if it is over.
fn summary(answer: &Answered) -> String {
    let statuses = answer.body["statuses"].as_array().into_iter().flatten();
    statuses.fold(answer.status.as_str().to_owned(), |text, status| {
        let absent = if status["currentLimit"].is_null() {
            "-"
        } else {
            "0"
        };
        let remaining = status
            .get("limitRemaining")
            .map_or_else(|| absent.to_owned(), Value::to_string);
        format!(
            "{text} {remaining}{}",
            if status["code"] == "OK" { "" } else { "!" }
        )
    })
}
