//! The header in which a client reports the requests that it admitted while no node responded.

use http::{HeaderMap, HeaderName};

use crate::endpoint::MAX_UNCHECKED;

pub(super) static HEADER: HeaderName = HeaderName::from_static("tollgate-unchecked");

/// The reported count. An invalid one is ignored, because a report must not fail the check that carries it.
pub(super) fn count(headers: &HeaderMap) -> Option<u32> {
    let count = headers.get(&HEADER)?.to_str().ok()?.parse().ok()?;
    (1..=MAX_UNCHECKED).contains(&count).then_some(count)
}
