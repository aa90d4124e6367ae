//! The released functions that take a [`Decision`].

use tollgate_limit::Decision;

use super::{put_decided, put_decided_with_receipts};
use crate::CodecError;

/// Appends the answer to a check to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] with more limits than a policy can have.
pub fn put_decision(body: &mut Vec<u8>, decision: &Decision) -> Result<(), CodecError> {
    put_decided(body, &decision.into())
}

/// Appends a decision and its receipts to a body.
///
/// # Errors
/// [`CodecError::TooLarge`] with more limits than a policy can have.
pub fn put_receipted(
    body: &mut Vec<u8>,
    decision: &Decision,
    receipt: &str,
    permit_id: Option<&str>,
) -> Result<(), CodecError> {
    put_decided_with_receipts(body, &decision.into(), receipt, permit_id)
}
