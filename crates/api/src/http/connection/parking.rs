//! Frees the buffers of an HTTP/1 connection between its requests, while the node has many connections.
//!
//! hyper keeps about 20 KiB for a connection. To *park* one is to take its stream back from hyper, which gets it again
//! when the next request arrives. The client notices nothing. A timer would be too late: a flood can open thousands of
//! connections within a second.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use hyper::{
    body::Incoming,
    server::conn::http1::{Builder, Connection},
    service::HttpService,
};
use hyper_util::rt::TokioIo;

use super::{stream::TrackedStream, timeouts::Activity};
use crate::{front_end::ByteStream, http::response::ResponseBody};

/// The most connections that keep their buffers while they are idle.
pub(in crate::http) const MAX_UNPARKED: usize = 512;

/// Serves an HTTP/1 connection.
pub(super) struct Parking<'a, S, F: HttpService<Incoming>> {
    builder: Builder,
    /// `None` while the connection is parked.
    active: Option<Box<Connection<TokioIo<TrackedStream<S>>, F>>>,
    parked: Option<(TrackedStream<S>, F)>,
    activity: &'a Activity,
    open_connections: &'a (dyn Fn() -> usize + Sync),
    /// The number of requests that must have ended before the connection is parked again.
    next_parking: u64,
}

impl<'a, S, F> Parking<'a, S, F>
where
    S: ByteStream,
    F: HttpService<Incoming, ResBody = ResponseBody, Error = !> + Unpin,
{
    pub(super) fn new(
        builder: Builder,
        stream: TrackedStream<S>,
        service: F,
        activity: &'a Activity,
        open_connections: &'a (dyn Fn() -> usize + Sync),
    ) -> Self {
        Self {
            builder,
            active: None,
            parked: Some((stream, service)),
            activity,
            open_connections,
            next_parking: 1,
        }
    }

    /// Closes the connection after its current request, if any.
    pub(super) fn graceful_shutdown(mut self: Pin<&mut Self>) {
        self.next_parking = u64::MAX;
        self.resume();
        if let Some(connection) = &mut self.active {
            Pin::new(&mut **connection).graceful_shutdown();
        }
    }

    pub(super) fn into_stream(mut self) -> Option<TrackedStream<S>> {
        self.park();
        self.parked.map(|(stream, _)| stream)
    }

    fn park(&mut self) {
        if let Some(connection) = self.active.take() {
            let parts = connection.into_parts();
            let mut stream = parts.io.into_inner();
            stream.unread(&parts.read_buf);
            self.parked = Some((stream, parts.service));
        }
    }

    fn resume(&mut self) {
        if let Some((stream, service)) = self.parked.take() {
            let connection = self.builder.serve_connection(TokioIo::new(stream), service);
            self.active = Some(Box::new(connection));
        }
    }
}

impl<S, F> Future for Parking<'_, S, F>
where
    S: ByteStream,
    F: HttpService<Incoming, ResBody = ResponseBody, Error = !> + Unpin,
{
    type Output = hyper::Result<()>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            if let Some((stream, _)) = &mut self.parked
                && !ready!(stream.poll_peek(context))
            {
                return Poll::Ready(Ok(()));
            }
            self.resume();
            if let Some(connection) = &mut self.active
                && let Poll::Ready(result) = Pin::new(&mut **connection).poll(context)
            {
                return Poll::Ready(result);
            }
            match self.activity.requests_if_awaiting_head() {
                Some(requests)
                    if requests >= self.next_parking
                        && (self.open_connections)() > MAX_UNPARKED =>
                {
                    // If part of the next head has arrived, hyper resumes at once, and then keeps the stream.
                    self.next_parking = requests + 1;
                    self.park();
                }
                Some(_) | None => return Poll::Pending,
            }
        }
    }
}
