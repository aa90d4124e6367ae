//! Connections during shutdown.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
    time::timeout,
};
use tollgate_limit::{DecidedBy, Nanos, Verdict};

use super::sockets::{DEADLINE, Server, post, responses, to_end};
use crate::{fakes::ALLOWED, http::HttpConfig};

#[tokio::test]
async fn shutdown_completes_requests_in_flight() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut idle, 1).await;
    let mut busy = server.connect().await;
    let body = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"k\"}}";
    let head = format!(
        "POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    busy.write_all(format!("{head}{body}").as_bytes())
        .await
        .unwrap();
    let started = async {
        while server.tester.limiter.started.load(Ordering::Relaxed) < 2 {
            tokio::task::yield_now().await;
        }
    };
    timeout(DEADLINE, started).await.unwrap();
    drop(server.stop.take());
    assert_eq!(to_end(&mut idle).await, "");
    assert!(!server.served.is_finished(), "a check is in flight");
    server.tester.limiter.gate.add_permits(1);
    assert!(to_end(&mut busy).await.contains("\"far\""));
    timeout(DEADLINE, server.served).await.unwrap().unwrap();
    TcpStream::connect(server.address).await.unwrap_err();
}

/// The kernel has established the connection, but the server has not accepted it yet.
#[tokio::test]
async fn shutdown_serves_the_accept_backlog() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut idle = server.connect().await;
    let mut new = server.connect().await;
    idle.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut idle, 1).await;
    server.tester.http.leave();
    drop(server.stop.take());
    for stream in [&mut idle, &mut new] {
        stream.write_all(post("").as_bytes()).await.unwrap();
        let last = to_end(stream).await;
        assert!(last.starts_with("HTTP/1.1 200"), "{last}");
    }
    timeout(DEADLINE, server.served).await.unwrap().unwrap();
}

/// A leaving node closes connections so that their clients can find another node.
#[tokio::test]
async fn a_leaving_node_closes_connections_with_their_next_response() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut old = server.connect().await;
    for _ in 0..2 {
        old.write_all(post("").as_bytes()).await.unwrap();
        let response = responses(&mut old, 1).await;
        assert!(!response.contains("connection: close"), "{response}");
    }
    server.tester.http.leave();
    let last = |response: String| {
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains("connection: close"), "{response}");
    };
    old.write_all(post("").as_bytes()).await.unwrap();
    last(to_end(&mut old).await);
    // A client that reconnects has no other node, and is kept.
    let mut new = server.connect().await;
    for _ in 0..2 {
        new.write_all(post("").as_bytes()).await.unwrap();
        let response = responses(&mut new, 1).await;
        assert!(!response.contains("connection: close"), "{response}");
    }
    drop(server.stop.take());
    until_refused(server.address).await;
    new.write_all(post("").as_bytes()).await.unwrap();
    last(to_end(&mut new).await);
}

async fn until_refused(address: SocketAddr) {
    let refused = async { while TcpStream::connect(address).await.is_ok() {} };
    timeout(DEADLINE, refused).await.expect("the server stops");
}

/// Clients send requests until a connection is refused. None may be asked to reconnect just as the
/// listener closes, because the kernel would reset that connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn shutdown_under_load_loses_no_request() {
    const STOPS: usize = 200;
    const CLIENTS: usize = 4;
    for _ in 0..STOPS {
        let mut server = Server::start(HttpConfig::default()).await;
        let kept = Arc::new(AtomicUsize::new(0));
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(send_until_refused(server.address, Arc::clone(&kept)));
        }
        let all_kept = async |count| {
            while kept.load(Ordering::Relaxed) < count {
                tokio::task::yield_now().await;
            }
        };
        timeout(DEADLINE, all_kept(CLIENTS)).await.unwrap();
        server.tester.http.leave();
        timeout(DEADLINE, all_kept(2 * CLIENTS)).await.unwrap();
        drop(server.stop.take());
        timeout(DEADLINE, clients.join_all()).await.unwrap();
    }
}

/// Counts the connections that stayed open after their first response.
async fn send_until_refused(address: SocketAddr, kept: Arc<AtomicUsize>) {
    while let Ok(mut stream) = TcpStream::connect(address).await {
        for number in 0_u64.. {
            stream.write_all(post("").as_bytes()).await.unwrap();
            let response = responses(&mut stream, 1).await;
            if response.contains("connection: close") {
                break;
            }
            kept.fetch_add(usize::from(number == 0), Ordering::Relaxed);
        }
    }
}

#[tokio::test]
async fn shutdown_is_bounded_in_time() {
    let shutdown_timeout = Duration::from_millis(50);
    let mut server = Server::start(HttpConfig {
        shutdown_timeout,
        ..HttpConfig::default()
    })
    .await;
    let mut stuck = server.connect().await;
    stuck
        .write_all(b"POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n")
        .await
        .unwrap();
    stuck.writable().await.unwrap();
    drop(server.stop.take());
    timeout(DEADLINE, server.served).await.unwrap().unwrap();
    // The server never read the client's bytes, so the client may see a reset.
    let mut read = Vec::new();
    drop(
        timeout(DEADLINE, stuck.read_to_end(&mut read))
            .await
            .expect("it is closed"),
    );
}

/// A response that `?wait=true` delays is sent at shutdown, as a refusal.
#[tokio::test]
async fn shutdown_releases_delayed_responses() {
    let mut server = Server::start(HttpConfig {
        shutdown_timeout: Duration::from_millis(700),
        max_wait: Duration::from_hours(1),
        ..HttpConfig::default()
    })
    .await;
    let delay = Nanos::from_millis(600_000);
    let held = Verdict { delay, ..ALLOWED };
    let limiter = &server.tester.limiter;
    limiter.stub("per-key", held, DecidedBy::Owner);
    let mut stream = server.connect().await;
    let request = post("").replace("/v1/check", "/v1/check?wait=true");
    stream.write_all(request.as_bytes()).await.unwrap();
    drop(server.stop.take());
    let response = to_end(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 429"), "{response}");
}
