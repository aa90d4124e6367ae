//! Load over HTTP/1.1: keep-alive connections with one request in flight each.
//!
//! Responses must have a `Content-Length`. A client library would use more CPU than the server under test.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    task::JoinSet,
};

use super::{
    Latencies, LoadError, Report, Volume, clock,
    pace::Pace,
    tally::{Inspected, Tally},
};

/// The maximum size of a response in bytes, including its head.
pub const MAX_HTTP_ANSWER: usize = 1 << 20;

const MAX_HEADERS: usize = 64;
const READ_BYTES: usize = 16 << 10;
const OK: u16 = 200;
const TOO_MANY_REQUESTS: u16 = 429;

/// A load over HTTP.
#[derive(Clone, Debug)]
pub struct HttpLoad {
    /// The server's address.
    pub address: SocketAddr,
    /// Whole requests ([`http_request`]), sent in turn; at least one.
    pub requests: Arc<[Bytes]>,
    /// Connections, each with one request in flight.
    pub connections: u16,
    /// The maximum request rate over all connections, or `None` for no limit.
    pub per_second: Option<u32>,
    /// When the load ends.
    pub volume: Volume,
}

/// Encodes a request. A body is sent as JSON.
#[must_use]
pub fn http_request(method: &str, target: &str, body: &str) -> Bytes {
    let mut request = format!("{method} {target} HTTP/1.1\r\nhost: 127.0.0.1\r\n");
    if !body.is_empty() {
        let length = body.len();
        request += &format!("content-type: application/json\r\ncontent-length: {length}\r\n");
    }
    request += "\r\n";
    request += body;
    Bytes::from(request)
}

/// Runs a load to its end.
///
/// # Errors
/// [`LoadError`] at the first failed connection, or the first response that is not a decision.
pub async fn run_http(load: HttpLoad) -> Result<Report, LoadError> {
    run_http_over(load, |stream| std::future::ready(Ok(stream))).await
}

/// As [`run_http`], after `handshake` has wrapped each connection, as in TLS.
pub async fn run_http_over<S, F>(
    load: HttpLoad,
    handshake: impl Fn(TcpStream) -> F,
) -> Result<Report, LoadError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = std::io::Result<S>>,
{
    let (rate, most) = (load.per_second, u32::from(load.connections));
    let connections = rate.map_or(most, |rate| most.min(rate.max(1)));
    let mut streams = Vec::new();
    for _ in 0..connections {
        streams.push(handshake(connect(load.address).await?).await?);
    }
    let latencies = Latencies::new().map_err(std::io::Error::other)?;
    let tally = Tally::start(load.volume, latencies);
    let mut lanes = JoinSet::new();
    let stride = (load.requests.len() / streams.len().max(1)).max(1);
    for ((place, stream), number) in streams.into_iter().enumerate().zip(0..) {
        let requests = Arc::clone(&load.requests);
        let pace = rate.map(|rate| Pace::new(rate, (number, connections)));
        lanes.spawn(drive(
            stream,
            (requests, place * stride),
            pace,
            tally.clone(),
        ));
    }
    while let Some(ended) = lanes.join_next().await {
        ended.map_err(std::io::Error::other)??;
    }
    Ok(tally.report())
}

/// Sends one request on a new connection, and returns the response's head and body.
///
/// # Errors
/// [`LoadError`] if the connection fails or the response is invalid.
pub async fn whole_answer(
    address: SocketAddr,
    request: &[u8],
) -> Result<(Vec<u8>, Vec<u8>), LoadError> {
    let mut stream = connect(address).await?;
    stream.write_all(request).await?;
    let mut buffer = Vec::with_capacity(READ_BYTES);
    let answer = read_answer(&mut stream, &mut buffer).await?;
    let body = buffer.split_off(answer.head);
    Ok((buffer, body))
}

async fn connect(address: SocketAddr) -> Result<TcpStream, LoadError> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn drive(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    (requests, first): (Arc<[Bytes]>, usize),
    mut pace: Option<Pace>,
    tally: Tally,
) -> Result<(), LoadError> {
    let mut buffer = Vec::with_capacity(READ_BYTES);
    let mut now = clock::now();
    for request in requests.iter().cycle().skip(first) {
        let sent_at = match &mut pace {
            Some(pace) => pace.next().await,
            None => now,
        };
        if tally.take(1, now.max(sent_at)) == 0 {
            break;
        }
        stream.write_all(request).await?;
        stream.flush().await?;
        let answer = read_answer(&mut stream, &mut buffer).await?;
        now = clock::now();
        let inspected = match answer.status {
            OK | TOO_MANY_REQUESTS => Inspected {
                refused: answer.status == TOO_MANY_REQUESTS,
                degraded: answer.degraded,
            },
            status => return Err(LoadError::Status { status }),
        };
        tally.record(now, [sent_at], Some(inspected));
    }
    Ok(())
}

/// A parsed response and its position in the buffer.
struct HttpAnswer {
    head: usize,
    body: usize,
    status: u16,
    degraded: bool,
}

/// Replaces the buffer's contents with the next response.
async fn read_answer(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Result<HttpAnswer, LoadError> {
    buffer.clear();
    loop {
        if let Some(answer) = parse(buffer)? {
            let length = answer.head + answer.body;
            if buffer.len() > length {
                return Err(LoadError::TooLong);
            }
            if buffer.len() == length {
                return Ok(answer);
            }
        }
        if buffer.len() > MAX_HTTP_ANSWER {
            return Err(LoadError::TooLong);
        }
        buffer.reserve(READ_BYTES);
        if stream.read_buf(buffer).await? == 0 {
            return Err(LoadError::Ended);
        }
    }
}

/// Parses the response at the start of the buffer. Returns `None` if its head is incomplete.
fn parse(buffer: &[u8]) -> Result<Option<HttpAnswer>, LoadError> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(head) = response.parse(buffer)? else {
        return Ok(None);
    };
    let (mut body, mut degraded) = (None, false);
    for header in &*response.headers {
        if header.name.eq_ignore_ascii_case("content-length") {
            let value = str::from_utf8(header.value).ok();
            body = value.and_then(|value| value.parse().ok());
        }
        degraded |= header.name.eq_ignore_ascii_case("tollgate-degraded");
    }
    Ok(Some(HttpAnswer {
        head,
        body: body.ok_or(LoadError::NoLength)?,
        status: response.code.unwrap_or_default(),
        degraded,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_parsed_once_its_head_is_complete() {
        let answer = b"HTTP/1.1 429 Too Many\r\nTollgate-Degraded: fallback\r\nContent-Length: 5\r\n\r\nhello";
        let head = answer.len() - 5;
        for partial in 0..head {
            assert!(
                parse(&answer[..partial]).unwrap().is_none(),
                "{partial} bytes"
            );
        }
        let parsed = parse(answer).unwrap().unwrap();
        assert_eq!(
            (parsed.head, parsed.body, parsed.status),
            (head, 5, TOO_MANY_REQUESTS)
        );
        assert!(parsed.degraded);
    }

    #[test]
    fn a_response_without_a_length_is_an_error() {
        let answer = parse(b"HTTP/1.1 200 OK\r\nserver: x\r\n\r\n");
        assert!(matches!(answer, Err(LoadError::NoLength)));
    }

    #[test]
    fn a_request_has_a_content_length() {
        let request = http_request("POST", "/v1/check", "{}");
        assert!(request.ends_with(b"content-length: 2\r\n\r\n{}"));
        assert!(http_request("GET", "/", "").ends_with(b"host: 127.0.0.1\r\n\r\n"));
    }
}
