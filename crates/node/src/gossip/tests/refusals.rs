//! Tests that an unauthorized node is refused with one log line and does not affect the cluster.

use std::time::Duration;

use bytes::Bytes;
use foca::Codec as _;
use tollgate_wire::identity::Phase;

use super::{
    Member, NodeSpec, TestCluster, host, log_lines, simulate, wait_for, wait_for_agreement,
    wait_for_line,
};
use crate::{
    gossip::{codec::GossipCodec, identity::Gossiped},
    transport::close::CloseCode,
};

async fn two(cluster: &TestCluster) -> [Member; 2] {
    let n1 = cluster.start("n1", host(1), &[]);
    let n2 = cluster.start("n2", host(2), &[n1.address]);
    wait_for_agreement(&[&n1, &n2], 2, Duration::from_secs(10)).await;
    [n1, n2]
}

/// A node's placement fingerprint, number of peers and generation.
fn snapshot(member: &Member) -> (u64, usize, u64) {
    let view = member.view();
    (
        view.placement.fingerprint(),
        view.members.len(),
        view.identity.generation,
    )
}

fn assert_logged_once(parts: &[&str]) {
    let logged = log_lines(parts);
    assert_eq!(logged.len(), 1, "{logged:#?}");
}

fn assert_warned_once(parts: &[&str]) {
    assert_logged_once(&[&["WARN"], parts].concat());
}

/// Asserts that a node logs its refusal once, and is still joining after the join timeout.
async fn assert_stays_out(refused: &Member, seed: &Member, parts: &[&str]) {
    let address = format!("address={}", seed.address);
    let refusal_line = [
        "ERROR",
        "this node is refused by its seeds and stays out of the cluster",
        &address,
    ];
    let refusal_line = [&refusal_line, parts].concat();
    wait_for_line(&refusal_line).await;
    // Another round after that changes nothing.
    let attempt_line = ["DEBUG", "cannot join through a seed", &address];
    let before = log_lines(&attempt_line).len();
    wait_for("another round", Duration::from_secs(10), || {
        log_lines(&attempt_line).len() > before
    })
    .await;
    assert_eq!(refused.phase(), Phase::Joining);
    assert_eq!(refused.placed(), 0);
    assert_logged_once(&refusal_line);
}

/// Waits for the remote side to close a connection.
async fn end_of(connection: &quinn::Connection) -> quinn::ConnectionError {
    let ended = tokio::time::timeout(Duration::from_secs(10), connection.closed()).await;
    ended.expect("the connection was not closed")
}

#[test]
fn a_node_with_another_ca_is_refused() {
    simulate(async |cluster| {
        let foreign = TestCluster::new(&cluster.network);
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let alien = foreign.start("alien-by-authority", host(3), &[n1.address]);
        let remote = format!("remote={}", alien.address);
        wait_for_line(&["refused a connection again", &remote]).await;
        assert_warned_once(&["refused a connection", &remote]);
        let seed = format!("address={}", n1.address);
        assert_warned_once(&["a seed does not take this node in", &seed]);
        assert_stays_out(&alien, &n1, &["the CA"]).await;
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_client_is_refused_on_the_peer_protocol() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let credentials = cluster.ca.client("posing");
        let transport = cluster.bare_transport(&credentials);
        let connection = transport.connect_peer(&n1.view().identity).await.unwrap();
        let end = end_of(&connection).await;
        assert_eq!(CloseCode::of(&end), Some(CloseCode::Refused), "{end}");
        assert_warned_once(&[
            "refused a connection",
            "it is a client, not a node",
            "posing",
        ]);
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let credentials = cluster.ca.in_other_cluster("stray", "others");
        let transport = cluster.bare_transport(&credentials);
        let dialled = transport.connect_gossip(n1.address, None).await.unwrap();
        let end = end_of(&dialled.connection).await;
        assert_eq!(CloseCode::of(&end), Some(CloseCode::Refused), "{end}");
        assert_warned_once(&["refused a connection", "it is of another cluster", "others"]);
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_packet_with_a_forged_sender_is_rejected() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let credentials = cluster.ca.credentials("liar");
        // The liar forges a packet in which n2 announces that it is leaving.
        let mut forged = n2.view().identity.clone();
        forged.generation += 1_000;
        forged.phase = Phase::Leaving;
        let header = foca::Header {
            src: Gossiped(forged),
            src_incarnation: 0,
            dst: Gossiped(n1.view().identity.clone()),
            message: foca::Message::Announce,
        };
        let mut packet = Vec::new();
        GossipCodec.encode_header(&header, &mut packet).unwrap();
        let transport = cluster.bare_transport(&credentials);
        let dialled = transport.connect_gossip(n1.address, None).await.unwrap();
        // A datagram that overtakes the end of the handshake is dropped.
        tokio::time::sleep(Duration::from_millis(10)).await;
        dialled
            .connection
            .send_datagram(Bytes::from(packet))
            .unwrap();
        let end = end_of(&dialled.connection).await;
        assert_eq!(CloseCode::of(&end), Some(CloseCode::Malformed), "{end}");
        assert_warned_once(&["refused a gossip packet", "node_id=liar", "claimed=n2"]);
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_node_with_another_hash_key_is_refused() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let spec = NodeSpec::new("other-key", host(3), &[n1.address]);
        let stranger = cluster.run(NodeSpec {
            hash_key: [8; 16],
            ..spec
        });
        let seed = format!("address={}", n1.address);
        wait_for_line(&["DEBUG", "cannot join through a seed", &seed]).await;
        assert_warned_once(&[
            "refused a node with other cluster settings",
            "node_id=other-key",
        ]);
        let reason = "other cluster settings (name, slots or hash key)";
        assert_warned_once(&["a seed does not take this node in", &seed]);
        assert_eq!(stranger.view().members.len(), 0);
        assert_stays_out(&stranger, &n1, &[reason, "compare="]).await;
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_duplicate_node_id_is_refused_by_the_original() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let twin = cluster.start("n1", host(3), &[n1.address]);
        let seed = format!("address={}", n1.address);
        wait_for_line(&[
            "WARN",
            "a seed does not take this node in",
            "this node's name",
            &seed,
        ])
        .await;
        let remote = format!("remote={}", twin.address);
        assert_warned_once(&["refused a connection", "it has this node's name", &remote]);
        assert_stays_out(&twin, &n1, &["this node's name"]).await;
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}

#[test]
fn a_duplicate_node_id_stays_out_when_it_dials_another_seed() {
    simulate(async |cluster| {
        let [n1, n2] = two(cluster).await;
        let before = [snapshot(&n1), snapshot(&n2)];
        let twin = cluster.start("n1", host(3), &[n2.address]);
        let refused = "this node is refused by its seeds and stays out of the cluster";
        wait_for_line(&["ERROR", refused, &n1.address.to_string()]).await;
        assert_eq!((twin.phase(), twin.placed()), (Phase::Joining, 0));
        assert_eq!(before, [snapshot(&n1), snapshot(&n2)]);
    });
}
