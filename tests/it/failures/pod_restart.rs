//! A node in a temporary data directory resumes after a restart, without the wait of a new pod.

use std::process::Command;

use crate::harness::{
    Host,
    host::{PATIENCE, hosts},
    until,
};

const TEMPORARY: &str = "TOLLGATE_TEMPORARY_DATA_DIR";

/// A lone node whose seed's name lists only itself.
fn node(host: &Host, dns_ttl: &str, is_temporary: bool) -> Command {
    let mut command = host.command(&format!(
        "node --policies policies.toml --secret-file secret --join localhost:{} --dns-ttl {dns_ttl}",
        host.quic.port()
    ));
    command.env(TEMPORARY, is_temporary.to_string());
    command
}

/// Starts the node, and kills it once its status says that it waits.
fn assert_waits(host: &Host, is_temporary: bool) {
    let _node = host.spawn(&mut node(host, "4m", is_temporary));
    let mut api = host.api();
    until("the node waits for DNS", PATIENCE, || {
        let status = api.get("/v1/cluster").ok()?.text;
        assert_eq!(api.get("/readyz").unwrap().status, 503);
        status.contains("dns_ttl").then_some(())
    });
}

#[test]
fn only_a_node_that_was_active_in_its_pod_skips_the_wait_for_dns() {
    let [host] = hosts();
    assert_waits(&host, true);
    assert!(!host.path("tollgate-data/was_active").exists());

    let first = host.start_command(&mut node(&host, "1s", true));
    until("the node has recorded that it is active", PATIENCE, || {
        host.path("tollgate-data/was_active").exists().then_some(())
    });
    drop(first);
    // The wait would be longer than the test's patience.
    drop(host.start_command(&mut node(&host, "4m", true)));
    assert_waits(&host, false);
}

#[test]
fn the_variable_must_be_a_boolean() {
    let [host] = hosts();
    let output = node(&host, "1s", true)
        .arg("--until-stdin-ends")
        .env(TEMPORARY, "maybe")
        .output()
        .unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(crate::harness::text(&output.stderr).contains("expected true or false"));
}
