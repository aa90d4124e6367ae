//! Unfinished requests and unauthenticated connections cannot exhaust a real node, on any protocol.

mod headroom;
mod heads;

use std::{
    fs,
    io::{Read as _, Write as _},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::Request;
use http_body_util::StreamBody;
use hyper::{body::Frame, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::AsyncWriteExt as _, net::TcpStream, runtime::Runtime, sync::oneshot, task::JoinSet,
};
use tollgate_api::MAX_BODY;
use tollgate_wire::frame::MAX_CLIENT_FRAME;

use crate::{
    harness::{Dev, Node, Signal, peak_resident_bytes, quic, send_signal, until},
    protocols::listeners::{TOKEN, cluster, restart_with},
};

const REQUESTS: usize = 2000;
const BUDGET_BYTES: u64 = 64 << 20;
/// A cap of 512 MiB, less a quarter for the kernel's socket buffers.
const MAX_RESIDENT_BYTES: u64 = 384 << 20;
const REFUSALS: &str = "tollgate_request_budget_refusals_total";
const PATIENCE: Duration = Duration::from_secs(120);
const STREAMS_PER_QUIC_CONNECTION: usize = 16;

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http1,
    Http2,
    Http3,
    Grpc,
    Redis,
    Client,
}

#[test]
#[ignore = "long tier"]
fn unfinished_http1_bodies_are_bounded() {
    assert_bounded(Protocol::Http1);
}

#[test]
#[ignore = "long tier"]
fn unfinished_http2_bodies_are_bounded() {
    assert_bounded(Protocol::Http2);
}

#[test]
#[ignore = "long tier"]
fn unfinished_http3_bodies_are_bounded() {
    assert_bounded(Protocol::Http3);
}

#[test]
#[ignore = "long tier"]
fn unfinished_grpc_messages_are_bounded() {
    assert_bounded(Protocol::Grpc);
}

#[test]
#[ignore = "long tier"]
fn unfinished_redis_transactions_are_bounded() {
    assert_bounded(Protocol::Redis);
}

#[test]
#[ignore = "long tier"]
fn unfinished_client_frames_are_bounded() {
    assert_bounded(Protocol::Client);
}

pub(crate) fn raise_open_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        // macOS has no hard limit, and may reject a soft one above `OPEN_MAX`.
        current: limit.maximum.or(Some(10_240)),
        ..limit
    };
    setrlimit(Resource::Nofile, raised).unwrap();
}

/// Sends small checks for as long as the unfinished requests arrive, and then looks at the node's peak memory.
#[expect(clippy::print_stdout, reason = "reports the measurements")]
fn assert_bounded(protocol: Protocol) {
    raise_open_file_limit();
    let cluster = cluster(1);
    let runtime = Runtime::new().unwrap();
    let (mut checks, mut most_used, mut slowest) = (0, 0, Duration::ZERO);
    let mut node = cluster.node(0);
    std::thread::scope(|scope| {
        let flood = scope.spawn(|| runtime.block_on(flood(&cluster, protocol)));
        // An unoptimised QUIC client needs minutes of CPU for them.
        until("the requests are sent", PATIENCE * 5, || {
            let is_sent = flood.is_finished();
            checks += 1;
            let response = node.check(&format!("client-{checks}")).unwrap();
            assert!(
                response.is_allowed() && !response.is_degraded(),
                "{}",
                response.text
            );
            slowest = slowest.max(response.took);
            most_used = most_used.max(node.metric("tollgate_request_budget_used_bytes"));
            (is_sent && node.metric(REFUSALS) > REQUESTS as u64 / 4).then_some(())
        });
    });
    let refusals = node.metric(REFUSALS);
    let peak = peak_resident_bytes(cluster.nodes[0].pid).unwrap();
    println!(
        "{protocol:?}: peak {} MiB, {} MiB reserved, {refusals} refusals, slowest of {checks} checks {slowest:?}",
        peak >> 20,
        most_used >> 20
    );
    assert!(peak < MAX_RESIDENT_BYTES, "{} MiB", peak >> 20);
    assert!(most_used > BUDGET_BYTES / 2);
    drop(runtime);
    until("the budget is returned", PATIENCE, || {
        (node.metric("tollgate_request_budget_used_bytes") == 0).then_some(())
    });
}

/// Returns once every request has been sent, but for its end, or refused. The connections stay open.
async fn flood(cluster: &Dev, protocol: Protocol) {
    let node = &cluster.nodes[0];
    let http = node.http.trim_start_matches("http://");
    let bytes = unfinished(protocol);
    let mut requests = JoinSet::new();
    match protocol {
        Protocol::Http1 | Protocol::Redis => {
            let address = if matches!(protocol, Protocol::Redis) {
                &node.redis
            } else {
                http
            };
            for mut stream in connect_all(address).await {
                let bytes = bytes.clone();
                requests.spawn(async move {
                    drop(stream.write_all(&bytes).await);
                    keep(stream);
                });
            }
        }
        Protocol::Http2 | Protocol::Grpc => {
            let (address, path, media) = if matches!(protocol, Protocol::Grpc) {
                (
                    &*node.grpc,
                    "/grpc.health.v1.Health/Check",
                    "application/grpc",
                )
            } else {
                (http, "/v1/check", "application/json")
            };
            for stream in connect_all(address).await {
                let head = Request::post(format!("http://n1{path}")).header("content-type", media);
                requests.spawn(send_http2(stream, head, bytes.clone()));
            }
        }
        Protocol::Http3 | Protocol::Client => {
            let is_http3 = matches!(protocol, Protocol::Http3);
            let alpn = if is_http3 { "h3" } else { "tollgate/7" };
            let endpoint = quic::endpoint(cluster, alpn, PATIENCE);
            let mut connections = Vec::new();
            for _ in 0..REQUESTS / STREAMS_PER_QUIC_CONNECTION {
                connections.push(quic::connect(&endpoint, cluster).await);
            }
            for connection in connections {
                if is_http3 {
                    send_http3(quic::http3(connection).await, &bytes, &mut requests).await;
                } else {
                    send_frames(&connection, &bytes, &mut requests);
                }
            }
        }
    }
    requests.join_all().await;
}

/// The largest request of a protocol, without its end.
fn unfinished(protocol: Protocol) -> Bytes {
    let padded = |head: &[u8], length: usize| [head, &vec![b' '; length - 1]].concat().into();
    match protocol {
        Protocol::Http1 => {
            let head = format!(
                "POST /v1/check HTTP/1.1\r\nHost: n1\r\nContent-Length: {MAX_BODY}\r\n\r\n"
            );
            padded(head.as_bytes(), MAX_BODY)
        }
        Protocol::Http2 | Protocol::Http3 => padded(b"", MAX_BODY),
        Protocol::Grpc => padded(&[0, 0, 16, 0, 0], MAX_BODY),
        Protocol::Redis => {
            let command = format!("*2\r\n$4\r\nECHO\r\n$65000\r\n{}\r\n", "x".repeat(65_000));
            format!("MULTI\r\n{}", command.repeat(16)).into()
        }
        Protocol::Client => {
            let length = MAX_CLIENT_FRAME - 4;
            padded(&u32::try_from(length).unwrap().to_le_bytes(), length)
        }
    }
}

async fn connect_all(address: &str) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..REQUESTS {
        streams.push(TcpStream::connect(address).await.unwrap());
    }
    streams
}

/// Keeps a connection or stream open until the runtime ends.
fn keep(open: impl Send + 'static) {
    tokio::spawn(async move {
        std::future::pending::<()>().await;
        drop(open);
    });
}

async fn send_http2(stream: TcpStream, head: http::request::Builder, bytes: Bytes) {
    let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    // hyper takes the next chunk only when flow control has room for it.
    let chunks = (0..bytes.len()).step_by(1 << 14).map(move |start| {
        let chunk = bytes.slice(start..bytes.len().min(start + (1 << 14)));
        Ok::<_, !>(Frame::data(chunk))
    });
    let (sending, sent) = oneshot::channel::<()>();
    let stall = stream::once(async move {
        drop(sending);
        std::future::pending().await
    });
    let body = StreamBody::new(stream::iter(chunks).chain(stall).boxed());
    let response = sender.send_request(head.body(body).unwrap());
    keep((sender, response));
    drop(sent.await);
}

async fn send_http3(mut sender: quic::Http3Sender, bytes: &Bytes, requests: &mut JoinSet<()>) {
    // All headers go first, so that none waits behind a body.
    let mut streams = Vec::new();
    for _ in 0..STREAMS_PER_QUIC_CONNECTION {
        let request = Request::post("https://n1/v1/check").body(()).unwrap();
        streams.push(sender.send_request(request).await.unwrap());
    }
    for mut stream in streams {
        let bytes = bytes.clone();
        requests.spawn(async move {
            if stream.send_data(bytes).await.is_err() {
                let status = stream.recv_response().await.unwrap().status();
                assert!(status == 503 || status == 408, "{status}");
            }
            keep(stream);
        });
    }
    keep(sender);
}

fn send_frames(connection: &quinn::Connection, bytes: &Bytes, requests: &mut JoinSet<()>) {
    for _ in 0..STREAMS_PER_QUIC_CONNECTION {
        let (connection, bytes) = (connection.clone(), bytes.clone());
        requests.spawn(async move {
            let (mut send, receive) = connection.open_bi().await.unwrap();
            send.write_chunk(bytes).await.unwrap();
            keep((send, receive));
        });
    }
}

/// One node that may open 256 files.
fn with_few_descriptors() -> Dev {
    let mut cluster = cluster(1);
    let script = format!(
        "#!/bin/sh\nulimit -n 256\nexec '{}' \"$@\"\n",
        cluster.program.display()
    );
    fs::write(cluster.folder.join("limited"), script).unwrap();
    cluster.program = cluster.folder.join("limited");
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&cluster.program, executable).unwrap();
    restart_with(
        &mut cluster,
        "redis.token_file = 'token'\ngrpc.token_file = 'token'",
    );
    cluster
}

/// The clients keep their connections open, as the pool of a proxy does.
#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn a_burst_of_more_connections_than_descriptors_is_queued_and_served() {
    raise_open_file_limit();
    let cluster = with_few_descriptors();
    let address = cluster.nodes[0].http.trim_start_matches("http://");
    let kernel_queue = fs::read_to_string("/proc/sys/net/core/somaxconn");
    let kernel_queue = kernel_queue.map_or(128, |text| text.trim().parse().unwrap());
    // Shorter than the idle timeout, which would free descriptors too.
    let patience = Duration::from_secs(30);
    let connect = |_| {
        let mut stream = std::net::TcpStream::connect_timeout(&address.parse().unwrap(), patience)?;
        stream.set_read_timeout(Some(patience))?;
        stream.write_all(b"GET /none HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        Ok(stream)
    };
    send_signal(cluster.nodes[0].pid, Signal::Stop);
    let streams: std::io::Result<Vec<_>> = (0..REQUESTS.min(kernel_queue)).map(connect).collect();
    send_signal(cluster.nodes[0].pid, Signal::Continue);
    let mut pool = streams.unwrap();
    pool.retain_mut(|stream| {
        let mut buffer = [0; 512];
        let length = stream.read(&mut buffer).unwrap();
        let response = String::from_utf8_lossy(&buffer[..length]);
        assert!(response.starts_with("HTTP/1.1 404"), "{response}");
        !response.contains("connection: close")
    });
    // Health checkers keep their connections, even beyond the share of the pools.
    let mut checkers = Vec::new();
    while pool.len() + checkers.len() < 100 {
        let mut checker = cluster.node(0);
        assert!(
            !checker
                .get("/livez")
                .unwrap()
                .headers
                .contains_key("connection")
        );
        checkers.push(checker);
    }
    assert!(cluster.node(0).check("a").unwrap().is_allowed());
}

#[test]
fn unauthenticated_connections_leave_descriptors_for_other_clients_and_for_reloads() {
    raise_open_file_limit();
    let cluster = with_few_descriptors();
    let node = &cluster.nodes[0];
    let connect = |address: &str| {
        let stream = std::net::TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream
    };
    let mut strangers: Vec<_> = (0..300)
        .map(|n| connect([&node.redis, &node.grpc][n % 2]))
        .collect();
    let mut known = connect(&node.redis);
    write!(known, "AUTH {TOKEN}\r\nQUIT\r\n").unwrap();
    assert_eq!(std::io::read_to_string(known).unwrap(), "+OK\r\n+OK\r\n");
    assert!(cluster.node(0).check("a").unwrap().is_allowed());
    assert_eq!(strangers[0].read(&mut [0]).unwrap(), 0);

    // HTTP needs no credentials, so its connections can take every descriptor that is meant for clients.
    let mut watcher = Node::new(&node.http);
    watcher.get("/livez").unwrap();
    strangers.extend((0..250).map(|_| connect(node.http.trim_start_matches("http://"))));
    let policies = "[[limit]]\nname = 'new'\nkey = ['ip']\nlimit = 1\nwindow = '1h'\n";
    fs::write(cluster.folder.join("policies.toml"), policies).unwrap();
    until("the policies are reloaded", PATIENCE, || {
        (watcher.check("b").unwrap().limit()["name"] == "new").then_some(())
    });
    assert!(!cluster.log(0).contains("cannot be accepted"));
}
