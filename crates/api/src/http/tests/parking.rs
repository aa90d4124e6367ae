//! A node with many connections frees their buffers between requests, and clients must not notice.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    sync::watch,
    time::timeout,
};

use super::{
    Tester,
    sockets::{BODY, post},
};
use crate::{
    front_end::{FrontEnd as _, Origin, Stage},
    http::connection::parking::MAX_UNPARKED,
};

const ADMITTED: &str = "HTTP/1.1 200 OK\r\n";

struct Client {
    stream: DuplexStream,
    stage: watch::Sender<Stage>,
}

impl Client {
    /// `capacity` is the number of bytes that can be in transit in each direction.
    fn of_a_crowded_node(capacity: usize) -> Self {
        let http = Tester::new().http;
        assert_eq!(
            http.connections.forget_permits(MAX_UNPARKED + 1),
            MAX_UNPARKED + 1
        );
        let (stream, server) = duplex(capacity);
        let (stage, stages) = watch::channel(Stage::Serving);
        tokio::spawn(http.serve_connection(server, Origin::UNIX_SOCKET, stages));
        Self { stream, stage }
    }

    /// Returns what arrives until the server falls silent or closes.
    async fn exchange(&mut self, text: &str) -> String {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let mut read = Vec::new();
        let reading = timeout(Duration::from_secs(1), reader.read_to_end(&mut read));
        drop(tokio::join!(writer.write_all(text.as_bytes()), reading));
        String::from_utf8(read).unwrap()
    }

    async fn closes_within(&mut self, seconds: u64) -> bool {
        let limit = Duration::from_secs(seconds);
        matches!(timeout(limit, self.stream.read(&mut [0])).await, Ok(Ok(0)))
    }
}

#[tokio::test(start_paused = true)]
async fn requests_may_be_split_anywhere() {
    let requests = post("").repeat(2);
    for capacity in [7, 4096] {
        for split in 0..requests.len() {
            let mut client = Client::of_a_crowded_node(capacity);
            assert!(client.exchange(&post("")).await.starts_with(ADMITTED));
            let (first, second) = requests.split_at(split);
            let read = client.exchange(first).await + &client.exchange(second).await;
            assert_eq!(read.matches(ADMITTED).count(), 2, "at {split}: {read}");
            assert!(read.trim_end().ends_with('}'), "at {split}: {read}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn responses_wait_for_a_client_that_reads_late() {
    let request = post("");
    let mut client = Client::of_a_crowded_node(request.len());
    client.stream.write_all(request.as_bytes()).await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let read = client.exchange("").await;
    assert!(
        read.len() > request.len() && read.trim_end().ends_with('}'),
        "{read}"
    );
    assert!(client.exchange(&request).await.starts_with(ADMITTED));
}

#[tokio::test(start_paused = true)]
async fn an_unread_body_is_never_taken_for_a_request() {
    let body = post("");
    for line in ["GET /healthz", "POST /missing", "GET /v1/forward-auth/api"] {
        for capacity in [7, 4096] {
            let mut client = Client::of_a_crowded_node(capacity);
            let length = body.len();
            let head = format!("{line} HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n");
            let read = client.exchange(&head).await + &client.exchange(&body).await;
            assert_eq!(read.matches("HTTP/1.1 ").count(), 1, "{line}: {read}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_parked_connection_times_out_and_drains() {
    let mut idle = Client::of_a_crowded_node(4096);
    assert!(idle.exchange(&post("")).await.starts_with(ADMITTED));
    assert!(!idle.closes_within(70).await);
    assert!(idle.closes_within(15).await);

    let mut slow = Client::of_a_crowded_node(4096);
    assert!(slow.exchange(&post("")).await.starts_with(ADMITTED));
    assert_eq!(
        slow.exchange(post("").trim_end_matches(BODY).trim_end())
            .await,
        ""
    );
    assert!(slow.closes_within(20).await);

    let mut drained = Client::of_a_crowded_node(4096);
    assert!(drained.exchange(&post("")).await.starts_with(ADMITTED));
    drained.stage.send_replace(Stage::Draining);
    assert!(drained.closes_within(1).await);
}
