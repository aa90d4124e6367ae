//! Writes responses as frames, and converts errors to the protocol's faults.

use tollgate_limit::{ActionError, AdjustedCounter, CheckError, Decision, Nanos, RENEWAL_INTERVAL};
use tollgate_wire::{
    CodecError,
    client::{self, FaultKind, Rejection},
    frame::{self, FrameError},
    version::{CLIENT, LEASE_VERSION},
};

use crate::{
    fault::{Cause, Fault},
    http::{FIELDS, REPORT, render_response},
    limiter::Limiter,
    receipts::ReceiptSealer,
    refusal::Complaint,
};

/// The result of one request.
pub(super) enum Response {
    Answer(Decision),
    Receipted(Decision),
    Adjusted(Vec<AdjustedCounter>),
    Rejected(Rejection),
    Fault(client::Fault),
    Http(Box<HttpOutcome>),
    /// An invitation to wait this long.
    Wait(Nanos),
}

/// What the response to a described HTTP request depends on.
pub(super) struct HttpOutcome {
    /// The decision, or else the complaint about an invalid request.
    pub(super) outcome: Result<Decision, Complaint>,
    pub(super) policy: String,
    pub(super) accepts_html: bool,
    pub(super) wanted_reports: Option<http::HeaderValue>,
    pub(super) fields: Option<http::HeaderValue>,
}

impl Response {
    /// The response to a waiter that has taken nothing.
    pub(super) const CANCELLED: Self = Self::Wait(Nanos::ZERO);

    pub(super) fn into_decision(self) -> Option<Decision> {
        match self {
            Self::Answer(decision) | Self::Receipted(decision) => Some(decision),
            Self::Http(http) => http.outcome.ok(),
            Self::Adjusted(_) | Self::Rejected(_) | Self::Fault(_) | Self::Wait(_) => None,
        }
    }

    pub(super) fn of_probe(has_backlog: bool) -> Self {
        match has_backlog {
            true => Self::Fault(fault(FaultKind::Unavailable, None, "backlog".to_owned())),
            false => Self::Adjusted(Vec::new()),
        }
    }

    pub(super) fn of_adjustment(result: Result<Vec<AdjustedCounter>, ActionError>) -> Self {
        match result {
            Ok(limits) => Self::Adjusted(limits),
            Err(ActionError::Used) => Self::Rejected(Rejection::ReceiptUsed),
            Err(ActionError::Unknown) => Self::Rejected(Rejection::UnknownReceipt),
            Err(error @ ActionError::Unreachable) => {
                Self::Fault(fault(FaultKind::Unavailable, None, error.to_string()))
            }
            Err(error @ ActionError::Nothing { .. }) => {
                let field = Some("id".to_owned());
                Self::Fault(fault(FaultKind::BadRequest, field, error.to_string()))
            }
        }
    }

    /// Appends the frame that responds to request `id`.
    pub(super) fn write<L: Limiter>(&self, limiter: &L, id: u64, output: &mut Vec<u8>) {
        if self.put(limiter, id, output).is_err() {
            let message = "the response exceeds the maximum frame size".to_owned();
            let written =
                Self::Fault(fault(FaultKind::TooLarge, None, message)).put(limiter, id, output);
            debug_assert!(written.is_ok(), "this fault is short");
        }
    }

    fn put<L: Limiter>(
        &self,
        limiter: &L,
        id: u64,
        output: &mut Vec<u8>,
    ) -> Result<(), CodecError> {
        frame::put_versioned(output, self.version(), id, |body| match self {
            Self::Answer(decision) => client::put_decision(body, decision),
            Self::Fault(fault) => client::put_fault(body, fault),
            Self::Rejected(rejection) => client::put_rejection(body, *rejection),
            Self::Adjusted(limits) => client::put_adjusted(body, limits),
            Self::Wait(longest) => client::put_wait(body, *longest),
            Self::Receipted(decision) => put_receipted(limiter, decision, body),
            Self::Http(http) => put_http(limiter, http, body),
        })
    }

    /// The version byte of its frame.
    fn version(&self) -> u8 {
        let waits_or_leases = match self {
            Self::Wait(_) => true,
            Self::Receipted(decision) => decision.is_leased(),
            Self::Http(http) => http.outcome.as_ref().is_ok_and(Decision::is_leased),
            Self::Answer(_) | Self::Fault(_) | Self::Rejected(_) | Self::Adjusted(_) => false,
        };
        match waits_or_leases {
            true => LEASE_VERSION,
            false => CLIENT.oldest(),
        }
    }
}

fn put_http<L: Limiter>(
    limiter: &L,
    http: &HttpOutcome,
    body: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let outcome = http.outcome.as_ref();
    let mut response = render_response(limiter, outcome, &http.policy, http.accepts_html);
    for (name, value) in [(&REPORT, &http.wanted_reports), (&FIELDS, &http.fields)] {
        if let Some(value) = value.as_ref().and_then(|it| it.to_str().ok()) {
            response.headers.extend([name.as_str(), "\n", value, "\n"]);
        }
    }
    client::put_http_response(body, &response)?;
    outcome.map_or(Ok(()), |decision| put_receipted(limiter, decision, body))
}

fn put_receipted<L: Limiter>(
    limiter: &L,
    decision: &Decision,
    body: &mut Vec<u8>,
) -> Result<(), CodecError> {
    let sealer = ReceiptSealer::at(limiter.now(), limiter);
    let (mut receipt, mut permit_id) = (String::new(), None);
    sealer.id(decision, |text| receipt.push_str(text));
    sealer.permit_id(decision, |text| permit_id = Some(text.to_owned()));
    let interval = decision.is_leased().then_some(RENEWAL_INTERVAL);
    client::put_receipted(body, decision, &receipt, permit_id.as_deref(), interval)
}

/// The most bytes of each text in a fault. Faults quote client input and must fit in a frame.
const MAX_FAULT_TEXT: usize = 1024;

pub(super) fn fault_of_frame(error: FrameError) -> client::Fault {
    let kind = match error {
        FrameError::TooShort { .. } => FaultKind::Malformed,
        FrameError::TooLong { .. } => FaultKind::TooLarge,
    };
    fault(kind, None, error.to_string())
}

pub(super) fn fault_of_check(error: CheckError) -> client::Fault {
    let (cause, invalid) = Fault::of_check(error);
    let kind = match cause {
        Cause::Field => FaultKind::BadRequest,
        Cause::UnknownPolicy => FaultKind::UnknownPolicy,
        Cause::InlineOff => FaultKind::InlineOff,
    };
    client::Fault {
        kind,
        ..bad_request(invalid)
    }
}

pub(super) fn bad_request(invalid: Fault) -> client::Fault {
    let message = format!(
        "{}; expected: {}",
        truncate(invalid.problem),
        invalid.expected
    );
    fault(
        FaultKind::BadRequest,
        Some(truncate(invalid.field)),
        message,
    )
}

/// Shortens a text that may quote client input.
fn truncate(mut text: String) -> String {
    if text.len() > MAX_FAULT_TEXT {
        text.truncate(text.floor_char_boundary(MAX_FAULT_TEXT));
        text.push_str("...");
    }
    text
}

pub(super) const fn fault(
    kind: FaultKind,
    field: Option<String>,
    message: String,
) -> client::Fault {
    client::Fault {
        kind,
        field,
        message,
    }
}
