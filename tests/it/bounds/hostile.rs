//! P3 and P8: clients that send garbage, idle, trickle bytes or never read are dropped, and do not affect others.

#![allow(clippy::print_stdout, reason = "the figures of a run")]

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{SocketAddr, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::runtime::Runtime;

use crate::harness::{Dev, DevOptions, Node, now, resident_bytes, until};

const POLICIES: &str =
    "[[limit]]\nname = \"per-ip\"\nkey = [\"ip\"]\nlimit = 100\nwindow = \"1h\"\n";
/// Connections that send nothing.
const SILENT: usize = 1_000;
/// Connections that send one byte of a head at a time.
const SLOW: usize = 50;
/// Connections that send requests and never read.
const NOT_READING: usize = 20;
/// Garbage datagrams per [`BEAT`], which makes a thousand a second.
const GARBAGE: u64 = 10;
const BEAT: Duration = Duration::from_millis(10);
/// The checks that well-behaved clients send meanwhile.
const CHECKS: usize = 1_000;
const ROUNDS: usize = 9;
/// The factor by which the attack may increase their latency.
const MAX_SLOWDOWN: u32 = 3;
/// Connections that send batches over HTTP/2, and never read.
const NOT_READING_HTTP2: usize = 6;
/// Batches per connection, far more than its budget holds.
const BATCHES: usize = 120;
/// All batches count as blocked once nothing has been decided for this long.
const CALM: Duration = Duration::from_secs(1);
/// The maximum memory that the attack may cost a node.
const MEMORY: u64 = 96 << 20;
/// The header timeout is ten seconds.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "long tier"]
fn abusive_clients_do_not_affect_others() {
    let cluster = Dev::start_alone(&DevOptions {
        nodes: 2,
        policies: POLICIES,
        more: &[],
    });
    let http: SocketAddr = authority(&cluster.nodes[0].http);
    let quic: SocketAddr = cluster.nodes[0].quic.parse().unwrap();
    let pid = cluster.nodes[0].pid;
    let mut node = cluster.node(0);
    let calm = p99(&mut node);
    let memory = resident_bytes(pid);

    let is_over = Arc::new(AtomicBool::new(false));
    let flood = {
        let is_over = Arc::clone(&is_over);
        thread::spawn(move || send_garbage(quic, &is_over))
    };
    let silent: Vec<_> = (0..SILENT)
        .map(|_| TcpStream::connect(http).unwrap())
        .collect();
    let deaf: Vec<_> = (0..NOT_READING).map(|_| ask_and_never_read(http)).collect();
    let mut slow: Vec<_> = (0..SLOW).map(|_| send_slowly(http)).collect();
    let attacked = p99(&mut node);
    println!("p99 of others: {calm:?} before, {attacked:?} under attack");
    until("the slow ones are let go", CLOSE_TIMEOUT, || {
        slow.retain_mut(is_served);
        slow.is_empty().then_some(())
    });
    let behind = p99(&mut node);
    println!("p99 of others: {behind:?} behind that");
    for slowed in [attacked, behind] {
        let most = calm.median * MAX_SLOWDOWN;
        assert!(slowed.best <= most, "{slowed:?}, {calm:?} before");
    }
    if let (Some(before), Some(after)) = (memory, resident_bytes(pid)) {
        println!(
            "memory: {} KiB before, {} KiB after",
            before >> 10,
            after >> 10
        );
        assert!(after < before + MEMORY, "{after} bytes, {before} before");
    }
    is_over.store(true, Ordering::Relaxed);
    let sent = flood.join().unwrap();
    println!("{sent} datagrams of rubbish");
    assert!(sent > 1_000);
    drop((silent, deaf));
    let seen = cluster.node(1).cluster().unwrap();
    assert_eq!(seen.active().len(), 2);
}

/// Over HTTP/2 many answers could wait on one connection.
#[test]
#[ignore = "long tier"]
fn unread_batch_responses_cause_backpressure() {
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies: POLICIES,
        more: &[],
    });
    let http = authority(&cluster.nodes[0].http);
    let pid = cluster.nodes[0].pid;
    let mut node = cluster.node(0);
    let memory = resident_bytes(pid);
    let runtime = Runtime::new().unwrap();
    let deaf: Vec<_> = (0..NOT_READING_HTTP2)
        .map(|_| runtime.block_on(ask_batches_and_never_read(http)))
        .collect();
    let (mut decided, mut since) = (String::new(), now());
    until("no more batches are decided", CLOSE_TIMEOUT, || {
        let metrics = node.get("/metrics").unwrap().text;
        let lines = metrics
            .lines()
            .filter(|it| it.starts_with("tollgate_limit_checks_total"));
        let seen = lines.collect::<Vec<_>>().join("\n");
        if seen != decided {
            (decided, since) = (seen, now());
        }
        (since.elapsed() >= CALM).then_some(())
    });
    if let (Some(before), Some(after)) = (memory, resident_bytes(pid)) {
        println!(
            "memory: {} KiB before, {} KiB after",
            before >> 10,
            after >> 10
        );
        assert!(after < before + MEMORY, "{after} bytes, {before} before");
    }
    assert!([200, 429].contains(&node.check("192.0.2.1").unwrap().status.as_u16()));
    drop(deaf);
}

fn authority(url: &str) -> SocketAddr {
    url.strip_prefix("http://").unwrap().parse().unwrap()
}

/// The 99th percentile latency over several rounds.
#[derive(Clone, Copy, Debug)]
struct P99 {
    /// An attack slows every round, whereas background load slows only some.
    best: Duration,
    median: Duration,
}

fn p99(node: &mut Node) -> P99 {
    let mut rounds: Vec<_> = (0..ROUNDS).map(|_| p99_of_round(node)).collect();
    rounds.sort_unstable();
    P99 {
        best: rounds[0],
        median: rounds[ROUNDS / 2],
    }
}

fn p99_of_round(node: &mut Node) -> Duration {
    let took = (0..CHECKS).map(|number| {
        let answer = node.check(&format!("192.0.2.{}", number % 250)).unwrap();
        assert!(
            [200, 429].contains(&answer.status.as_u16()),
            "{}",
            answer.text
        );
        answer.took
    });
    let mut took: Vec<_> = took.collect();
    took.sort_unstable();
    took[CHECKS * 99 / 100]
}

/// Sends random datagrams, some of which start like a QUIC Initial packet.
fn send_garbage(to: SocketAddr, is_over: &AtomicBool) -> u64 {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut random = 0x9e37_79b9_7f4a_7c15_u64;
    let mut due = now();
    let mut sent = 0;
    while !is_over.load(Ordering::Relaxed) {
        for _ in 0..GARBAGE {
            let mut datagram = Vec::new();
            while datagram.len() < 1_200 {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                datagram.extend(random.to_le_bytes());
            }
            if sent % 2 == 0 {
                datagram[..6].copy_from_slice(&[0xc3, 0, 0, 0, 1, 8]);
            }
            // A port that is busy may lose some.
            drop(socket.send_to(&datagram, to));
            sent += 1;
        }
        due += BEAT;
        pause_until(due);
    }
    sent
}

#[expect(
    clippy::disallowed_methods,
    reason = "the pace of an attack is no wait for a condition"
)]
fn pause_until(due: std::time::Instant) {
    thread::sleep(due.saturating_duration_since(now()));
}

/// Requests far more data than the socket buffers hold.
fn ask_and_never_read(to: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.set_nonblocking(true).unwrap();
    let question = b"GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n";
    for _ in 0..1_000 {
        if stream.write_all(question).is_err() {
            break;
        }
    }
    stream
}

/// The flow control window is 0, so no response body arrives.
async fn ask_batches_and_never_read(to: SocketAddr) -> http2::SendRequest<Full<Bytes>> {
    let stream = tokio::net::TcpStream::connect(to).await.unwrap();
    let mut client = http2::Builder::new(TokioExecutor::new());
    client.initial_stream_window_size(0);
    let (mut sender, connection) = client.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let check = r#"{"attributes":{"ip":"192.0.2.1"}}"#;
    let body = format!("{{\"checks\":[{}]}}", vec![check; 1_000].join(","));
    for _ in 0..BATCHES {
        let request = Request::post(format!("http://{to}/v1/checks"));
        let request = request.body(Full::from(body.clone())).unwrap();
        let answer = sender.send_request(request);
        // Dropping a response would free its memory on the node.
        tokio::spawn(async {
            let _answer = answer.await;
            std::future::pending::<()>().await;
        });
    }
    sender
}

fn send_slowly(to: SocketAddr) -> TcpStream {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.write_all(b"POST /v1/check HTTP/1.1\r\nX: ").unwrap();
    stream.set_nonblocking(true).unwrap();
    stream
}

/// Sends one more byte, and returns whether the connection is still open.
fn is_served(stream: &mut TcpStream) -> bool {
    let mut answer = [0; 1024];
    let is_open = match stream.read(&mut answer) {
        Ok(_) => false,
        Err(error) => error.kind() == ErrorKind::WouldBlock,
    };
    is_open && stream.write_all(b"x").is_ok()
}
