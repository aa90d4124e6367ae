//! The parts that all front ends share. Nothing here depends on HTTP.
//!
//! A [`Listener`] yields byte streams, each with its [`Origin`]. A [`FrontEnd`] speaks one protocol
//! on such a stream and gets its decisions from a [`Limiter`](crate::Limiter). [`serve`] connects the two: it
//! accepts connections, limits their number and drains them at shutdown. A node's front ends share one
//! [`RequestBudget`] and one queue of [`Unauthenticated`] connections.

mod budget;
mod listener;
mod pacer;
mod tally;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
mod unauthenticated;

use std::{sync::Arc, time::Duration};

use tokio::{
    io::{self, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};
use tracing::warn;

pub use self::{
    budget::{BudgetExhausted, RequestBudget, Reservation},
    listener::{ByteStream, Listener, Origin, Reach, Tcp, Unix},
    tally::{Protocol, ProtocolTally},
    unauthenticated::Unauthenticated,
};
pub(crate) use self::{
    budget::{Buffer, FREE_BYTES},
    pacer::Pacer,
    unauthenticated::Authentication,
};
pub use crate::limiter::DirectLimiter;

/// The pause after a failed accept, as when file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(20);
/// The most connections taken from the backlog at shutdown.
const MAX_BACKLOG: usize = 16_384;
/// The most bytes that a closing connection discards in one turn.
const DISCARD_BYTES: usize = 8 << 10;
/// Delayed responses are released this long before the drain times out.
const LAST_RESPONSES: Duration = Duration::from_millis(500);

/// How much of an HTTP/2 request may arrive before the front end reads it, and so outside the [`RequestBudget`].
pub(crate) const HTTP2_STREAM_WINDOW: u32 = 64 << 10;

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
    listener: L,
    front_end: Arc<impl FrontEnd>,
    shutdown: impl Future<Output = ()> + Send,
) {
    let descriptors = Arc::new(Semaphore::new(Semaphore::MAX_PERMITS));
    serve_within(listener, front_end, descriptors, shutdown).await;
}

/// As [`serve`], but each connection also holds a permit of `descriptors`. Listeners that share it cannot use up
/// the file descriptors of the process.
pub async fn serve_within<L: Listener>(
    mut listener: L,
    front_end: Arc<impl FrontEnd>,
    descriptors: Arc<Semaphore>,
    shutdown: impl Future<Output = ()> + Send,
) {
    let stage = watch::Sender::new(Stage::Serving);
    let start = |(stream, origin): (L::Stream, Origin), permits: [OwnedSemaphorePermit; 2]| {
        let serving = Arc::clone(&front_end).serve_connection(stream, origin, stage.subscribe());
        tokio::spawn(async move {
            serving.await;
            drop(permits);
        });
    };
    let accepting = async {
        while let Ok(permit) = front_end.connections().acquire_owned().await
            && let Ok(descriptor) = Arc::clone(&descriptors).acquire_owned().await
        {
            start(accept(&mut listener).await, [permit, descriptor]);
        }
    };
    tokio::select! {
        () = accepting => {}
        () = shutdown => {}
    }
    for connection in listener.into_backlog().take(MAX_BACKLOG) {
        let permits = [front_end.connections(), Arc::clone(&descriptors)];
        let [Ok(permit), Ok(descriptor)] = permits.map(Semaphore::try_acquire_owned) else {
            break;
        };
        start(connection, [permit, descriptor]);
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
        discard(stream.take(max_bytes)).await;
        Ok(())
    };
    tokio::select! {
        biased;
        result = closing => result,
        _ = deadline => Ok(()),
    }
}

/// Reads to the end or to an error. Thousands of refused uploads may do this at once, so they take
/// turns, or checks would wait behind all of them.
async fn discard(mut input: impl AsyncRead + Unpin) {
    static PACER: Pacer = Pacer::new();
    let _in_progress = PACER.start().await;
    let mut buffer = vec![0; DISCARD_BYTES];
    while input.read(&mut buffer).await.is_ok_and(|length| length > 0) {
        PACER.turn().await;
    }
}

async fn accept<L: Listener>(listener: &mut L) -> (L::Stream, Origin) {
    let mut has_warned = false;
    loop {
        match listener.accept().await {
            Ok(connection) => return connection,
            Err(error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    warn!(
                        %error,
                        "connections cannot be accepted; raise the open-file limit, or look for \
                         leaked connections"
                    );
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
