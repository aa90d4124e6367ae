//! A mock OTLP/HTTP collector that records the requests it receives.

use std::{
    fs,
    io::{self, BufRead as _, BufReader, Read, Write},
    net::TcpListener,
    path::Path,
    sync::{Arc, mpsc},
    thread,
};

use rustls::{
    RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    server::WebPkiClientVerifier,
};
use serde_json::Value;
use tollgate_cluster::ClusterName;
use tollgate_limit::NodeId;
use tollgate_node::{
    TokioClock,
    certificates::{Authority, LEAF_SPAN, Validity},
};

pub(super) struct Collector {
    pub(super) url: String,
    pub(super) requests: mpsc::Receiver<Request>,
}

pub(super) struct Request {
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl Collector {
    /// Responds with each of `statuses`, then with 200. With `tls_folder` it requires mutual TLS and writes
    /// `ca.pem`, `client.pem` and `client.key` there.
    pub(super) fn start(tls_folder: Option<&Path>, statuses: &'static [&str]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let tls = tls_folder.map(tls_config);
        let origin = if tls.is_some() {
            "https://localhost"
        } else {
            "http://127.0.0.1"
        };
        let url = format!("{origin}:{}", listener.local_addr().unwrap().port());
        let (sender, requests) = mpsc::channel();
        thread::spawn(move || {
            for (number, stream) in listener.incoming().flatten().enumerate() {
                let status = statuses.get(number).unwrap_or(&"200 OK");
                let request = match tls.clone().map(ServerConnection::new) {
                    Some(tls) => respond(StreamOwned::new(tls.unwrap(), stream), status),
                    None => respond(stream, status),
                };
                if request.is_ok_and(|request| sender.send(request).is_err()) {
                    return;
                }
            }
        });
        Self { url, requests }
    }

    pub(super) fn next(&self) -> Request {
        self.requests
            .recv_timeout(super::SOON)
            .expect("an export request")
    }
}

impl Request {
    pub(super) fn spans(&self) -> Vec<Value> {
        self.array("/resourceSpans/0/scopeSpans/0/spans")
    }

    pub(super) fn resource(&self, key: &str) -> Value {
        let attributes = self.array("/resourceSpans/0/resource/attributes");
        let attribute = attributes.iter().find(|it| it["key"] == key).unwrap();
        attribute["value"]["stringValue"].clone()
    }

    fn array(&self, pointer: &str) -> Vec<Value> {
        let body: Value = serde_json::from_slice(&self.body).unwrap();
        body.pointer(pointer).unwrap().as_array().unwrap().clone()
    }
}

fn respond(stream: impl Read + Write, status: &str) -> io::Result<Request> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    reader.get_mut().write_all(response.as_bytes())?;
    reader.get_mut().flush()?;
    Ok(Request { head, body })
}

fn tls_config(folder: &Path) -> Arc<ServerConfig> {
    let validity = Validity::new(TokioClock::system_unix_seconds(), LEAF_SPAN);
    let ca = Authority::new(&ClusterName::new("test").unwrap(), validity).unwrap();
    let server = ca
        .issue_node(&NodeId::new("localhost").unwrap(), validity)
        .unwrap();
    let client = ca.issue_client("node", validity).unwrap();
    for (name, pem) in [
        ("ca.pem", ca.pem().certificate),
        ("client.pem", client.certificate),
        ("client.key", client.key),
    ] {
        // As a Windows editor may save them.
        let text = format!("\u{feff}{}", pem.trim().replace('\n', "\r\n"));
        fs::write(folder.join(name), text).unwrap();
    }
    let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(der(&ca.pem().certificate)).unwrap();
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots.into(), tollgate_tls::provider())
            .build()
            .unwrap();
    let key = PrivateKeyDer::from_pem_slice(server.key.as_bytes()).unwrap();
    let config = ServerConfig::builder_with_provider(tollgate_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![der(&server.certificate)], key);
    Arc::new(config.unwrap())
}
