//! The headers in which a client reports what no node has seen: the requests that it admitted
//! unchecked, and the refunds and settlements that it could not deliver.

use http::{HeaderMap, HeaderName};

use super::request::has_header;
use crate::{
    endpoint::{Endpoint, MAX_UNCHECKED},
    limiter::Limiter,
};

static UNCHECKED: HeaderName = HeaderName::from_static("tollgate-unchecked");
static UNDELIVERED: HeaderName = HeaderName::from_static("tollgate-undelivered");

/// Passes on the counts of an authorized request, if it has any.
#[inline]
pub(super) fn report(limiter: &impl Limiter, endpoint: Endpoint, headers: &HeaderMap) {
    if (has_header(headers, &UNCHECKED) || has_header(headers, &UNDELIVERED))
        && endpoint.takes_unchecked_count()
    {
        if let Some(count) = count(headers, &UNCHECKED) {
            limiter.count_unchecked(count);
        }
        if let Some(count) = count(headers, &UNDELIVERED) {
            limiter.count_undelivered(count);
        }
    }
}

/// The reported count. An invalid one is ignored, because a report must not fail the check that carries it.
fn count(headers: &HeaderMap, name: &HeaderName) -> Option<u32> {
    let count = headers.get(name)?.to_str().ok()?.parse().ok()?;
    (1..=MAX_UNCHECKED).contains(&count).then_some(count)
}
