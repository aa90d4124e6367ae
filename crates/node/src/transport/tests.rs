//! Tests of authentication and protocol negotiation over loopback sockets, and of congestion on a simulated link.

#![expect(clippy::print_stdout, reason = "the time that was measured")]

use std::{
    assert_matches,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use quinn::{Connection, ConnectionError, crypto::rustls::QuicClientConfig};
use rustls::ClientConfig;
use tokio::time::timeout;
use tollgate_limit::NodeId;
use tollgate_sim::{LinkConditions, Network, Simulation};
use tollgate_wire::{ALPN_CLIENT, identity::Identity};

use super::{Accepted, DialError, Transport, close::CloseCode};
use crate::{
    clock::{Clock as _, TokioClock},
    config::{BlockingHost, Clients, Surroundings},
    credentials::{Credentials, tests::TestCa},
    seeds::SystemResolver,
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// A client endpoint without a certificate that offers `protocol`.
fn anonymous_client(ca: &TestCa, protocol: &[u8]) -> quinn::Endpoint {
    let roots = Arc::clone(ca.credentials("any").roots());
    let provider = tollgate_tls::provider();
    let mut tls = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![protocol.to_vec()];
    let tls = QuicClientConfig::try_from(tls).unwrap();
    let mut endpoint = quinn::Endpoint::client(any_port()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(tls)));
    endpoint
}

fn any_port() -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 0))
}

fn start(
    credentials: &Credentials,
    clients: Clients,
    at: SocketAddr,
) -> (Arc<Transport>, Accepted) {
    let mut surroundings = Surroundings::system(at, 7).unwrap();
    surroundings.seed = surroundings.socket.local_addr().unwrap().port().into();
    Transport::start(
        credentials,
        (clients, Duration::from_secs(3600)),
        &surroundings,
    )
    .unwrap()
}

fn identity(node: &str, peer: SocketAddr) -> Identity {
    Identity {
        peer,
        ..crate::gossip::tests::identity(node, 1)
    }
}

/// Dials `server` and returns the error with which the connection ends.
async fn end(endpoint: &quinn::Endpoint, server: &Transport) -> ConnectionError {
    let connecting = endpoint
        .connect(server.local_address().unwrap(), "prod")
        .unwrap();
    match connecting.await {
        Ok(connection) => timeout(TIMEOUT, connection.closed()).await.unwrap(),
        Err(error) => error,
    }
}

#[tokio::test]
async fn peers_reach_each_other_and_learn_their_names() {
    let ca = TestCa::new("prod");
    let (n1, mut accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let (n2, _accepted) = start(&ca.credentials("n2"), Clients::Off, any_port());
    let address = n1.local_address().unwrap();
    n2.connect_peer(&identity("n1", address)).await.unwrap();
    assert_eq!(accepted.peers.recv().await.unwrap().node.as_str(), "n2");
    let dialled = n2.connect_gossip(address, None).await.unwrap();
    assert_eq!(dialled.node.as_str(), "n1");
    assert_eq!(accepted.gossip.recv().await.unwrap().node.as_str(), "n2");
}

#[tokio::test]
async fn a_new_node_on_an_old_address_is_not_told_that_it_is_refused() {
    let ca = TestCa::new("prod");
    let (new, mut accepted) = start(&ca.credentials("new"), Clients::Off, any_port());
    let (n2, _accepted) = start(&ca.credentials("n2"), Clients::Off, any_port());
    let dialled = n2
        .connect_gossip(new.local_address().unwrap(), None)
        .await
        .unwrap();
    let incoming = accepted.gossip.recv().await.unwrap();
    let old = NodeId::new("old").unwrap();
    let result =
        super::authentication::identify_dialled(dialled.connection, &incoming.node, Some(&old))
            .await;
    assert_matches!(result, Err(DialError::OtherNode { .. }));
    let end = incoming.connection.closed().await;
    assert_eq!(CloseCode::of(&end), Some(CloseCode::NORMAL), "{end}");
}

#[tokio::test]
async fn a_dial_fails_if_the_node_id_is_not_the_expected_one() {
    let ca = TestCa::new("prod");
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let (n2, _accepted) = start(&ca.credentials("n2"), Clients::Off, any_port());
    let (twin, _accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let address = n1.local_address().unwrap();
    let refused = n2.connect_peer(&identity("n3", address)).await.unwrap_err();
    assert_eq!(
        refused,
        DialError::OtherNode {
            found: NodeId::new("n1").unwrap()
        }
    );
    assert_eq!(
        n1.connect_gossip(address, None).await.unwrap_err(),
        DialError::Itself
    );
    assert_eq!(
        twin.connect_gossip(address, None).await.unwrap_err(),
        DialError::SameName
    );
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn a_node_knows_itself_at_the_address_of_its_hosts_name() {
    let ca = TestCa::new("prod");
    let everywhere = SocketAddr::from(([0, 0, 0, 0], 0));
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Off, everywhere);
    let own_name = SocketAddr::from(([127, 0, 1, 1], n1.local_address().unwrap().port()));
    let dialled = n1.connect_gossip(own_name, None).await;
    assert_eq!(dialled.unwrap_err(), DialError::Itself);
}

#[tokio::test]
async fn a_server_of_another_cluster_or_ca_is_refused() {
    let ca = TestCa::new("prod");
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let foreign = TestCa::new("prod");
    let stray = ca.in_other_cluster("n2", "other");
    for credentials in [stray, foreign.credentials("n2")] {
        let (n2, _accepted) = start(&credentials, Clients::Off, any_port());
        let dialled = n1.connect_gossip(n2.local_address().unwrap(), None).await;
        let Err(DialError::Handshake(error)) = dialled else {
            panic!("{dialled:?}");
        };
        assert!(!super::may_heal(&error), "{error}");
    }
}

#[tokio::test]
async fn a_dial_to_a_silent_address_times_out() {
    let ca = TestCa::new("prod");
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let silent = std::net::UdpSocket::bind(any_port()).unwrap();
    let dialled = n1.connect_gossip(silent.local_addr().unwrap(), None);
    assert_eq!(
        timeout(TIMEOUT, dialled).await.unwrap().unwrap_err(),
        DialError::TimedOut
    );
}

#[tokio::test]
async fn a_client_without_a_certificate_is_admitted_only_if_clients_are_open() {
    let ca = TestCa::new("prod");
    for clients in [Clients::Off, Clients::Certificate, Clients::Open] {
        let (n1, mut accepted) = start(&ca.credentials("n1"), clients, any_port());
        let anonymous_client = anonymous_client(&ca, ALPN_CLIENT);
        let connecting = anonymous_client
            .connect(n1.local_address().unwrap(), "prod")
            .unwrap();
        let connected = connecting.await;
        if clients == Clients::Open {
            let connection = connected.unwrap();
            let client = accepted.clients.recv().await.unwrap();
            assert_eq!(client.name, None);
            drop((connection, client));
        } else {
            // The server detects a missing certificate only after the client's handshake has completed.
            let end = match connected {
                Ok(connection) => timeout(TIMEOUT, connection.closed()).await.unwrap(),
                Err(error) => error,
            };
            assert_matches!(end, ConnectionError::ConnectionClosed(_), "{end}");
        }
    }
}

#[tokio::test]
async fn open_client_access_does_not_admit_anonymous_peers() {
    let ca = TestCa::new("prod");
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Open, any_port());
    let end = end(
        &anonymous_client(&ca, &tollgate_wire::version::PEER.alpn_ids()[0]),
        &n1,
    )
    .await;
    assert_eq!(CloseCode::of(&end), Some(CloseCode::Refused), "{end}");
}

#[tokio::test]
async fn a_client_certificate_gives_a_name_and_is_refused_when_clients_are_off() {
    let ca = TestCa::new("prod");
    let client = ca.client("billing");
    let clock = TokioClock::system();
    let tls = super::tls_config::client(&client, vec![ALPN_CLIENT.to_vec()], &clock).unwrap();
    let mut endpoint = quinn::Endpoint::client(any_port()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(tls)));
    let (n1, mut accepted) = start(&ca.credentials("n1"), Clients::Certificate, any_port());
    let connecting = endpoint
        .connect(n1.local_address().unwrap(), "prod")
        .unwrap();
    let _connection = connecting.await.unwrap();
    assert_eq!(
        accepted.clients.recv().await.unwrap().name.as_deref(),
        Some("billing")
    );
    let (n2, _accepted) = start(&ca.credentials("n2"), Clients::Off, any_port());
    let end = end(&endpoint, &n2).await;
    assert_eq!(CloseCode::of(&end), Some(CloseCode::Refused), "{end}");
}

#[tokio::test]
async fn an_unknown_protocol_is_refused() {
    let ca = TestCa::new("prod");
    let (n1, _accepted) = start(&ca.credentials("n1"), Clients::Open, any_port());
    let end = end(&anonymous_client(&ca, b"h3"), &n1).await;
    assert_matches!(end, ConnectionError::ConnectionClosed(_), "{end}");
}

#[tokio::test]
async fn a_shutdown_sends_the_leaving_code() {
    let ca = TestCa::new("prod");
    let (n1, mut accepted) = start(&ca.credentials("n1"), Clients::Off, any_port());
    let (n2, _accepted) = start(&ca.credentials("n2"), Clients::Off, any_port());
    let to = identity("n1", n1.local_address().unwrap());
    let connection = n2.connect_peer(&to).await.unwrap();
    // Wait for the server's handshake, or the close would carry a handshake error instead.
    let _served = accepted.peers.recv().await.unwrap();
    n1.close(CloseCode::Leaving).await;
    let end = timeout(TIMEOUT, connection.closed()).await.unwrap();
    assert_eq!(CloseCode::of(&end), Some(CloseCode::Leaving), "{end}");
}

#[test]
fn a_restart_is_noticed_by_the_next_packet() {
    let ca = TestCa::new("prod");
    let credentials = ca.credentials("n1");
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let (first, dialling) = (runtime(), runtime());
    let (n1, mut accepted) =
        first.block_on(async { start(&credentials, Clients::Off, any_port()) });
    let address = n1.local_address().unwrap();
    let (n2, _accepted) =
        dialling.block_on(async { start(&ca.credentials("n2"), Clients::Off, any_port()) });
    let connection = dialling
        .block_on(n2.connect_gossip(address, None))
        .unwrap()
        .connection;
    // A datagram from the server confirms the handshake. Until then, the dialler retransmits handshake
    // packets instead of data.
    let served = first.block_on(accepted.gossip.recv()).unwrap();
    let hello = bytes::Bytes::from_static(b"hello");
    served.connection.send_datagram(hello.clone()).unwrap();
    assert_eq!(
        dialling.block_on(connection.read_datagram()).unwrap(),
        hello
    );
    // Simulate a crash: stop the tasks first, so that dropping the handles sends no close frame.
    first.shutdown_timeout(TIMEOUT);
    drop((n1, accepted, served));
    let second = runtime();
    let (_n1, _accepted) = second.block_on(async { start(&credentials, Clients::Off, address) });
    let ended = dialling.block_on(async {
        connection
            .send_datagram(bytes::Bytes::from_static(b"are you there"))
            .unwrap();
        let clock = TokioClock::system();
        let sent_at = clock.now();
        let end = timeout(TIMEOUT, connection.closed()).await.unwrap();
        (end, Duration::from(clock.now().saturating_sub(sent_at)))
    });
    assert_eq!(ended.0, ConnectionError::Reset);
    println!("a restart is noticed {:?} after the next packet", ended.1);
    assert!(ended.1 < Duration::from_secs(1), "{:?}", ended.1);
}

#[tokio::test]
async fn the_newest_common_version_is_negotiated() {
    let ca = TestCa::new("prod");
    let (n1, mut accepted) = start(&ca.credentials("n1"), Clients::Certificate, any_port());
    let endpoint = quinn::Endpoint::client(any_port()).unwrap();
    let dial = |name: &str, versions: &[u8]| {
        let ids = versions.iter().map(|it| format!("{name}/{it}").into());
        let tls =
            super::tls_config::client(&ca.credentials("n2"), ids.collect(), &TokioClock::system());
        let config = quinn::ClientConfig::new(Arc::new(tls.unwrap()));
        endpoint
            .connect_with(config, n1.local_address().unwrap(), "prod")
            .unwrap()
    };
    for (offered, agreed) in [(&[7][..], 7), (&[7, 8], 8), (&[99, 7, 6], 7)] {
        let dialled = dial("tollgate-peer", offered).await.unwrap();
        let served = accepted.peers.recv().await.unwrap().connection;
        for end in [dialled, served] {
            assert_eq!(super::peer_protocol(&end).unwrap().newest(), agreed);
        }
    }
    assert!(dial("tollgate-peer", &[6, 5]).await.is_err());
    for (offered, agreed) in [(&[7, 1][..], b"tollgate/7"), (&[99, 8, 7], b"tollgate/8")] {
        let client = dial("tollgate", offered).await.unwrap();
        assert_eq!(super::refusal_log::protocol_of(&client).unwrap(), agreed);
    }
    let refusal = match dial("tollgate", &[6, 1]).await {
        Ok(client) => client.closed().await,
        Err(error) => error,
    };
    assert!(refusal.to_string().contains("too old"), "{refusal}");
    for name in ["tollgate", "tollgate-peer"] {
        assert!(dial(name, &[99]).await.is_err());
    }
}

#[test]
fn bulk_data_in_both_directions_does_not_stall_a_data_connection() {
    let run = Simulation::run(1, async |simulation| {
        let (ca, network) = (TestCa::new("prod"), simulation.network());
        set_delay(network, 1);
        let [(n1, mut accepted), (n2, _accepted)] = [1, 2].map(|host| {
            let surroundings = Surroundings {
                clock: TokioClock::system(),
                socket: network.bind(([10, 0, 0, host], 7601).into()).unwrap(),
                runtime: Arc::new(quinn::TokioRuntime),
                seed: host.into(),
                blocking: BlockingHost::Shared,
                resolver: Arc::new(SystemResolver),
                spans: None,
            };
            let credentials = ca.credentials(&format!("n{host}"));
            Transport::start(&credentials, (Clients::Off, TIMEOUT), &surroundings).unwrap()
        });
        let address = n1.local_address().unwrap();
        let dialled = n2.connect_peer(&identity("n1", address)).await.unwrap();
        let data = [dialled, accepted.peers.recv().await.unwrap().connection];
        let dialled = n2.connect_gossip(address, None).await.unwrap();
        let gossip = [dialled, accepted.gossip.recv().await.unwrap()].map(|it| it.connection);
        tokio::time::sleep(Duration::from_secs(1)).await;
        [
            longest_stall(network, data).await,
            longest_stall(network, gossip).await,
        ]
    });
    let [data, with_quic_defaults] = run.unwrap().output.map(|it| it.as_millis());
    assert!(data < 15, "stalled for {data} ms");
    assert!(with_quic_defaults > 20, "only {with_quic_defaults} ms");
}

/// Sends 200 kB each way at once, and returns the longest time in which one end received nothing.
async fn longest_stall(network: &Network, ends: [Connection; 2]) -> Duration {
    let exchange = async |end: &Connection| {
        let mut send = end.open_uni().await.unwrap();
        send.write_all(&vec![0; 200_000]).await.unwrap();
        send.finish().unwrap();
        let mut receive = end.accept_uni().await.unwrap();
        let (mut last, mut longest) = (network.now(), Duration::ZERO);
        while let Some(_chunk) = receive.read_chunk(usize::MAX, true).await.unwrap() {
            longest = longest.max(network.now().saturating_sub(last));
            last = network.now();
        }
        longest
    };
    // Each end sends its whole window before it has anything to acknowledge.
    set_delay(network, 4);
    let restore_delay = async {
        tokio::time::sleep(Duration::from_millis(4)).await;
        set_delay(network, 1);
    };
    let (one, other, ()) = tokio::join!(exchange(&ends[0]), exchange(&ends[1]), restore_delay);
    one.max(other)
}

fn set_delay(network: &Network, millis: u64) {
    network.set_conditions(LinkConditions {
        delay: Duration::from_millis(millis),
        jitter: Duration::ZERO,
        ..LinkConditions::default()
    });
}
