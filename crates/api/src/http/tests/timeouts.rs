//! The default timeouts of a connection, in virtual time.

use std::{ops::RangeInclusive, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::Tester;
use crate::front_end::{FrontEnd as _, Origin, Reach, Stage};

const SECOND: Duration = Duration::from_secs(1);
/// The documented times at which the node closes a connection, in seconds.
const IDLE: RangeInclusive<f64> = 75.0..=80.0;
const SLOW: RangeInclusive<f64> = 10.0..=13.0;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

#[tokio::test(start_paused = true)]
async fn control_frames_do_not_change_when_an_idle_connection_ends() {
    let ping = frame(PING, 0, 0, &[0; 8]);
    for control in [vec![], ping.clone(), frame(SETTINGS, ACK, 0, &[])] {
        // The request may end at any time between two samples.
        for delay in [1, 1_300, 2_499, 2_501] {
            let mut client = Client::http2(&[]).await;
            sleep(Duration::from_millis(delay)).await;
            client.get(1).await;
            let start = now();
            sleep(SECOND).await;
            client.send(&control).await;
            assert!(client.kinds_until_closed().await.contains(&GOAWAY));
            assert_elapsed(start, &IDLE);
        }
    }
    let mut client = Client::http2(&[]).await;
    client.get(1).await;
    let start = now();
    client.repeat_until_closed(|_| ping.clone()).await;
    assert_elapsed(start, &IDLE);
}

#[tokio::test(start_paused = true)]
async fn a_connection_without_a_request_ends_with_goaway() {
    let start = now();
    let mut client = Client::http2(&[]).await;
    assert!(client.kinds_until_closed().await.contains(&GOAWAY));
    assert_elapsed(start, &SLOW);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_crosses_the_goaway_gets_its_response() {
    let mut client = Client::http2(&[]).await;
    client.get(1).await;
    client.read(GOAWAY).await;
    let ping = client.read(PING).await;
    let body = br#"{"policy":"later","attributes":{"ip":"k"}}"#;
    let head = head("POST", "/v1/check");
    client.send(&frame(HEADERS, END_HEADERS, 3, &head)).await;
    client.send(&frame(DATA, END_STREAM, 3, body)).await;
    client.send(&frame(PING, ACK, 0, &ping)).await;
    sleep(200 * SECOND).await;
    client.tester.limiter.gate.add_permits(1);
    let response = String::from_utf8(client.read(DATA).await).unwrap();
    assert!(response.contains("\"allowed\""), "{response}");
    let start = now();
    client.kinds_until_closed().await;
    assert_elapsed(start, &(0.0..=0.0));
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_head_has_the_header_timeout() {
    let whole = request(3);
    let unended = frame(HEADERS, END_STREAM, 3, &head("GET", "/livez"));
    for part in [&whole[..1], &whole[..9], &whole[..12], &unended] {
        let mut client = Client::http2(&[]).await;
        client.get(1).await;
        let start = now();
        client.send(part).await;
        client.kinds_until_closed().await;
        assert_elapsed(start, &SLOW);
    }
    let mut client = Client::http2(&[]).await;
    client.get(1).await;
    let start = now();
    let trickle = |turn: u32| vec![whole[turn as usize]];
    client.repeat_until_closed(trickle).await;
    assert_elapsed(start, &SLOW);
}

#[tokio::test(start_paused = true)]
async fn a_head_in_several_frames_is_not_left_pending() {
    let mut client = Client::http2(&[]).await;
    let head = head("GET", "/livez");
    let frames = [
        frame(HEADERS, END_STREAM, 1, &head[..5]),
        frame(CONTINUATION, END_HEADERS, 1, &head[5..]),
        frame(PING, 0, 0, &[0; 8]),
    ];
    for byte in frames.concat() {
        client.send(&[byte]).await;
        sleep(SECOND / 1000).await;
    }
    let start = now();
    assert!(client.kinds_until_closed().await.contains(&DATA));
    assert_elapsed(start, &IDLE);
}

#[tokio::test(start_paused = true)]
async fn unread_responses_end_a_connection_even_if_it_ignores_goaway() {
    // Each stream's window holds the response to a probe, but not an error.
    let window = [0, 4, 0, 0, 0, 32];
    let missing = |stream| {
        frame(
            HEADERS,
            END_STREAM | END_HEADERS,
            stream,
            &head("GET", "/x"),
        )
    };
    for silence in [0, 78] {
        let start = now();
        let mut client = Client::http2(&window).await;
        client.get(1).await;
        client.send(&missing(3)).await;
        sleep(silence * SECOND).await;
        client
            .repeat_until_closed(|turn| missing(2 * turn + 5))
            .await;
        assert_elapsed(start, &IDLE);
    }
}

#[tokio::test(start_paused = true)]
async fn http_1_has_the_same_timeouts() {
    let request = "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n";
    for (first, next, expected) in [("", "", SLOW), (request, "", IDLE), (request, "G", SLOW)] {
        let mut client = Client::connect();
        client.send(first.as_bytes()).await;
        sleep(SECOND / 1000).await;
        let start = now() - SECOND / 1000;
        client.send(next.as_bytes()).await;
        client.stream.read_to_end(&mut Vec::new()).await.unwrap();
        assert_elapsed(start, &expected);
    }
}

/// Sends only what a test tells it to, so it acknowledges no frame by itself.
struct Client {
    stream: DuplexStream,
    tester: Tester,
    _stage: watch::Sender<Stage>,
}

impl Client {
    fn connect() -> Self {
        let tester = Tester::new();
        let (stream, served) = duplex(1 << 16);
        let (stage, stages) = watch::channel(Stage::Serving);
        let origin = Origin::new(Reach::Loopback, None);
        tokio::spawn(Arc::clone(&tester.http).serve_connection(served, origin, stages));
        Self {
            stream,
            tester,
            _stage: stage,
        }
    }

    async fn http2(settings: &[u8]) -> Self {
        let mut client = Self::connect();
        client.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        client.send(&frame(SETTINGS, 0, 0, settings)).await;
        client
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    async fn get(&mut self, stream: u32) {
        self.send(&request(stream)).await;
        self.read(DATA).await;
    }

    /// The kind and payload of the next frame, or `None` once the node has closed the connection.
    async fn next_frame(&mut self) -> Option<(u8, Vec<u8>)> {
        let mut header = [0; 9];
        let read = timeout(1000 * SECOND, self.stream.read_exact(&mut header));
        read.await.expect("the node closes the connection").ok()?;
        let mut payload = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        self.stream.read_exact(&mut payload).await.unwrap();
        Some((header[3], payload))
    }

    /// The payload of the next frame of this kind.
    async fn read(&mut self, wanted: u8) -> Vec<u8> {
        loop {
            let (kind, payload) = self.next_frame().await.expect("the connection is open");
            if kind == wanted {
                return payload;
            }
        }
    }

    async fn kinds_until_closed(&mut self) -> Vec<u8> {
        let mut kinds = Vec::new();
        while let Some((kind, _)) = self.next_frame().await {
            kinds.push(kind);
        }
        kinds
    }

    /// Sends once a second.
    async fn repeat_until_closed(&mut self, bytes: impl Fn(u32) -> Vec<u8>) {
        for turn in 0..200 {
            drop(self.stream.write_all(&bytes(turn)).await);
            if timeout(SECOND, self.kinds_until_closed()).await.is_ok() {
                return;
            }
        }
        panic!("the connection is still open");
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes each field as a literal, whose name is an index of the static table.
fn head(method: &str, path: &str) -> Vec<u8> {
    let fields = [(2, method), (6, "http"), (4, path), (1, "localhost")];
    let literal = |(name, value): (u8, &str)| {
        [
            &[name, u8::try_from(value.len()).unwrap()],
            value.as_bytes(),
        ]
        .concat()
    };
    fields.map(literal).concat()
}

fn request(stream: u32) -> Vec<u8> {
    let head = head("GET", "/livez");
    frame(HEADERS, END_STREAM | END_HEADERS, stream, &head)
}

#[expect(clippy::disallowed_methods, reason = "the clock is paused")]
fn now() -> Instant {
    Instant::now()
}

#[track_caller]
fn assert_elapsed(start: Instant, seconds: &RangeInclusive<f64>) {
    let elapsed = (now() - start).as_secs_f64();
    assert!(seconds.contains(&elapsed), "closed after {elapsed} s");
}
