//! Stored counts stay readable with a generated or rotated secret.

use std::thread;

use super::{
    Host, PATIENCE,
    cluster::{start_cluster, total_used},
};
use crate::harness::until;

#[test]
fn a_single_node_keeps_its_counts_also_as_the_start_of_a_cluster() {
    let host = Host::new();
    for (flags, used) in [("", 1), ("", 2), ("--secret-file tollgate-data/secret", 3)] {
        let node = host.start(&format!("--policies policies.toml {flags}"));
        assert_eq!(host.api().check("192.0.2.1").unwrap().limit()["used"], used);
        node.stop();
    }
}

#[test]
fn a_full_restart_with_a_rotated_secret_and_a_new_node_keeps_counts() {
    let [a, b, late] = [(); 3].map(|()| Host::new());
    let nodes = start_cluster(&[&a, &b], &a.run("keygen"), "");
    let mut api = a.api();
    for key in 0..30 {
        assert!(api.check(&format!("192.0.2.{key}")).unwrap().is_allowed());
    }
    thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| node.stop());
        }
    });
    let rotated = a.run("keygen --rotate secret");
    let _nodes = start_cluster(&[&late, &b, &a], &rotated, "");
    until("all counts are restored", PATIENCE, || {
        (total_used(&late) == 30).then_some(())
    });
}
