//! Running nodes reload changed certificates, or report why they cannot.

use std::{fs, path::Path, time::Duration};

use tollgate_limit::NodeId;
use tollgate_node::{
    TokioClock,
    certificates::{Authority, Pem, Validity},
};

use crate::harness::{
    Dev, DevOptions, Load, PATIENT, Signal, is_node, now, run, send_signal, text, until,
};

/// The timeout for waits that have no guaranteed bound.
const PATIENCE: Duration = Duration::from_secs(60);
const RELOADS: &str = "tollgate_certificates_reloads_total";
const FAILURES: &str = "tollgate_certificates_reload_failures_total";
const REJECTED: &str = "tollgate_certificates_rejected";
/// Each key gets one check a second.
const KEYS: u64 = 100;
const DAY: u64 = 86_400;

const PER_IP: &str = r#"
[[limit]]
name = "per-ip"
key = ["ip"]
limit = 1000000
window = "1h"
"#;

fn start(nodes: u16) -> Dev {
    Dev::start(&DevOptions {
        nodes,
        policies: PER_IP,
        more: &PATIENT,
    })
}

/// Replaces the certificates of all nodes.
fn issue(cluster: &Dev, authority: &Path) {
    for number in 1..=cluster.nodes.len() {
        let issued = run(&[
            "certs",
            "issue",
            "--replace",
            "--authority",
            &authority.display().to_string(),
            "--node",
            &format!("n{number}"),
            "--out",
            &cluster.folder.display().to_string(),
        ]);
        assert!(issued.status.success(), "{}", text(&issued.stderr));
    }
}

/// Waits until all nodes have reloaded, and have replaced their earlier connections.
fn until_reloaded(cluster: &Dev, reloads: u64) {
    let numbers = 0..cluster.nodes.len();
    for number in numbers.clone() {
        let mut node = cluster.node(number);
        until("the new certificates are in force", PATIENCE, || {
            (node.metric(RELOADS) == reloads && node.metric(REJECTED) == 0).then_some(())
        });
    }
    for number in numbers.clone() {
        let mut node = cluster.node(number);
        for peer in numbers.clone().filter(|peer| *peer != number) {
            let name = format!("tollgate_peer_connects_total{{peer=\"n{}\"}}", peer + 1);
            let before = node.metric(&name);
            // A handshake with the old certificate may have been in progress.
            until("connections are replaced", PATIENCE, || {
                (node.metric(&name) >= before + 2).then_some(())
            });
        }
    }
}

fn restart(cluster: &mut Dev, number: usize) {
    cluster.stop(number);
    cluster.restart(number);
    for seen_by in 0..cluster.nodes.len() {
        cluster.until_seen(seen_by, "it is back", PATIENCE, |seen| {
            seen.active().len() == cluster.nodes.len()
        });
    }
}

#[test]
#[ignore = "long tier"]
fn ca_rotation_under_load_fails_no_check() {
    let mut cluster = start(3);
    // The first node keeps its connections for hours, but its peers ask it to reconnect.
    for number in [1, 2] {
        let config = cluster.nodes[number].config.clone();
        let before = fs::read_to_string(&config).unwrap();
        let after = before.replace("[quic]\n", "[quic]\nmax_connection_age = \"2s\"\n");
        assert_ne!(before, after);
        fs::write(&config, after).unwrap();
        restart(&mut cluster, number);
    }
    let load = Load::start(&cluster, [0, 1, 2].repeat(4), KEYS, 1);
    load.until_not_degraded(PATIENCE);
    let (settled, logged) = (now(), [0, 1, 2].map(|number| cluster.log(number).len()));

    let other = tempfile::tempdir().unwrap();
    let made = run(&[
        "certs",
        "init",
        "--cluster",
        "dev",
        "--out",
        &other.path().display().to_string(),
    ]);
    assert!(made.status.success(), "{}", text(&made.stderr));
    let known = cluster.folder.join("authority.pem");
    let [old, new] =
        [&known, &other.path().join("authority.pem")].map(|it| fs::read_to_string(it).unwrap());
    fs::write(&known, old + &new).unwrap();
    until_reloaded(&cluster, 1);
    issue(&cluster, other.path());
    until_reloaded(&cluster, 2);
    fs::write(&known, new).unwrap();
    until_reloaded(&cluster, 3);

    let totals = load.finish();
    let wrong = totals
        .since(settled)
        .find(|it| !it.is_admitted() || it.is_degraded());
    assert!(wrong.is_none(), "{totals}: {wrong:?}");
    for (number, logged) in logged.into_iter().enumerate() {
        let log = cluster.log(number).split_off(logged);
        for bad in ["breaker opened", "refused a connection", "takes no gossip"] {
            assert!(!log.contains(bad), "{log}");
        }
    }
    // A node that starts now trusts only the new CA, and rejects certificates from the old one.
    restart(&mut cluster, 1);
}

/// A node certificate with this age and lifetime in days. It is backdated by another hour, so that the
/// remaining days do not depend on how fast the test runs.
fn issued(authority: &Authority, node: &str, (ago, days): (u64, u64)) -> Pem {
    let then = TokioClock::system_unix_seconds() - ago * DAY - 60 * 60;
    let validity = Validity::new(then, Duration::from_secs(days * DAY));
    let node = NodeId::new(node).unwrap();
    authority.issue_node(&node, validity).unwrap()
}

/// Replaces the first node's certificate and key, each atomically.
fn put(cluster: &Dev, pem: &Pem) {
    for (name, text) in [("n1.key", &pem.key), ("n1.pem", &pem.certificate)] {
        let beside = cluster.folder.join("beside");
        fs::write(&beside, text).unwrap();
        fs::rename(beside, cluster.folder.join(name)).unwrap();
    }
}

/// Waits until the first node reports this reload error. It keeps its original certificate.
fn until_refused(cluster: &Dev, words: &str) {
    let mut node = cluster.node(0);
    until(words, PATIENCE, || {
        let seen = node.get("/v1/cluster").unwrap().body;
        let error = seen["certificates_error"].as_str()?;
        error.contains(words).then_some(())
    });
    assert_eq!((node.metric(RELOADS), node.metric(REJECTED)), (0, 1));
    let log = cluster.until_logged(0, words, 1);
    let reported: Vec<_> = log.lines().filter(|line| line.contains(words)).collect();
    assert_eq!(reported.len(), 1, "{log}");
    let file = cluster.folder.join("n1.").display().to_string();
    for part in ["the last good ones stay in force", &file] {
        assert!(reported[0].contains(part), "{log}");
    }
}

#[test]
fn invalid_certificates_are_reported_and_not_applied() {
    let cluster = start(1);
    let read = |name: &str| fs::read_to_string(cluster.folder.join(name)).unwrap();
    let authority = Authority::from_pem(&Pem {
        certificate: read("authority.pem"),
        key: read("authority.key"),
    });
    let authority = authority.unwrap();
    let now = TokioClock::system_unix_seconds();
    let year = Validity::new(now, Duration::from_secs(366 * DAY));
    let stranger = Authority::new(authority.cluster(), year).unwrap();
    let mixed = Pem {
        certificate: issued(&authority, "n1", (0, 366)).certificate,
        key: issued(&authority, "n1", (0, 366)).key,
    };
    let mut cut = issued(&authority, "n1", (0, 366));
    cut.certificate.truncate(cut.certificate.len() / 2);
    for (pem, words) in [
        // This case comes first, because a later certificate may be read with the previous key.
        (mixed, "does not match its certificate"),
        (cut, "PEM data is truncated"),
        (issued(&authority, "n1", (10, 9)), "has expired"),
        (
            issued(&stranger, "n1", (0, 366)),
            "not issued by the configured CA",
        ),
        (issued(&authority, "n2", (0, 366)), "is for node 'n2'"),
    ] {
        put(&cluster, &pem);
        until_refused(&cluster, words);
    }
    let status = || text(&run(&["status", "--to", &cluster.nodes[0].http]).stdout);
    let reported = "the newest certificates of n1 are not in force: ";
    assert!(status().contains(reported), "{}", status());
    assert!(!status().contains("expires"), "{}", status());

    // A certificate that expires within a week.
    put(&cluster, &issued(&authority, "n1", (359, 366)));
    let mut node = cluster.node(0);
    until("it is in force", PATIENCE, || {
        (node.metric(REJECTED) == 0).then_some(())
    });
    assert!(node.metric(FAILURES) >= 4);
    let reported = "the certificate of n1 expires in 6 days";
    assert!(status().contains(reported), "{}", status());
    cluster.until_logged(0, "this node's certificate expires soon", 1);
}

/// Lets the first node's certificate expire while it replaces its connections every second.
fn expire_first_node(cluster: &mut Dev) {
    let config = cluster.nodes[0].config.clone();
    let before = fs::read_to_string(&config).unwrap();
    fs::write(
        &config,
        before.replace("[quic]\n", "[quic]\nmax_connection_age = \"1s\"\n"),
    )
    .unwrap();
    restart(cluster, 0);
    let read = |name: &str| fs::read_to_string(cluster.folder.join(name)).unwrap();
    let authority = Authority::from_pem(&Pem {
        certificate: read("authority.pem"),
        key: read("authority.key"),
    });
    let soon = Validity::new(TokioClock::system_unix_seconds(), Duration::from_secs(5));
    let node = NodeId::new("n1").unwrap();
    put(
        cluster,
        &authority.unwrap().issue_node(&node, soon).unwrap(),
    );
    let expired = "this node's certificate has expired";
    cluster.until_logged(0, expired, 1);
}

/// A node is refused only after it has connected.
#[test]
#[ignore = "long tier"]
fn a_rejected_node_backs_off() {
    let mut cluster = start(3);
    expire_first_node(&mut cluster);
    let mut node = cluster.node(0);
    let mut of_peer = |what| node.metric(&format!("tollgate_peer_{what}_total{{peer=\"n2\"}}"));
    until("it is refused", PATIENCE, || {
        (of_peer("breaker_openings") > 0).then_some(())
    });
    let mut connects = || of_peer("connects");
    let (since, known) = (now(), connects());
    until("it tries again", PATIENCE, || {
        (connects() >= known + 8).then_some(())
    });
    assert!(since.elapsed() > Duration::from_millis(500));
}

#[test]
fn sighup_reloads_files_and_does_not_stop_the_node() {
    let cluster = start(1);
    let mut node = cluster.node(0);
    let pid = cluster.nodes[0].pid;
    let policies = cluster.folder.join("policies.toml");
    let looks = || cluster.log(0).matches("told to look").count();
    let hang_up = |number: usize| {
        send_signal(pid, Signal::Hangup);
        until("it looks", PATIENCE, || (looks() == number).then_some(()));
    };
    // The reload from the previous signal may still be reading.
    let replace = |text: &str| {
        let whole = cluster.folder.join("policies.new");
        fs::write(&whole, text).unwrap();
        fs::rename(whole, &policies).unwrap();
    };
    send_signal(pid, Signal::User1);
    hang_up(1);
    replace("[[limit]]\nname = 1\n");
    fs::write(cluster.folder.join("n1.pem"), "no certificate").unwrap();
    hang_up(2);
    until("both are refused", PATIENCE, || {
        let refused = node.metric("tollgate_policies_rejected") + node.metric(REJECTED);
        (refused == 2).then_some(())
    });
    assert!(node.check("203.0.113.7").unwrap().is_allowed());
    replace(&PER_IP.replace("1000000", "7"));
    issue(&cluster, &cluster.folder);
    hang_up(3);
    until("both are in force", PATIENCE, || {
        let refused = node.metric("tollgate_policies_rejected") + node.metric(REJECTED);
        (refused == 0).then_some(())
    });
    let answer = node.check("203.0.113.7").unwrap();
    assert_eq!(answer.limit()["limit"], 7);
    assert!(is_node(&cluster.nodes[0]));
}
