//! P3 at shutdown: a check delayed by `?wait=true` gets its response, even if the node cannot hand off its keys.

use std::{fs, thread, time::Duration};

use serde_json::json;

use super::{owner_of, until_settled};
use crate::harness::{Dev, DevOptions, Signal, is_node, send_signal, until};

/// The second request of a client waits for 45 s, within the longest wait of a minute.
const EVEN: &str = r#"
[[limit]]
name = "per-ip"
key = ["ip"]
algorithm = "leaky-bucket"
limit = 80
window = "1h"
"#;
/// The timeout for a node to leave.
const LEAVE: Duration = Duration::from_secs(12);

#[test]
#[ignore = "long tier"]
fn a_waiting_check_gets_its_response_even_if_handoff_fails() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies: EVEN,
        more: &[],
    });
    hold_for_a_minute(&mut cluster);
    let mut clients = (1..=250).map(|number| format!("192.0.2.{number}"));
    let client = clients.find(|ip| owner_of(&cluster, 0, ip).as_deref() == Some("n1"));
    let client = client.unwrap();
    let first = cluster.node(0).check(&client).unwrap();
    assert_eq!(first.body["delay_ms"], 0, "{}", first.text);
    let leaving = cluster.nodes[0].clone();
    let mut node = cluster.node(0);
    let body = json!({ "attributes": { "ip": client } }).to_string();
    let held = thread::spawn(move || node.post("/v1/check?wait=true", body));
    until("the second is counted", LEAVE, || {
        let path = format!("/v1/keys?limit=per-ip&attr.ip={client}");
        let answer = cluster.node(0).get(&path).ok()?;
        (answer.body["used"].as_u64()? == 2).then_some(())
    });
    send_signal(cluster.nodes[1].pid, Signal::Stop);
    send_signal(leaving.pid, Signal::Terminate);
    until("the node has left", LEAVE, || {
        (!is_node(&leaving)).then_some(())
    });
    let answer = held.join().unwrap().unwrap();
    let left = answer.body["retry_after_ms"].as_u64();
    assert!(answer.status == 429 && left > Some(0), "{}", answer.text);
    let log = cluster.log(0);
    assert!(!log.contains("leaving has taken too long"), "{log}");
}

/// Restarts the first node with a maximum wait of one minute.
fn hold_for_a_minute(cluster: &mut Dev) {
    let node = cluster.nodes[0].clone();
    let text = fs::read_to_string(&node.config).unwrap();
    let patient = text.replace("\n[http]\n", "\n[http]\nmax_wait_ms = 60000\n");
    assert_ne!(patient, text);
    fs::write(&node.config, patient).unwrap();
    send_signal(node.pid, Signal::Terminate);
    until("the node has left", LEAVE, || {
        (!is_node(&node)).then_some(())
    });
    cluster.restart(0);
    until_settled(cluster, &[0, 1]);
}
