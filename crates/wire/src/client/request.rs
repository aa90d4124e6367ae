//! The requests of a client.

use serde::{Deserialize, Serialize};
use tollgate_limit::Nanos;

use super::{Check, Declarations, HttpRequest, Pairs, PartialRequest, Wait};
use crate::{
    codec::{self, CodecError},
    version::{CLIENT, LEASE_VERSION},
};

/// The most permit ids in a [`Request::Renew`].
pub const MAX_RENEWED: usize = 1000;

/// A request. `C` is a [`Check`] when reading and a reference to one when writing. Only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request<'a, C> {
    /// Decides a check.
    Check(C),
    /// Decides a check and returns its receipt.
    CheckWithReceipt(C),
    /// The same, but only for a client that may settle it.
    Reserve(C),
    /// Decides a check, including its concurrency limits.
    Acquire(C),
    /// Subtracts the cost of a check without a receipt.
    RefundCost(C),
    /// Removes the charge of a receipt.
    Refund(&'a str),
    /// Replaces an estimate with the actual cost.
    Settle {
        /// The receipt of the estimate.
        receipt: &'a str,
        /// For limits that charge the request's cost.
        cost: Option<u64>,
        /// For limits that charge an attribute, as decimal numbers.
        #[serde(borrow)]
        attributes: Pairs<'a>,
    },
    /// Reports an outcome to limits that count failures.
    Report {
        /// The receipt of the check.
        receipt: &'a str,
        /// Whether the operation failed.
        failed: bool,
    },
    /// Returns the permits of a permit id.
    Release(&'a str),
    /// As `Reserve`, with a receipt that lasts at least this many nanoseconds.
    ReserveFor(C, u64),
    /// Pauses the keys of a check, or only that of one limit, for this many nanoseconds.
    Pause(C, #[serde(borrow)] Option<&'a str>, u64),
    /// Keeps the numbers of the later variants, like the next two.
    Unused11,
    Unused12,
    Unused13,
    /// Removes the charges of a receipt to some limits. A line feed ends each of their names.
    RefundLimits(&'a str, &'a str),
    /// Decides an HTTP request and takes its permits, or with a status, reports its response. The check's attributes
    /// replace those that the node derives.
    PartialHttp(
        C,
        #[serde(borrow)] Box<HttpRequest<'a>>,
        #[serde(borrow)] PartialRequest<'a>,
        Option<u16>,
    ),
    /// As `PartialHttp`, with declarations.
    DeclaredHttp(
        C,
        #[serde(borrow)] Box<HttpRequest<'a>>,
        #[serde(borrow)] PartialRequest<'a>,
        Option<u16>,
        #[serde(borrow)] Declarations<'a>,
    ),
    /// Gets an empty adjustment at once, or a fault if earlier requests of the stream are still in progress.
    Probe,
    /// As `Acquire`, for a client that renews leased permits.
    AcquireLease(C),
    /// Renews the leases of permit ids. A line feed ends each.
    Renew(&'a str),
    /// Ends the wait of the request that has this frame's id. It has no response of its own.
    Cancel,
}

/// The number of variants of [`Request`].
const REQUESTS: u32 = 21;

impl<C> Request<'_, C> {
    /// The version byte of its frame.
    #[must_use]
    pub const fn version(&self) -> u8 {
        if matches!(
            self,
            Self::DeclaredHttp(..)
                | Self::Probe
                | Self::AcquireLease(_)
                | Self::Renew(_)
                | Self::Cancel
        ) {
            LEASE_VERSION
        } else {
            CLIENT.oldest()
        }
    }

    /// How long the node may hold it, if it is a waiter.
    #[must_use]
    pub const fn max_wait(&self) -> Option<Nanos> {
        if let Self::DeclaredHttp(.., declared) = self
            && let Wait::For(nanos) = declared.wait
        {
            return Some(Nanos::new(nanos));
        }
        None
    }
}

/// Appends a request to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] if it has too many attributes or does not fit into a frame.
#[inline]
pub fn put_request(
    body: &mut Vec<u8>,
    request: &Request<'_, &Check<'_>>,
) -> Result<(), CodecError> {
    super::put_bounded(body, request)
}

/// Reads a request without validating its values.
///
/// # Errors
/// [`CodecError`] if the body is not exactly one request.
#[inline]
pub fn read_request(mut body: &[u8]) -> Result<Request<'_, Check<'_>>, CodecError> {
    let request = codec::take(&mut body)?;
    codec::end(body)?;
    Ok(request)
}

/// Whether a body has a request type that this build does not serve.
#[must_use]
#[inline]
pub fn is_unknown_request(mut body: &[u8]) -> bool {
    matches!(codec::take::<u32>(&mut body), Ok(11..=13 | REQUESTS..))
}

/// Appends a check to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] with more attributes than [`MAX_ATTRIBUTES`](tollgate_limit::MAX_ATTRIBUTES),
/// or if it does not fit into a frame.
#[inline]
pub fn put_check(body: &mut Vec<u8>, check: &Check<'_>) -> Result<(), CodecError> {
    put_request(body, &Request::Check(check))
}

/// Reads a check without validating its values.
///
/// # Errors
/// [`CodecError`] if the client sent a malformed check.
#[inline]
pub fn read_check(body: &[u8]) -> Result<Check<'_>, CodecError> {
    let Request::Check(check) = read_request(body)? else {
        return Err(CodecError::Malformed);
    };
    Ok(check)
}
