//! An HTTP client that leaves the CPU to the nodes, even unoptimised: a blocking socket and no JSON parser.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use super::totals::{Decision, Sent};
use crate::harness::{Dev, now};

pub(super) struct Client {
    /// The number and address of each entry node. The first is in use.
    entries: Vec<(usize, String)>,
    connection: Option<BufReader<TcpStream>>,
}

impl Client {
    pub(super) fn new(cluster: &Dev, entries: &[usize]) -> Self {
        let entry = |&node: &usize| (node, cluster.nodes[node].http.replace("http://", ""));
        Self {
            entries: entries.iter().map(entry).collect(),
            connection: None,
        }
    }

    /// Never repeats a request that was sent.
    pub(super) fn check(&mut self, key: String) -> Sent {
        let at = now();
        let result = self.exchange(&key).map_err(|error| error.to_string());
        Sent {
            at,
            took: at.elapsed(),
            entry: self.entries[0].0,
            key,
            result,
        }
    }

    fn exchange(&mut self, ip: &str) -> io::Result<Decision> {
        let mut connection = self.connection.take().map_or_else(|| self.connect(), Ok)?;
        let body = format!(r#"{{"attributes":{{"ip":"{ip}"}}}}"#);
        let request = format!(
            "POST /v1/check HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            body.len()
        );
        connection.get_mut().write_all(request.as_bytes())?;

        let (mut status, mut header, mut body) = (String::new(), String::new(), Vec::new());
        let mut stays_open = true;
        connection.read_line(&mut status)?;
        while connection.read_line(&mut header)? > "\r\n".len() {
            if let Some(length) = header.strip_prefix("content-length:") {
                body = vec![0; length.trim().parse().map_err(io::Error::other)?];
            }
            stays_open &= header != "connection: close\r\n";
            header.clear();
        }
        connection.read_exact(&mut body)?;
        let body = String::from_utf8_lossy(&body);
        let decision = parse(&status, &body)
            .ok_or_else(|| io::Error::other(format!("no decision: {status}{body}")))?;
        self.connection = stays_open.then_some(connection);
        Ok(decision)
    }

    /// Connects to the first entry that accepts.
    fn connect(&mut self) -> io::Result<BufReader<TcpStream>> {
        let mut stream = TcpStream::connect(&self.entries[0].1);
        for _ in 1..self.entries.len() {
            stream = stream.or_else(|_refused| {
                self.entries.rotate_left(1);
                TcpStream::connect(&self.entries[0].1)
            });
        }
        let stream = stream?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        Ok(BufReader::new(stream))
    }
}

/// Parses the response to a check of one limit.
fn parse(status: &str, body: &str) -> Option<Decision> {
    let field = |name: &str| {
        let value = body.rsplit(',').find_map(|it| it.strip_prefix(name))?;
        Some(value.trim_matches(['"', '}', ']', '\n']))
    };
    Some(Decision {
        allowed: match status.split(' ').nth(1)? {
            "200" => true,
            "429" => false,
            _ => return None,
        },
        degraded: field(r#""degraded":"#)?.parse().ok()?,
        node: field(r#""node":"#)?.to_owned(),
    })
}
