//! P3: a stalled or closed log reader does not affect a node.

use std::{
    io::{self, Write as _},
    thread,
    time::Duration,
};

use crate::harness::{Dev, DevOptions, PATIENT, until};

const POLICIES: &str =
    "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 1000\nwindow = \"1h\"\n";
/// How long members may take to agree.
const SETTLED: Duration = Duration::from_secs(30);
const KEYS: usize = 20;

#[test]
fn a_stalled_log_reader_does_not_block_a_node() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 3,
        policies: POLICIES,
        more: &PATIENT,
    });
    let (_reader, full) = full_pipe();
    cluster.stop(0);
    cluster.restart_to(0, full);
    until_all_see(&cluster, &["n1", "n2", "n3"]);
    let (reader, unread) = io::pipe().unwrap();
    drop(reader);
    cluster.stop(1);
    cluster.restart_to(1, unread);
    until_all_see(&cluster, &["n1", "n2", "n3"]);

    assert_eq!(cluster.stop(1), Some(0));
    cluster.until_seen(0, "n1 sees that n2 has left", SETTLED, |seen| {
        seen.active() == ["n1", "n3"]
    });
    let mut node = cluster.node(0);
    until("n1 asks the owners", SETTLED, || {
        let mut keys = (0..KEYS).map(|key| node.check(&format!("192.0.2.{key}")).unwrap());
        keys.all(|answer| answer.is_allowed() && !answer.is_degraded())
            .then_some(())
    });
    assert_eq!(cluster.stop(0), Some(0));
}

/// A full pipe, which blocks writes while its reader is open.
fn full_pipe() -> (io::PipeReader, io::PipeWriter) {
    let (reader, writer) = io::pipe().unwrap();
    let mut filling = writer.try_clone().unwrap();
    thread::spawn(move || while filling.write_all(&[b'.'; 4096]).is_ok() {});
    (reader, writer)
}

fn until_all_see(cluster: &Dev, active: &[&str]) {
    for number in 0..cluster.nodes.len() {
        cluster.until_seen(number, "all members are active", SETTLED, |seen| {
            seen.active() == active
        });
    }
}
