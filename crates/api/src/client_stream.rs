//! The client protocol over any byte stream: frames in, answers out, in any order.
//!
//! What has come in is one batch: one clock reading, everything that is decided at once straight into
//! one buffer, one write. Knows nothing of the transport. Invariants: at most [`MAX_WAITING`] checks
//! wait for a peer, about [`MAX_OUTPUT`] bytes wait to be written and one frame more than
//! [`READ_LENGTH`] to be decided: a client that never reads is no longer read from.

mod request;
mod response;
#[cfg(test)]
mod tests;

use std::{io, pin::Pin, sync::Arc};

use bytes::{Buf as _, BytesMut};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tollgate_wire::frame::{self, FrameError, MAX_CLIENT_FRAME};

use self::{
    request::Started,
    response::{Response, fault_of_frame},
};
use crate::limiter::Limiter;

/// The most checks of one stream that wait for a peer; then nothing more is decided or read.
pub const MAX_WAITING: usize = 1024;
/// Bytes of answers after which a batch is written before the next check is decided.
const MAX_OUTPUT: usize = 1 << 17;
/// The most bytes of one read.
const READ_LENGTH: usize = 1 << 16;

/// A stream that ended early. Every check that was taken before was answered, where the transport let it.
#[derive(Debug, Error)]
pub enum StreamError {
    /// The transport failed.
    #[error("the client's stream failed")]
    Transport(#[from] io::Error),
    /// What came is no frame; the client was told so. Its fault.
    #[error("invalid frame header on the client stream")]
    Frame(#[from] FrameError),
    /// It ended within a frame. The client's fault.
    #[error("the client stream ended in the middle of a frame")]
    Truncated,
}

/// The calls that a client may make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ClientAccess {
    /// Checks only.
    Check,
    /// Also reserve, settle, refund, acquire, release and report, which can lift a limit.
    Adjust,
}

/// A request that waits for a peer, and the id of its frame.
type Waiting = Pin<Box<dyn Future<Output = (u64, Response)> + Send>>;

/// Answers the checks of one client stream until it ends.
///
/// # Errors
/// [`StreamError`] if it did not end between two frames.
pub async fn serve_stream<L: Limiter>(
    reader: impl AsyncRead + Unpin,
    writer: impl AsyncWrite + Unpin,
    limiter: Arc<L>,
) -> Result<(), StreamError> {
    serve_stream_with(reader, writer, limiter, ClientAccess::Check).await
}

/// Serves the requests that `access` permits until the stream ends.
///
/// # Errors
/// [`StreamError`] if it did not end between two frames.
pub async fn serve_stream_with<L: Limiter>(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    limiter: Arc<L>,
    access: ClientAccess,
) -> Result<(), StreamError> {
    let mut input = BytesMut::new();
    let mut output = Vec::new();
    let mut waiting = FuturesUnordered::<Waiting>::new();
    let mut end = None;
    loop {
        let mut open = true;
        while open && end.is_none() {
            let batch = Batch::decide(&*limiter, access, &input, &mut output, &waiting);
            input.advance(batch.taken);
            end = batch.error.map(|error| Err(StreamError::Frame(error)));
            // A full buffer is the only reason to go on after a write; all else needs news.
            open = output.len() >= MAX_OUTPUT;
            write(&mut writer, &mut output).await?;
        }
        if end.is_some() && waiting.is_empty() {
            break;
        }
        let reading = end.is_none() && waiting.len() < MAX_WAITING;
        tokio::select! {
            biased;
            Some((id, response)) = waiting.next(), if !waiting.is_empty() => {
                response.write(&*limiter, id, &mut output);
                while output.len() < MAX_OUTPUT
                    && let Some(Some((id, response))) = waiting.next().now_or_never()
                {
                    response.write(&*limiter, id, &mut output);
                }
                write(&mut writer, &mut output).await?;
            }
            read = read(&mut reader, &mut input), if reading => {
                if read? == 0 {
                    let whole = input.is_empty();
                    end = Some(if whole { Ok(()) } else { Err(StreamError::Truncated) });
                }
            }
        }
    }
    writer.shutdown().await?;
    end.unwrap_or(Ok(()))
}

async fn read(reader: &mut (impl AsyncRead + Unpin), input: &mut BytesMut) -> io::Result<usize> {
    input.reserve(READ_LENGTH);
    let mut bounded = bytes::BufMut::limit(input, READ_LENGTH);
    reader.read_buf(&mut bounded).await
}

async fn write(writer: &mut (impl AsyncWrite + Unpin), output: &mut Vec<u8>) -> io::Result<()> {
    if output.is_empty() {
        return Ok(());
    }
    writer.write_all(output).await?;
    writer.flush().await?;
    output.clear();
    Ok(())
}

/// What became of the bytes at hand.
struct Batch {
    /// How many of them are done with.
    taken: usize,
    /// Set if what follows is no frame, after that was answered.
    error: Option<FrameError>,
}

impl Batch {
    /// Decides the frames of `input` until a bound is reached or no whole frame is left.
    fn decide<L: Limiter>(
        limiter: &L,
        access: ClientAccess,
        input: &[u8],
        output: &mut Vec<u8>,
        waiting: &FuturesUnordered<Waiting>,
    ) -> Self {
        let mut taken: usize = 0;
        let mut now = None;
        while output.len() < MAX_OUTPUT && waiting.len() < MAX_WAITING {
            let rest = input.get(taken..).unwrap_or_default();
            match frame::split(rest, MAX_CLIENT_FRAME) {
                Ok(Some((frame, length))) => {
                    let now = *now.get_or_insert_with(|| limiter.now());
                    match request::start(limiter, access, now, &frame) {
                        Ok(Started::Now(response)) => response.write(limiter, frame.id, output),
                        Ok(Started::Later(response)) => waiting.push(response),
                        Err(fault) => Response::Fault(fault).write(limiter, frame.id, output),
                    }
                    taken = taken.saturating_add(length);
                }
                Ok(None) => break,
                Err(error) => {
                    Response::Fault(fault_of_frame(error)).write(limiter, claimed_id(rest), output);
                    return Self {
                        taken,
                        error: Some(error),
                    };
                }
            }
        }
        Self { taken, error: None }
    }
}

/// The id of a frame whose length is wrong, where its bytes are there; else 0.
fn claimed_id(bytes: &[u8]) -> u64 {
    let id = bytes.get(5..).and_then(|rest| rest.first_chunk());
    id.map_or(0, |id| u64::from_le_bytes(*id))
}
