//! The parts that all front ends share. Nothing here depends on HTTP.
//!
//! A [`Listener`] yields byte streams, each with its [`Origin`]. A [`FrontEnd`] speaks one protocol
//! on such a stream and gets its decisions from a [`Limiter`]. [`serve`] connects the two: it
//! accepts connections, limits their number and drains them at shutdown.

mod listener;
mod pacer;
mod tally;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};
use tracing::warn;

pub(crate) use self::pacer::Pacer;
pub use self::{
    listener::{ByteStream, Listener, Origin, Reach, Tcp, Unix},
    tally::{Protocol, ProtocolTally},
};
pub use crate::limiter::{Counting, DirectLimiter, Limiter};

/// The pause after a failed accept, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);
/// The most connections taken from the backlog at shutdown.
const MAX_BACKLOG: usize = 1024;
/// Delayed responses are released this long before the drain times out.
const LAST_RESPONSES: Duration = Duration::from_millis(500);

/// One protocol's server side, shared by all of its listeners.
pub trait FrontEnd: Send + Sync + 'static {
    /// Serves one connection. It must follow `stage` and hold it until the connection ends.
    fn serve_connection(
        self: Arc<Self>,
        stream: impl ByteStream,
        origin: Origin,
        stage: watch::Receiver<Stage>,
    ) -> impl Future<Output = ()> + Send + 'static
    where
        Self: Sized;

    /// One permit per allowed connection, across all listeners. Further clients wait to be accepted.
    fn connections(&self) -> Arc<Semaphore>;

    /// How long [`Stage::Draining`] may last.
    fn drain_timeout(&self) -> Duration;

    /// The node has begun to leave. Keep serving, but steer clients to other nodes if the protocol can.
    fn leave(&self) {}

    /// Time is running out. Send any deliberately delayed responses now, and delay no more.
    fn end_waits(&self) {}
}

/// What a connection must do as its listener shuts down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Serve requests.
    Serving,
    /// Respond to the requests in flight, then close.
    Draining,
    /// Close now.
    Closing,
}

/// Serves `listener` until `shutdown` completes, and returns once its connections have drained.
///
/// One front end may be served on several listeners and runtimes at once.
pub async fn serve<L: Listener>(
    mut listener: L,
    front_end: Arc<impl FrontEnd>,
    shutdown: impl Future<Output = ()> + Send,
) {
    let stage = watch::Sender::new(Stage::Serving);
    let start = |(stream, origin): (L::Stream, Origin), permit: OwnedSemaphorePermit| {
        let serving = Arc::clone(&front_end).serve_connection(stream, origin, stage.subscribe());
        tokio::spawn(async move {
            serving.await;
            drop(permit);
        });
    };
    let accepting = async {
        while let Ok(permit) = front_end.connections().acquire_owned().await {
            start(accept(&mut listener).await, permit);
        }
    };
    tokio::select! {
        () = accepting => {}
        () = shutdown => {}
    }
    for connection in listener.into_backlog().take(MAX_BACKLOG) {
        let Ok(permit) = front_end.connections().try_acquire_owned() else {
            break;
        };
        start(connection, permit);
    }
    drain(&*front_end, &stage).await;
}

/// Closes a connection in stages (RFC 9112, 9.6): stops writing, then discards input until the client
/// closes its side, `max_bytes` have been read or `deadline` completes.
///
/// Closing a socket with unread input resets the connection, which can destroy the last response.
///
/// # Errors
/// If the write side cannot be shut down. A read error only ends the wait.
pub(crate) async fn close_in_stages(
    mut stream: impl ByteStream,
    max_bytes: u64,
    deadline: impl Future,
) -> io::Result<()> {
    let closing = async {
        stream.shutdown().await?;
        drop(io::copy(&mut stream.take(max_bytes), &mut io::sink()).await);
        Ok(())
    };
    tokio::select! {
        biased;
        result = closing => result,
        _ = deadline => Ok(()),
    }
}

async fn accept<L: Listener>(listener: &mut L) -> (L::Stream, Origin) {
    let mut has_warned = false;
    loop {
        match listener.accept().await {
            Ok(connection) => return connection,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    warn!(%error, "connections cannot be accepted");
                }
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

async fn drain(front_end: &impl FrontEnd, stage: &watch::Sender<Stage>) {
    stage.send_replace(Stage::Draining);
    let total = front_end.drain_timeout();
    let last = total.min(LAST_RESPONSES);
    if timeout(total - last, stage.closed()).await.is_err() {
        front_end.end_waits();
        if timeout(last, stage.closed()).await.is_err() {
            stage.send_replace(Stage::Closing);
            stage.closed().await;
        }
    }
}
