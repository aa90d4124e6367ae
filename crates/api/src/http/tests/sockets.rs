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
    fakes::FakeChecker,
    http::{HttpConfig, ServeError, response::MAX_PIECE, serve},
};

/// The longest that anything here may take.
pub(super) const DEADLINE: Duration = Duration::from_secs(10);
pub(super) const BODY: &str = "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k\"}}";

pub(super) struct Server {
    pub(super) tester: Tester,
    pub(super) address: SocketAddr,
    pub(super) stop: Option<oneshot::Sender<()>>,
    pub(super) served: JoinHandle<Result<(), ServeError>>,
}

impl Server {
    pub(super) async fn start(config: HttpConfig) -> Self {
        let tester = Tester::with(config, FakeChecker::new());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = oneshot::channel::<()>();
        let served = tokio::spawn(serve(listener, tester.http.clone(), async {
            drop(stopped.await);
        }));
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

/// Reads until `count` answers have come.
pub(super) async fn answers(stream: &mut TcpStream, count: usize) -> String {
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
    let read = answers(&mut stream, 20).await;
    assert_eq!(read.matches("HTTP/1.1 200 OK\r\n").count(), 20);
    let used: Vec<_> = read
        .split("\"used\":")
        .skip(1)
        .map(|rest| rest.split(',').next().unwrap())
        .collect();
    let right: Vec<_> = (1..=20).map(|number| number.to_string()).collect();
    assert_eq!(used, right);
    assert!(read.contains("\r\ndate: "), "{read}");
    assert!(!read.to_lowercase().contains("transfer-encoding"), "{read}");
}

#[tokio::test]
async fn a_body_in_pieces_is_one_body() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    let request = post("");
    for (place, byte) in request.bytes().enumerate() {
        stream.write_all(&[byte]).await.unwrap();
        if place % 16 == 0 {
            tokio::task::yield_now().await;
        }
    }
    assert!(answers(&mut stream, 1).await.starts_with("HTTP/1.1 200 OK"));
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n";
    let (one, two) = BODY.split_at(9);
    let chunked = format!(
        "{head}{:x}\r\n{one}\r\n{:x}\r\n{two}\r\n0\r\n\r\n",
        one.len(),
        two.len()
    );
    stream.write_all(chunked.as_bytes()).await.unwrap();
    assert!(answers(&mut stream, 1).await.contains("\"used\":2"));
}

#[tokio::test]
async fn a_large_body_gets_its_answer() {
    let server = Server::start(HttpConfig::default()).await;
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nConnection: close\r\n";
    let body = "x".repeat(2 << 20);
    let sized = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let answer = server.exchange(sized.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer:.200}");
    let chunked = format!(
        "{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
        body.len()
    );
    let answer = server.exchange(chunked.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer:.200}");
    // All of it was read, so the connection goes on.
    let mut stream = server.connect().await;
    let head = head.replace("Connection: close\r\n", "");
    let sized = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(sized.as_bytes()).await.unwrap();
    stream.write_all(post("").as_bytes()).await.unwrap();
    let both = answers(&mut stream, 1).await;
    assert!(
        both.starts_with("HTTP/1.1 413 ") && both.contains("HTTP/1.1 200 OK"),
        "{both}"
    );
    // One that asks first is not even let begin.
    let asking = format!("{head}Expect: 100-continue\r\nContent-Length: 2097152\r\n\r\n");
    let answer = server.exchange(asking.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 413 "), "{answer:.200}");
}

#[tokio::test]
async fn a_long_answer_comes_whole() {
    let server = Server::start(HttpConfig::default()).await;
    let body = format!("{{\"checks\":[{BODY}{}]}}", format!(",{BODY}").repeat(199));
    let head = "POST /v1/checks HTTP/1.1\r\nHost: a\r\nConnection: close\r\n";
    let asked = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let answer = server.exchange(asked.as_bytes()).await;
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    assert!(body.len() > 4 * MAX_PIECE, "{}", body.len());
    let length = format!("content-length: {}", body.len());
    assert!(head.lines().any(|line| line == length), "{head}");
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(body["results"].as_array().unwrap().len(), 200);
}

#[tokio::test]
async fn a_wrong_method_and_a_broken_head_are_told() {
    let server = Server::start(HttpConfig::default()).await;
    let get = "GET /v1/check HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let answer = server.exchange(get.as_bytes()).await;
    assert!(
        answer.starts_with("HTTP/1.1 405 ") && answer.contains("allow: POST\r\n"),
        "{answer}"
    );
    let answer = server.exchange(b"what is this\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
    let huge = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "y".repeat(1 << 17));
    let answer = server.exchange(huge.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
}

#[tokio::test]
async fn who_dawdles_is_let_go() {
    let server = Server::start(short()).await;
    for head in ["", "P", "POST /v1/check HTTP/1.1\r\nHost: a\r\nX-Slow: "] {
        let mut stream = server.connect().await;
        stream.write_all(head.as_bytes()).await.unwrap();
        drop(to_end(&mut stream).await);
    }
    // Bytes that go on coming do not make a head.
    let mut stream = server.connect().await;
    let dribble = async {
        while stream.write_all(b"P").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(DEADLINE, dribble).await.expect("it is let go");
    let mut stream = server.connect().await;
    let head = "POST /v1/check HTTP/1.1\r\nHost: a\r\nContent-Length: 99\r\n\r\n{";
    stream.write_all(head.as_bytes()).await.unwrap();
    let answer = to_end(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 408 "), "{answer}");
    // An idle one had its answer.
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
    // Longer than an idle connection lives.
    let waited = timeout(Duration::from_millis(800), stream.readable()).await;
    assert!(waited.is_err(), "it is neither answered nor closed");
    server.tester.checker.gate.add_permits(1);
    assert!(answers(&mut stream, 1).await.contains("\"far\""));
}

/// As `nc -N` and some proxies do: they have nothing more to say, and listen.
#[tokio::test]
async fn who_only_listens_gets_its_answer() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    let body = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"k\"}}";
    let ask = post("").replace(BODY, body).replace(
        &format!("Content-Length: {}", BODY.len()),
        &format!("Content-Length: {}", body.len()),
    );
    stream.write_all(ask.as_bytes()).await.unwrap();
    stream.shutdown().await.unwrap();
    // Longer than the server takes to see the end.
    let waited = timeout(Duration::from_millis(100), stream.readable()).await;
    assert!(waited.is_err(), "it is neither answered nor closed");
    server.tester.checker.gate.add_permits(1);
    let answer = to_end(&mut stream).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK"), "{answer}");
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
    answers(&mut first, 1).await;
    let mut second = server.connect().await;
    second.write_all(post("").as_bytes()).await.unwrap();
    let waited = timeout(Duration::from_millis(100), second.readable()).await;
    assert!(waited.is_err(), "there is room for one");
    drop(first);
    answers(&mut second, 1).await;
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
        let answer = runtime.block_on(async {
            let mut stream = server.connect().await;
            // Any of these may fail once the server has had enough.
            drop(stream.write_all(&sent).await);
            drop(stream.shutdown().await);
            let mut read = Vec::new();
            let ended = timeout(DEADLINE, stream.read_to_end(&mut read)).await;
            assert!(ended.is_ok(), "the server closes in time");
            read
        });
        prop_assert!(
            !answer.starts_with(b"HTTP/1.1 5"),
            "{}",
            String::from_utf8_lossy(&answer)
        );
        Ok(())
    });
    outcome.unwrap();
    let alive = runtime.block_on(async {
        let mut stream = server.connect().await;
        stream.write_all(post("").as_bytes()).await.unwrap();
        answers(&mut stream, 1).await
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
