//! Wraps a connection's stream to detect the HTTP version, to look ahead and to report its reads and writes.

use std::{
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

use super::{frames::Frames, timeouts::Activity};
use crate::front_end::ByteStream;

/// The first bytes that an HTTP/2 client sends.
const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Most checks fit, and so need no second read.
const PEEK_BYTES: usize = 2 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Http1,
    /// Negotiated by TLS, or with prior knowledge.
    Http2,
}

/// A stream that reports its reads to an [`Activity`].
#[derive(Debug)]
pub(super) struct TrackedStream<S> {
    stream: S,
    activity: Arc<Activity>,
    /// Bytes that were read ahead, and that hyper has yet to read. At most the size of its buffer.
    peeked: Vec<u8>,
    /// `None` unless the connection uses HTTP/2.
    frames: Option<Frames>,
}

impl<S: ByteStream> TrackedStream<S> {
    pub(super) const fn new(stream: S, activity: Arc<Activity>) -> Self {
        Self {
            stream,
            activity,
            peeked: Vec::new(),
            frames: None,
        }
    }

    /// Detects the version: HTTP/1 as soon as a byte differs from the HTTP/2 preface. Later reads
    /// return the inspected bytes again. Call it once. Not cancel safe.
    pub(super) async fn version(&mut self) -> io::Result<Version> {
        let mut read = [0; PREFACE.len()];
        let mut length: usize = 0;
        let version = loop {
            let more = self.stream.read(&mut read[length..]).await?;
            if more == 0 {
                break Version::Http1;
            }
            self.activity.record_read();
            length = length.saturating_add(more);
            if !PREFACE.starts_with(&read[..length]) {
                break Version::Http1;
            }
            if length == PREFACE.len() {
                // `poll_read` does not track the bytes that it replays.
                self.frames = Some(Frames::default());
                break Version::Http2;
            }
        };
        self.peeked.extend_from_slice(&read[..length]);
        Ok(version)
    }

    /// Waits for input without holding a buffer. Returns false if the stream has ended or failed.
    pub(super) fn poll_peek(&mut self, context: &mut Context<'_>) -> Poll<bool> {
        if self.peeked.is_empty() {
            let mut bytes = [MaybeUninit::uninit(); PEEK_BYTES];
            let mut buffer = ReadBuf::uninit(&mut bytes);
            if ready!(Pin::new(&mut *self).poll_read(context, &mut buffer)).is_ok() {
                self.unread(buffer.filled());
            }
        }
        Poll::Ready(!self.peeked.is_empty())
    }

    /// Makes the next reads return these bytes.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.peeked = [bytes, &self.peeked].concat();
    }

    #[cold]
    fn replay_peeked(&mut self, buffer: &mut ReadBuf<'_>) {
        let length = self.peeked.len().min(buffer.remaining());
        buffer.put_slice(&self.peeked[..length]);
        self.peeked.drain(..length);
        if self.peeked.is_empty() {
            self.peeked = Vec::new();
        }
    }
}

impl<S: ByteStream> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.peeked.is_empty() {
            self.activity.set_awaits_input(false);
            self.replay_peeked(buffer);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        let this = &mut *self;
        let bytes = &buffer.filled()[before..];
        if let Some(frames) = &mut this.frames {
            frames.advance(bytes);
            this.activity
                .set_has_unfinished_frame(frames.is_unfinished());
        } else if !bytes.is_empty() {
            this.activity.record_read();
        }
        self.activity.set_awaits_input(read.is_pending());
        read
    }
}

impl<S: ByteStream> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.activity.set_awaits_input(false);
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.activity.set_awaits_input(false);
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(context);
        if flushed.is_pending() {
            self.activity.set_awaits_input(false);
        }
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity.set_awaits_input(false);
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
