//! One HTTP/2 connection with large heads on all its streams fits the documented headroom.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use super::{PATIENCE, REFUSALS};
use crate::{
    access::tls::{connect, secured},
    harness::{Dev, peak_resident_bytes},
    protocols::listeners::cluster,
};

const HEADROOM_BYTES: u64 = 128 << 20;
/// Leaves a few of a TLS connection's streams for the test's own requests.
const TLS_STREAMS: usize = 4090;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// A client that takes no response bodies. It writes its own frames, because unoptimized hyper would take minutes to
/// compress these heads.
struct Client<S> {
    socket: S,
    stream: u32,
}

impl<S: Read + Write> Client<S> {
    fn new(mut socket: S) -> Self {
        const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
        socket
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .unwrap();
        let mut client = Self { socket, stream: 0 };
        client.frame(SETTINGS, 0, &NO_WINDOW);
        client
    }

    fn frame(&mut self, kind: u8, flags: u8, payload: &[u8]) {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        let frame = [
            &length[1..],
            &[kind, flags],
            &self.stream.to_be_bytes(),
            payload,
        ]
        .concat();
        self.socket.write_all(&frame).unwrap();
    }

    fn fields(&mut self, block: &[u8], flags: u8) {
        let mut chunks = block.chunks(1 << 14);
        self.frame(HEADERS, flags, chunks.next().unwrap());
        for chunk in chunks {
            self.frame(CONTINUATION, 0, chunk);
        }
        self.frame(CONTINUATION, END_HEADERS, &[]);
    }

    /// Sends the head of a new request.
    fn start(&mut self, method: &str, path: &str, lines: &[u8]) {
        self.stream = (self.stream + 1) | 1;
        let start = [
            (":method", method),
            (":scheme", "https"),
            (":authority", "localhost"),
            (":path", path),
        ];
        let start = start.map(|(name, value)| line(name, value)).concat();
        self.fields(&[&start, lines].concat(), 0);
    }

    /// Waits for the head of the last request's response.
    fn await_response(&mut self) {
        loop {
            let mut head = [0; 9];
            self.socket.read_exact(&mut head).unwrap();
            let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
            self.socket.read_exact(&mut payload).unwrap();
            if head[3] == HEADERS && head[5..] == self.stream.to_be_bytes() {
                return;
            }
        }
    }
}

/// A literal field of HPACK (RFC 7541, section 6.2.2).
fn line(name: &str, value: &str) -> Vec<u8> {
    let mut out = vec![0];
    for text in [name, value] {
        out.push(text.len().min(127).try_into().unwrap());
        if let Some(rest) = text.len().checked_sub(127) {
            prost::encode_length_delimiter(rest, &mut out).unwrap();
        }
        out.extend_from_slice(text.as_bytes());
    }
    out
}

fn lines(count: usize, length: usize) -> Vec<u8> {
    (0..count)
        .flat_map(|number| line(&format!("x{number}"), &"a".repeat(length)))
        .collect()
}

/// What follows each head.
#[derive(Clone, Copy, Debug)]
enum Rest {
    Nothing,
    Body,
    Trailers,
}

#[expect(clippy::print_stdout, reason = "reports the measurements")]
fn assert_fits(name: &str, cluster: &Dev, load: impl FnOnce()) {
    let peak = || peak_resident_bytes(cluster.nodes[0].pid).unwrap();
    let before = peak();
    load();
    let growth = peak().saturating_sub(before);
    println!("{name}: grew by {} MiB", growth >> 20);
    assert!(growth < HEADROOM_BYTES, "{name}: {} MiB", growth >> 20);
}

/// Fills a TLS connection with requests that take turns among `heads`.
fn assert_tls_connection_fits(path: &str, heads: &[Vec<u8>], rest: Rest) {
    let cluster = secured("", "");
    let trailers = lines(1, 60_000);
    let mut client = Client::new(connect(&cluster.folder, &cluster.nodes[0].http));
    // Its unread response makes all later batches wait.
    client.start("PUT", "/v1/checks", &line("content-length", "1000000"));
    client.await_response();
    assert_fits(&format!("{path:.30}, {rest:?}"), &cluster, || {
        for head in heads.iter().cycle().take(TLS_STREAMS) {
            client.start("POST", path, head);
            match rest {
                Rest::Nothing => {}
                Rest::Body => client.frame(DATA, END_STREAM, b"{}"),
                Rest::Trailers => client.fields(&trailers, END_STREAM),
            }
        }
        client.start("GET", "/none", &[]);
        client.await_response();
    });
}

#[test]
#[ignore = "long tier"]
fn large_heads_fit_on_each_kind_of_route() {
    for path in [
        "/v1/checks",
        "/v1/check",
        "/v1/forward-auth/default",
        "/v1/overrides",
        "/json",
    ] {
        assert_tls_connection_fits(path, &[lines(1, 60_000)], Rest::Nothing);
    }
}

#[test]
#[ignore = "long tier"]
fn heads_with_many_short_lines_fit() {
    assert_tls_connection_fits("/v1/checks", &[lines(400, 1)], Rest::Body);
}

#[test]
#[ignore = "long tier"]
fn large_heads_fit_among_the_largest_that_need_no_reservation() {
    let heads = [lines(1, 60_000), lines(48, 80), lines(48, 80)];
    assert_tls_connection_fits("/v1/checks", &heads, Rest::Body);
}

#[test]
#[ignore = "long tier"]
fn unread_errors_that_quote_a_long_path_fit() {
    let path = format!("/v1/forward-auth/{}", "a".repeat(40_000));
    assert_tls_connection_fits(&path, &[Vec::new()], Rest::Body);
}

#[test]
#[ignore = "long tier"]
fn the_trailers_of_waiting_batches_fit() {
    assert_tls_connection_fits("/v1/checks", &[Vec::new()], Rest::Trailers);
}

/// A call drops its head before it waits, so none is refused. Envoy could fail open on a refusal.
#[test]
#[ignore = "long tier"]
fn grpc_heads_fit_without_a_refusal() {
    let cluster = cluster(1);
    let head = [line("content-type", "application/grpc"), lines(1, 15_000)].concat();
    let socket = TcpStream::connect(&cluster.nodes[0].grpc).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut client = Client::new(socket);
    assert_fits("gRPC", &cluster, || {
        for _ in 0..1020 {
            client.start("POST", "/grpc.health.v1.Health/Check", &head);
        }
        client.start("GET", "/none", &[]);
        client.await_response();
    });
    assert_eq!(cluster.node(0).metric(REFUSALS), 0);
}
