//! Nodes whose QUIC listener, advertised address and seeds mix IPv4 and IPv6.

use crate::harness::{Host, text};

#[test]
fn a_node_that_cannot_reach_any_peer_refuses_to_start() {
    for (listen, advertise, seeds) in [
        ("0.0.0.0", "[::1]:1", "'[::1]:1', '[::1]:2'"),
        ("[::1]", "127.0.0.1:1", "'127.0.0.1:2'"),
    ] {
        let (code, log) = start_and_stop(listen, advertise, seeds);
        assert_eq!(code, Some(2), "{log}");
        assert!(log.contains("set quic.listen = \"[::]:"), "{log}");
    }
}

#[test]
fn a_mismatch_that_may_work_only_warns() {
    for (advertise, seeds, subject) in [
        ("[::1]:1", "", "the advertised address"),
        ("[::1]:1", "'[::1]:1'", "the advertised address"),
        ("127.0.0.1:1", "'[::1]:2'", "a seed"),
    ] {
        let (code, log) = start_and_stop("127.0.0.1", advertise, seeds);
        assert_eq!(code, Some(0), "{log}");
        assert!(
            log.contains(&format!("{subject} use different address families")),
            "{log}"
        );
    }
}

#[test]
fn a_dual_stack_listener_accepts_both_families() {
    for advertise in ["[::1]:1", "127.0.0.1:1"] {
        let (code, log) = start_and_stop("[::]", advertise, "");
        assert_eq!(code, Some(0), "{log}");
        assert!(!log.contains("address famil"), "{log}");
    }
}

/// Runs a node that stops as soon as it has started. Returns its exit code and log.
fn start_and_stop(listen: &str, advertise: &str, seeds: &str) -> (Option<i32>, String) {
    let host = Host::new();
    host.run("certs init --cluster test --out .");
    host.run("certs issue --authority . --node n1 --out .");
    let config = format!(
        "node_id = 'n1'\nseeds = [{seeds}]\njoin_timeout = '10ms'\n\
         [quic]\nadvertise = '{advertise}'\n\
         authority = 'authority.pem'\ncertificate = 'n1.pem'\nkey = 'n1.key'\n"
    );
    host.write("node.toml", config);
    let mut command = host.command("node --config node.toml --until-stdin-ends");
    command.env("TOLLGATE_QUIC", format!("{listen}:{}", host.quic.port()));
    let output = command.output().unwrap();
    (output.status.code(), text(&output.stderr))
}
