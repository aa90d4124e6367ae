//! One HTTP/3 request, bounded in size and time.

use std::{io, sync::Arc};

use bytes::{BufMut as _, Bytes, BytesMut};
use h3::{
    error::{Code, StreamError},
    server::{RequestResolver, RequestStream},
};
use h3_quinn::BidiStream;
use http::{HeaderValue, Response, header::CONTENT_LENGTH};
use tokio::time::timeout;
use tollgate_api::{MAX_BODY, Multiplexed};

use super::{
    BoxError, LINGER,
    bounded::{BoundedConnection, BoundedStream},
};
use crate::wiring::Edge;

/// `h3` reports an empty DATA frame as the end of the body. The real end is reported on every further read.
const MAX_EMPTY_READS: usize = 8;

type Stream = RequestStream<BoundedStream<BidiStream<Bytes>>, Bytes>;

pub(super) async fn serve(
    resolver: RequestResolver<BoundedConnection, Bytes>,
    handler: Arc<Multiplexed<Edge, Edge>>,
) -> Result<(), BoxError> {
    let config = handler.config();
    let (request, mut stream) =
        timeout(config.header_timeout, resolver.resolve_request()).await??;
    let reading = read_body(&mut stream, request.headers().get(CONTENT_LENGTH));
    let body = timeout(config.body_timeout, reading).await;
    let body = body.unwrap_or_else(|elapsed| Err(elapsed.into()));
    let is_read = body.as_ref().is_ok_and(|body| body.len() <= MAX_BODY);
    let response = handler.respond(request.map(|()| body)).await;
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

/// Reads the body until it ends or exceeds [`MAX_BODY`].
async fn read_body(stream: &mut Stream, announced: Option<&HeaderValue>) -> io::Result<Bytes> {
    let (mut body, mut empty_reads) = (BytesMut::new(), 0);
    while empty_reads < MAX_EMPTY_READS {
        let Some(data) = stream.recv_data().await.map_err(io::Error::other)? else {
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

async fn send(stream: &mut Stream, response: Response<Bytes>) -> Result<(), StreamError> {
    let (head, body) = response.into_parts();
    stream.send_response(Response::from_parts(head, ())).await?;
    if !body.is_empty() {
        stream.send_data(body).await?;
    }
    stream.finish().await
}
