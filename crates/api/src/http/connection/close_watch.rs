//! Watches an HTTP/1 connection's socket for the close that [withdraws](crate::http::withdrawal) a check.
//!
//! The socket's readiness shows a close even while a request is unread, also under TLS. The runtime caches it, so a busy
//! connection makes no further system call.

use std::{
    any::Any,
    io, mem,
    os::fd::{AsFd as _, BorrowedFd},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll},
};

use futures_util::FutureExt as _;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest, ReadBuf},
    net::{TcpStream, UnixStream},
};
use tollgate_limit::Nanos;

use crate::{
    front_end::ByteStream,
    http::withdrawal::{OnClose, STALE_AFTER, Withdrawal},
    limiter::Limiter,
};

/// Other systems report the peer's close as `POLLHUP`.
#[cfg(target_os = "linux")]
const CLOSED: PollFlags = PollFlags::RDHUP;
#[cfg(not(target_os = "linux"))]
const CLOSED: PollFlags = PollFlags::IN;

/// The state that a [`WatchedStream`] shares with the connection's service.
pub(super) struct CloseWatch {
    withdrawal: Withdrawal,
    /// Whether the stream is a socket. Any other cannot show a close beside unread input.
    is_supported: bool,
    /// Whether a request that asks for withdrawal is in progress.
    is_active: AtomicBool,
}

impl CloseWatch {
    /// Call this when a request starts.
    pub(super) fn start(&self, is_requested: bool) -> OnClose<'_> {
        if !(is_requested && self.is_supported) {
            return OnClose::default();
        }
        self.is_active.store(true, Ordering::Relaxed);
        OnClose::withdraw(&self.withdrawal)
    }

    /// Call this when a request has its response.
    pub(super) fn stop(&self) {
        self.is_active.store(false, Ordering::Relaxed);
    }
}

/// A stream that reports its peer's close, and refuses to send an admission after it.
pub(super) struct WatchedStream<S> {
    stream: S,
    watch: Arc<CloseWatch>,
    /// When the last admission was sent. The current request is more recent.
    admitted_at: Option<Nanos>,
    /// Whether nothing has been read yet. The runtime reads an accepted socket before it has polled its readiness.
    is_new: bool,
}

impl<S: ByteStream> WatchedStream<S> {
    pub(super) fn new(stream: S, limiter: Arc<dyn Limiter>) -> (Self, Arc<CloseWatch>) {
        let watch = Arc::new(CloseWatch {
            withdrawal: Withdrawal::new(limiter),
            is_supported: Socket::of(&stream).is_some(),
            is_active: AtomicBool::new(false),
        });
        let stream = Self {
            stream,
            watch: Arc::clone(&watch),
            admitted_at: None,
            is_new: true,
        };
        (stream, watch)
    }

    /// Passes a close on to the handler, and returns whether there was one. Asks the kernel if the runtime `is_stale`.
    fn report_close(&self, is_stale: bool) -> bool {
        let is_closed = Socket::of(&self.stream)
            .is_some_and(|socket| socket.was_closed() || is_stale && socket.is_closed());
        if is_closed {
            self.watch.withdrawal.handle_close();
        }
        is_closed
    }

    /// Looks for a close as late as possible, because a stall before the write would leave the admission charged.
    fn write_unless_closed(
        &mut self,
        write: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let withdrawal = &self.watch.withdrawal;
        if !withdrawal.has_unsent() {
            return write(Pin::new(&mut self.stream));
        }
        let now = withdrawal.now();
        let previous = self.admitted_at.replace(now);
        if self.report_close(previous.is_none_or(|time| now.saturating_sub(time) > STALE_AFTER)) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let written = write(Pin::new(&mut self.stream));
        if matches!(written, Poll::Ready(Ok(_))) {
            withdrawal.handle_sent();
        }
        written
    }
}

impl<S: ByteStream> AsyncRead for WatchedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(context, buffer);
        if read.is_ready() {
            let is_stale = mem::take(&mut self.is_new);
            self.report_close(is_stale);
        }
        read
    }
}

impl<S: ByteStream> AsyncWrite for WatchedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write_unless_closed(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_unless_closed(|stream| stream.poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// hyper does not read while a handler is pending, but it flushes before its task sleeps.
    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.watch.is_active.load(Ordering::Relaxed)
            && Socket::of(&self.stream).is_some_and(|socket| socket.poll_readable(context))
        {
            self.report_close(false);
        }
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[derive(Clone, Copy)]
enum Socket<'a> {
    Tcp(&'a TcpStream),
    Unix(&'a UnixStream),
}

impl<'a> Socket<'a> {
    /// `ByteStream` is released with a blanket implementation, so it cannot gain a method for this.
    fn of(stream: &'a impl Any) -> Option<Self> {
        let stream: &dyn Any = stream;
        let tcp = stream.downcast_ref().map(Self::Tcp);
        tcp.or_else(|| stream.downcast_ref().map(Self::Unix))
    }

    /// Whether the socket has input or is closed. If not, either will wake the task.
    fn poll_readable(self, context: &mut Context<'_>) -> bool {
        match self {
            Self::Tcp(socket) => socket.poll_read_ready(context).is_ready(),
            Self::Unix(socket) => socket.poll_read_ready(context).is_ready(),
        }
    }

    /// Whether the runtime has seen a close. `try_io` rules out the usual case without the lock that `ready` takes.
    fn was_closed(self) -> bool {
        const READ: Interest = Interest::READABLE;
        let ready = match self {
            Self::Tcp(socket) if socket.try_io(READ, || Ok(())).is_ok() => {
                socket.ready(READ).now_or_never()
            }
            Self::Unix(socket) if socket.try_io(READ, || Ok(())).is_ok() => {
                socket.ready(READ).now_or_never()
            }
            Self::Tcp(_) | Self::Unix(_) => None,
        };
        matches!(ready, Some(Ok(ready)) if ready.is_read_closed())
    }

    /// Asks the kernel.
    fn is_closed(self) -> bool {
        let mut polled = [PollFd::from_borrowed_fd(self.descriptor(), CLOSED)];
        poll(&mut polled, Some(&Timespec::default())).is_ok()
            && !polled[0].revents().difference(PollFlags::IN).is_empty()
    }

    fn descriptor(self) -> BorrowedFd<'a> {
        match self {
            Self::Tcp(socket) => socket.as_fd(),
            Self::Unix(socket) => socket.as_fd(),
        }
    }
}
