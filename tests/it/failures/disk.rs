//! P3: a node keeps serving while its disk writes are blocked.

use std::{process::Command, time::Duration};

use crate::harness::{Dev, DevOptions, PATIENT};

const POLICIES: &str = "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 1\nwindow = \"1h\"\n";
const SETTLED: Duration = Duration::from_secs(30);

#[test]
fn a_stalled_disk_delays_no_check() {
    let mut cluster = Dev::start(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &PATIENT,
    });
    cluster.stop(0);
    // Opening it for writing waits for a reader, and there is none.
    let hanging = cluster.folder.join("n1/generation.new");
    let made = Command::new("mkfifo").arg(hanging).status();
    assert!(made.unwrap().success());
    cluster.restart(0);
    cluster.until_seen(0, "it is back", SETTLED, |seen| seen.active().len() == 2);
    let mut node = cluster.node(0);
    assert!(node.check("192.0.2.1").unwrap().is_allowed());
    assert!(!node.check("192.0.2.1").unwrap().is_allowed());
    assert_eq!(cluster.stop(0), Some(0));
}
