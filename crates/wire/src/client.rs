//! The messages of the client protocol (ALPN `tollgate/N`).
//!
//! Names and values are borrowed from the frame. A connection can have any number of streams, each with
//! any number of requests in flight. Responses come in any order.

mod answer;
mod check;
mod fault;
mod http_request;
mod inline;
mod pairs;
mod request;
mod response;

use serde::Serialize;
pub use tollgate_limit::{CalendarUnit, Fallback};

pub use self::{
    answer::{Algorithm, Answer, LimitAnswer, answer_of, put_decision},
    check::{Check, Subject},
    fault::{Fault, FaultKind, put_fault},
    http_request::{
        FIELDS_HEADER, HTTP_REQUEST_VERSION, HttpAnswer, HttpRequest, HttpResponse, PartialRequest,
        header_pairs, put_http_response,
    },
    inline::{InlineAlgorithm, InlineLimit},
    pairs::Pairs,
    request::{
        ADJUSTMENTS_VERSION, Request, is_unknown_request, put_check, put_request, read_check,
        read_request,
    },
    response::{
        AdjustedLimit, ReceiptedAnswer, Rejection, Response, put_adjusted, put_receipted,
        put_rejection, read_answer, read_response,
    },
};
use crate::{
    codec::{self, CodecError},
    frame::{HEADER_LENGTH, MAX_CLIENT_FRAME},
};

/// The version that lets a client withdraw checks, pause keys and give a reservation a TTL.
pub const WITHDRAWAL_VERSION: u8 = 3;
/// A check can be withdrawn if its request id is at least this.
pub const WITHDRAWABLE_ID: u64 = 1 << 63;
/// A client sets this bit of a request id if it can wait for [`LONG_TIMEOUT_MS`]. Nodes before 0.11.0 only echo it.
pub const LONG_TIMEOUT_ID: u64 = 1 << 62;
/// A timeout that allows for the longest deadline that a node chooses by itself, 400 ms.
pub const LONG_TIMEOUT_MS: u64 = 450;
/// The close code with which a client withdraws the unanswered checks of its connection's first stream. The reason is the
/// number of responses that it has read there, in decimal.
pub const CLOSE_WITHDRAWN: u32 = 6;

/// The checks that the end of a connection withdraws.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Withdrawn {
    /// All but this many, whose responses the client has read.
    After(u64),
    /// Those whose responses have not been written.
    Unwritten,
}

/// Appends a value that must fit into a client's frame.
#[inline]
fn put_bounded<T: Serialize>(body: &mut Vec<u8>, value: &T) -> Result<(), CodecError> {
    let before = body.len();
    codec::put(body, value)?;
    if body.len().saturating_sub(before) > MAX_CLIENT_FRAME - HEADER_LENGTH {
        return Err(CodecError::TooLarge);
    }
    Ok(())
}
