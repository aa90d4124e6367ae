//! `docker stop` of a node under load: it exits with 0, and no client sees an error.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
};

use serde_json::json;
use tollgate::http_client::{Call, CallError};

use crate::{
    cluster::{Cluster, NODES},
    compose::UP,
    engine::{Engine, docker, print_line},
    node::NodeClient,
    wait::until,
};

const CLIENTS: usize = 16;
/// The number of checks before the stop, and again after it.
const ENOUGH: u64 = 2_000;
/// Units an hour: all are admitted.
const LIMIT: u64 = 1_000_000;

#[test]
#[ignore = "needs Docker"]
fn a_node_stopped_under_load_completes_accepted_requests() {
    let engine = Engine::acquire();
    let cluster = Cluster::start(engine, LIMIT);
    // Use the containers' addresses, because a published port accepts connections even if the node is down.
    let addresses = cluster.nodes.iter().map(|node| node.address);
    let urls: Vec<_> = addresses
        .map(|address| format!("http://{address}:7600"))
        .collect();
    let is_over = Arc::new(AtomicBool::new(false));
    let asked = Arc::new(AtomicU64::new(0));
    let mut clients = Vec::new();
    for client in 0..CLIENTS {
        let (urls, is_over, asked) = (urls.clone(), Arc::clone(&is_over), Arc::clone(&asked));
        clients.push(thread::spawn(move || ask(client, &urls, &is_over, &asked)));
    }
    let enough = |number| {
        until("the load goes on", UP, || {
            (asked.load(Ordering::Relaxed) >= number).then_some(())
        });
    };
    for node in cluster.nodes.iter().take(3) {
        enough(asked.load(Ordering::Relaxed) + ENOUGH);
        docker(&["stop", "--time=15", &node.container.id]);
        let code = docker(&[
            "inspect",
            "--format",
            "{{.State.ExitCode}}",
            &node.container.id,
        ]);
        assert_eq!(code, "0", "{} was killed or failed", node.name);
    }
    enough(asked.load(Ordering::Relaxed) + ENOUGH);
    is_over.store(true, Ordering::Relaxed);
    let errors: Vec<String> = clients
        .into_iter()
        .flat_map(|client| client.join().unwrap())
        .collect();
    let asked = asked.load(Ordering::Relaxed);
    print_line(&format!(
        "three of {NODES} stopped under load: {asked} checks, {} errors",
        errors.len()
    ));
    assert!(errors.is_empty(), "{errors:#?}");
}

/// Runs one client, which moves to the next node if its own refuses connections. Returns its errors.
fn ask(client: usize, urls: &[String], is_over: &AtomicBool, asked: &AtomicU64) -> Vec<String> {
    let mut nodes: Vec<_> = urls
        .iter()
        .map(|url| NodeClient::at(url.clone(), ""))
        .collect();
    let number = client % nodes.len();
    nodes.rotate_left(number);
    let body = json!({"attributes": {"ip": format!("192.0.2.{client}")}}).to_string();
    let mut errors = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        match nodes[0].status(Call::post("/v1/check", body.clone().into())) {
            Ok(200) => {}
            Ok(status) => errors.push(format!("status {status}")),
            Err(CallError::Connect { .. }) => {
                nodes.rotate_left(1);
                continue;
            }
            Err(error) => errors.push(error.to_string()),
        }
        asked.fetch_add(1, Ordering::Relaxed);
    }
    errors
}
