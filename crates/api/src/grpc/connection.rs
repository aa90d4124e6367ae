//! Serves one connection: the TLS handshake, HTTP/2, and GOAWAY at shutdown.

use std::{convert::Infallible, error::Error, pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{sync::watch, time::timeout};
use tokio_rustls::TlsAcceptor;
use tracing::debug;

use super::{Grpc, READ_TIMEOUT, Session, message::Budget, preface::PrefaceDeadline};
use crate::front_end::{ByteStream, Origin, Reach, Stage};

const MAX_STREAMS: u32 = 1024;
/// An idle connection stays open while it answers pings, which one that stalls within a frame cannot.
const PING_INTERVAL: Duration = Duration::from_secs(60);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Boxed, so that the HTTP/2 server is compiled once for all kinds of listener.
pub(super) fn serve(
    server: Arc<Grpc>,
    stream: Box<dyn ByteStream>,
    origin: Origin,
    mut stage: watch::Receiver<Stage>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let serving = run(server, stream, origin, stage.clone());
        tokio::select! {
            biased;
            result = serving => if let Err(error) = result {
                debug!(%error, peer = ?origin.peer, "gRPC connection failed");
            },
            _ = stage.wait_for(|stage| *stage == Stage::Closing) => {}
        }
    })
}

async fn run(
    server: Arc<Grpc>,
    mut stream: Box<dyn ByteStream>,
    origin: Origin,
    mut stage: watch::Receiver<Stage>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    // A client that connects after the node began to leave has found no other node, and stays until the drain.
    let mut leaving = server.leaving.subscribe();
    let mut is_trusted = origin.reach == Reach::Loopback && !server.config.verifies_clients;
    if let Some(tls) = server
        .config
        .tls
        .as_ref()
        .filter(|_| !origin.is_unix_socket)
    {
        let secured = timeout(
            READ_TIMEOUT,
            TlsAcceptor::from(tls.load_full()).accept(stream),
        )
        .await??;
        is_trusted |= secured.get_ref().1.peer_certificates().is_some();
        stream = Box::new(secured);
    }
    let session = Arc::new(Session {
        server,
        is_trusted,
        budget: Budget::new(),
    });
    let service = service_fn(move |request| {
        let session = Arc::clone(&session);
        // The future is large, and hyper and tokio would copy it several times.
        Box::pin(async move { Ok::<_, Infallible>(session.call(request).await) })
    });
    let connection = http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(MAX_STREAMS)
        // Envoy resets every call that times out, so a short pause of this node must not look like an attack.
        .max_pending_accept_reset_streams(MAX_STREAMS as usize)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .serve_connection(TokioIo::new(PrefaceDeadline::new(stream)), service);
    let mut connection = pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => return Ok(result?),
        _ = leaving.changed() => {}
        _ = stage.wait_for(|stage| *stage != Stage::Serving) => {}
    }
    connection.as_mut().graceful_shutdown();
    Ok(connection.await?)
}
