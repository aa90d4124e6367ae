//! The peer server over real streams: its handling of invalid input, and its invariants.

use std::{assert_matches, sync::Arc, time::Duration};

use quinn::Connection;
use tollgate_limit::{
    Algorithm, Change, Cost, CounterRequest, DecidedBy, Fallback, KeyHash, Mode, Nanos, Rule,
    SlidingWindow, Window,
};
use tollgate_wire::{
    frame::{self, HEADER_LENGTH, MAX_PEER_FRAME, split},
    identity::Phase,
    peer::{
        CheckHead, Hello, PeerAdjustment, PeerRequest, Reply, Request, Route, Verdicts, put_check,
        put_request, read_reply, read_verdict,
    },
    version::PEER,
};

use super::stream::Stream;
use crate::{
    node::{
        Node,
        tests::cluster::{Cluster, limit},
    },
    transport::close::CloseCode,
    view::View,
};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The bodies of the replies on a stream, or the end of the connection.
#[derive(Debug, PartialEq)]
enum Received {
    Replies(Vec<Vec<u8>>),
    Closed(CloseCode),
}

/// Sends frames on a new connection and waits for that many replies.
async fn send(cluster: &Cluster, bytes: &[u8], replies: usize) -> Received {
    let [caller, owner] = &*cluster.nodes else {
        panic!("two nodes")
    };
    let peer = owner.view().identity.clone();
    let connection = caller.transport.connect_peer(&peer).await.unwrap();
    let received = tokio::time::timeout(TIMEOUT, send_and_read(&connection, bytes, replies)).await;
    let received = received.expect("a response in time");
    connection.close(0_u32.into(), b"");
    received
}

/// As [`send`], for a connection that must stay open.
async fn replies_to(cluster: &Cluster, bytes: &[u8], replies: usize) -> Vec<Vec<u8>> {
    match send(cluster, bytes, replies).await {
        Received::Replies(bodies) => bodies,
        Received::Closed(code) => panic!("closed: {code:?}"),
    }
}

async fn send_and_read(connection: &Connection, bytes: &[u8], replies: usize) -> Received {
    let (mut stream, mut receive) = connection.open_bi().await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let (mut unread, mut received) = (Vec::new(), Vec::new());
    while received.len() < replies {
        let Ok(Some(chunk)) = receive.read_chunk(usize::MAX, true).await else {
            let error = connection.closed().await;
            return Received::Closed(CloseCode::of(&error).expect("a close code"));
        };
        unread.extend_from_slice(&chunk.bytes);
        while let Some((frame, length)) = split(&unread, MAX_PEER_FRAME).unwrap() {
            if !tollgate_wire::peer::is_pending(frame.body) {
                received.push(frame.body.to_vec());
            }
            unread.drain(..length);
        }
    }
    Received::Replies(received)
}

fn hello(cluster: &Cluster) -> Hello {
    let [caller, owner] = &*cluster.nodes else {
        panic!("two nodes")
    };
    Hello {
        cluster: "test".to_owned(),
        cluster_fingerprint: owner.server.cluster_fingerprint,
        node: caller.config().node.as_str().to_owned(),
        boot: caller.local.boot,
        link: 99,
    }
}

fn request(request: &Request) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::put(&mut bytes, 7, |body| put_request(body, request)).unwrap();
    bytes
}

fn reply(body: &[u8]) -> Reply {
    read_reply(&mut &*body).unwrap()
}

fn raw(body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let put = |to: &mut Vec<u8>| {
        to.extend_from_slice(body);
        Ok::<(), ()>(())
    };
    frame::put(&mut bytes, 7, put).unwrap();
    bytes
}

fn check(requests: u8, shape: u16, given: usize) -> Vec<u8> {
    let head = CheckHead {
        budget_micros: 1000,
        mode: Mode::Consume,
        is_provisional: false,
        requests,
        route: Route::Owner,
    };
    let request = PeerRequest::new(shape, KeyHash::from_halves(1, 2), Cost::ONE);
    let mut bytes = Vec::new();
    let requests = std::iter::repeat_n(request, given);
    frame::put(&mut bytes, 7, |body| put_check(body, &head, requests)).unwrap();
    bytes
}

#[tokio::test]
async fn a_peer_that_sends_malformed_frames_is_disconnected() {
    let cluster = Cluster::start(2, vec![limit("user", 5, Fallback::LocalFull)]).await;
    let hello_frame = request(&Request::Hello(hello(&cluster)));
    let malformed: [(&str, Vec<u8>); 9] = [
        ("no hello", request(&Request::Ping)),
        ("a length of 2^32-1", u32::MAX.to_le_bytes().to_vec()),
        ("a length below the header", 1_u32.to_le_bytes().to_vec()),
        ("an empty body", raw(&[])),
        ("a body of noise", raw(&[0xff; 1000])),
        ("no asks", check(0, 0, 0)),
        ("too many asks", check(65, 0, 65)),
        ("an unknown shape", check(1, 3, 1)),
        ("fewer asks than announced", check(2, 0, 1)),
    ];
    for (what, bytes) in malformed {
        let first = match what {
            "no hello" => bytes,
            _ => [hello_frame.clone(), bytes].concat(),
        };
        let received = send(&cluster, &first, 1).await;
        assert_eq!(received, Received::Closed(CloseCode::Malformed), "{what}");
    }
    let twice = [hello_frame.clone(), hello_frame.clone()].concat();
    assert_eq!(
        send(&cluster, &twice, 1).await,
        Received::Closed(CloseCode::Malformed)
    );
    // The owner keeps serving, on a new connection and on the existing ones.
    let ping = [hello_frame, request(&Request::Ping)].concat();
    let replies = replies_to(&cluster, &ping, 1).await;
    assert_matches!(reply(&replies[0]), Reply::Pong { .. });
    let key = cluster.owned_by(1, "user", 0);
    assert!(cluster.check(0, &[("user", &key)]).await.is_allowed());
}

#[tokio::test]
async fn a_peer_of_another_cluster_or_name_is_refused() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let valid = hello(&cluster);
    let wrong = [
        Hello {
            cluster: "other".to_owned(),
            ..valid.clone()
        },
        Hello {
            node: "n9".to_owned(),
            ..valid.clone()
        },
        Hello {
            cluster_fingerprint: valid.cluster_fingerprint ^ 1,
            ..valid
        },
    ];
    for hello in wrong {
        let received = send(&cluster, &request(&Request::Hello(hello.clone())), 1).await;
        assert_eq!(received, Received::Closed(CloseCode::Refused), "{hello:?}");
    }
}

#[tokio::test]
async fn an_unknown_version_and_a_foreign_key_get_error_replies() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let owner = &cluster.nodes[1];
    let mut unknown_version = request(&Request::Ping);
    unknown_version[HEADER_LENGTH - 9] = 99;
    let counter = PeerRequest::new(0, key(owner, false), Cost::ONE);
    let bytes = [
        request(&Request::Hello(hello(&cluster))),
        unknown_version,
        shape(),
        request(&Request::Read(counter)),
    ];
    let replies = replies_to(&cluster, &bytes.concat(), 2).await;
    let placement = owner.view().placement.fingerprint();
    assert_matches!(reply(&replies[0]), Reply::Fault(_));
    assert_eq!(reply(&replies[1]), Reply::NotOwner { placement });
}

#[tokio::test]
async fn requests_of_a_newer_peer_are_unsupported_and_the_stream_continues() {
    let cluster = Cluster::start(2, vec![limit("user", 5, Fallback::Deny)]).await;
    let policies = cluster.nodes[0].policies();
    let limit = &policies.policy("default").unwrap().limits()[0];
    let shape = Request::Shape {
        number: 0,
        rule: *limit.representative_rule().unwrap(),
    };
    let mut newer_shape = Vec::new();
    frame::put_versioned(&mut newer_shape, 99, 7, |body| put_request(body, &shape)).unwrap();
    let exchange = [
        (request(&Request::Hello(hello(&cluster))), None),
        (raw(&[13]), Some("request")),
        (raw(&[0xee; 1000]), Some("request")),
        // A known rule is replaced by one with algorithm 99, then by one in a newer frame.
        (request(&shape), None),
        (raw(&[1, 0, 99, 1, 2, 3]), Some("request")),
        (check(1, 0, 1), Some("rule")),
        (request(&shape), None),
        (newer_shape, Some("version")),
        (check(1, 0, 1), Some("rule")),
        (request(&Request::Ping), None),
    ];
    let (frames, faults): (Vec<_>, Vec<_>) = exchange.into_iter().unzip();
    let replies = replies_to(&cluster, &frames.concat(), 7).await;
    for (body, what) in replies.iter().zip(faults.into_iter().flatten()) {
        assert_eq!(reply(body), Reply::Fault(format!("unsupported {what}")));
    }
    assert_matches!(reply(&replies[6]), Reply::Pong { .. });
}

fn rule(limit: u64) -> Rule {
    Rule::new(Algorithm::SlidingWindow(SlidingWindow {
        limit,
        window: Window::new(Nanos::from_millis(3_600_000)).unwrap(),
        slices: 10,
    }))
}

/// A key that the node owns, or does not.
fn key(node: &Node, owned: bool) -> KeyHash {
    (0_u64..)
        .map(|high| KeyHash::from_halves(high << 48, 1))
        .find(|key| node.routes.load().is_own(key.slot()) == owned)
        .unwrap()
}

fn numbered_check(number: u64, key: KeyHash) -> Vec<u8> {
    routed_check(Route::Owner, number, key)
}

fn routed_check(route: Route, number: u64, key: KeyHash) -> Vec<u8> {
    let head = CheckHead {
        budget_micros: 5_000_000,
        mode: Mode::Consume,
        is_provisional: false,
        requests: 1,
        route,
    };
    let mut bytes = Vec::new();
    let requests = [PeerRequest::new(0, key, Cost::ONE)];
    frame::put(&mut bytes, number, |body| put_check(body, &head, requests)).unwrap();
    bytes
}

fn adjustment(sequence: u64, key: KeyHash, change: Change) -> Vec<u8> {
    request(&Request::Adjust(PeerAdjustment {
        sequence,
        request: PeerRequest::new(0, key, Cost::ONE),
        change,
    }))
}

fn rollback(sequence: u64, key: KeyHash, slice: u64) -> Vec<u8> {
    let age = Nanos::MAX;
    adjustment(sequence, key, Change::Rollback { slice, age })
}

fn charge(sequence: u64, key: KeyHash) -> Vec<u8> {
    adjustment(sequence, key, Change::Charge)
}

fn shape() -> Vec<u8> {
    request(&Request::Shape {
        number: 0,
        rule: rule(5),
    })
}

fn used(node: &Arc<Node>, key: KeyHash) -> u64 {
    let verdict = node.local.store.read(node.now(), key, &rule(5));
    verdict.map_or(0, |verdict| verdict.used)
}

/// Sends frames after a hello for this link, and returns the bodies of the replies.
async fn send_on_link(
    cluster: &Cluster,
    link: u64,
    frames: &[Vec<u8>],
    replies: usize,
) -> Vec<Vec<u8>> {
    let hello = Hello {
        link,
        ..hello(cluster)
    };
    let bytes = [request(&Request::Hello(hello)), shape(), frames.concat()].concat();
    replies_to(cluster, &bytes, replies).await
}

/// The `used` value in the response to a check of one limit.
fn verdict_used(body: &[u8]) -> u64 {
    let body = &mut &*body;
    assert_matches!(read_reply(body).unwrap(), Reply::Verdicts(_));
    read_verdict(body).unwrap().used
}

#[tokio::test]
async fn inv_one_owner_a_foreign_key_is_not_decided() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let [other, entry] = &*cluster.nodes else {
        panic!("two nodes")
    };
    let key = key(entry, false);
    // A relayed check is not relayed again.
    let route = Route::Relayed {
        boot: other.local.boot,
        link: 7,
        number: 7,
    };
    let replies = send_on_link(&cluster, 99, &[routed_check(route, 1, key)], 1).await;
    let placement = entry.view().placement.fingerprint();
    assert_eq!(reply(&replies[0]), Reply::NotOwner { placement });
    assert_eq!(used(other, key), 0);
    // A misrouted check is decided once, by the holder, and the response names the holder.
    let frames = [1, 1, 2].map(|number| numbered_check(number, key));
    let replies = send_on_link(&cluster, 99, &frames, 3).await;
    for body in &replies {
        let Reply::Verdicts(Verdicts {
            attribution: Some(attribution),
            ..
        }) = read_reply(&mut &**body).unwrap()
        else {
            panic!("{body:?}")
        };
        assert_eq!(attribution.node, other.config().node.as_str());
        assert_eq!(
            (attribution.boot, attribution.by, attribution.degraded),
            (other.local.boot, DecidedBy::Owner, false)
        );
    }
    assert_eq!(used(other, key), 2);
    assert_eq!(entry.snapshot().counters.decided_for_peers.value(), 0);
}

#[tokio::test]
async fn inv_decided_once_a_number_of_one_link_is_decided_once() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let owner = &cluster.nodes[1];
    let key = key(owner, true);
    let frames = [1, 1, 2].map(|number| numbered_check(number, key));
    let replies = send_on_link(&cluster, 99, &frames, 3).await;
    let counts: Vec<_> = replies.iter().map(|body| verdict_used(body)).collect();
    assert_eq!(counts, [1, 1, 2]);
    // Also on another connection of the same link.
    let again = send_on_link(&cluster, 99, &[numbered_check(2, key)], 1).await;
    assert_eq!((verdict_used(&again[0]), used(owner, key)), (2, 2));
    // A new link of the same boot restarts its numbering, so this is a different check.
    let fresh = send_on_link(&cluster, 100, &[numbered_check(1, key)], 1).await;
    assert_eq!((verdict_used(&fresh[0]), used(owner, key)), (3, 3));
}

#[tokio::test]
async fn inv_given_back_once_a_duplicate_rollback_is_applied_once() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let owner = &cluster.nodes[1];
    let key = key(owner, true);
    let charge = CounterRequest {
        key,
        rule: rule(5),
        cost: Cost::ONE,
    };
    let mut slice = 0;
    for _ in 0..4 {
        let verdict = owner
            .local
            .store
            .decide(owner.now(), &charge, Mode::Consume);
        slice = verdict.charged_slice;
    }
    let twice = [rollback(0, key, slice), rollback(0, key, slice)];
    let replies = send_on_link(&cluster, 99, &twice, 2).await;
    assert!(replies.iter().all(|body| reply(body) == Reply::Done));
    assert_eq!(used(owner, key), 3);
    send_on_link(&cluster, 100, &[rollback(0, key, slice)], 1).await;
    assert_eq!(used(owner, key), 2, "another link's first");
}

#[tokio::test]
async fn inv_one_owner_an_adjustment_of_a_foreign_key_is_rejected_each_time() {
    let cluster = Cluster::start(2, Vec::new()).await;
    let owner = &cluster.nodes[1];
    let foreign_key = key(owner, false);
    let placement = owner.view().placement.fingerprint();
    let refused = Reply::NotOwner { placement };
    let twice = [charge(0, foreign_key), charge(0, foreign_key)];
    let replies = send_on_link(&cluster, 99, &twice, 2).await;
    assert!(replies.iter().all(|body| reply(body) == refused));
    // A rejected sequence number is never applied later, even for a key that this node owns.
    let own = key(owner, true);
    let replies = send_on_link(&cluster, 99, &[charge(0, own), charge(1, own)], 2).await;
    assert_eq!(
        [reply(&replies[0]), reply(&replies[1])],
        [refused, Reply::Done]
    );
    assert_eq!((used(owner, foreign_key), used(owner, own)), (0, 1));
}

#[tokio::test]
async fn inv_late_counts_nothing_a_check_that_waited_through_a_long_pause_is_not_relayed() {
    let cluster = Cluster::start(2, vec![limit("user", 5, Fallback::LocalFull)]).await;
    let paused = &cluster.nodes[1];
    let foreign_key = key(paused, false);
    let resumed_at = paused.now().saturating_add(Nanos::from_millis(10_000));
    paused.local.stalls.heartbeat(resumed_at);
    let replies = send_on_link(&cluster, 99, &[numbered_check(1, foreign_key)], 1).await;
    assert_eq!(reply(&replies[0]), Reply::TooLate);
    assert_eq!(used(&cluster.nodes[0], foreign_key), 0);
}

#[tokio::test]
async fn inv_late_counts_nothing_requests_that_waited_through_a_pause_are_rejected() {
    let cluster = Cluster::start(2, vec![limit("user", 5, Fallback::LocalFull)]).await;
    let owner = &cluster.nodes[1];
    let key = key(owner, true);
    // As if this process had not run for ten seconds.
    let now = owner.now();
    owner
        .local
        .stalls
        .heartbeat(now.saturating_add(Nanos::from_millis(10_000)));
    let replies = send_on_link(&cluster, 99, &[numbered_check(1, key), charge(0, key)], 2).await;
    assert_eq!(reply(&replies[0]), Reply::TooLate);
    assert_eq!(reply(&replies[1]), Reply::TooLate);
    assert_eq!(used(owner, key), 0);
    // Its own checks fall back, too: others may have decided meanwhile.
    let own = cluster.owned_by(1, "user", 0);
    let decision = cluster.check(1, &[("user", &own)]).await;
    assert!(decision.is_degraded(), "{decision:?}");
    assert_eq!(cluster.used(1, "user", &own), 0);
}

#[tokio::test]
async fn inv_late_counts_nothing_a_stream_from_before_a_long_pause_is_late_while_its_node_is_not_active()
 {
    let cluster = Cluster::start(2, Vec::new()).await;
    let (server, start) = (&cluster.nodes[1].server, cluster.nodes[1].now());
    let at = |seconds: u64| start.saturating_add(Nanos::from_millis(seconds * 1_000));
    let peer = &cluster.nodes[0].config().node;
    let open = |now| Stream::new(server, now, peer.clone(), &hello(&cluster), PEER);
    let (mut old, mut new) = (open(at(0)), open(at(20)));
    // A pause of ten seconds, and then two check deadlines without one.
    for second in 10..=20 {
        server.local.stalls.heartbeat(at(second));
    }
    for (phase, is_late) in [
        (Phase::Joining, true),
        (Phase::Leaving, true),
        (Phase::Active, false),
        // The stream has now had a fresh batch.
        (Phase::Leaving, false),
    ] {
        let mut view = View::clone(&server.view.load());
        view.identity.phase = phase;
        server.view.store(Arc::new(view));
        let batch = old.begin_batch(server, at(20));
        assert_eq!(batch.arrival(1).is_late, is_late, "{phase:?}");
        assert_eq!(batch.has_outlived_link, is_late, "{phase:?}");
        assert!(!new.begin_batch(server, at(20)).arrival(1).is_late);
    }
}
