//! Closed-loop gRPC load with one descriptor per call. Every response must show a counted admission.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use anyhow::{Context as _, ensure};
use bytes::{BufMut as _, Bytes};
use http::Uri;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use tokio::{net::TcpStream, task::JoinSet, time::sleep};
use tollgate::load::Volume;
use tollgate_envoy::messages::{Code, Descriptor, Entry, Request, Response, SHOULD_RATE_LIMIT};

pub(super) const CONNECTIONS: u32 = 8;
const KEYS: u32 = 10_000;

/// Keeps `streams` calls in flight on each connection, and returns how many were made.
pub(super) async fn run(address: SocketAddr, streams: u32, volume: Volume) -> anyhow::Result<u32> {
    let uri: Uri = format!("http://{address}{SHOULD_RATE_LIMIT}").parse()?;
    let (sent, last) = (
        Arc::new(AtomicU32::new(0)),
        Arc::new(AtomicU32::new(u32::MAX)),
    );
    let mut callers = JoinSet::new();
    for _ in 0..CONNECTIONS {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        for _ in 0..streams {
            let (mut sender, uri, sent, last) = (
                sender.clone(),
                uri.clone(),
                Arc::clone(&sent),
                Arc::clone(&last),
            );
            callers.spawn(async move {
                while sent.load(Relaxed) < last.load(Relaxed) {
                    call(&mut sender, &uri, sent.fetch_add(1, Relaxed) % KEYS).await?;
                }
                anyhow::Ok(())
            });
        }
    }
    match volume {
        Volume::Requests(count) => last.store(count.try_into()?, Relaxed),
        Volume::For(duration) => {
            sleep(duration).await;
            last.store(0, Relaxed);
        }
    }
    callers
        .join_all()
        .await
        .into_iter()
        .collect::<anyhow::Result<()>>()?;
    Ok(sent.load(Relaxed))
}

async fn call(sender: &mut SendRequest<Full<Bytes>>, uri: &Uri, key: u32) -> anyhow::Result<()> {
    let (mut message, mut descriptor) = (Request::default(), Descriptor::default());
    descriptor.entries = vec![Entry::new(
        "remote_address",
        Ipv4Addr::from(key).to_string(),
    )];
    (message.domain, message.descriptors) = ("bench".into(), vec![descriptor]);
    let mut body = Vec::with_capacity(64);
    body.put_u8(0);
    body.put_u32(message.encoded_len().try_into()?);
    message.encode(&mut body)?;
    let request = http::Request::post(uri)
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "20m");
    let response = sender.send_request(request.body(body.into())?).await?;
    let body = response.collect().await?.to_bytes();
    let response = Response::decode(body.get(5..).context("the call failed")?)?;
    let is_counted = response
        .statuses
        .iter()
        .any(|status| status.current_limit.is_some());
    ensure!(
        response.overall_code() == Code::Ok && is_counted,
        "unexpected response: {response:?}"
    );
    Ok(())
}
