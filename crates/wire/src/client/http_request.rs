//! An end user's HTTP request as middleware describes it, and the response that the node chooses for it.
//!
//! A list is one string in which a line feed ends each item, so that decoding allocates nothing for it.

use serde::{Deserialize, Serialize};

use super::{Fault, FaultKind, ReceiptedAnswer, answer::RawReply};
use crate::codec::{self, CodecError};

/// The fields of `POST /v1/check-request` that a [`Check`](super::Check) lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRequest<'a> {
    pub peer: &'a str,
    pub method: &'a str,
    pub target: &'a str,
    /// A list of names and values in turn.
    pub headers: &'a str,
    /// A list of addresses and networks.
    pub trusted_proxies: &'a str,
    /// As the header `Tollgate-Reading`. It may also carry [`undelivered`](Self::undelivered).
    pub reading: &'a str,
    /// As the header `Tollgate-Unchecked`.
    pub unchecked: u32,
}

impl HttpRequest<'_> {
    /// The `peer` of a request whose connection has no known address.
    pub const NO_PEER: &'static str = "unknown";
    const UNDELIVERED: &'static str = "undelivered=";

    /// Adds a count to `reading` as its first entry, because nodes look for `report=refund` at the end.
    #[must_use]
    pub fn reading_with_undelivered(reading: &str, count: u32) -> String {
        format!("{}{count}, {reading}", Self::UNDELIVERED)
    }

    /// As the header `Tollgate-Undelivered`.
    #[must_use]
    pub fn undelivered(&self) -> Option<u32> {
        let entries = self.reading.strip_prefix(Self::UNDELIVERED)?;
        entries.split(',').next()?.parse().ok()
    }
}

/// The response header with the next [`PartialRequest::fields`].
pub const FIELDS_HEADER: &str = "tollgate-fields";

/// What middleware adds to an [`HttpRequest`] that holds only what the policy reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialRequest<'a> {
    /// As the member `fields` of `POST /v1/check-request`.
    pub fields: &'a str,
    /// Whether the application has listed its proxies, even if there are none.
    pub states_proxies: bool,
}

impl PartialRequest<'_> {
    const FIELD: &'static str = "fields";

    /// The fault that asks for a repeat with these fields. Nothing was charged.
    #[must_use]
    pub fn incomplete(fields: String) -> Fault {
        Fault {
            kind: FaultKind::BadRequest,
            field: Some(Self::FIELD.to_owned()),
            message: fields,
        }
    }

    /// The fields of an [`incomplete`](Self::incomplete) fault.
    #[must_use]
    pub fn fields_of(fault: &Fault) -> Option<&str> {
        (fault.field.as_deref() == Some(Self::FIELD)).then_some(&fault.message)
    }
}

/// What middleware declares about a request and about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declarations<'a> {
    /// The limits that have already charged the request, separated by spaces.
    pub charged: &'a str,
    /// Whether the middleware renews leased permits.
    pub renews: bool,
    pub wait: Wait,
}

/// What the node does with a request that a limit lets wait. Only append variants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// Refuses it.
    #[default]
    Never,
    /// Responds with [`Response::Wait`](super::Response::Wait).
    Ask,
    /// Holds it for at most this many nanoseconds.
    For(u64),
}

/// What `POST /v1/check-request` would respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    pub status: u16,
    /// A list of names and values in turn.
    pub headers: String,
    /// The JSON of a refusal; empty for an admission.
    pub refusal: String,
    /// Whether a limit of the check counts failures, and so needs a report.
    pub counts_failures: bool,
}

/// The response to an [`HttpRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpAnswer {
    pub response: HttpResponse,
    /// `None` if the request was refused for an invalid attribute.
    pub decision: Option<ReceiptedAnswer>,
}

/// Appends the start of an [`HttpAnswer`] to a body. Its decision, if it has one, must follow.
pub fn put_http_response(body: &mut Vec<u8>, response: &HttpResponse) -> Result<(), CodecError> {
    let head = RawReply::Http {
        status: response.status,
        headers: &response.headers,
        refusal: &response.refusal,
        counts_failures: response.counts_failures,
    };
    codec::put(body, &head)
}

/// Reads a list of header names and values.
pub fn header_pairs(list: &str) -> impl Iterator<Item = (&str, &str)> {
    let mut items = list.split_terminator('\n');
    std::iter::from_fn(move || items.next().zip(items.next()))
}
