//! Reads and writes messages with tonic's codec, within bounds on size, time and memory.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use http::{Request, Response, header};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, Incoming};
use prost::Message;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tonic::{
    Code, Status, Streaming,
    body::Body,
    codec::{BufferSettings, EncodeBody, SingleMessageCompressionOverride},
    metadata::GRPC_CONTENT_TYPE,
};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::READ_TIMEOUT;
use crate::{
    front_end::{RequestBudget, Reservation},
    http::MAX_BODY,
};

/// Messages up to this size do not draw on the connection's budget, so large ones cannot starve them.
const FREE_BYTES: usize = 16 << 10;
const BUDGET_BYTES: usize = 16 << 20;
/// A compression flag and a 32-bit length precede each message.
const PREFIX_BYTES: usize = 5;
const GRPC_ENCODING: http::HeaderName = http::HeaderName::from_static("grpc-encoding");

/// The memory that one connection may hold in incomplete requests and unread responses.
pub(super) struct Budget {
    connection: Arc<Semaphore>,
    /// Requests draw on the node's budget too.
    node: RequestBudget,
}

impl Budget {
    pub(super) fn new(node: RequestBudget) -> Self {
        Self {
            connection: Arc::new(Semaphore::new(BUDGET_BYTES)),
            node,
        }
    }

    /// Reads a request that consists of exactly one message.
    pub(super) fn read<M: Message + Default + 'static>(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<M, Status>> + use<M> {
        let is_compressed = request
            .headers()
            .get(GRPC_ENCODING)
            .is_some_and(|encoding| encoding != "identity");
        let body = MeteredBody {
            body: request.into_body(),
            connection: Arc::clone(&self.connection),
            length: 0,
            announced: 0,
            permit: None,
            reservation: self.node.reservation(),
        };
        async move {
            if is_compressed {
                return Err(Status::unimplemented("compression is not supported"));
            }
            let mut messages =
                Streaming::new_request(ProstDecoder::new(buffers()), body, None, Some(MAX_BODY));
            let reading = async {
                match (messages.message().await?, messages.message().await?) {
                    (Some(message), None) => Ok(message),
                    _ => Err(Status::internal("expected exactly one request message")),
                }
            };
            match timeout(READ_TIMEOUT, reading).await {
                Ok(Err(status)) if status.code() == Code::OutOfRange => Err(
                    Status::resource_exhausted("the request message exceeds 1 MiB"),
                ),
                Ok(result) => result,
                Err(_) => Err(Status::deadline_exceeded(
                    "timed out reading the request message",
                )),
            }
        }
    }

    pub(super) fn respond(
        &self,
        message: impl Message + 'static,
    ) -> Result<Response<Body>, Status> {
        let mut reservation = reserve(&self.connection, message.encoded_len())?;
        let response = stream(stream::iter([Ok(message)]));
        if reservation.is_none() {
            return Ok(response);
        }
        let attach = move |frame: Frame<Bytes>| {
            frame.map_data(|bytes| {
                Bytes::from_owner(Reserved {
                    bytes,
                    _reservation: reservation.take(),
                })
            })
        };
        Ok(response.map(|body| Body::new(body.map_frame(attach))))
    }
}

/// Takes `bytes` from a connection's budget.
fn reserve(
    connection: &Arc<Semaphore>,
    bytes: usize,
) -> Result<Option<OwnedSemaphorePermit>, Status> {
    if bytes <= FREE_BYTES {
        return Ok(None);
    }
    match Arc::clone(connection).try_acquire_many_owned(bytes.try_into().unwrap_or(u32::MAX)) {
        Ok(reservation) => Ok(Some(reservation)),
        Err(_) => Err(Status::resource_exhausted(
            "the connection has more than 16 MiB of large messages in flight",
        )),
    }
}

/// A response that carries these messages.
pub(super) fn stream<M: Message + 'static>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Response<Body> {
    let body = EncodeBody::new_server(
        ProstEncoder::new(buffers()),
        messages,
        None,
        SingleMessageCompressionOverride::default(),
        None,
    );
    let mut response = Response::new(Body::new(body));
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Sized for a typical check. tonic's default of 8 KiB misses the allocator's fast path.
fn buffers() -> BufferSettings {
    BufferSettings::new(256, FREE_BYTES)
}

/// A request body that reserves what has been read from it.
struct MeteredBody {
    body: Incoming,
    connection: Arc<Semaphore>,
    length: usize,
    /// The message's length, once the prefix has arrived.
    announced: u32,
    permit: Option<OwnedSemaphorePermit>,
    reservation: Reservation,
}

impl MeteredBody {
    fn record(&mut self, data: &[u8]) -> Result<(), Status> {
        // The flag is shifted out again.
        for byte in data.iter().take(PREFIX_BYTES.saturating_sub(self.length)) {
            self.announced = self.announced << 8 | u32::from(*byte);
        }
        self.length += data.len();
        drop(self.permit.take());
        self.permit = reserve(&self.connection, self.length)?;
        // tonic allocates the announced length at once, unless it is too large.
        let announced = usize::try_from(self.announced).ok();
        let allocated = announced.filter(|it| self.length >= PREFIX_BYTES && *it <= MAX_BODY);
        let bytes = self.length.max(PREFIX_BYTES + allocated.unwrap_or(0));
        let reserved = self.reservation.resize(bytes);
        reserved.map_err(|error| Status::unavailable(error.to_string()))
    }
}

impl hyper::body::Body for MeteredBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.body.is_end_stream() {
            return Poll::Ready(None);
        }
        Poll::Ready(
            ready!(Pin::new(&mut self.body).poll_frame(context)).map(|frame| {
                let frame = frame.map_err(|error| Status::aborted(error.to_string()))?;
                if let Some(data) = frame.data_ref() {
                    self.record(data)?;
                }
                Ok(frame)
            }),
        )
    }
}

/// Response bytes that keep their reservation until they have been written.
struct Reserved {
    bytes: Bytes,
    _reservation: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
