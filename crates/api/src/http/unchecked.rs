//! The header in which a client reports the requests that it admitted while no node responded.

use http::{HeaderMap, HeaderName};

use super::request::has_header;
use crate::{
    endpoint::{Endpoint, MAX_UNCHECKED},
    operator::Operator,
};

static HEADER: HeaderName = HeaderName::from_static("tollgate-unchecked");

/// Passes on the count of an authorized request, if it has one.
#[inline]
pub(super) fn report(operator: &impl Operator, endpoint: Endpoint, headers: &HeaderMap) {
    if has_header(headers, &HEADER)
        && endpoint.takes_unchecked_count()
        && let Some(count) = count(headers)
        && let Some(inspector) = operator.inspector()
    {
        inspector.count_unchecked(count);
    }
}

/// The reported count. An invalid one is ignored, because a report must not fail the check that carries it.
fn count(headers: &HeaderMap) -> Option<u32> {
    let count = headers.get(&HEADER)?.to_str().ok()?.parse().ok()?;
    (1..=MAX_UNCHECKED).contains(&count).then_some(count)
}
