//! Connection loss and reconnection.

use std::{assert_matches, sync::Arc, time::Duration};

use quinn::ConnectionError;
use tokio::{sync::Notify, time::timeout};
use tollgate_ratelimit::{CheckError, Client, ClientConfig};

use crate::{
    LONG,
    authority::Authority,
    check, config, connected,
    node::{Behaviour, Node},
};

/// Retries until a check gets a response.
async fn answered(client: &Client) {
    let asked = async {
        while client.check(&check(1)).await.is_err() {
            client.connected(LONG).await.unwrap();
        }
    };
    timeout(LONG, asked).await.expect("no answer");
}

#[tokio::test]
async fn the_client_reconnects_to_a_restarted_node() {
    let authority = Authority::new();
    let mut node = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&node])).await;
    for _ in 0..3 {
        answered(&client).await;
        let port = node.stop().await;
        node = Node::start_on(port, authority.node(), Behaviour::Admit).await;
    }
    answered(&client).await;
}

#[tokio::test]
async fn the_next_node_takes_over() {
    let authority = Authority::new();
    let first = Node::start(authority.node(), Behaviour::Admit);
    let second = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&first, &second])).await;
    answered(&client).await;
    first.stop().await;
    answered(&client).await;
}

#[tokio::test]
async fn a_replaced_connection_is_drained() {
    let authority = Authority::new();
    let resume = Arc::<Notify>::default();
    let mut old = Node::start(authority.node(), Behaviour::Replace(Arc::clone(&resume)));
    let client = connected(ClientConfig {
        deadline: LONG / 4,
        ..config(&authority, &[&old])
    })
    .await;
    let first = async { client.check(&check(1)).await };
    // The old connection is not responding yet, so any response comes on the new one.
    let moved = async {
        let brief = Duration::from_millis(20);
        while timeout(brief, client.check(&check(2))).await.is_err() {}
        resume.notify_one();
    };
    // The old connection responds only to its first read, so `first` must be sent first.
    let (first, moved) = tokio::join!(biased; timeout(LONG, first), timeout(LONG, moved));
    moved.expect("no other connection");
    let answer = first.expect("hangs").unwrap();
    assert_eq!(answer.limits[0].verdict.used, 1);
    assert_closed(timeout(LONG, old.closed()).await.unwrap(), 0);
    answered(&client).await;
}

#[tokio::test]
async fn calls_in_flight_end_with_their_connection() {
    let authority = Authority::new();
    let node = Node::start(authority.node(), Behaviour::Silence);
    let client = connected(config(&authority, &[&node])).await;
    let call = tokio::spawn({
        let client = client.clone();
        async move { client.check(&check(1)).await }
    });
    // The call reaches the node with its stream, and stopping the node ends both.
    tokio::task::yield_now().await;
    node.stop().await;
    let end = timeout(LONG / 2, call).await.expect("hangs").unwrap();
    let error = end.unwrap_err();
    assert_matches!(&error, CheckError::ConnectionLost { cause } if cause.contains("closed"),
        "{error}");
    assert!(error.is_transient());
}

#[tokio::test]
async fn calls_fail_immediately_while_disconnected() {
    let authority = Authority::new();
    let node = Node::start(authority.node(), Behaviour::Admit);
    let config = config(&authority, &[&node]);
    node.stop().await;
    let client = Client::start(config).unwrap();
    let end = timeout(LONG / 4, client.check(&check(1)))
        .await
        .expect("waits");
    let error = end.unwrap_err();
    assert_matches!(error, CheckError::Disconnected { .. }, "{error}");
    let waited = client.connected(Duration::from_millis(20)).await;
    assert_matches!(waited, Err(CheckError::Disconnected { .. }));
}

#[tokio::test]
async fn an_unresponsive_node_is_disconnected() {
    let authority = Authority::new();
    let mut mute = Node::start(authority.node(), Behaviour::Silence);
    let other = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(ClientConfig {
        deadline: Duration::from_millis(30),
        ..config(&authority, &[&mute, &other])
    })
    .await;
    let ends = async {
        let mut ends = Vec::new();
        while ends.len() < 3 {
            ends.push(client.check(&check(1)).await);
        }
        ends
    };
    let deadline = Duration::from_millis(30);
    let ends = timeout(LONG, ends).await.unwrap();
    assert_eq!(
        ends,
        vec![Err(CheckError::DeadlineExceeded { deadline }); 3]
    );
    assert_closed(mute.closed().await, tollgate_wire::client::CLOSE_WITHDRAWN);
    answered(&client).await;
}

#[tokio::test]
async fn a_client_that_is_dropped_closes_its_connection() {
    let authority = Authority::new();
    let mut node = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&node])).await;
    let clone = client.clone();
    answered(&client).await;
    drop(client);
    answered(&clone).await;
    drop(clone);
    assert_closed(timeout(LONG, node.closed()).await.unwrap(), 0);
}

#[tokio::test]
async fn a_malformed_reply_ends_the_connection_and_all_calls() {
    let frames = [
        (
            "a malformed response",
            vec![10, 0, 0, 0, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0xff],
        ),
        ("above the cap", vec![0xff, 0xff, 0xff, 0xff]),
        ("shorter than its header", vec![0, 0, 0, 0]),
        (
            "unsupported protocol version",
            vec![9, 0, 0, 0, 9, 1, 0, 0, 0, 0, 0, 0, 0],
        ),
        // Well-formed faults, for an unknown request id and for the whole stream.
        (
            "unknown request id",
            vec![13, 0, 0, 0, 1, 77, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0],
        ),
        (
            "a fault",
            vec![13, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0],
        ),
    ];
    for (what, bytes) in frames {
        malformed(what, Behaviour::Raw(bytes), 1).await;
    }
    malformed("unexpected end of stream", Behaviour::Finish, 1).await;
}

async fn malformed(what: &str, behaviour: Behaviour, code: u32) {
    let authority = Authority::new();
    let mut node = Node::start(authority.node(), behaviour);
    let client = connected(config(&authority, &[&node])).await;
    let (one, two) = (check(1), check(2));
    let calls = async { tokio::join!(client.check(&one), client.check(&two)) };
    let (one, two) = timeout(LONG / 2, calls).await.expect("hangs");
    for end in [one, two] {
        let error = end.unwrap_err();
        assert_matches!(&error, CheckError::ConnectionLost { cause } if cause.contains(what),
            "{what}: {error}");
    }
    assert_closed(node.closed().await, code);
}

#[track_caller]
fn assert_closed(how: ConnectionError, code: u32) {
    let ConnectionError::ApplicationClosed(close) = &how else {
        panic!("{how}");
    };
    assert_eq!(close.error_code, code.into(), "{how}");
}
