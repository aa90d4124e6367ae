//! A node that loses an essential task stops with an error. In a debug build,
//! `TOLLGATE_TEST_PANIC` names a task that panics when it starts.

use std::{env, process::Command, thread};

use tollgate_embedded::Builder;
use tollgate_ratelimit::Check;

use crate::harness::{
    Host, Ports, Process,
    host::{PATIENCE, POLICIES, hosts},
    text, until,
};

const VARIABLE: &str = "TOLLGATE_TEST_PANIC";
/// The tasks of a node without peers.
const TASKS: [&str; 20] = [
    "membership",
    "routing",
    "maintenance",
    "handoff",
    "adjustments",
    "override sync",
    "QUIC listener",
    "peer connections",
    "client connections",
    "client streams",
    "HTTP listener",
    "HTTP/3 listener",
    "gRPC listener",
    "Redis listener",
    "counter writer",
    "override writer",
    "events",
    "events-file",
    "events-spool",
    "events-webhook",
];

/// A host whose node runs every task of [`TASKS`]. Its webhook's port is closed.
fn full_host(webhook: &Ports) -> Host {
    let host = Host::new();
    host.write("webhook.secret", format!("whsec_{}", "A".repeat(44)));
    let settings = format!(
        "workers = 2\ngrpc.socket = 'grpc.sock'\nredis.socket = 'redis.sock'\n[persistence]\n\
         [events]\nfile = 'events.jsonl'\nwebhook = 'http://{}'\n\
         webhook_secret_file = 'webhook.secret'",
        webhook.tcp
    );
    host.write("node.toml", settings);
    host
}

#[track_caller]
fn assert_fails(host: &Host, mut node: Process, task: &str) {
    let status = until(task, PATIENCE, || node.0.try_wait().unwrap());
    assert_eq!(status.code(), Some(3), "{task}");
    assert_eq!(host.logged("an essential task has stopped"), 1, "{task}");
    let error = format!("the {task} task stopped unexpectedly");
    assert_eq!(host.logged(&error), 1, "{task}");
}

#[test]
fn a_node_exits_with_an_error_that_names_the_task() {
    let webhook = Ports::reserve();
    thread::scope(|scope| {
        for task in TASKS {
            let host = full_host(&webhook);
            scope.spawn(move || {
                let node = host.spawn(host.command("node --config node.toml").env(VARIABLE, task));
                assert_fails(&host, node, task);
            });
        }
    });
}

#[test]
fn an_ordinary_stop_is_no_failure() {
    let webhook = Ports::reserve();
    let host = full_host(&webhook);
    host.start("--config node.toml").stop();
    assert_eq!(host.logged("essential"), 0);
}

#[test]
fn a_node_exits_if_a_task_for_a_peer_panics() {
    thread::scope(|scope| {
        for task in ["peer link", "peer timeouts", "credit"] {
            scope.spawn(move || {
                let [seed, host] = hosts();
                let policy = "limit = [{ name = 'a', key = ['ip'], limit = 9000, window = '1h', \
                              tolerance = 0.1 }]";
                seed.write("policies.toml", policy);
                host.write("policies.toml", policy);
                let flags = "--policies policies.toml --secret-file secret";
                let _seed = seed.start(flags);
                let mut command = host.command(&format!("node {flags} --join {}", seed.quic));
                let node = host.spawn(command.env(VARIABLE, task));
                // Credit starts with the checks of a key that the seed owns.
                let mut api = host.api();
                until(task, PATIENCE, || {
                    for number in 0..20 {
                        drop(api.check(&format!("192.0.2.{number}")));
                    }
                    (host.logged("an essential task") > 0).then_some(())
                });
                assert_fails(&host, node, task);
            });
        }
    });
}

/// Runs itself again as the application, because a test cannot safely set its own variables.
#[test]
fn an_embedded_node_reports_the_task_and_its_application_continues() {
    if env::var_os(VARIABLE).is_some() {
        return application();
    }
    for task in ["maintenance", "local calls", "local drain"] {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--nocapture", "an_embedded_node_reports_the_task"]);
        let output = command.env(VARIABLE, task).output().unwrap();
        let log = text(&output.stdout);
        assert!(output.status.success(), "{output:?}");
        assert!(log.contains(&format!("the {task} task stopped")), "{log}");
    }
}

fn application() {
    tracing_subscriber::fmt().init();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let node = runtime
        .block_on(Builder::from_text(POLICIES).start())
        .unwrap();
    let check = Check::policy("default").attribute("ip", "192.0.2.1");
    until("the node has stopped", PATIENCE, || {
        (!node.is_ready()).then_some(())
    });
    runtime.block_on(node.leave());
    assert!(runtime.block_on(node.check(&check)).is_err());
}
