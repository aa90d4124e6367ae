//! The responses of a node.

use serde::{Deserialize, Serialize};
use thiserror::Error;
use tollgate_limit::{
    AdjustedCounter, CheckId, Decision, MAX_LIMITS_PER_POLICY, Nanos, NodeId, Verdict,
};

use super::{
    Algorithm, Answer, Fault, FaultKind, HttpAnswer, HttpResponse,
    answer::{RawReply, count, read_limits},
    put_decision,
};
use crate::{
    codec::{self, CodecError},
    verdict::RawVerdict,
};

/// A response other than a [`Fault`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Response {
    /// The decision on a plain check.
    Answer(Answer),
    /// A decision and its receipt.
    Receipted(ReceiptedAnswer),
    /// The limits that an adjustment affected.
    Adjusted(Vec<AdjustedLimit>),
    /// A fault of a kind that [`FaultKind`] reports as `Other`.
    Rejected(Rejection, Fault),
    /// The decision on an HTTP request.
    Http(Box<HttpAnswer>),
    /// Nothing was charged or counted. The request may be repeated as a waiter, for at most this long.
    Wait(Nanos),
}

impl Response {
    /// The id of the permits that it grants.
    #[must_use]
    pub fn permit_id(&self) -> Option<&str> {
        let answer = if let Self::Receipted(answer) = self {
            answer
        } else if let Self::Http(http) = self {
            http.decision.as_ref()?
        } else {
            return None;
        };
        answer.permit_id.as_deref()
    }
}

/// A decision and its receipt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceiptedAnswer {
    /// The decision.
    pub answer: Answer,
    /// The sealed record of the charge.
    pub receipt: String,
    /// The sealed record of the permits, if any were taken.
    pub permit_id: Option<String>,
    /// How often to renew the permits, if they are leased.
    pub renewal_interval: Option<Nanos>,
    /// For each limit of the answer, the time to regain its whole capacity.
    pub refill_times: Vec<Nanos>,
}

/// One limit after an adjustment.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AdjustedLimit {
    /// The limit's name.
    pub name: String,
    /// Its algorithm.
    pub algorithm: Algorithm,
    /// The most units that it admits at once.
    pub capacity: u64,
    /// The counter after the change. `None` if the change is pending; the node delivers it later.
    pub verdict: Option<Verdict>,
    /// The node that applied the change, unless it is pending.
    pub node: Option<String>,
}

/// The faults that concern a right or a receipt. Nothing was changed.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// The client lacks the adjust right. The operator must issue another certificate.
    #[error(
        "this call needs a certificate issued with `tollgate certs issue --client NAME --allow-adjust`"
    )]
    Forbidden,
    /// The node cannot use the receipt. HTTP responds with 404.
    #[error(
        "the decision ID is invalid or expired, or comes from another cluster or another node's fallback"
    )]
    UnknownReceipt,
    /// The receipt is spent. HTTP responds with 409.
    #[error("the decision ID has already been settled, refunded or reported")]
    ReceiptUsed,
}

impl Rejection {
    const ALL: [Self; 3] = [Self::Forbidden, Self::UnknownReceipt, Self::ReceiptUsed];

    const fn code(self) -> u8 {
        match self {
            Self::Forbidden => 7,
            Self::UnknownReceipt => 8,
            Self::ReceiptUsed => 9,
        }
    }
}

#[derive(Serialize, Deserialize)]
struct RawAdjusted<'a> {
    name: &'a str,
    algorithm: Algorithm,
    capacity: u64,
    verdict: Option<RawVerdict>,
    #[serde(borrow)]
    node: Option<&'a str>,
}

/// Appends a decision and its receipts to a body. Leased permits have a `renewal_interval`.
pub fn put_receipted(
    body: &mut Vec<u8>,
    decision: &Decision,
    receipt: &str,
    permit_id: Option<&str>,
    renewal_interval: Option<Nanos>,
) -> Result<(), CodecError> {
    let head = match permit_id.zip(renewal_interval) {
        Some((permit_id, interval)) => RawReply::Leased {
            receipt,
            permit_id,
            renewal_nanos: interval.as_nanos(),
        },
        None => RawReply::Receipted { receipt, permit_id },
    };
    codec::put(body, &head)?;
    put_decision(body, decision)?;
    let mut limits = decision.listed();
    limits.try_for_each(|limit| codec::put(body, &limit.rule.algorithm.refill_time().as_nanos()))
}

/// Appends the result of an adjustment to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] with more limits than a policy can have.
pub fn put_adjusted(body: &mut Vec<u8>, adjusted: &[AdjustedCounter]) -> Result<(), CodecError> {
    let limits = count(adjusted.len())?;
    codec::put(body, &RawReply::Adjusted { limits })?;
    adjusted.iter().try_for_each(|limit| {
        let raw = RawAdjusted {
            name: &limit.limit,
            algorithm: (&limit.rule).into(),
            capacity: limit.rule.capacity(),
            verdict: limit.now.as_ref().map(RawVerdict::from),
            node: limit.node.as_ref().map(NodeId::as_str),
        };
        codec::put(body, &raw)
    })
}

/// Appends a rejection to a body, as a fault.
///
/// # Errors
/// [`CodecError`] if encoding fails.
pub fn put_rejection(body: &mut Vec<u8>, rejection: Rejection) -> Result<(), CodecError> {
    let message = rejection.to_string();
    let raw = RawReply::Fault {
        kind: rejection.code(),
        field: None,
        message: &message,
    };
    codec::put(body, &raw)
}

/// Appends a [`Response::Wait`] to a body.
pub fn put_wait(body: &mut Vec<u8>, max_wait: Nanos) -> Result<(), CodecError> {
    codec::put(
        body,
        &RawReply::Wait {
            nanos: max_wait.as_nanos(),
        },
    )
}

/// Reads a response.
///
/// # Errors
/// [`CodecError`] if the body is not exactly one response.
pub fn read_response(mut body: &[u8]) -> Result<Result<Response, Fault>, CodecError> {
    let body = &mut body;
    let response = match codec::take(body)? {
        head @ RawReply::Answer { .. } => Ok(Response::Answer(take_answer(&head, body)?)),
        RawReply::Fault {
            kind,
            field,
            message,
        } => {
            let fault = Fault {
                kind: FaultKind::from_code(kind),
                field: field.map(str::to_owned),
                message: message.to_owned(),
            };
            match Rejection::ALL.into_iter().find(|it| it.code() == kind) {
                Some(rejection) => Ok(Response::Rejected(rejection, fault)),
                None => Err(fault),
            }
        }
        head @ (RawReply::Receipted { .. } | RawReply::Leased { .. }) => {
            Ok(Response::Receipted(take_receipted(&head, body)?))
        }
        RawReply::Wait { nanos } => Ok(Response::Wait(Nanos::new(nanos))),
        RawReply::Http {
            status,
            headers,
            refusal,
            counts_failures,
        } => {
            let response = HttpResponse {
                status,
                headers: headers.to_owned(),
                refusal: refusal.to_owned(),
                counts_failures,
            };
            let decision = match body.is_empty() {
                true => None,
                false => Some(take_receipted(&codec::take(body)?, body)?),
            };
            Ok(Response::Http(Box::new(HttpAnswer { response, decision })))
        }
        RawReply::Adjusted { limits } => {
            if usize::from(limits) > MAX_LIMITS_PER_POLICY {
                return Err(CodecError::Malformed);
            }
            let limits = (0..limits).map(|_| take_adjusted(body));
            Ok(Response::Adjusted(limits.collect::<Result<_, _>>()?))
        }
    };
    codec::end(body)?;
    Ok(response)
}

/// Reads the response to a plain check: a decision or a fault.
///
/// # Errors
/// [`CodecError`] if the node sent a malformed response.
pub fn read_answer(body: &[u8]) -> Result<Result<Answer, Fault>, CodecError> {
    match read_response(body)? {
        Ok(Response::Answer(answer)) => Ok(Ok(answer)),
        Ok(Response::Rejected(_, fault)) | Err(fault) => Ok(Err(fault)),
        Ok(
            Response::Receipted(_) | Response::Adjusted(_) | Response::Http(_) | Response::Wait(_),
        ) => Err(CodecError::Malformed),
    }
}

fn take_receipted(head: &RawReply<'_>, body: &mut &[u8]) -> Result<ReceiptedAnswer, CodecError> {
    let (receipt, permit_id, renewal_interval) = match *head {
        RawReply::Receipted { receipt, permit_id } => (receipt, permit_id, None),
        RawReply::Leased {
            receipt,
            permit_id,
            renewal_nanos,
        } => (receipt, Some(permit_id), Some(Nanos::new(renewal_nanos))),
        RawReply::Answer { .. }
        | RawReply::Fault { .. }
        | RawReply::Adjusted { .. }
        | RawReply::Http { .. }
        | RawReply::Wait { .. } => return Err(CodecError::Malformed),
    };
    let answer = take_answer(&codec::take(body)?, body)?;
    let times = answer
        .limits
        .iter()
        .map(|_| codec::take(body).map(Nanos::new));
    Ok(ReceiptedAnswer {
        refill_times: times.collect::<Result<_, _>>()?,
        answer,
        receipt: receipt.to_owned(),
        permit_id: permit_id.map(str::to_owned),
        renewal_interval,
    })
}

fn take_answer(head: &RawReply<'_>, body: &mut &[u8]) -> Result<Answer, CodecError> {
    let &RawReply::Answer {
        boot,
        number,
        allowed,
        limits,
    } = head
    else {
        return Err(CodecError::Malformed);
    };
    Ok(Answer {
        id: CheckId { boot, number },
        allowed,
        limits: read_limits(body, usize::from(limits))?,
    })
}

fn take_adjusted(body: &mut &[u8]) -> Result<AdjustedLimit, CodecError> {
    let raw: RawAdjusted<'_> = codec::take(body)?;
    Ok(AdjustedLimit {
        name: raw.name.to_owned(),
        algorithm: raw.algorithm,
        capacity: raw.capacity,
        verdict: raw.verdict.map(Into::into),
        node: raw.node.map(str::to_owned),
    })
}
