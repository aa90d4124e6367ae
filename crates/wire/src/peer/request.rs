//! The requests that a node sends to a peer.

use std::{borrow::Cow, num::NonZeroU64};

use serde::{Deserialize, Serialize};
use tollgate_limit::{Change, KeyHash, Mode, Nanos, Rule, Tenants, TraceContext, UseCorrection};

use super::{
    CheckHead, MAX_PEER_REQUESTS, MemberStatus, PeerRequest, Query, Route, StateMessage,
    as_tuple::AsTuple as _, sharing, tag,
};
use crate::{
    PROTOCOL_VERSION,
    codec::{self, CodecError},
    identity::BootId,
    rule::{ALGORITHMS, RawRule},
};

/// The first message of every stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The cluster's name.
    #[serde(deserialize_with = "codec::text")]
    pub cluster: String,
    /// The caller's [`cluster_fingerprint`](crate::name::cluster_fingerprint).
    pub cluster_fingerprint: u64,
    /// The caller's node id.
    #[serde(deserialize_with = "codec::text")]
    pub node: String,
    /// The caller's boot.
    pub boot: BootId,
    /// The number of the caller's link to this peer, counted from 0 in each boot. Boot and link scope
    /// the request ids of checks and the sequence numbers of adjustments.
    pub link: u64,
}

/// An adjustment of a counter, applied once however often it is resent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAdjustment {
    /// Counts up without gaps on each link. The owner deduplicates by it.
    pub sequence: u64,
    /// Key, rule and cost.
    pub request: PeerRequest,
    /// The operation.
    pub change: Change,
}

/// The wire form of an [`PeerAdjustment`].
#[derive(Clone, Copy, Serialize, Deserialize)]
struct RawAdjustment {
    sequence: u64,
    request: PeerRequest,
    change: RawChange,
}

/// The wire form of a [`Change`]. Only append variants.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum RawChange {
    Rollback { slice: u64, age_nanos: u64 },
    Refund,
    Charge,
    Failure,
    Reset,
    RefundOf { age_nanos: u64 },
    Renew { permit: u64, length_nanos: u64 },
}

impl From<&PeerAdjustment> for RawAdjustment {
    fn from(adjustment: &PeerAdjustment) -> Self {
        Self {
            sequence: adjustment.sequence,
            request: adjustment.request,
            change: match adjustment.change {
                Change::Rollback { slice, age } => RawChange::Rollback {
                    slice,
                    age_nanos: age.as_nanos(),
                },
                Change::Refund => RawChange::Refund,
                Change::RefundOf { age } => RawChange::RefundOf {
                    age_nanos: age.as_nanos(),
                },
                Change::Renew { permit, length } => RawChange::Renew {
                    permit,
                    length_nanos: length.as_nanos(),
                },
                Change::Charge => RawChange::Charge,
                Change::Failure => RawChange::Failure,
                Change::Reset => RawChange::Reset,
            },
        }
    }
}

impl From<RawAdjustment> for PeerAdjustment {
    fn from(raw: RawAdjustment) -> Self {
        Self {
            sequence: raw.sequence,
            request: raw.request,
            change: match raw.change {
                RawChange::Rollback { slice, age_nanos } => Change::Rollback {
                    slice,
                    age: Nanos::new(age_nanos),
                },
                RawChange::Refund => Change::Refund,
                RawChange::RefundOf { age_nanos } => Change::RefundOf {
                    age: Nanos::new(age_nanos),
                },
                RawChange::Renew {
                    permit,
                    length_nanos,
                } => Change::Renew {
                    permit,
                    length: Nanos::new(length_nanos),
                },
                RawChange::Charge => Change::Charge,
                RawChange::Failure => Change::Failure,
                RawChange::Reset => Change::Reset,
            },
        }
    }
}

/// A request to a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Identifies the caller. First on every stream; it has no response.
    Hello(Hello),
    /// Assigns a number to a rule for the rest of the stream. It has no response.
    Shape {
        /// The number.
        number: u16,
        /// The rule.
        rule: Rule,
    },
    /// A check; [`read_peer_request`] takes its requests off the rest of the body.
    Check(CheckHead),
    /// Adjusts a counter.
    Adjust(PeerAdjustment),
    /// Reads a counter. The request's cost is ignored.
    Read(PeerRequest),
    /// Checks that the peer is alive.
    Ping,
    /// Turns the stream into a [replication stream](crate::replica). It has no response.
    Follow,
    /// The trace context of the check in the next frame, which has the same id. It has no response.
    Trace(TraceContext),
    /// The tenant of each request of the check that follows in the same body.
    Tenants(Tenants),
    /// Changes a tenant's recent use. It has no response and is not resent, because an error fades by itself.
    CorrectUse(UseCorrection),
    /// Pauses a key, unless it is paused for longer. The response is a `Counter` with the verdict of the pause.
    Pause { key: KeyHash, length: Nanos },
    /// Tells every peer that a key was reset, so that they forget its usage. It has no response.
    Reset(KeyHash),
    /// Says that the caller's CPU limit has throttled it. It has no response.
    Throttled,
    /// The caller's status. It has no response.
    Status(Box<MemberStatus>),
    /// Announces or pulls the operator state.
    OperatorState(StateMessage),
    /// Asks for a [`QueryReply`](super::QueryReply).
    Query(Query),
}

impl Request {
    /// The version byte of its frame. A peer of 0.11.0 finds a request only under this version.
    #[must_use]
    #[inline]
    pub const fn version(&self) -> u8 {
        match self {
            Self::Hello(_)
            | Self::Shape { .. }
            | Self::Check(_)
            | Self::Adjust(_)
            | Self::Read(_)
            | Self::Ping
            | Self::Follow
            | Self::Trace(_) => PROTOCOL_VERSION,
            Self::Throttled | Self::Status(_) | Self::OperatorState(_) | Self::Query(_) => 3,
            Self::Tenants(_) | Self::CorrectUse(_) | Self::Pause { .. } => 4,
            Self::Reset(_) => 7,
        }
    }
}

/// The wire form of a check's mode and provisional flag. Only append variants.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum RawMode {
    Consume,
    Peek,
    ConsumeProvisionally,
}

/// The wire form of the requests with the numbers up to 10. The others have a [`tag`].
#[derive(Serialize, Deserialize)]
enum RawRequest<'a> {
    Hello(Cow<'a, Hello>),
    Shape {
        number: u16,
        #[serde(borrow)]
        rule: RawRule<'a>,
    },
    Check {
        budget_micros: u32,
        mode: RawMode,
        requests: u8,
    },
    Adjust(RawAdjustment),
    Read(PeerRequest),
    Ping,
    StandbyCheck {
        budget_micros: u32,
        mode: RawMode,
        requests: u8,
        link: u64,
        number: u64,
    },
    RelayedCheck {
        budget_micros: u32,
        mode: RawMode,
        requests: u8,
        boot: BootId,
        link: u64,
        number: u64,
    },
    Follow,
    Unused,
    Trace {
        trace: [u8; 16],
        span: NonZeroU64,
    },
}

/// The number of variants of [`RawRequest`].
const REQUESTS: u8 = 11;
/// The variant number of [`RawRequest::Shape`].
const SHAPE: u32 = 1;

/// Whether a body that [`read_request`] rejects is a request or algorithm of another release.
#[must_use]
pub fn is_unknown_request(mut body: &[u8]) -> bool {
    match codec::take::<(u32, u16, u32)>(&mut { body }) {
        Ok((SHAPE, _number, algorithm)) => algorithm >= ALGORITHMS,
        Ok(_) | Err(_) => take_request(&mut body) == Ok(None),
    }
}

/// The number that a [`Request::Shape`] assigns, even if its rule cannot be read.
#[must_use]
pub fn shape_number(mut body: &[u8]) -> Option<u16> {
    let (variant, number) = codec::take::<(u32, u16)>(&mut body).ok()?;
    (variant == SHAPE).then_some(number)
}

/// Appends a request to a body. A check needs [`put_check`].
///
/// # Errors
/// [`CodecError::TooLarge`] if it does not fit into a frame.
#[inline]
pub fn put_request(body: &mut Vec<u8>, request: &Request) -> Result<(), CodecError> {
    let raw = match request {
        Request::Hello(hello) => RawRequest::Hello(Cow::Borrowed(hello)),
        Request::Shape { number, rule } => RawRequest::Shape {
            number: *number,
            rule: rule.into(),
        },
        Request::Check(head) => raw_check(head),
        Request::Adjust(adjustment) => RawRequest::Adjust(adjustment.into()),
        Request::Read(request) => RawRequest::Read(*request),
        Request::Ping => RawRequest::Ping,
        Request::Follow => RawRequest::Follow,
        Request::Trace(TraceContext { trace, span }) => RawRequest::Trace {
            trace: *trace,
            span: *span,
        },
        Request::Tenants(tenants) => {
            body.extend([tag::SHARING, tag::TENANTS]);
            return sharing::put_tenants(body, tenants);
        }
        Request::CorrectUse(UseCorrection { key, tenant, units }) => {
            let fields = (key.to_tuple(), tenant.to_tuple(), units);
            return codec::put(body, &(tag::SHARING, tag::CORRECT_USE, fields));
        }
        Request::Pause { key, length } => {
            let fields = (key.to_tuple(), length.as_nanos());
            return codec::put(body, &(tag::SHARING, tag::PAUSE, fields));
        }
        Request::Reset(key) => return codec::put(body, &(tag::RESET, key.to_tuple())),
        Request::Throttled => return codec::put(body, &tag::THROTTLED),
        Request::Status(status) => return status.put(body),
        Request::OperatorState(message) => return message.put(body),
        Request::Query(query) => return query.put(body),
    };
    codec::put(body, &raw)
}

/// Appends a check and its requests to a body; `head.requests` must be their number.
///
/// # Errors
/// [`CodecError::TooLarge`] if it does not fit into a frame.
#[inline]
pub fn put_check(
    body: &mut Vec<u8>,
    head: &CheckHead,
    requests: impl IntoIterator<Item = PeerRequest>,
) -> Result<(), CodecError> {
    codec::put(body, &raw_check(head))?;
    requests
        .into_iter()
        .try_for_each(|request| codec::put(body, &request))
}

const fn raw_check(head: &CheckHead) -> RawRequest<'static> {
    let CheckHead {
        budget_micros,
        mode,
        is_provisional,
        requests,
        route,
    } = *head;
    let mode = match mode {
        Mode::Peek => RawMode::Peek,
        Mode::Consume if is_provisional => RawMode::ConsumeProvisionally,
        Mode::Consume => RawMode::Consume,
    };
    match route {
        Route::Owner => RawRequest::Check {
            budget_micros,
            mode,
            requests,
        },
        Route::Standby { link, number } => RawRequest::StandbyCheck {
            budget_micros,
            mode,
            requests,
            link,
            number,
        },
        Route::Relayed { boot, link, number } => RawRequest::RelayedCheck {
            budget_micros,
            mode,
            requests,
            boot,
            link,
            number,
        },
    }
}

/// Takes a request off a body, which must end there unless it is a check or its tenants.
///
/// # Errors
/// [`CodecError`] if the request is malformed or [unknown](is_unknown_request).
#[inline]
pub fn read_request(body: &mut &[u8]) -> Result<Request, CodecError> {
    take_request(body)?.ok_or(CodecError::Malformed)
}

/// Returns `None` for a request of another release.
#[inline]
fn take_request(body: &mut &[u8]) -> Result<Option<Request>, CodecError> {
    if matches!(body.first(), Some(REQUESTS..)) {
        return take_tagged(body);
    }
    let request = match codec::take(body)? {
        RawRequest::Hello(hello) => Request::Hello(hello.into_owned()),
        RawRequest::Shape { number, rule } => Request::Shape {
            number,
            rule: rule.try_into()?,
        },
        RawRequest::Check {
            budget_micros,
            mode,
            requests,
        } => return check_head((budget_micros, mode, requests), Route::Owner),
        RawRequest::StandbyCheck {
            budget_micros,
            mode,
            requests,
            link,
            number,
        } => {
            return check_head(
                (budget_micros, mode, requests),
                Route::Standby { link, number },
            );
        }
        RawRequest::RelayedCheck {
            budget_micros,
            mode,
            requests,
            boot,
            link,
            number,
        } => {
            let route = Route::Relayed { boot, link, number };
            return check_head((budget_micros, mode, requests), route);
        }
        RawRequest::Adjust(adjustment) => Request::Adjust(adjustment.into()),
        RawRequest::Read(request) => Request::Read(request),
        RawRequest::Ping => Request::Ping,
        RawRequest::Follow => Request::Follow,
        RawRequest::Unused => return Ok(None),
        RawRequest::Trace { trace, span } => Request::Trace(TraceContext { trace, span }),
    };
    codec::end(body)?;
    Ok(Some(request))
}

fn take_tagged(body: &mut &[u8]) -> Result<Option<Request>, CodecError> {
    let start = *body;
    let request = match codec::take(body)? {
        tag::STATUS => Request::Status(Box::new(MemberStatus::take(body)?)),
        tag::OPERATOR_STATE => Request::OperatorState(StateMessage::take(body)?),
        tag::SHARING => match codec::take(body)? {
            tag::TENANTS => return Ok(Some(Request::Tenants(sharing::take_tenants(body)?))),
            tag::CORRECT_USE => {
                let (key, tenant) = sharing::take_tenant_of(body)?;
                let units = codec::take(body)?;
                Request::CorrectUse(UseCorrection { key, tenant, units })
            }
            tag::PAUSE => Request::Pause {
                key: KeyHash::from_tuple(codec::take(body)?),
                length: Nanos::new(codec::take(body)?),
            },
            _ => return Ok(None),
        },
        tag::THROTTLED => Request::Throttled,
        tag::RESET => Request::Reset(KeyHash::from_tuple(codec::take(body)?)),
        tag::HEALTH | tag::QUERY => {
            *body = start;
            let Some(query) = Query::take(body) else {
                return Ok(None);
            };
            Request::Query(query)
        }
        // No variant number starts with these bytes.
        254.. => return Err(CodecError::Malformed),
        _ => return Ok(None),
    };
    codec::end(body)?;
    Ok(Some(request))
}

#[inline]
fn check_head(
    (budget_micros, mode, requests): (u32, RawMode, u8),
    route: Route,
) -> Result<Option<Request>, CodecError> {
    if requests == 0 || usize::from(requests) > MAX_PEER_REQUESTS {
        return Err(CodecError::Malformed);
    }
    Ok(Some(Request::Check(CheckHead {
        budget_micros,
        mode: match mode {
            RawMode::Peek => Mode::Peek,
            RawMode::Consume | RawMode::ConsumeProvisionally => Mode::Consume,
        },
        is_provisional: matches!(mode, RawMode::ConsumeProvisionally),
        requests,
        route,
    })))
}

/// Takes the next ask of a check off its body, which must be empty after the last.
///
/// # Errors
/// [`CodecError`] if the request is malformed.
#[inline]
pub fn read_peer_request(body: &mut &[u8]) -> Result<PeerRequest, CodecError> {
    codec::take(body)
}
