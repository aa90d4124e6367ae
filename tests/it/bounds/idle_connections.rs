//! Idle HTTP/1 connections take little memory, even at the peak of a burst, and stay usable.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use crate::{
    bounds::request_budget::raise_open_file_limit,
    harness::{Dev, DevOptions, PATIENT, peak_resident_bytes},
};

/// More than keep their buffers.
const FIRST: usize = 600;
const MORE: usize = 2_000;
/// A quarter of what a connection takes with its buffers.
const MAX_BYTES_EACH: u64 = 6 << 10;

fn check(mut stream: &TcpStream) {
    let body = r#"{"attributes":{"ip":"192.0.2.1"}}"#;
    let request = format!(
        "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map(Result::unwrap);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    assert_eq!(head[0], "HTTP/1.1 200 OK");
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    assert!(
        String::from_utf8(body)
            .unwrap()
            .contains(r#""allowed":true"#)
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "reads /proc")]
fn thousands_of_idle_connections_take_little_memory() {
    raise_open_file_limit();
    let cluster = Dev::start(&DevOptions {
        nodes: 1,
        policies: "limit = [{ name = 'ip', key = ['ip'], limit = 1000000, window = '1h' }]",
        more: &PATIENT,
    });
    let node = &cluster.nodes[0];
    let open = |_| {
        let stream = TcpStream::connect(node.http.trim_start_matches("http://")).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        check(&stream);
        stream
    };
    let mut streams = Vec::from_iter((0..FIRST).map(open));
    let before = peak_resident_bytes(node.pid).unwrap();
    streams.extend((0..MORE).map(open));
    streams.iter().for_each(check);
    let each = peak_resident_bytes(node.pid)
        .unwrap()
        .saturating_sub(before)
        / MORE as u64;
    assert!(each < MAX_BYTES_EACH, "{each} bytes each");
}
