//! Closing the connection withdraws a check (P14).
//!
//! The server shares the test's thread, so it is stalled for as long as the test does not await.

use std::{
    io::Write as _,
    net::{Shutdown, TcpStream},
    sync::atomic::{AtomicU64, Ordering},
};

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::yield_now,
    time::timeout,
};
use tollgate_limit::{DecidedBy, Nanos, Verdict};

use super::{
    batch::member,
    sockets::{DEADLINE, Server, post, responses, to_end},
};
use crate::{
    fakes::{ALLOWED, REFUSED},
    http::HttpConfig,
};

const WITHDRAW: &str = "Tollgate-Withdraw: on-close\r\n";
const CHECK: &str = r#"{"policy":"later","attributes":{"ip":"a"}}"#;
const BATCH: &str = r#"{"checks":[{"policy":"later","attributes":{"ip":"a"}}]}"#;
const DESCRIBED: &str = r#"{"policy":"later","peer":"192.0.2.1","method":"GET","target":"/"}"#;
/// Every kind of check. The fake forwards those of the policy `later`.
const CHECKS: [(&str, &str); 8] = [
    ("/v1/check", CHECK),
    ("/v1/check?wait=true", CHECK),
    ("/v1/check?max_wait_ms=60000", CHECK),
    ("/v1/reserve", CHECK),
    ("/v1/acquire", CHECK),
    ("/v1/checks", BATCH),
    ("/v1/check-request", DESCRIBED),
    ("/v1/forward-auth/later", ""),
];

fn request(path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    )
}

/// Sends a request without letting the server run.
fn send(server: &Server, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(server.address).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    stream
}

/// Closes the sending side, and returns all that the server still sends.
async fn close(stream: TcpStream) -> String {
    stream.shutdown(Shutdown::Write).unwrap();
    stream.set_nonblocking(true).unwrap();
    to_end(&mut stream.try_into().unwrap()).await
}

async fn until(counter: &AtomicU64, value: u64) {
    let reached = async {
        while counter.load(Ordering::Relaxed) < value {
            yield_now().await;
        }
    };
    timeout(DEADLINE, reached).await.unwrap();
}

#[tokio::test]
async fn a_check_whose_caller_has_gone_is_not_decided() {
    let server = Server::start(HttpConfig::default()).await;
    for (path, body) in CHECKS {
        let response = close(send(&server, &request(path, WITHDRAW, body))).await;
        assert!(response.starts_with("HTTP/1.1 499"), "{path}: {response}");
    }
    assert_eq!(server.tester.limiter.started.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn an_admission_is_rolled_back_if_its_caller_goes_before_the_response() {
    for (path, body) in CHECKS {
        let server = Server::start(HttpConfig::default()).await;
        let limiter = &server.tester.limiter;
        let stream = send(&server, &request(path, WITHDRAW, body));
        until(&limiter.started, 1).await;
        // The handler resumes before the runtime has seen the close.
        limiter.gate.add_permits(1);
        assert_eq!(close(stream).await, "", "{path}");
        until(&limiter.withdrawn, 1).await;
    }
}

#[tokio::test]
async fn a_batch_of_requests_is_withdrawn_as_a_whole() {
    let server = Server::start(HttpConfig::default()).await;
    let limiter = &server.tester.limiter;
    let body = member("/v1/check", CHECK) + &member("/v1/check-request", DESCRIBED);
    let headers = format!("{WITHDRAW}Content-Type: application/http\r\n");
    let batch = request("/v1/checks", &headers, &body);
    assert!(
        close(send(&server, &batch))
            .await
            .starts_with("HTTP/1.1 499")
    );
    assert_eq!(limiter.started.load(Ordering::Relaxed), 0);

    let stream = send(&server, &batch);
    until(&limiter.started, 2).await;
    limiter.gate.add_permits(2);
    assert_eq!(close(stream).await, "");
    until(&limiter.withdrawn, 2).await;
}

#[tokio::test]
async fn a_caller_without_the_header_is_served_after_its_close() {
    let server = Server::start(HttpConfig::default()).await;
    server.tester.limiter.gate.add_permits(2 * CHECKS.len());
    for (path, body) in CHECKS {
        for headers in ["", "Tollgate-Withdraw: never\r\n"] {
            let response = close(send(&server, &request(path, headers, body))).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
            assert!(!response.contains("withdraw"), "{path}: {response}");
        }
    }
    assert_eq!(server.tester.limiter.withdrawn.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_check_that_waited_through_too_long_a_stall_must_be_sent_again() {
    let server = Server::start(HttpConfig::default()).await;
    let limiter = &server.tester.limiter;
    limiter.stall_ms.store(401, Ordering::Relaxed);
    limiter.gate.add_permits(CHECKS.len());
    let allowing = |millis| format!("{WITHDRAW}Tollgate-Max-Stall-Ms: {millis}\r\n");
    let mut stream = server.connect().await;
    let mut status = async |request: String| {
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while !response.trim_ascii_end().ends_with(b"}") {
            let read = timeout(DEADLINE, stream.read_buf(&mut response)).await;
            assert_ne!(read.unwrap().unwrap(), 0, "the connection was closed");
        }
        String::from_utf8(response).unwrap()[9..12].to_owned()
    };
    let [checks @ .., (forward_auth, _)] = CHECKS;
    for (path, body) in checks {
        assert_eq!(status(request(path, &allowing("400"), body)).await, "408");
    }
    assert_eq!(limiter.started.load(Ordering::Relaxed), 0);
    let proxied = allowing("400").replace("on-close", "if-direct");
    for headers in [
        WITHDRAW.to_owned(),
        allowing("401"),
        allowing("soon"),
        proxied,
    ] {
        assert_eq!(status(post(&headers)).await, "200", "{headers}");
    }

    // A proxy passes on its end user's headers, and may fail open for an unexpected status.
    let headers = allowing("0") + "Connection: close\r\n";
    let request = request(forward_auth, &headers, "");
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(to_end(&mut stream).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn an_admission_stands_once_its_response_is_sent() {
    let mut server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    for _ in 0..3 {
        stream.write_all(post(WITHDRAW).as_bytes()).await.unwrap();
        let response = responses(&mut stream, 1).await;
        assert!(response.contains("tollgate-withdraw: on-close\r\n"));
    }
    // Proxies reset their idle connections.
    stream.set_zero_linger().unwrap();
    drop(stream);
    drop(server.stop.take());
    server.served.await.unwrap();
    assert_eq!(server.tester.limiter.withdrawn.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_package_behind_an_http_proxy_is_not_told_to_rely_on_withdrawal() {
    for (connection, proxy_passes_close, is_confirmed) in [
        ("Connection: keep-alive, tollgate\r\n", false, true),
        ("Connection: tollgate\r\n", false, false),
        ("Connection: keep-alive\r\n", false, false),
        ("", false, false),
        ("", true, true),
    ] {
        let config = HttpConfig {
            proxy_passes_close,
            ..HttpConfig::default()
        };
        let server = Server::start(config).await;
        let headers = format!("User-Agent: proxy\r\nTollgate-Withdraw: if-direct\r\n{connection}");
        let probe = format!("GET /readyz HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n");
        let last = "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        let requests = post(&headers) + &probe + last;
        let responses = server.exchange(requests.as_bytes()).await;
        assert_eq!(responses.matches("HTTP/1.1 200").count(), 3, "{responses}");
        assert_eq!(
            responses.matches("tollgate-withdraw").count(),
            2 * usize::from(is_confirmed),
            "{connection}{responses}"
        );
    }
}

#[tokio::test]
async fn a_close_ends_a_wait() {
    let minute = Nanos::from_millis(50_000);
    let delayed = Verdict {
        delay: minute,
        ..ALLOWED
    };
    let refused = Verdict {
        retry_after: Some(minute),
        ..REFUSED
    };
    for (query, verdict, rollbacks) in [
        ("wait=true", delayed, 1),
        ("max_wait_ms=60000", delayed, 1),
        ("max_wait_ms=60000", refused, 0),
    ] {
        let config = HttpConfig {
            max_wait: minute.into(),
            ..HttpConfig::default()
        };
        let server = Server::start(config).await;
        let limiter = &server.tester.limiter;
        limiter.stub("per-ip", verdict, DecidedBy::Owner);
        let path = format!("/v1/check?{query}");
        let stream = send(
            &server,
            &request(&path, WITHDRAW, r#"{"attributes":{"ip":"a"}}"#),
        );
        until(&limiter.started, 1).await;
        assert!(!close(stream).await.starts_with("HTTP/1.1 200"));
        until(&limiter.withdrawn, rollbacks).await;
        assert_eq!(limiter.started.load(Ordering::Relaxed), 1);
    }
}

#[tokio::test]
async fn a_reset_rolls_back_an_http_2_check() {
    let server = Server::start(HttpConfig::default()).await;
    let limiter = &server.tester.limiter;
    let io = TokioIo::new(server.connect().await);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let mut send = |path: &str, body: &'static str| {
        let request = Request::post(format!("http://localhost{path}"));
        let request = request.header("tollgate-withdraw", "on-close");
        sender.send_request(request.body(Full::new(Bytes::from(body))).unwrap())
    };
    for (count, (path, body)) in (1..).zip(CHECKS) {
        let response = send(path, body);
        until(&limiter.started, 2 * count - 1).await;
        drop(response);
        let later = send("/v1/check", r#"{"attributes":{"ip":"a"}}"#);
        assert_eq!(
            later.await.unwrap().headers()["tollgate-withdraw"],
            "on-close"
        );
        limiter.gate.add_permits(1);
        until(&limiter.withdrawn, count).await;
    }
    assert_eq!(limiter.withdrawn.load(Ordering::Relaxed), 8);
}

#[tokio::test]
async fn the_resets_of_a_stall_neither_charge_nor_end_an_http_2_connection() {
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u8::try_from(payload.len()).unwrap();
        [
            &[0, 0, length, kind, flags][..],
            &stream.to_be_bytes(),
            payload,
        ]
        .concat()
    };
    // HPACK: GET, http, a literal path and a literal header.
    let head = b"\x82\x86\x04\x18/v1/forward-auth/default\x00\x11tollgate-withdraw\x08on-close";
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(4, 0, 0, b""));
    for stream in (1..400).step_by(2) {
        bytes.extend(frame(1, 5, stream, head));
        bytes.extend(frame(3, 0, stream, &8_u32.to_be_bytes()));
    }
    bytes.extend(frame(1, 5, 401, head));
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = TcpStream::connect(server.address).unwrap();
    stream.write_all(&bytes).unwrap();
    until(&server.tester.limiter.started, 1).await;
    let metrics = server.tester.get("/metrics").await.text;
    assert!(
        metrics.contains("call=\"forward_auth\",status=\"200\"} 1\n"),
        "{metrics}"
    );
    assert_eq!(server.tester.limiter.started.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_probe_reports_late_checks_but_not_those_that_wait_for_their_turn() {
    let server = Server::start(HttpConfig::default()).await;
    let limiter = &server.tester.limiter;
    let backlog = async || {
        // Each call moves the fake clock on.
        limiter.work.fetch_add(100_000_000, Ordering::Relaxed);
        let response = server.tester.get("/readyz").await;
        response.header("tollgate-backlog").unwrap().to_owned()
    };
    let _waiting = send(&server, &request("/v1/check?max_wait_ms=9", "", CHECK));
    until(&limiter.started, 1).await;
    assert_eq!([backlog().await, backlog().await], ["0", "0"]);
    let _late = send(&server, &request("/v1/check", "", CHECK));
    until(&limiter.started, 2).await;
    assert_eq!([backlog().await, backlog().await], ["0", "1"]);
}
