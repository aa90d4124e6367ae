//! Closed-loop load: a fixed number of requests are in flight, and each response triggers the next request.
//!
//! To keep the generator cheap, requests are encoded in advance, and the clock is read once per socket read.
//!
//! A closed loop never overloads the server, so its latencies hide queueing. An HTTP load can have a fixed
//! rate instead, and then measures each request from its scheduled time.

mod clock;
mod http;
mod latencies;
mod pace;
mod quic;
mod tally;

use std::{io, time::Duration};

use thiserror::Error;
use tollgate_wire::{CodecError, frame::FrameError};

pub use self::{
    http::{HttpLoad, MAX_HTTP_ANSWER, http_request, run_http, run_http_over, whole_answer},
    latencies::{Latencies, LatencySummary},
    quic::{Answers, QuicLoad, one_answer, put_frame, raw_answer, run_quic},
    tally::Report,
};

/// When a load ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volume {
    /// After this many requests have been sent.
    Requests(u64),
    /// After this duration.
    For(Duration),
}

/// Why a load failed. Its results so far are discarded.
#[derive(Debug, Error)]
pub enum LoadError {
    /// The TCP connection failed.
    #[error("the connection failed")]
    Transport(#[from] io::Error),
    /// The server closed a connection.
    #[error("the server ended the connection before its answer")]
    Ended,
    /// The response is not valid HTTP.
    #[error("the answer is not HTTP")]
    NotHttp(#[from] httparse::Error),
    /// The response has no `Content-Length`, which the generator requires.
    #[error("the answer does not say how long it is")]
    NoLength,
    /// The response exceeds [`MAX_HTTP_ANSWER`].
    #[error("the answer is too long")]
    TooLong,
    /// The response's status is not that of a decision.
    #[error("the server answered with status {status}")]
    Status {
        /// The HTTP status code.
        status: u16,
    },
    /// The QUIC address or configuration is invalid.
    #[error("the QUIC connection cannot be started")]
    Connect(#[from] quinn::ConnectError),
    /// The QUIC connection failed.
    #[error("the QUIC connection failed")]
    Connection(#[from] quinn::ConnectionError),
    /// The QUIC stream could not be written.
    #[error("the QUIC stream cannot be written")]
    Write(#[from] quinn::WriteError),
    /// The QUIC stream could not be read.
    #[error("the QUIC stream cannot be read")]
    Read(#[from] quinn::ReadError),
    /// The server sent an invalid frame.
    #[error("the answer is not a frame")]
    Frame(#[from] FrameError),
    /// The frame does not contain a valid response.
    #[error("the frame is not an answer")]
    Codec(#[from] CodecError),
    /// The server responded with a fault.
    #[error("the server answered: {0}")]
    Fault(String),
    /// The response's request id is unknown, or already had a response.
    #[error("an answer to request {id}, which is not in flight")]
    NotAsked {
        /// The request id.
        id: u64,
    },
}
