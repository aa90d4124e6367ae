//! A mock webhook that records its requests.

use std::{
    collections::BTreeMap,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::Value;
use socket2::{Domain, Socket, Type};

use crate::harness::until;

pub(crate) const OK: &str = "204 No Content";

/// It refuses connections until the first call of [`Self::respond`].
pub(crate) struct Receiver {
    address: SocketAddr,
    unopened: Option<Socket>,
    status: Arc<Mutex<Option<&'static str>>>,
    /// A larger body gets 413.
    pub(super) max_body_bytes: usize,
    pub(crate) requests: Arc<Mutex<Vec<Request>>>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Request {
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: String,
    pub(super) status: Option<&'static str>,
}

impl Receiver {
    pub(crate) fn new() -> Self {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
            .unwrap();
        Self {
            address: socket.local_addr().unwrap().as_socket().unwrap(),
            unopened: Some(socket),
            status: Arc::default(),
            max_body_bytes: usize::MAX,
            requests: Arc::default(),
        }
    }

    pub(crate) fn settings(&self) -> String {
        format!(
            "webhook = 'http://{}/?token=hidden'\nwebhook_secret_file = 'webhook.secret'\n",
            self.address
        )
    }

    /// Sets the status of later responses. With `None`, requests hang.
    pub(crate) fn respond(&mut self, status: Option<&'static str>) {
        *self.status.lock() = status;
        let Some(socket) = self.unopened.take() else {
            return;
        };
        socket.listen(16).unwrap();
        let (status, requests) = (Arc::clone(&self.status), Arc::clone(&self.requests));
        let max_body_bytes = self.max_body_bytes;
        thread::spawn(move || {
            for mut stream in TcpListener::from(socket).incoming().flatten() {
                let mut status = *status.lock();
                let mut request = read(&stream, status);
                if let Ok(request) = &mut request
                    && request.body.len() > max_body_bytes
                {
                    status = Some("413 Content Too Large");
                    request.status = status;
                }
                requests.lock().extend(request);
                drop(match status {
                    Some(it) => write!(stream, "HTTP/1.1 {it}\r\nConnection: close\r\n\r\n"),
                    None => stream.read_exact(&mut [0]),
                });
            }
        });
    }

    /// Waits until at least this many events were accepted, and returns all.
    pub(crate) fn until_accepted(&self, count: usize) -> Vec<Value> {
        until("the events arrive", super::WITHIN, || {
            let requests = self.requests.lock();
            let accepted = requests.iter().filter(|it| it.status == Some(OK));
            let events =
                accepted.flat_map(|it| serde_json::from_str::<Vec<Value>>(&it.body).unwrap());
            Some(Vec::from_iter(events)).filter(|it| it.len() >= count)
        })
    }
}

fn read(stream: &TcpStream, status: Option<&'static str>) -> io::Result<Request> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > 2 {}
    let pairs = head.lines().filter_map(|it| it.split_once(": "));
    let headers =
        BTreeMap::from_iter(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let length = headers
        .get("content-length")
        .ok_or(io::ErrorKind::UnexpectedEof)?;
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body)?;
    let body = String::from_utf8(body).unwrap();
    Ok(Request {
        headers,
        body,
        status,
    })
}
