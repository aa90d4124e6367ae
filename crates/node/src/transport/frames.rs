//! Splits a QUIC stream between peers into frames, and closes the connection on protocol errors.
//!
//! Invariant: the buffer never exceeds one frame of the maximum size plus one read.

use quinn::{Connection, ReadError, RecvStream};
use thiserror::Error;
use tollgate_limit::NodeId;
use tollgate_wire::{
    CodecError,
    frame::{self, Frame, FrameError, MAX_PEER_FRAME},
};
use tracing::{debug, warn};

use super::close::CloseCode;

/// The initial buffer size. It is small because a node has four streams for each peer, most of them quiet.
const FIRST_READ_LENGTH: usize = 256;
/// The most free space that the buffer grows to. It grows only after a read has filled it.
const READ_LENGTH: usize = 16 * 1024;

/// Call `fill`, then `next` until it returns `None`, and repeat. `buffer[start..end]` has the unconsumed bytes.
#[derive(Debug)]
pub(crate) struct FrameReader {
    stream: RecvStream,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

/// The stream failed, or the peer sent invalid framing.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub(crate) enum FramesError {
    /// The stream or its connection ended.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Frame(#[from] FrameError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Filled {
    More,
    /// The peer has finished the stream.
    Finished,
}

impl FrameReader {
    pub(crate) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
            start: 0,
            end: 0,
        }
    }

    /// Reads the available bytes into the buffer, waiting if there are none. Cancel safe.
    pub(crate) async fn fill(&mut self) -> Result<Filled, FramesError> {
        let was_full = self.end == self.buffer.len();
        self.buffer.copy_within(self.start..self.end, 0);
        self.end -= self.start;
        self.start = 0;
        let room = (self.buffer.len() * 4).clamp(FIRST_READ_LENGTH, READ_LENGTH);
        if was_full && self.buffer.len() < self.end + room {
            self.buffer.resize(self.end + room, 0);
        }
        match self.stream.read(&mut self.buffer[self.end..]).await? {
            Some(read) => {
                self.end += read;
                Ok(Filled::More)
            }
            None => Ok(Filled::Finished),
        }
    }

    pub(crate) fn next(&mut self) -> Result<Option<Frame<'_>>, FrameError> {
        let found = frame::split(&self.buffer[self.start..self.end], MAX_PEER_FRAME)?;
        Ok(found.map(|(frame, length)| {
            self.start += length;
            frame
        }))
    }
}

/// Why serving a stream stopped.
#[derive(Debug)]
pub(crate) enum StreamError {
    /// The connection or the stream ended.
    Ended,
    /// The peer violated the protocol.
    Malformed(String),
    /// The peer is not authorized, or belongs to another cluster.
    Refused(&'static str),
}

impl StreamError {
    /// Logs the error, and closes the connection if the peer is at fault.
    pub(crate) fn close(self, connection: &Connection, peer: &NodeId) {
        match self {
            Self::Ended => debug!(%peer, "peer stream ended"),
            Self::Malformed(problem) => {
                warn!(
                    %peer,
                    problem,
                    "closing peer connection: malformed frames; compare the two nodes' versions \
                     and cluster.toml"
                );
                CloseCode::Malformed.close(connection);
            }
            Self::Refused(reason) => {
                warn!(
                    %peer,
                    reason,
                    "closing peer connection: refused; compare the two nodes' versions and \
                     cluster.toml"
                );
                CloseCode::Refused.close(connection);
            }
        }
    }
}

impl From<FramesError> for StreamError {
    fn from(error: FramesError) -> Self {
        match error {
            FramesError::Read(_) => Self::Ended,
            FramesError::Frame(error) => Self::Malformed(error.to_string()),
        }
    }
}

impl From<CodecError> for StreamError {
    fn from(error: CodecError) -> Self {
        Self::Malformed(error.to_string())
    }
}
