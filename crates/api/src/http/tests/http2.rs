//! HTTP/2 with prior knowledge, on the same listener as HTTP/1.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::{Method, Request, Version};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::{body::Frame, client::conn::http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, sleep_until, timeout},
};

use super::{
    Tester,
    sockets::{BODY, DEADLINE, Server, short},
};
use crate::{
    front_end::{Origin, Reach},
    http::{HttpConfig, withdrawal::OnClose},
};

#[tokio::test]
async fn checks_are_answered_over_http_2() {
    let mut server = Server::start(HttpConfig::default()).await;
    let io = TokioIo::new(server.connect().await);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    let connection = tokio::spawn(connection);
    let sent = (0..8).map(|_| {
        let request = Request::builder()
            .method(Method::POST)
            .uri("http://localhost/v1/check")
            .body(Full::new(Bytes::from_static(BODY.as_bytes())));
        sender.send_request(request.unwrap())
    });
    let responses = timeout(DEADLINE, futures_util::future::join_all(sent));
    for response in responses.await.unwrap() {
        let response = response.unwrap();
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["x-ratelimit-limit"], "100");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(body["allowed"], true);
    }
    // Shutdown reaches the client even though it keeps its side open.
    drop(server.stop.take());
    let ended = timeout(DEADLINE, connection).await.unwrap();
    ended.unwrap().unwrap();
}

#[tokio::test]
async fn a_fragmented_preface_is_recognized() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    for byte in b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0" {
        stream.write_all(&[*byte]).await.unwrap();
        tokio::task::yield_now().await;
    }
    let mut frame = [0; 9];
    let read = timeout(DEADLINE, stream.read_exact(&mut frame)).await;
    read.unwrap().unwrap();
    assert_eq!((frame[3], &frame[5..]), (4, &[0; 4][..]), "settings first");
}

/// A client whose flow control window is 0, so that it receives no response body.
async fn non_reading_client(
    server: &Server,
) -> (http2::SendRequest<Full<Bytes>>, tokio::task::JoinHandle<()>) {
    let io = TokioIo::new(server.connect().await);
    let mut client = http2::Builder::new(TokioExecutor::new());
    client.initial_stream_window_size(0);
    let (sender, connection) = client.handshake(io).await.unwrap();
    (sender, tokio::spawn(async { drop(connection.await) }))
}

fn checks(count: usize) -> String {
    format!("{{\"checks\":[{}]}}", vec![BODY; count].join(","))
}

fn post(body: String) -> Request<Full<Bytes>> {
    let request = Request::post("http://localhost/v1/checks");
    request.body(Full::new(Bytes::from(body))).unwrap()
}

#[tokio::test]
async fn a_client_that_sends_but_never_reads_is_disconnected() {
    let server = Server::start(short()).await;
    let (mut sender, mut connection) = non_reading_client(&server).await;
    let mut responses = Vec::new();
    let sending = async {
        loop {
            sender.ready().await?;
            let response = sender.send_request(post(checks(1))).await?;
            assert_eq!(response.status(), 200);
            responses.push(response);
            tokio::time::sleep(short().idle_timeout / 8).await;
        }
    };
    let ended: hyper::Result<()> = timeout(DEADLINE, sending).await.unwrap();
    assert!(ended.is_err());
    assert!(responses.len() > 1, "the client stopped sending");
    timeout(DEADLINE, &mut connection).await.unwrap().unwrap();
}

#[tokio::test]
async fn unread_responses_block_only_their_own_connection() {
    let server = Server::start(HttpConfig::default()).await;
    let (mut sender, connection) = non_reading_client(&server).await;
    let batch = checks(1_000);
    // The reservation depends on the request's length, and this request takes the whole budget.
    let unread = sender.send_request(post(checks(1) + &" ".repeat(1 << 18)));
    let unread = timeout(DEADLINE, unread).await.unwrap().unwrap();
    let blocked = tokio::spawn(sender.send_request(post(checks(1))));
    let (mut other, _connection) = {
        let io = TokioIo::new(server.connect().await);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
        (sender, tokio::spawn(connection))
    };
    let response = timeout(DEADLINE, other.send_request(post(batch))).await;
    let body = response.unwrap().unwrap().into_body().collect().await;
    assert!(body.unwrap().to_bytes().len() > 100_000);
    assert!(!blocked.is_finished());
    drop(unread);
    let response = timeout(DEADLINE, blocked).await.unwrap().unwrap();
    assert_eq!(response.unwrap().status(), 200);
    connection.abort();
}

#[tokio::test]
async fn http_2_accepts_headers_as_large_as_http_1_does() {
    let server = Server::start(HttpConfig::default()).await;
    let io = TokioIo::new(server.connect().await);
    let (mut sender, connection) = http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);
    let request = Request::get("http://localhost/v1/forward-auth/api")
        .header("cookie", "a".repeat(60_000))
        .body(Full::<Bytes>::default());
    let response = timeout(DEADLINE, sender.send_request(request.unwrap())).await;
    assert_eq!(response.unwrap().unwrap().status(), 200);
}

#[tokio::test(start_paused = true)]
#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
async fn a_rejection_over_http_2_waits_briefly_for_the_body() {
    let tester = Tester::new();
    for (method, path, status) in [
        (Method::PUT, "/v1/switches/kill", 401),
        (Method::POST, "/v1/absent", 404),
        (Method::PUT, "/v1/check", 405),
    ] {
        for (version, body_after_ms, response_after_ms) in [
            (Version::HTTP_2, 20, 20),
            (Version::HTTP_2, 60_000, 100),
            (Version::HTTP_11, 20, 0),
        ] {
            let start = Instant::now();
            let body = StreamBody::new(stream::once(async move {
                sleep_until(start + Duration::from_millis(body_after_ms)).await;
                Ok::<_, !>(Frame::data(Bytes::from_static(b"{}")))
            }));
            let request = Request::builder().method(&method).uri(path);
            let request = request.version(version).body(body).unwrap();
            let origin = Origin::new(Reach::Network, None);
            let response = tester
                .http
                .handle(origin, request, OnClose::default())
                .await;
            assert_eq!(response.status(), status);
            assert_eq!(start.elapsed().as_millis(), response_after_ms, "{path}");
        }
    }
}
