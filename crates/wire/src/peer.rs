//! The messages on a data stream between two nodes.
//!
//! The caller opens the stream, sends [`Hello`], and then sends [`Request`]s. Each [`Reply`] carries
//! its request's id, and replies come in any order.
//!
//! A rule is sent once per stream as a numbered *shape*, and later requests refer to it by number. A
//! number can be reassigned, which affects the frames that follow.
//!
//! A check is a header followed by one *ask* per limit in the same body, so neither side allocates a list.

mod as_tuple;
mod check;
pub mod health;
pub mod history;
mod operator_state;
mod query;
mod reply;
mod request;
pub mod sharing;
mod status;
mod switches;
mod tag;
mod traffic;

pub use self::{
    check::{CheckHead, MAX_PEER_REQUESTS, PeerRequest, Route},
    operator_state::{StateEntry, StateMessage, StateValue, StateVersion},
    query::{Query, QueryReply},
    reply::{
        Attribution, PENDING_VERSION, Reply, Verdicts, is_pending, put_pending, put_reply,
        put_verdicts, read_reply, read_verdict,
    },
    request::{
        Hello, PeerAdjustment, Request, is_unknown_request, put_check, put_request,
        read_peer_request, read_request, shape_number,
    },
    status::{Absence, Loss, MemberStatus},
    switches::{Register, Switches},
    traffic::{
        CheckCounts, KeyCounts, LimitChecks, LimitCounts, PeriodSnapshot, RefusedKey,
        ShadowSnapshot, TrafficSnapshot,
    },
};
