//! Secret rotation and certificate renewal under load. Connections are replaced every second, so each
//! step is tested by new handshakes.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use serde_json::Value;

use super::{Host, PATIENCE, POLICIES, Process};
use crate::harness::until;

const KEYS: u64 = 31;
const SETTINGS: &str = "secret_file = 'secret'
check_deadline_ms = 5000
forward_timeout_ms = 4000
[quic]
max_connection_age = '1s'
";

#[test]
#[ignore = "slow"]
fn rotation_keeps_counts_for_running_and_joining_nodes() {
    let [a, b, c, late, retired] = [(); 5].map(|()| Host::new());
    let old = a.run("keygen");
    let _nodes = start_cluster(&[&a, &b, &c], &old, "");
    let new = a.run("keygen --rotate secret");

    let sent = under_load(&[&a, &b, &c], || {
        for (step, file) in (1..).zip([format!("{old}{new}"), format!("{new}{old}"), new.clone()]) {
            // One node runs a step ahead of its peers until it has reconnected to them.
            for group in [&[&a][..], &[&b, &c]] {
                for host in group {
                    host.write("secret", &file);
                    host.until_logged("new certificates are in force", step);
                }
                until_reconnected(&a);
            }
        }
    });
    for host in [&a, &b, &c] {
        assert_eq!(
            host.logged("refused a connection"),
            0,
            "{}",
            host.read("log")
        );
    }

    let flags = configure(&retired, &a, &old, "");
    let _retired = retired.spawn(&mut retired.command(&format!("node {flags}")));
    let _late = late.start(&configure(&late, &a, &new, ""));
    retired.until_logged("stays out of the cluster", 1);
    until_settled(&[&a, &b, &c, &late]);
    assert_eq!(total_used(&late), sent);
}

#[test]
#[ignore = "long tier"]
fn certificates_are_renewed_before_they_expire() {
    let hosts = [(); 3].map(|()| Host::new());
    let hosts = hosts.each_ref();
    let _nodes = start_cluster(
        &hosts,
        &hosts[0].run("keygen"),
        "certificate_lifetime = '10s'",
    );
    // Renewal continues from the last valid secret.
    hosts[0].write("secret", "damaged");
    let sent = under_load(&hosts, || {
        for host in hosts {
            // Seven renewals take more than two lifetimes.
            host.until_logged("renewed this node's certificate", 7);
            until_reconnected(host);
        }
    });
    assert_eq!(total_used(hosts[0]), sent);
    assert_eq!(hosts[0].api().metric("tollgate_certificates_rejected"), 1);
    for host in hosts {
        assert!((1..=10_000).contains(&view(host)["certificate_remaining_ms"].as_u64().unwrap()));
        assert_eq!(
            host.logged("refused a connection"),
            0,
            "{}",
            host.read("log")
        );
    }
}

/// Writes a host's files and returns its flags.
fn configure(host: &Host, seed: &Host, secret: &str, more_settings: &str) -> String {
    host.write("secret", secret);
    host.write("policies.toml", POLICIES.replace("20", "1000000"));
    host.write("node.toml", format!("{SETTINGS}{more_settings}"));
    format!("--config node.toml --join {}", seed.quic)
}

pub(super) fn start_cluster(hosts: &[&Host], secret: &str, more_settings: &str) -> Vec<Process> {
    let start = |host: &&Host| host.start(&configure(host, hosts[0], secret, more_settings));
    let nodes = hosts.iter().map(start).collect();
    until_settled(hosts);
    nodes
}

fn view(host: &Host) -> Value {
    host.api().get("/v1/cluster").unwrap().body
}

/// Whether the view has exactly `size` members, all active and in agreement, and no handoff.
pub(crate) fn is_settled(view: &Value, size: usize) -> bool {
    let agrees = |it: &Value| it["phase"] == "active" && it["placement"] == view["placement"];
    view["members"]
        .as_array()
        .is_some_and(|all| all.len() == size && all.iter().all(agrees))
        && view["motion"]["slots_in"] == 0
        && view["motion"]["slots_out"] == 0
}

pub(super) fn until_settled(hosts: &[&Host]) {
    until("the cluster settles", PATIENCE, || {
        hosts
            .iter()
            .all(|host| is_settled(&view(host), hosts.len()))
            .then_some(())
    });
}

/// Waits until the host has opened a new connection to each peer.
fn until_reconnected(host: &Host) {
    let mut api = host.api();
    let mut counters = || -> Vec<String> {
        let metrics = api.get("/metrics").unwrap().text;
        let lines = metrics
            .lines()
            .filter(|line| line.starts_with("tollgate_peer_connects_total"));
        lines.map(str::to_owned).collect()
    };
    let before = counters();
    assert_eq!(before.len(), 2);
    until("new connections", PATIENCE, || {
        counters()
            .iter()
            .all(|line| !before.contains(line))
            .then_some(())
    });
}

/// Sends checks through all hosts during `change`, and returns their number. Each must be counted exactly.
fn under_load(hosts: &[&Host], change: impl FnOnce()) -> u64 {
    thread::scope(|scope| {
        let (running, stopped) = mpsc::channel::<()>();
        let load = scope.spawn(move || {
            let mut nodes: Vec<_> = hosts.iter().map(|host| host.api()).collect();
            let mut sent = 0;
            while stopped.recv_timeout(Duration::from_millis(10)) == Err(RecvTimeoutError::Timeout)
            {
                for node in &mut nodes {
                    let response = node.check(&format!("192.0.2.{}", sent % KEYS)).unwrap();
                    assert!(
                        response.is_allowed() && !response.is_degraded(),
                        "{}",
                        response.text
                    );
                    assert_eq!(
                        response.limit()["used"],
                        sent / KEYS + 1,
                        "{}",
                        response.text
                    );
                    sent += 1;
                }
            }
            sent
        });
        change();
        drop(running);
        let sent = load.join().unwrap();
        assert!(sent > KEYS);
        sent
    })
}

pub(super) fn total_used(host: &Host) -> u64 {
    let mut api = host.api();
    let used = |key| {
        let path = format!("/v1/keys?limit=per-ip&attr.ip=192.0.2.{key}");
        until("the owner responds", PATIENCE, || {
            api.get(&path).unwrap().body["used"].as_u64()
        })
    };
    (0..KEYS).map(used).sum()
}
