//! Tells a peer which limit each key belongs to, so that it can share its memory among the limits.
//!
//! A frame of this version starts with a list of ids, and continues with a message of version 1. A shape has one id,
//! which applies to every key that uses the shape. A batch or a report has one for each series.

use tollgate_limit::{LimitId, Series};

use crate::{
    codec::{self, CodecError},
    replica::MAX_BATCH,
};

/// The version byte of these frames.
pub const VERSION: u8 = 5;

/// Appends the list. Each id is combined with its predecessor by XOR, so that a repeated one takes one byte.
pub fn put(body: &mut Vec<u8>, ids: impl ExactSizeIterator<Item = LimitId>) {
    codec::put_u64(body, ids.len() as u64);
    let mut previous = 0;
    for LimitId(id) in ids {
        codec::put_u64(body, (id ^ previous).into());
        previous = id;
    }
}

/// Takes the list off the body of a frame. It is empty if the frame has another `version`.
///
/// # Errors
/// [`CodecError`] if it is malformed.
pub fn take(version: u8, body: &mut &[u8]) -> Result<Vec<LimitId>, CodecError> {
    if version != VERSION {
        return Ok(Vec::new());
    }
    let mut ids = codec::take_list(body, MAX_BATCH, |body| codec::take(body).map(LimitId))?;
    let mut previous = 0;
    for LimitId(id) in &mut ids {
        *id ^= previous;
        previous = *id;
    }
    Ok(ids)
}

/// Gives each decoded series its id.
pub fn apply(series: &mut [Series], ids: impl IntoIterator<Item = LimitId>) {
    for (series, id) in series.iter_mut().zip(ids) {
        series.key = series.key.with_limit(id);
    }
}
