//! The responses of a peer.

use serde::{Deserialize, Serialize};
use tollgate_limit::{DecidedBy, NodeId, Verdict};

use crate::{
    codec::{self, CodecError},
    identity::BootId,
    verdict::RawVerdict,
};

/// The header of the response to a check; the verdicts follow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdicts {
    /// The number of verdicts: one per request, in the same order.
    pub count: u8,
    /// Details of the decision. `None`, which takes no bytes, means that the responder decided as the
    /// owner with no flag set.
    pub attribution: Option<Attribution>,
}

/// The node that decided a check, and flags that qualify the decision.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Attribution {
    /// The node.
    pub node: String,
    /// Its boot.
    pub boot: BootId,
    /// Its role: [`DecidedBy::Owner`] or [`DecidedBy::Standby`].
    pub by: DecidedBy,
    /// Whether counts may be missing.
    pub degraded: bool,
    /// Whether this repeats an earlier response to the same check. Only the recipient of the first
    /// response may roll the charge back.
    pub repeated: bool,
    /// Whether a provisional charge (see [`CheckHead`](super::CheckHead)) may have caused the refusal,
    /// which must then be cached only briefly.
    pub provisional: bool,
}

/// A peer's response to a [`Request`](super::Request).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The verdicts of a check. [`read_verdict`] takes them off the rest of the body.
    Verdicts(Verdicts),
    /// The responder does not hold one of the keys. Nothing was counted.
    NotOwner {
        /// The fingerprint of the responder's placement.
        placement: u64,
    },
    /// The request waited while the responder was paused. Nothing was counted, and an adjustment will
    /// never be applied under this sequence number.
    TooLate,
    /// The adjustment was applied, now or earlier.
    Done,
    /// The counter that was read, if it exists.
    Counter(Option<Verdict>),
    /// The response to a ping.
    Pong {
        /// The fingerprint of the responder's placement.
        placement: u64,
        /// Fingerprint of its policies.
        policies: u64,
    },
    /// The request's version, type or algorithm is unsupported; nothing was done.
    Fault(String),
    /// The responder relayed the check and timed out. The check may still be counted, and a late
    /// response is passed on.
    NoAnswer,
}

/// The wire form of a [`Reply`]. Only append variants. Variant 9 is taken by [`PENDING`].
#[derive(Serialize, Deserialize)]
enum RawReply<'a> {
    Verdicts {
        count: u8,
    },
    NotOwner {
        placement: u64,
    },
    TooLate,
    Done,
    Counter(Option<RawVerdict>),
    Pong {
        placement: u64,
        policies: u64,
    },
    Fault(&'a str),
    VerdictsWithDecider {
        count: u8,
        #[serde(borrow)]
        attribution: RawAttribution<'a>,
    },
    NoAnswer,
}

/// The wire form of a [`Attribution`].
#[derive(Clone, Copy, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
struct RawAttribution<'a> {
    #[serde(deserialize_with = "codec::name")]
    node: &'a str,
    boot: BootId,
    by: RawRole,
    degraded: bool,
    repeated: bool,
    provisional: bool,
}

/// The wire form of the deciding node's role. Only append variants.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum RawRole {
    Owner,
    Standby,
}

impl From<RawAttribution<'_>> for Attribution {
    fn from(raw: RawAttribution<'_>) -> Self {
        Self {
            node: raw.node.to_owned(),
            boot: raw.boot,
            by: match raw.by {
                RawRole::Owner => DecidedBy::Owner,
                RawRole::Standby => DecidedBy::Standby,
            },
            degraded: raw.degraded,
            repeated: raw.repeated,
            provisional: raw.provisional,
        }
    }
}

/// The version byte of an interim response.
pub const PENDING_VERSION: u8 = 3;
/// The body of an interim response: the variant number after those of [`RawReply`].
const PENDING: [u8; 1] = [9];

/// Appends an interim response to a check: the peer is running, and the check waits there for a
/// handoff or a relay. The final response follows under the same id, within the check's budget.
pub fn put_pending(body: &mut Vec<u8>) {
    body.extend_from_slice(&PENDING);
}

/// Whether a body is an interim response, which [`read_reply`] does not read.
#[must_use]
pub fn is_pending(body: &[u8]) -> bool {
    body == PENDING
}

/// Appends a reply to a body. Verdicts need [`put_verdicts`].
///
/// # Errors
/// [`CodecError::TooLarge`] if it does not fit into a frame.
#[inline]
pub fn put_reply(body: &mut Vec<u8>, reply: &Reply) -> Result<(), CodecError> {
    let raw = match reply {
        Reply::Verdicts(head) => raw_verdicts(head.count, head.attribution.as_ref())?,
        Reply::NotOwner { placement } => RawReply::NotOwner {
            placement: *placement,
        },
        Reply::TooLate => RawReply::TooLate,
        Reply::Done => RawReply::Done,
        Reply::Counter(verdict) => RawReply::Counter(verdict.as_ref().map(RawVerdict::from)),
        Reply::Pong {
            placement,
            policies,
        } => RawReply::Pong {
            placement: *placement,
            policies: *policies,
        },
        Reply::Fault(problem) => RawReply::Fault(problem),
        Reply::NoAnswer => RawReply::NoAnswer,
    };
    codec::put(body, &raw)
}

/// Appends the response to a check to a body; `attribution` is as in [`Verdicts`].
///
/// # Errors
/// [`CodecError::TooLarge`] with more than 255 verdicts, or if `attribution` has a role other than owner or
/// standby, or a node name that is too long.
#[inline]
pub fn put_verdicts(
    body: &mut Vec<u8>,
    attribution: Option<&Attribution>,
    verdicts: &[Verdict],
) -> Result<(), CodecError> {
    let count = u8::try_from(verdicts.len()).map_err(|_error| CodecError::TooLarge)?;
    codec::put(body, &raw_verdicts(count, attribution)?)?;
    verdicts
        .iter()
        .try_for_each(|verdict| codec::put(body, &RawVerdict::from(verdict)))
}

#[inline]
fn raw_verdicts(count: u8, attribution: Option<&Attribution>) -> Result<RawReply<'_>, CodecError> {
    let Some(attribution) = attribution else {
        return Ok(RawReply::Verdicts { count });
    };
    let by = match attribution.by {
        DecidedBy::Owner => RawRole::Owner,
        DecidedBy::Standby => RawRole::Standby,
        DecidedBy::Cached | DecidedBy::Fallback | DecidedBy::Switch => {
            return Err(CodecError::TooLarge);
        }
    };
    if attribution.node.len() > NodeId::MAX_LENGTH {
        return Err(CodecError::TooLarge);
    }
    Ok(RawReply::VerdictsWithDecider {
        count,
        attribution: RawAttribution {
            node: &attribution.node,
            boot: attribution.boot,
            by,
            degraded: attribution.degraded,
            repeated: attribution.repeated,
            provisional: attribution.provisional,
        },
    })
}

/// Takes a reply off a body, which must end there unless it has verdicts.
///
/// # Errors
/// [`CodecError`] if the reply is malformed.
#[inline]
pub fn read_reply(body: &mut &[u8]) -> Result<Reply, CodecError> {
    let reply = match codec::take(body)? {
        RawReply::Verdicts { count } => {
            return Ok(Reply::Verdicts(Verdicts {
                count,
                attribution: None,
            }));
        }
        RawReply::VerdictsWithDecider { count, attribution } => {
            let attribution = Some(attribution.into());
            return Ok(Reply::Verdicts(Verdicts { count, attribution }));
        }
        RawReply::NotOwner { placement } => Reply::NotOwner { placement },
        RawReply::TooLate => Reply::TooLate,
        RawReply::Done => Reply::Done,
        RawReply::Counter(verdict) => Reply::Counter(verdict.map(Verdict::from)),
        RawReply::Pong {
            placement,
            policies,
        } => Reply::Pong {
            placement,
            policies,
        },
        RawReply::Fault(problem) => Reply::Fault(problem.to_owned()),
        RawReply::NoAnswer => Reply::NoAnswer,
    };
    codec::end(body)?;
    Ok(reply)
}

/// Takes the next verdict off a body, which must be empty after the last.
///
/// # Errors
/// [`CodecError`] if the verdict is malformed.
#[inline]
pub fn read_verdict(body: &mut &[u8]) -> Result<Verdict, CodecError> {
    codec::take::<RawVerdict>(body).map(Verdict::from)
}
