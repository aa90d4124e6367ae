//! The TLS handshake of the HTTP, gRPC and Redis listeners.

use std::{io, time::Duration};

use arc_swap::ArcSwap;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    sync::{Semaphore, watch},
    task::yield_now,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};

use super::{ByteStream, Stage, close_in_stages};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a handshake may continue once the drain has begun.
const DRAIN_GRACE: Duration = Duration::from_secs(1);
/// The input of a refused client is discarded for this long, up to [`MAX_DISCARDED`] bytes.
const LINGER: Duration = Duration::from_secs(1);
const MAX_DISCARDED: u64 = 1 << 20;
/// The first byte of every TLS connection (RFC 8446, 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// The most handshakes that start in one turn of the event loop.
const HANDSHAKES_PER_TURN: usize = 2;

/// A connection after its handshake. Writes may stay in its buffer until it is flushed.
pub(crate) struct Secured {
    pub(crate) stream: Box<dyn ByteStream>,
    pub(crate) has_client_certificate: bool,
}

/// Completes the handshake with the current `config`. A client that speaks plaintext is sent `refusal`.
pub(crate) async fn accept(
    stream: Box<dyn ByteStream>,
    config: &ArcSwap<ServerConfig>,
    refusal: &[u8],
    mut stage: watch::Receiver<Stage>,
) -> io::Result<Secured> {
    let drained = async {
        drop(stage.wait_for(|stage| *stage != Stage::Serving).await);
        sleep(DRAIN_GRACE).await;
    };
    // Boxed, so that plaintext connections do not reserve memory for it.
    let handshake = Box::pin(handshake(stream, config, refusal));
    tokio::select! {
        result = timeout(HANDSHAKE_TIMEOUT, handshake) => result?,
        () = drained => Err(io::Error::other("the node stopped during the TLS handshake")),
    }
}

async fn handshake(
    stream: Box<dyn ByteStream>,
    config: &ArcSwap<ServerConfig>,
    refusal: &[u8],
) -> io::Result<Secured> {
    // This buffer only holds the first byte. Later reads are larger, and bypass it.
    let mut stream = BufReader::with_capacity(1, stream);
    let (error, stream) = if matches!(stream.fill_buf().await?, [] | [HANDSHAKE_RECORD]) {
        take_turn().await;
        let accepting = TlsAcceptor::from(config.load_full()).accept(stream);
        match accepting.into_fallible().await {
            Ok(stream) => {
                return Ok(Secured {
                    has_client_certificate: stream.get_ref().1.peer_certificates().is_some(),
                    stream: Box::new(stream),
                });
            }
            Err(failed) => failed,
        }
    } else {
        stream.write_all(refusal).await?;
        (io::Error::other("plaintext on a TLS port"), stream)
    };
    // A reset could destroy the refusal or the TLS alert, and clients take a reset for an outage and fail open.
    drop(close_in_stages(stream, MAX_DISCARDED, sleep(LINGER)).await);
    Err(error)
}

/// A handshake costs as much as dozens of checks. If a burst of them ran in one turn, health checks and peers'
/// responses would time out behind it, and the limit would fail open.
async fn take_turn() {
    static TURNS: Semaphore = Semaphore::const_new(HANDSHAKES_PER_TURN);
    let _turn = TURNS.acquire().await;
    yield_now().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_tasks_run_between_the_handshakes_of_a_burst() {
        let burst = Vec::from_iter((0..50).map(|_| tokio::spawn(take_turn())));
        let mut started = 0;
        while started < burst.len() {
            yield_now().await;
            let now = burst.iter().filter(|task| task.is_finished()).count();
            // This task's place within a turn varies, so it may see two turns at once.
            assert!(now - started <= 2 * HANDSHAKES_PER_TURN, "{started}, {now}");
            started = now;
        }
    }
}
