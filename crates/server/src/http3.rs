//! HTTP/3 on the QUIC port. This is the only module that uses the `h3` crate, whose API is unstable.
//!
//! The node accepts the connections and `tollgate-api` handles the requests; this module does the framing.

mod bounded;

use std::{io, pin::pin, sync::Arc, time::Duration};

use bytes::{BufMut as _, Bytes, BytesMut};
use h3::{
    error::{Code, StreamError},
    server::{RequestResolver, RequestStream},
};
use h3_quinn::{BidiStream, VarInt, quinn::Connection};
use http::{HeaderValue, Response, header::CONTENT_LENGTH};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{sleep, timeout},
};
use tollgate_api::{
    Http, MAX_BODY, Multiplexed, Reach,
    front_end::{BudgetExhausted, FrontEnd as _, Origin},
};
use tollgate_node::transport::Http3Connection;
use tracing::debug;

use self::bounded::{BoundedConnection, BoundedStream};
use crate::service::Service;

/// The most concurrent requests of one connection.
const MAX_STREAMS: u16 = 128;
/// The most bytes of a request's headers.
const MAX_HEAD: u64 = 64 << 10;
/// How long the last responses get to arrive. Closing a QUIC connection discards unacknowledged data.
const LINGER: Duration = Duration::from_secs(1);
/// Well below the idle timeouts that QUIC endpoints commonly use.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// The connection's flow control window, as the node's endpoint sets it.
const RECEIVE_WINDOW: u32 = 2 << 20;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Serves `connections` until `draining` is set, and returns once their requests are answered.
pub(crate) async fn serve(
    mut connections: mpsc::Receiver<Http3Connection>,
    http: Arc<Http<Service, Service>>,
    draining: watch::Receiver<bool>,
) {
    let mut tasks = JoinSet::new();
    let mut shutdown = pin!(until_set(draining.clone()));
    loop {
        let accepted = tokio::select! {
            Some(accepted) = connections.recv() => accepted,
            Some(_) = tasks.join_next() => continue,
            () = &mut shutdown => break,
        };
        let Ok(permit) = http.connections().try_acquire_owned() else {
            accepted
                .connection
                .close(varint(Code::H3_EXCESSIVE_LOAD), b"too many connections");
            continue;
        };
        let serving = serve_connection(accepted, Arc::clone(&http), draining.clone());
        tasks.spawn(async move {
            if let Err(error) = serving.await {
                debug!(%error, "an HTTP/3 connection ended");
            }
            drop(permit);
        });
    }
    drop(connections);
    while tasks.join_next().await.is_some() {}
}

async fn serve_connection(
    accepted: Http3Connection,
    http: Arc<Http<Service, Service>>,
    draining: watch::Receiver<bool>,
) -> Result<(), BoxError> {
    let quic = accepted.connection;
    quic.set_max_concurrent_bi_streams(MAX_STREAMS.into());
    // Even on loopback, a client certificate does not open the operator endpoints.
    let origin = Origin::new(Reach::Network, Some(quic.remote_address().ip()));
    let handler = Arc::new(Multiplexed::new(http, origin));
    let config = handler.config();
    let mut builder = h3::server::builder();
    builder.max_field_section_size(MAX_HEAD).send_grease(false);
    let bounded = BoundedConnection::new(quic.clone(), handler.request_budget().clone());
    let handshake = builder.build::<_, Bytes>(bounded);
    let mut server = timeout(config.header_timeout, handshake).await??;

    let mut expiry = pin!(timeout(accepted.max_age, until_set(draining)));
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            // QUIC's stream limit alone would not bound requests that the client cancels.
            next = server.accept(), if requests.len() < MAX_STREAMS.into() => {
                let Some(resolver) = next? else { break };
                requests.spawn(serve_request(resolver, Arc::clone(&handler), quic.clone()));
            }
            Some(result) = requests.join_next() => {
                if let Err(error) = result? {
                    debug!(%error, "an HTTP/3 request failed");
                }
            }
            () = sleep(config.idle_timeout), if requests.is_empty() => break,
            _ = &mut expiry => break,
        }
    }

    // GOAWAY names the first stream that is not processed: one past the last accepted.
    timeout(config.header_timeout, server.shutdown(1)).await??;
    let finishing = async {
        while requests.join_next().await.is_some() {}
        sleep(LINGER).await;
    };
    tokio::select! {
        () = finishing => {}
        () = reject_requests(&quic) => {}
    }
    Ok(())
}

/// Rejects new requests as safe to retry, until the client closes the connection. `h3` would still accept the
/// stream that GOAWAY named, and the client's retry would then be counted twice.
async fn reject_requests(quic: &Connection) {
    let code = varint(Code::H3_REQUEST_REJECTED);
    while let Ok((mut send, mut receive)) = quic.accept_bi().await {
        if let Err(error) = send.reset(code).and_then(|()| receive.stop(code)) {
            debug!(%error, "cannot reject an HTTP/3 request");
        }
    }
}

async fn until_set(mut flag: watch::Receiver<bool>) {
    drop(flag.wait_for(|is_set| *is_set).await);
}

fn varint(code: Code) -> VarInt {
    VarInt::from_u64(code.value()).unwrap_or(VarInt::MAX)
}

/// `h3` reports an empty DATA frame as the end of the body. The real end is reported on every further read.
const MAX_EMPTY_READS: usize = 8;

type Stream = RequestStream<BoundedStream<BidiStream<Bytes>>, Bytes>;

/// Serves one request, bounded in size and time.
async fn serve_request(
    resolver: RequestResolver<BoundedConnection, Bytes>,
    handler: Arc<Multiplexed<Service, Service>>,
    quic: Connection,
) -> Result<(), BoxError> {
    let config = handler.config();
    let (mut request, mut stream) =
        timeout(config.header_timeout, resolver.resolve_request()).await??;
    handler.reserve_head(&mut request);
    let reading = read_body(&mut stream, request.headers().get(CONTENT_LENGTH));
    let body = timeout(config.body_timeout, reading).await;
    let body = body.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let is_read = body.as_ref().is_ok_and(|body| body.len() <= MAX_BODY);
    let response = tokio::select! {
        biased;
        response = handler.respond(request.map(|()| body)) => response,
        never = keep_alive(&quic) => match never {},
    };
    timeout(config.idle_timeout, send(&mut stream, response))
        .await
        .inspect_err(|_| stream.stop_stream(Code::H3_REQUEST_CANCELLED))??;
    if !is_read {
        // With this code the client keeps the response (RFC 9114, section 4.1). Reading on lets it take effect.
        stream.stop_sending(Code::H3_NO_ERROR);
        drop(timeout(LINGER, read_body(&mut stream, None)).await);
    }
    Ok(())
}

/// Prevents QUIC's idle timeout while a response is held. quinn cannot ping a single connection, but it announces
/// a widened window in a packet that the client must acknowledge.
async fn keep_alive(quic: &Connection) -> ! {
    loop {
        sleep(KEEP_ALIVE).await;
        quic.set_receive_window((RECEIVE_WINDOW - 1).into());
        quic.set_receive_window(RECEIVE_WINDOW.into());
    }
}

/// Reads the body until it ends or exceeds [`MAX_BODY`].
async fn read_body(stream: &mut Stream, announced: Option<&HeaderValue>) -> io::Result<Bytes> {
    let (mut body, mut empty_reads) = (BytesMut::new(), 0);
    while empty_reads < MAX_EMPTY_READS {
        let Some(data) = stream.recv_data().await.map_err(body_error)? else {
            empty_reads += 1;
            continue;
        };
        empty_reads = 0;
        body.put(data);
        if body.len() > MAX_BODY {
            return Ok(body.freeze());
        }
    }
    let parse = |length: &HeaderValue| length.to_str().ok()?.parse().ok();
    if announced.is_some_and(|length| parse(length) != Some(body.len())) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(body.freeze())
}

fn body_error(error: StreamError) -> io::Error {
    if matches!(&error, StreamError::Undefined { 0: cause, .. } if cause.is::<BudgetExhausted>()) {
        io::ErrorKind::OutOfMemory.into()
    } else {
        io::Error::other(error)
    }
}

async fn send(stream: &mut Stream, response: Response<Bytes>) -> Result<(), StreamError> {
    let (head, body) = response.into_parts();
    stream.send_response(Response::from_parts(head, ())).await?;
    if !body.is_empty() {
        stream.send_data(body).await?;
    }
    stream.finish().await
}
