//! The released functions that take a [`Decision`].

use tollgate_limit::{Decision, HashKey};

use crate::{
    CodecError,
    client::{put_decided, put_decided_with_receipts},
    receipt::{Contents, seal_check},
};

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

/// Builds the receipt of a decision and passes it to `write`. `made` is the decision's Unix time in seconds.
///
/// # Errors
/// [`CodecError::TooLarge`] if the decision has more limits, or longer attribute names, than a valid
/// check can. `write` is not called.
pub fn seal(
    decision: &Decision,
    contents: Contents,
    made: u64,
    key: &HashKey,
    write: impl FnOnce(&str),
) -> Result<(), CodecError> {
    seal_check(&decision.into(), contents, made, key, write)
}
