//! An HTTP client that sends requests byte for byte. Client libraries would normalise or reject them.

use std::{
    io::{self, Read as _, Write as _},
    net::SocketAddr,
    time::Duration,
};

use socket2::{Domain, Socket, Type};

use super::DEADLINE;

pub(super) struct Client {
    pub(super) source: SocketAddr,
    pub(super) proxy: SocketAddr,
    pub(super) timeout: Duration,
}

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

impl Client {
    /// A client with the source address 127.0.0.`host`.
    pub(super) fn new(host: u8, proxy: SocketAddr) -> Self {
        Self {
            source: ([127, 0, 0, host], 0).into(),
            proxy,
            timeout: DEADLINE,
        }
    }

    /// Sends a request such as `GET /a` and asserts the status of the response.
    #[track_caller]
    pub(super) fn expect(&self, status: u16, request: &str, headers: &[&str]) -> Response {
        let response = self.send(request, headers, "").unwrap();
        assert_eq!(
            response.status, status,
            "{request} {headers:?}: {response:?}"
        );
        response
    }

    pub(super) fn send(&self, request: &str, headers: &[&str], body: &str) -> io::Result<Response> {
        let headers: String = headers.iter().flat_map(|line| [*line, "\r\n"]).collect();
        let message = format!(
            "{request} HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\
             Content-Length: {}\r\n{headers}\r\n{body}",
            body.len()
        );
        self.send_raw(message)
    }

    pub(super) fn send_raw(&self, message: impl AsRef<[u8]>) -> io::Result<Response> {
        let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&self.source.into())?;
        socket.connect(&self.proxy.into())?;
        socket.set_read_timeout(Some(self.timeout))?;
        socket.set_write_timeout(Some(self.timeout))?;
        // A proxy that rejects a request early may reset the connection after its response.
        let written = socket.write_all(message.as_ref());
        let mut bytes = Vec::new();
        let read = socket.read_to_end(&mut bytes);
        Response::parse(&String::from_utf8_lossy(&bytes)).ok_or_else(|| {
            io::Error::other(format!("no response: write {written:?}, read {read:?}"))
        })
    }
}

impl Response {
    fn parse(message: &str) -> Option<Self> {
        let (head, body) = message.split_once("\r\n\r\n")?;
        Some(Self {
            status: head.split(' ').nth(1)?.parse().ok()?,
            head: head.to_owned(),
            body: body.to_owned(),
        })
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find_map(|(found, value)| found.eq_ignore_ascii_case(name).then_some(value))
    }
}
