//! What becomes of connections when the server stops.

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

use super::sockets::{DEADLINE, Server, answers, post, to_end};
use crate::{fakes::ALLOWED, http::HttpConfig};

#[tokio::test]
async fn a_stop_answers_what_is_in_flight() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut idle = server.connect().await;
    idle.write_all(post("").as_bytes()).await.unwrap();
    answers(&mut idle, 1).await;
    let mut busy = server.connect().await;
    let body = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"k\"}}";
    let head = format!(
        "POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    busy.write_all(format!("{head}{body}").as_bytes())
        .await
        .unwrap();
    let taken = async {
        while server.tester.checker.taken.load(Ordering::Relaxed) < 2 {
            tokio::task::yield_now().await;
        }
    };
    timeout(DEADLINE, taken).await.unwrap();
    drop(server.stop.take());
    assert_eq!(to_end(&mut idle).await, "");
    assert!(!server.served.is_finished(), "a check is in flight");
    server.tester.checker.gate.add_permits(1);
    assert!(to_end(&mut busy).await.contains("\"far\""));
    timeout(DEADLINE, server.served)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    TcpStream::connect(server.address).await.unwrap_err();
}

/// As it is when the system has connected a client that the server has not looked at yet.
#[tokio::test]
async fn a_stop_answers_what_is_on_its_way() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut idle = server.connect().await;
    let mut new = server.connect().await;
    idle.write_all(post("").as_bytes()).await.unwrap();
    answers(&mut idle, 1).await;
    server.tester.http.leave();
    drop(server.stop.take());
    for stream in [&mut idle, &mut new] {
        stream.write_all(post("").as_bytes()).await.unwrap();
        let last = to_end(stream).await;
        assert!(last.starts_with("HTTP/1.1 200"), "{last}");
    }
    timeout(DEADLINE, server.served)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
}

/// It cannot tell where else its client may go, but that nobody can connect here any more.
#[tokio::test]
async fn a_leaving_node_ends_connections_with_their_next_answer() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut old = server.connect().await;
    for _ in 0..2 {
        old.write_all(post("").as_bytes()).await.unwrap();
        let answer = answers(&mut old, 1).await;
        assert!(!answer.contains("connection: close"), "{answer}");
    }
    server.tester.http.leave();
    let last = |answer: String| {
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert!(answer.contains("connection: close"), "{answer}");
    };
    old.write_all(post("").as_bytes()).await.unwrap();
    last(to_end(&mut old).await);
    // Who comes back has nowhere else to go.
    let mut new = server.connect().await;
    for _ in 0..2 {
        new.write_all(post("").as_bytes()).await.unwrap();
        let answer = answers(&mut new, 1).await;
        assert!(!answer.contains("connection: close"), "{answer}");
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

/// Clients that ask all the time, and go when nobody lets them in any more. None is told to connect anew just when the
/// server stops listening: the system would reset that connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_stop_under_load_loses_no_request() {
    const STOPS: usize = 200;
    const CLIENTS: usize = 4;
    for _ in 0..STOPS {
        let mut server = Server::start(HttpConfig::default()).await;
        let kept = Arc::new(AtomicUsize::new(0));
        let mut clients = JoinSet::new();
        for _ in 0..CLIENTS {
            clients.spawn(ask_until_refused(server.address, Arc::clone(&kept)));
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

/// Counts the connections on which the first answer was not the last.
async fn ask_until_refused(address: SocketAddr, kept: Arc<AtomicUsize>) {
    while let Ok(mut stream) = TcpStream::connect(address).await {
        for number in 0_u64.. {
            stream.write_all(post("").as_bytes()).await.unwrap();
            let answer = answers(&mut stream, 1).await;
            if answer.contains("connection: close") {
                break;
            }
            kept.fetch_add(usize::from(number == 0), Ordering::Relaxed);
        }
    }
}

#[tokio::test]
async fn a_stop_waits_only_so_long() {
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
    timeout(DEADLINE, server.served)
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    // What it had sent was never read, so it may see a reset.
    let mut read = Vec::new();
    drop(
        timeout(DEADLINE, stuck.read_to_end(&mut read))
            .await
            .expect("it is closed"),
    );
}

/// A client that waits for as long as its request should gets its answer, with the rest of the wait.
#[tokio::test]
async fn a_stop_answers_who_is_held_back() {
    let mut server = Server::start(HttpConfig {
        shutdown_timeout: Duration::from_millis(700),
        max_wait: Duration::from_hours(1),
        ..HttpConfig::default()
    })
    .await;
    let delay = Nanos::from_millis(600_000);
    let held = Verdict { delay, ..ALLOWED };
    let checker = &server.tester.checker;
    checker.can("per-key", held, DecidedBy::Owner);
    let mut stream = server.connect().await;
    let ask = post("").replace("/v1/check", "/v1/check?wait=true");
    stream.write_all(ask.as_bytes()).await.unwrap();
    drop(server.stop.take());
    let answer = to_end(&mut stream).await;
    assert!(answer.contains("\"delay_ms\":600000"), "{answer}");
}
