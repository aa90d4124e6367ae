//! Raw bytes over loopback TCP.

use std::{net::SocketAddr, time::Duration};

use proptest::{prelude::*, test_runner::TestRunner};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinHandle,
    time::timeout,
};

use super::Tester;
use crate::{
    fakes::FakeLimiter,
    front_end::Unauthenticated,
    front_end::{Tcp, serve},
    http::{HttpConfig, response::MAX_CHUNK},
};

/// The deadline of every wait in these tests.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);
pub(super) const BODY: &str = "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k\"}}";

pub(super) struct Server {
    pub(super) tester: Tester,
    pub(super) address: SocketAddr,
    pub(super) stop: Option<oneshot::Sender<()>>,
    pub(super) served: JoinHandle<()>,
}

impl Server {
    pub(super) async fn start(config: HttpConfig) -> Self {
        let tester = Tester::with(config, FakeLimiter::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let served = tokio::spawn(serve(
            Tcp::new(listener).unwrap(),
            tester.http.clone(),
            async {
                drop(stopped.await);
            },
        ));
        Self {
            tester,
            address,
            stop: Some(stop),
            served,
        }
    }

    pub(super) async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// Sends `bytes` and reads until the server closes.
    pub(super) async fn exchange(&self, bytes: &[u8]) -> String {
        let mut stream = self.connect().await;
        stream.write_all(bytes).await.unwrap();
        to_end(&mut stream).await
    }
}

pub(super) async fn to_end(stream: &mut TcpStream) -> String {
    let mut read = Vec::new();
    let ended = timeout(DEADLINE, stream.read_to_end(&mut read)).await;
    ended.expect("the server closes in time").unwrap();
    String::from_utf8_lossy(&read).into_owned()
}

/// Reads until `count` responses have arrived.
pub(super) async fn responses(stream: &mut TcpStream, count: usize) -> String {
    let (mut read, mut chunk) = (Vec::new(), [0; 4096]);
    let all = async {
        while String::from_utf8_lossy(&read)
            .matches("\"limits\":[")
            .count()
            < count
        {
            let length = stream.read(&mut chunk).await.unwrap();
            assert_ne!(length, 0, "closed after {}", String::from_utf8_lossy(&read));
            read.extend_from_slice(&chunk[..length]);
        }
    };
    timeout(DEADLINE, all)
        .await
        .expect("the answers come in time");
    String::from_utf8(read).unwrap()
}

pub(super) fn post(more: &str) -> String {
    format!(
        "POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n{more}Content-Length: {}\r\n\r\n{BODY}",
        BODY.len()
    )
}

pub(super) fn short() -> HttpConfig {
    HttpConfig {
        header_timeout: Duration::from_millis(100),
        body_timeout: Duration::from_millis(100),
        idle_timeout: Duration::from_millis(400),
        ..HttpConfig::default()
    }
}

#[tokio::test]
async fn pipelined_checks_are_answered_in_order() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    stream
        .write_all(post("").repeat(20).as_bytes())
        .await
        .unwrap();
    let read = responses(&mut stream, 20).await;
    assert_eq!(read.matches("HTTP/1.1 200 OK\r\n").count(), 20);
    let used: Vec<_> = read
        .split("\"used\":")
        .skip(1)
        .map(|rest| rest.split(',').next().unwrap())
        .collect();
    let wanted: Vec<_> = (1..=20).map(|number| number.to_string()).collect();
    assert_eq!(used, wanted);
    assert!(read.contains("\r\ndate: "), "{read}");
    assert!(!read.to_lowercase().contains("transfer-encoding"), "{read}");
}

#[tokio::test]
async fn a_fragmented_body_is_reassembled() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    let request = post("");
    for (index, byte) in request.bytes().enumerate() {
        stream.write_all(&[byte]).await.unwrap();
        if index % 16 == 0 {
            tokio::task::yield_now().await;
        }
    }
    assert!(
        responses(&mut stream, 1)
            .await
            .starts_with("HTTP/1.1 200 OK")
    );
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    let (one, two) = BODY.split_at(9);
    let chunked = format!(
        "{head}{:x}\r\n{one}\r\n{:x}\r\n{two}\r\n0\r\n\r\n",
        one.len(),
        two.len()
    );
    stream.write_all(chunked.as_bytes()).await.unwrap();
    assert!(responses(&mut stream, 1).await.contains("\"used\":2"));
}

#[tokio::test]
async fn an_oversized_body_gets_a_response() {
    let server = Server::start(HttpConfig::default()).await;
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nConnection: close\r\n";
    let body = "x".repeat(2 << 20);
    let sized = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let response = server.exchange(sized.as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response:.200}");
    let chunked = format!(
        "{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
        body.len()
    );
    let response = server.exchange(chunked.as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response:.200}");
    // The whole body was read, so the connection stays usable.
    let mut stream = server.connect().await;
    let head = head.replace("Connection: close\r\n", "");
    let sized = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(sized.as_bytes()).await.unwrap();
    stream.write_all(post("").as_bytes()).await.unwrap();
    let both = responses(&mut stream, 1).await;
    assert!(
        both.starts_with("HTTP/1.1 413 ") && both.contains("HTTP/1.1 200 OK"),
        "{both}"
    );
    // With `Expect: 100-continue`, the body is rejected before it is sent.
    let sending = format!("{head}Expect: 100-continue\r\nContent-Length: 2097152\r\n\r\n");
    let response = server.exchange(sending.as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response:.200}");
}

#[tokio::test]
async fn a_long_response_arrives_complete() {
    let server = Server::start(HttpConfig::default()).await;
    let body = format!("{{\"checks\":[{BODY}{}]}}", format!(",{BODY}").repeat(199));
    let head = "POST /v1/checks HTTP/1.1\r\nHost: a\r\nConnection: close\r\n";
    let sent = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let response = server.exchange(sent.as_bytes()).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(body.len() > 4 * MAX_CHUNK, "{}", body.len());
    let length = format!("content-length: {}", body.len());
    assert!(head.lines().any(|line| line == length), "{head}");
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(body["results"].as_array().unwrap().len(), 200);
}

#[tokio::test]
async fn a_wrong_method_and_an_invalid_head_get_errors() {
    let server = Server::start(HttpConfig::default()).await;
    let get = "GET /v1/check HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let response = server.exchange(get.as_bytes()).await;
    assert!(
        response.starts_with("HTTP/1.1 405 ") && response.contains("allow: POST\r\n"),
        "{response}"
    );
    let response = server.exchange(b"what is this\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    let huge = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "y".repeat(1 << 17));
    let response = server.exchange(huge.as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
}

#[tokio::test]
async fn slow_and_idle_clients_are_disconnected() {
    let server = Server::start(short()).await;
    for head in ["", "P", "POST /v1/check HTTP/1.1\r\nHost: a\r\nX-Slow: "] {
        let mut stream = server.connect().await;
        stream.write_all(head.as_bytes()).await.unwrap();
        drop(to_end(&mut stream).await);
    }
    // A trickle of bytes does not extend the header timeout.
    let mut stream = server.connect().await;
    let dribble = async {
        while stream.write_all(b"P").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, dribble)
        .await
        .expect("the server closes the connection");
    let mut stream = server.connect().await;
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: 99\r\n\r\n{";
    stream.write_all(head.as_bytes()).await.unwrap();
    let response = to_end(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    // An idle connection is closed after its response.
    let mut stream = server.connect().await;
    stream.write_all(post("").as_bytes()).await.unwrap();
    assert!(to_end(&mut stream).await.starts_with("HTTP/1.1 200 OK"));
}

#[tokio::test]
async fn a_request_in_flight_is_not_idle() {
    let server = Server::start(short()).await;
    let mut stream = server.connect().await;
    let later = post("")
        .replace("\"api\"", "\"later\"")
        .replace("api_key", "ip")
        .replace(
            &format!("Content-Length: {}", BODY.len()),
            &format!("Content-Length: {}", BODY.len() + 2 - 5),
        );
    stream.write_all(later.as_bytes()).await.unwrap();
    // Longer than the idle timeout.
    let waited = timeout(Duration::from_millis(800), stream.readable()).await;
    assert!(waited.is_err(), "no response and no close");
    server.tester.limiter.gate.add_permits(1);
    assert!(responses(&mut stream, 1).await.contains("\"far\""));
}

/// `nc -N` and some proxies close their write side and then read.
#[tokio::test]
async fn a_half_closed_connection_gets_its_response() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    let body = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"k\"}}";
    let request = post("").replace(BODY, body).replace(
        &format!("Content-Length: {}", BODY.len()),
        &format!("Content-Length: {}", body.len()),
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    // Long enough for the server to see the end of the input.
    let waited = timeout(Duration::from_millis(100), stream.readable()).await;
    assert!(waited.is_err(), "no response and no close");
    server.tester.limiter.gate.add_permits(1);
    let response = to_end(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
}

#[tokio::test]
async fn only_a_connection_without_a_first_request_has_the_header_timeout() {
    let server = Server::start(HttpConfig {
        idle_timeout: DEADLINE * 10,
        ..short()
    })
    .await;
    let mut established = server.connect().await;
    established.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut established, 1).await;
    for _ in 0..2 {
        assert_eq!(server.exchange(b"").await, "");
    }
    established.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut established, 1).await;
}

#[tokio::test]
async fn new_connections_evict_the_oldest_without_a_first_request() {
    let config = HttpConfig {
        header_timeout: DEADLINE * 10,
        unauthenticated: Unauthenticated::new(1),
        ..HttpConfig::default()
    };
    let server = Server::start(config).await;
    let mut established = server.connect().await;
    established.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut established, 1).await;
    let (mut oldest, newest) = (server.connect().await, server.connect().await);
    assert_eq!(to_end(&mut oldest).await, "");
    for mut stream in [established, newest] {
        stream.write_all(post("").as_bytes()).await.unwrap();
        responses(&mut stream, 1).await;
    }
}

#[tokio::test]
async fn connections_are_bounded() {
    let server = Server::start(HttpConfig {
        max_connections: 1,
        ..HttpConfig::default()
    })
    .await;
    let mut first = server.connect().await;
    first.write_all(post("").as_bytes()).await.unwrap();
    responses(&mut first, 1).await;
    let mut second = server.connect().await;
    second.write_all(post("").as_bytes()).await.unwrap();
    let waited = timeout(Duration::from_millis(100), second.readable()).await;
    assert!(waited.is_err(), "only one connection is allowed");
    drop(first);
    responses(&mut second, 1).await;
}

#[tokio::test]
async fn probes_do_not_wait_behind_a_flood() {
    use futures_util::FutureExt as _;

    let tester = Tester::new();
    let _flood = [(); 2000].map(|()| tester.http.shared.pacer.enter());
    assert!(tester.check(BODY).now_or_never().is_none());
    for path in ["/livez", "/readyz", "/healthcheck"] {
        assert!(tester.get(path).now_or_never().is_some(), "{path}");
    }
}

#[test]
fn random_bytes_break_nothing() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = runtime.block_on(Server::start(short()));
    let config = ProptestConfig {
        cases: 1000,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let bytes = proptest::collection::vec(any::<u8>(), 1..200);
    let input = (0..4_u8, bytes);
    let outcome = TestRunner::new(config).run(&input, |(kind, bytes)| {
        let mut sent = match kind {
            0 => Vec::new(),
            1 => b"POST /v1/check HTTP/1.1\r\nHost: ".to_vec(),
            2 => b"POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: 100\r\n\r\n".to_vec(),
            _ => b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
        };
        sent.extend_from_slice(&bytes);
        let response = runtime.block_on(async {
            let mut stream = server.connect().await;
            // These fail if the server has already closed the connection.
            drop(stream.write_all(&sent).await);
            drop(stream.shutdown().await);
            let mut read = Vec::new();
            let ended = timeout(DEADLINE, stream.read_to_end(&mut read)).await;
            assert!(ended.is_ok(), "the server closes in time");
            read
        });
        prop_assert!(
            !response.starts_with(b"HTTP/1.1 5"),
            "{}",
            String::from_utf8_lossy(&response)
        );
        Ok(())
    });
    outcome.unwrap();
    let alive = runtime.block_on(async {
        let mut stream = server.connect().await;
        stream.write_all(post("").as_bytes()).await.unwrap();
        responses(&mut stream, 1).await
    });
    assert!(alive.starts_with("HTTP/1.1 200 OK"));
}

#[tokio::test]
async fn a_request_may_have_1024_headers() {
    let server = Server::start(HttpConfig::default()).await;
    for (count, status) in [(101, "200"), (1024, "200"), (1025, "431")] {
        // `post` adds three.
        let headers = "a: b\r\n".repeat(count - 4) + "Connection: close\r\n";
        let response = server.exchange(post(&headers).as_bytes()).await;
        assert_eq!(response.split(' ').nth(1), Some(status), "{count} headers");
    }
}

/// A proxy whose write fails takes the node for dead and fails open.
#[tokio::test]
async fn a_rejected_request_can_be_written_to_its_end() {
    let server = Server::start(HttpConfig::default()).await;
    let line = "POST /v1/check HTTP/1.1\r\n";
    for (start, status) in [
        (format!("{line}{}\r\n", "a:\r\n".repeat(1025)), "431"),
        (format!("{line}a: {}", "b".repeat(1 << 17)), "431"),
        (format!("{line}a: \u{1}\r\n\r\n"), "400"),
        (format!("{line}Content-Length: 99999999\r\n\r\n"), "413"),
    ] {
        let mut stream = server.connect().await;
        stream.write_all(start.as_bytes()).await.unwrap();
        let response = to_end(&mut stream).await;
        assert_eq!(response.split(' ').nth(1), Some(status), "{start:.40}");
        for _ in 0..100 {
            stream.write_all(&[b'x'; 1000]).await.unwrap();
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn discarding_a_rejected_request_is_bounded_in_bytes_and_in_time() {
    let patient = HttpConfig {
        header_timeout: Duration::from_secs(3600),
        ..HttpConfig::default()
    };
    for (config, piece) in [(patient, 1 << 16), (short(), 1)] {
        let server = Server::start(config).await;
        let mut stream = server.connect().await;
        let piece = vec![0; piece];
        let flood = async {
            while stream.write_all(&piece).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        timeout(DEADLINE, flood).await.expect("the server closes");
    }
}
