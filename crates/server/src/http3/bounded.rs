//! Wraps `h3-quinn` to limit how much `h3` reads from a stream, and to reserve it in the request budget.
//!
//! `h3` buffers up to 1 MiB of headers for each stream. The wrapper also defers `stop_sending` while a read is
//! pending, because `h3-quinn` sends it only once that read completes.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h3::{
    error::Code,
    quic::{
        Connection, ConnectionErrorIncoming, OpenStreams, RecvStream, SendStream,
        StreamErrorIncoming, StreamId, WriteBuf,
    },
};
use h3_quinn::{BidiStream, quinn};
use tollgate_api::{
    MAX_BODY,
    front_end::{RequestBudget, Reservation},
};

/// The most bytes read from one stream: the largest body, with room for headers and framing.
const MAX_STREAM_BYTES: usize = MAX_BODY + MAX_BODY / 2;

pub(super) struct BoundedConnection<C = h3_quinn::Connection>(C, RequestBudget);

impl BoundedConnection {
    pub(super) fn new(connection: quinn::Connection, budget: RequestBudget) -> Self {
        Self(h3_quinn::Connection::new(connection), budget)
    }
}

impl Connection<Bytes> for BoundedConnection {
    type RecvStream = BoundedStream<h3_quinn::RecvStream>;
    type OpenStreams = BoundedConnection<h3_quinn::OpenStreams>;

    fn poll_accept_recv(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::RecvStream, ConnectionErrorIncoming>> {
        Connection::<Bytes>::poll_accept_recv(&mut self.0, context)
            .map_ok(|stream| BoundedStream::new(stream, &self.1))
    }

    fn poll_accept_bidi(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::BidiStream, ConnectionErrorIncoming>> {
        self.0
            .poll_accept_bidi(context)
            .map_ok(|stream| BoundedStream::new(stream, &self.1))
    }

    fn opener(&self) -> Self::OpenStreams {
        BoundedConnection(Connection::<Bytes>::opener(&self.0), self.1.clone())
    }
}

impl<C: OpenStreams<Bytes, BidiStream = BidiStream<Bytes>>> OpenStreams<Bytes>
    for BoundedConnection<C>
{
    type BidiStream = BoundedStream<BidiStream<Bytes>>;
    type SendStream = C::SendStream;

    fn poll_open_bidi(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::BidiStream, StreamErrorIncoming>> {
        self.0
            .poll_open_bidi(context)
            .map_ok(|stream| BoundedStream::new(stream, &self.1))
    }

    fn poll_open_send(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        self.0.poll_open_send(context)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.0.close(code, reason);
    }
}

pub(super) struct BoundedStream<S> {
    inner: S,
    id: StreamId,
    received: usize,
    reservation: Reservation,
    is_read_pending: bool,
    deferred_stop: Option<u64>,
}

impl<S: RecvStream> BoundedStream<S> {
    fn new(inner: S, budget: &RequestBudget) -> Self {
        Self {
            id: inner.recv_id(),
            inner,
            received: 0,
            reservation: budget.reservation(),
            is_read_pending: false,
            deferred_stop: None,
        }
    }
}

impl<S: RecvStream<Buf = Bytes>> RecvStream for BoundedStream<S> {
    type Buf = Bytes;

    fn poll_data(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        if self.received > MAX_STREAM_BYTES {
            let error_code = Code::H3_EXCESSIVE_LOAD.value();
            self.stop_sending(error_code);
            return Poll::Ready(Err(StreamErrorIncoming::StreamTerminated { error_code }));
        }
        self.is_read_pending = true;
        let data = ready!(self.inner.poll_data(context));
        self.is_read_pending = false;
        if let Some(code) = self.deferred_stop.take() {
            self.stop_sending(code);
        } else if let Ok(Some(data)) = &data {
            self.received += data.len();
            if let Err(error) = self.reservation.resize(self.received) {
                // With this code the client keeps the response. Stopping also frees what QUIC has buffered.
                self.stop_sending(Code::H3_NO_ERROR.value());
                return Poll::Ready(Err(StreamErrorIncoming::Unknown(Box::new(error))));
            }
        }
        Poll::Ready(data)
    }

    fn stop_sending(&mut self, code: u64) {
        if self.is_read_pending {
            self.deferred_stop = Some(code);
        } else {
            self.inner.stop_sending(code);
            // Fail later reads. A clean end in the middle of a frame would make `h3` close the connection.
            self.received = usize::MAX;
            self.reservation.release();
        }
    }

    fn recv_id(&self) -> StreamId {
        self.id
    }
}

impl SendStream<Bytes> for BoundedStream<BidiStream<Bytes>> {
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        self.inner.poll_ready(context)
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        self.inner.send_data(data)
    }

    fn poll_finish(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        self.inner.poll_finish(context)
    }

    fn reset(&mut self, code: u64) {
        self.inner.reset(code);
    }

    fn send_id(&self) -> StreamId {
        self.id
    }
}
