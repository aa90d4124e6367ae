//! The HTTP API's calls, over each version of HTTP.

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{BufMut as _, Bytes};
use h3_quinn::quinn::{self, crypto::rustls::QuicClientConfig};
use http::{Request, StatusCode, request::Builder};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Map, Value, json};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use crate::{
    cluster::Node,
    traffic::{Traffic, Visit},
};

const READING: &str = "trailing-slash=ignore, head=get, cookie=first";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    Http1,
    Http2,
    Http3,
}

pub(crate) enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2(http2::SendRequest<Full<Bytes>>),
    Http3(h3::client::SendRequest<h3_quinn::OpenStreams, Bytes>),
}

impl Sender {
    pub(crate) async fn connect(node: &Node, version: Version) -> Result<Self> {
        if version == Version::Http3 {
            return Self::connect_http3(node).await;
        }
        let stream = connect_tcp(&node.http).await?;
        if !node.has_tls {
            return Self::over(stream, version).await;
        }
        let alpn = if version == Version::Http1 {
            "http/1.1"
        } else {
            "h2"
        };
        let connector = TlsConnector::from(Arc::new(node.client_tls(alpn)?));
        Self::over(
            connector.connect(node.name().try_into()?, stream).await?,
            version,
        )
        .await
    }

    pub(crate) async fn over(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        version: Version,
    ) -> Result<Self> {
        if version == Version::Http1 {
            let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            return Ok(Self::Http1(sender));
        }
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self::Http2(sender))
    }

    async fn connect_http3(node: &Node) -> Result<Self> {
        let tls = QuicClientConfig::try_from(node.client_tls("h3")?)?;
        let endpoint = quinn::Endpoint::client((Ipv4Addr::LOCALHOST, 0).into())?;
        let config = quinn::ClientConfig::new(Arc::new(tls));
        let connection = endpoint
            .connect_with(config, node.quic, &node.name())?
            .await?;
        let (mut driver, sender) = h3::client::new(h3_quinn::Connection::new(connection)).await?;
        tokio::spawn(async move { driver.wait_idle().await });
        Ok(Self::Http3(sender))
    }

    /// Another sender on the same connection, if that is multiplexed.
    pub(crate) fn try_clone(&self) -> Option<Self> {
        match self {
            Self::Http1(_) => None,
            Self::Http2(sender) => Some(Self::Http2(sender.clone())),
            Self::Http3(sender) => Some(Self::Http3(sender.clone())),
        }
    }

    pub(crate) async fn is_ready(&mut self) -> Result<bool> {
        let (status, _) = self
            .send("/readyz", Request::builder(), Bytes::new())
            .await?;
        Ok(status.is_success())
    }

    pub(crate) async fn send(
        &mut self,
        path: &str,
        head: Builder,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes)> {
        let url = || format!("https://localhost{path}");
        let response = match self {
            Self::Http1(sender) => {
                sender.ready().await?;
                let head = head.uri(path).header("host", "localhost");
                sender.send_request(head.body(body.into())?).await?
            }
            Self::Http2(sender) => {
                sender
                    .send_request(head.uri(url()).body(body.into())?)
                    .await?
            }
            Self::Http3(sender) => {
                let mut stream = sender.send_request(head.uri(url()).body(())?).await?;
                // A node may respond to forward-auth, and stop reading, before the request has ended.
                drop(stream.send_data(body).await.and(stream.finish().await));
                let status = stream.recv_response().await?.status();
                let mut received = Vec::new();
                while let Some(chunk) = stream.recv_data().await? {
                    received.put(chunk);
                }
                return Ok((status, received.into()));
            }
        };
        Ok((response.status(), response.collect().await?.to_bytes()))
    }

    /// Returns the body of an admission or of an accepted adjustment.
    async fn call(
        &mut self,
        traffic: &Traffic,
        path: &str,
        head: Builder,
        body: String,
    ) -> Result<Option<Bytes>> {
        let (status, body) = self.send(path, head, body.into()).await?;
        match status.as_u16() {
            200 | 429 => traffic.record("http", status.is_success()),
            // An adjustment can fail during a handoff.
            503 => {}
            _ => bail!("{path} responded with {status}: {}", body.escape_ascii()),
        }
        Ok(status.is_success().then_some(body))
    }

    /// Opens a reservation, a login attempt or a permit, and ends it.
    async fn call_twice(&mut self, traffic: &Traffic, visit: &Visit) -> Result<()> {
        let outcome = if visit.account < 4 {
            "failure"
        } else {
            "success"
        };
        let (open, policy, close, id, mut fields) = match visit.dice % 3 {
            0 => (
                "/v1/reserve",
                "tokens",
                "/v1/settle",
                "id",
                json!({"attributes": {"tokens": visit.dice % 700}}),
            ),
            1 => (
                "/v1/check",
                "login",
                "/v1/report",
                "id",
                json!({"outcome": outcome}),
            ),
            _ => ("/v1/acquire", "jobs", "/v1/release", "permit_id", json!({})),
        };
        let check =
            json!({"policy": policy, "attributes": {"account": visit.name(), "tokens": 500}});
        if let Some(body) = self
            .call(traffic, open, post(visit), check.to_string())
            .await?
        {
            let decision: Value = serde_json::from_slice(&body)?;
            fields[id] = decision
                .get(id)
                .context("an admission has no receipt")?
                .clone();
            self.call(traffic, close, post(visit), fields.to_string())
                .await?;
        }
        Ok(())
    }
}

/// `address` may have a scheme.
pub(crate) async fn connect_tcp(address: &str) -> Result<TcpStream> {
    let stream = TcpStream::connect(address.rsplit('/').next().unwrap_or(address)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(crate) async fn load(mut sender: Sender, traffic: &Traffic, requests: u64) -> Result<()> {
    for _ in 0..requests {
        let visit = traffic.next_visit();
        let head = post(&visit);
        let (path, head, body) = match visit.dice % 101 {
            0..50 => ("/v1/check", head, check(&visit)),
            50..53 => (
                "/v1/check",
                head.header("prefer", "return=minimal"),
                check(&visit),
            ),
            53..73 => (
                "/v1/check-request",
                head.header("tollgate-reading", READING),
                description(&visit),
            ),
            73..93 => ("/v1/forward-auth/site", forwarded(&visit), String::new()),
            93 => ("/v1/checks", head, json_batch(traffic)),
            94..96 => {
                let head = Request::post("/").header("content-type", "application/http");
                let (status, _) = sender
                    .send("/v1/checks", head, http_batch(traffic).into())
                    .await?;
                ensure!(status.is_success(), "a batch got {status}");
                continue;
            }
            // Over HTTP/3, these calls need a token.
            _ if matches!(sender, Sender::Http3(_)) => continue,
            _ => {
                sender.call_twice(traffic, &visit).await?;
                continue;
            }
        };
        sender.call(traffic, path, head, body).await?;
    }
    Ok(())
}

/// Half of the calls ask for withdrawal, as those of the packages do.
fn post(visit: &Visit) -> Builder {
    let head = Request::post("/").header("content-type", "application/json");
    match visit.account % 2 {
        0 => head,
        _ => head
            .header("user-agent", "tollgate-train")
            .header("tollgate-withdraw", "on-close"),
    }
}

fn check(visit: &Visit) -> String {
    let attributes = visit.attributes().into_iter();
    let attributes: Map<_, _> = attributes
        .map(|(name, value)| (name.to_owned(), value.into()))
        .collect();
    json!({"policy": visit.policy, "attributes": attributes}).to_string()
}

fn description(visit: &Visit) -> String {
    let mut lines = visit.headers();
    lines.push(("host", "news.example".to_owned()));
    let mut fields = json!({"policy": "site", "peer": visit.address(), "method": visit.method(), "target": visit.target()});
    if visit.account.is_multiple_of(2) {
        lines.push(("x-forwarded-for", visit.address()));
        fields["peer"] = json!("172.16.0.9");
        fields["trusted_proxies"] = json!(["172.16.0.0/12"]);
    }
    fields["headers"] = lines
        .into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect();
    fields.to_string()
}

fn forwarded(visit: &Visit) -> Builder {
    let head = Request::builder()
        .header("x-forwarded-for", visit.address())
        .header("x-forwarded-method", visit.method())
        .header("x-forwarded-uri", visit.target());
    let lines = visit.headers().into_iter();
    lines.fold(head, |head, (name, value)| head.header(name, value))
}

fn json_batch(traffic: &Traffic) -> String {
    let checks = [(); 12].map(|()| check(&traffic.next_visit()));
    format!("{{\"checks\":[{}]}}", checks.join(","))
}

fn http_batch(traffic: &Traffic) -> String {
    let requests = [(); 12].map(|()| {
        let visit = traffic.next_visit();
        let (path, body) = match visit.dice % 2 {
            0 => ("/v1/check", check(&visit)),
            _ => ("/v1/check-request", description(&visit)),
        };
        let length = body.len();
        format!("POST {path} HTTP/1.1\r\ntollgate-reading: {READING}\r\ncontent-length: {length}\r\n\r\n{body}")
    });
    requests.concat()
}
