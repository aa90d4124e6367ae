//! The messages of the client protocol (ALPN `tollgate/N`), and its specification for authors of other clients.
//!
//! The protocol offers the checks and adjustments of the HTTP API over QUIC. Each stream can have many requests in
//! flight, and responses come in any order. `tests/wire/golden.rs` gives the exact bytes of every message. The types
//! here borrow their names and values from the frame, and call a decision ID a receipt.
//!
//! # Connection
//!
//! | Property | Value |
//! | --- | --- |
//! | Port | `quic.listen`, UDP 7601 by default |
//! | TLS | 1.3 only, without early data or resumption |
//! | ALPN | `tollgate/7` and `tollgate/8`. Offer every [version](crate::version::CLIENT) that you support; the node selects the newest common one. |
//! | Server certificate | Issued by the cluster's CA, with the URI name `tollgate://CLUSTER/node/ID`. Verify the CA and URI, not the host name. |
//! | Client certificate | Issued by the same CA, with `tollgate://CLUSTER/client/NAME`. A node certificate also works. Requests that can lift a limit need the second name `tollgate://CLUSTER/right/adjust`. |
//! | `quic.clients` | `certificate` requires a certificate, `open` verifies one if presented, and `off` rejects all clients. |
//! | Streams | Up to 16 bidirectional streams, opened by the client. One is enough. |
//! | Idle timeout | 30 s. Send keep-alives. |
//! | Close codes | 1 leaving, 2 refused (do not reconnect), 3 malformed, 4 replaced, 5 busy (reconnect later), 6 cancelled |
//!
//! An invalid client certificate fails the handshake or closes the connection with code 2. A client that
//! offers only older versions also gets code 2.
//!
//! At `quic.max_connection_age`, the node opens and finishes an empty unidirectional stream. The client should then
//! send new checks on a new connection, read the outstanding responses and close the old connection. The node closes it
//! with code 4 after ten seconds.
//!
//! A client can cancel the checks on its first stream whose ids are 2^63 or more. It closes the
//! connection with code 6, and gives as the reason the number of responses that it has read there, in decimal. The node
//! rolls back the later admissions, up to 1,024. After a stateless reset, it rolls back those that it has not written.
//!
//! # Frames
//!
//! Both directions use the same little-endian layout. A frame is at most 128 KiB, including the length field. The node
//! skips a frame above 4 KiB, with the fault "unavailable", if it takes more than 10 seconds or exceeds the request
//! budget.
//!
//! | Bytes | Field |
//! | --- | --- |
//! | 4 | Length of the rest of the frame |
//! | 1 | Version, at most the negotiated one: 8 for requests 16 to 20 and for responses that wait or lease, otherwise 7. Accept any from 1 |
//! | 8 | Request id, echoed in the response. Any value that is unique among requests in flight. |
//! | Rest | Body |
//!
//! Set bit 62 of the id if the call can wait 450 ms. The node then extends an unset deadline up to 400 ms, as it does
//! for an id that can be cancelled. For other ids, it extends the deadline only for distance, and only up to 90 ms.
//!
//! An unsupported version or request type, a malformed body or an invalid check gets a fault with the request's id, and
//! the stream continues. An invalid length gets a fault and ends the stream, because the next frame cannot be located.
//!
//! A node stops reading a stream while 1,024 of its requests are waiting for peers, or while the client does not read
//! responses.
//!
//! # Leases
//!
//! A client that renews its permits says so in request 16, or sends request 18. If the node then leases the permits, it
//! sends response 5 in place of response 2. The client names them in request 19 at that response's interval, once they
//! are at least that old, and stops before it releases them.
//!
//! # Waiting
//!
//! If request 16 has `wait` 1 and a limit lets it wait, the node charges and counts nothing, and sends response 6. The
//! client repeats the request with `wait` 2, and the node holds it until its turn. Such a waiter is no backlog, and does
//! not count among the 1,024 requests above. Request 20 or the end of the stream cancels a waiter, which then takes
//! nothing and gets response 6 with a time of 0. So does a waiter beyond the first 2,048 of a stream.
//!
//! # Encoding
//!
//! Bodies use bincode 2 in its standard configuration.
//!
//! | Type | Encoding |
//! | --- | --- |
//! | `u8`, bool | One byte |
//! | Wider integer | One byte if below 251; otherwise 251 and 2 bytes, 252 and 4 bytes, or 253 and 8 bytes |
//! | String, list | The length, then the bytes or elements |
//! | Option | 0, or 1 and the value |
//! | Enum | The variant number, then its fields |
//!
//! # Messages
//!
//! Durations are in nanoseconds. Values have the same bounds as in the HTTP API.
//!
//! | Message | Fields in order |
//! | --- | --- |
//! | Request 0: check | subject, cost, peek (bool) |
//! | Requests 1: check with a decision ID, 2: reserve, 3: acquire, 4: refund a cost | As request 0 |
//! | Request 5: refund | decision ID (string) |
//! | Request 6: settle | decision ID, optional cost, list of (attribute, cost as a decimal string) |
//! | Request 7: report | decision ID, failed (bool) |
//! | Request 8: release | permit ID (string) |
//! | Request 9: reserve with a TTL | As request 0, then the TTL |
//! | Request 10: pause | As request 0, then an optional limit name and the duration |
//! | Requests 11 to 13 | Unused |
//! | Request 14: refund some limits | decision ID, names (a string in which a line feed ends each). To learn them, end the reading of request 15 with `report=refund` |
//! | Request 15: check an HTTP request, or report its response | As request 0, without peek; then the strings peer, method, target, headers, trusted proxies and reading, the number of unchecked requests, the string `fields`, whether proxies are stated (bool), and for a report, the optional status. The reading may start with `undelivered=N,` to report undelivered refunds. A fault of the field `fields` has the list to repeat it with as its message |
//! | Request 16: the same, with declarations | As request 15, then the value of `Tollgate-Charged` (string), whether the client renews (bool), and `wait`: 0 never, 1 ask, or 2 and the longest time |
//! | Request 17: probe | None. It gets the fault "unavailable" if the stream has a backlog, which means that earlier requests are still in progress, and otherwise an empty response 3 |
//! | Request 18: acquire a lease | As request 0 |
//! | Request 19: renew | up to 1,000 permit IDs (a string in which a line feed ends each). Invalid ones are skipped |
//! | Request 20: cancel a waiter | None. The frame has the waiter's id, and no response of its own |
//! | Subject 0: policy | name, list of (name, value) |
//! | Subject 1: inline limit | name, limit, algorithm, fallback, key as a list of (name, value) |
//! | Algorithm 0: sliding window | window, slices (`u8`), hard (bool; send false) |
//! | Algorithm 1: sliding log | window |
//! | Algorithm 2: fixed window | window |
//! | Algorithm 3: calendar window | unit, time zone (empty for UTC) |
//! | Algorithm 4: token bucket | window, optional burst |
//! | Algorithm 5: leaky bucket | window, optional queue |
//! | Algorithm 6: concurrency | TTL; since version 8, 0 for none. Valid only in a request that takes permits. |
//! | Response 0: answer | the node's incarnation and a number (together the check's identity), allowed (bool), limit count (`u8`), limits |
//! | Each limit in an answer | name, algorithm, capacity, window, verdict, decided by, node, degraded (bool), shadow (bool) |
//! | Verdict | outcome, used, remaining, optional retry time, time until more is available, time until empty, delay, slice |
//! | Response 1: fault | kind (`u8`), optional field name, message (quoting at most 1 KiB of the request) |
//! | Response 2, to requests 1 to 3 and 9 | decision ID, optional permit ID, a whole response 0 including its variant number, then for each limit the time to refill its capacity |
//! | Response 3, to requests 4 to 8, 10, 14 and 19 | limit count (`u8`), then for each: name, algorithm, capacity, optional verdict, optional node |
//! | Response 4, to requests 15 and 16 | status, headers (string; they may include `Tollgate-Report` and `Tollgate-Fields`), the JSON of a refusal or an empty string, whether a limit counts failures (bool); then a whole response 2, unless an attribute was invalid |
//! | Response 5: response 2 with a lease | As response 2, with a permit ID that is not optional, and the renewal interval after it |
//! | Response 6: wait | the longest time |
//!
//! Request 15 and response 4 have the meaning of `/v1/check-request`. In their headers and trusted proxies, a line feed
//! ends each name, value and network. A policy that the node could not load gets the fault "unavailable" with the field
//! `policy`. The peer `unknown` has no address: its last forwarded address counts, and without one, limits by address
//! skip the request.
//!
//! | Enum | Values |
//! | --- | --- |
//! | Outcome | 0 admitted, 1 `limit_exceeded`, 2 `cost_exceeds_limit`, 3 `limit_is_zero`, 4 `undecided`, 5 `queue_full`, 6 `set_aside`, 7 `banned` |
//! | Algorithm in an answer | 0 sliding window, 1 sliding log, 2 fixed or calendar window, 3 token bucket, 4 leaky bucket, 5 concurrency |
//! | Calendar unit | 0 hour, 1 day, 2 week, 3 month, 4 year |
//! | Fallback | 0 `local` with the full limit, 1 `local` with a fair share, 2 `allow`, 3 `deny` |
//! | Decided by | 0 owner, 1 standby, 2 cached, 3 fallback, 4 switch |
//! | Fault kind | 0 malformed, 1 unsupported version or request type, 2 bad request, 3 unknown policy, 4 inline limits disabled, 5 too large, 6 unavailable, 7 forbidden, 8 unknown decision ID, 9 decision ID already used. Treat unknown kinds as generic errors. |
//!
//! New variants are only appended. Ignore shadow limits when computing the retry time and delay. Hold an admitted
//! request for the longest delay among the other limits; only leaky buckets set one.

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
        Declarations, FIELDS_HEADER, HttpAnswer, HttpRequest, HttpResponse, PartialRequest, Wait,
        header_pairs, put_http_response,
    },
    inline::{InlineAlgorithm, InlineLimit},
    pairs::Pairs,
    request::{
        MAX_RENEWED, Request, is_unknown_request, put_check, put_request, read_check, read_request,
    },
    response::{
        AdjustedLimit, ReceiptedAnswer, Rejection, Response, put_adjusted, put_receipted,
        put_rejection, put_wait, read_answer, read_response,
    },
};
use crate::{
    codec::{self, CodecError},
    frame::{HEADER_LENGTH, MAX_CLIENT_FRAME},
};

/// A check can be withdrawn if its request id is at least this.
pub const WITHDRAWABLE_ID: u64 = 1 << 63;
/// A client sets this bit of a request id if it can wait for [`LONG_TIMEOUT_MS`].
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
