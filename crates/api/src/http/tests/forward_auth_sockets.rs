//! Forward-auth over loopback TCP: the peer's address, request bodies and HEAD.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::sockets::{DEADLINE, Server};
use crate::http::HttpConfig;

const POLICY: &str = "/v1/forward-auth/default";

/// Sends a request and reads the head of its response.
async fn head(stream: &mut TcpStream, method: &str, more: &str) -> String {
    let request = format!("{method} {POLICY} HTTP/1.1\r\nHost: a\r\n{more}");
    let mut read = Vec::new();
    let exchange = async {
        stream.write_all(request.as_bytes()).await.unwrap();
        while !read.ends_with(b"\r\n\r\n") {
            assert_ne!(stream.read_buf(&mut read).await.unwrap(), 0, "closed");
        }
    };
    timeout(DEADLINE, exchange)
        .await
        .expect("it is answered in time");
    String::from_utf8(read).unwrap()
}

fn remaining(head: &str) -> &str {
    let (_, rest) = head.split_once("x-ratelimit-remaining: ").unwrap();
    rest.split("\r\n").next().unwrap()
}

#[tokio::test]
async fn the_peer_of_a_connection_is_known() {
    let trusting = Server::start(HttpConfig::default()).await;
    let wary = HttpConfig {
        trusted_proxies: Vec::new(),
        ..HttpConfig::default()
    };
    let wary = Server::start(wary).await;
    for server in [trusting, wary] {
        let mut stream = server.connect().await;
        let hop = "X-Forwarded-For: 203.0.113.7\r\n\r\n";
        for (more, left) in ["\r\n", hop, hop].into_iter().zip(["99", "99", "98"]) {
            let response = head(&mut stream, "GET", more).await;
            assert_eq!(remaining(&response), left);
        }
        // All connections from this machine have the same address.
        let response = head(&mut server.connect().await, "GET", "\r\n").await;
        assert_eq!(remaining(&response), "98");
    }
}

/// The connection stays usable after any body.
#[tokio::test]
async fn bodies_are_discarded() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    let long = "x".repeat(100_000);
    for (number, more) in [
        format!("Content-Length: 100000\r\n\r\n{long}"),
        format!("Transfer-Encoding: chunked\r\n\r\n186a0\r\n{long}\r\n0\r\n\r\n"),
        "Content-Length: 0\r\n\r\n".to_owned(),
    ]
    .iter()
    .enumerate()
    {
        let response = head(&mut stream, "PUT", more).await;
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
        assert_eq!(remaining(&response), (99 - number).to_string());
    }
}

/// A malformed or missing body is not an error.
#[tokio::test]
async fn a_missing_body_delays_the_response_for_a_bounded_time() {
    let config = HttpConfig {
        body_timeout: std::time::Duration::from_millis(50),
        ..HttpConfig::default()
    };
    let server = Server::start(config).await;
    for more in [
        "Content-Length: 9\r\n\r\nhalf",
        "Transfer-Encoding: chunked\r\n\r\nzz\r\n",
    ] {
        let response = head(&mut server.connect().await, "POST", more).await;
        assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    }
}

#[tokio::test]
async fn a_response_to_head_has_no_body() {
    let server = Server::start(HttpConfig::default()).await;
    let mut stream = server.connect().await;
    for number in 0..102 {
        // A body would shift the start of the next head.
        let response = head(&mut stream, "HEAD", "\r\n").await;
        let status = if number < 100 {
            "200 OK"
        } else {
            "429 Too Many Requests"
        };
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{response}"
        );
    }
}

#[tokio::test]
async fn an_admission_has_a_body_only_on_request() {
    let server = Server::start(HttpConfig::default()).await;
    let exchange = async |method: &str, value: &str| {
        let mut stream = server.connect().await;
        let request = format!(
            "{method} {POLICY} HTTP/1.1\r\nHost: a\r\nTollgate-Body: {value}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = timeout(DEADLINE, stream.read_to_string(&mut response));
        read.await.unwrap().unwrap();
        response
    };
    let admitted = exchange("GET", "always").await;
    assert!(admitted.contains("content-length: 9\r\n"), "{admitted}");
    assert!(admitted.ends_with("\r\n\r\nadmitted\n"), "{admitted}");
    assert_eq!(remaining(&admitted), "99");
    assert!(exchange("GET", "never").await.ends_with("\r\n\r\n"));
    assert!(exchange("HEAD", "always").await.ends_with("\r\n\r\n"));
    for _ in 0..97 {
        exchange("GET", "always").await;
    }
    let refused = exchange("GET", "always").await;
    assert!(refused.starts_with("HTTP/1.1 429"), "{refused}");
    assert!(refused.contains("\"allowed\":false"), "{refused}");
}
