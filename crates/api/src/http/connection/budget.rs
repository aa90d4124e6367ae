//! Bounds the memory of unsent responses on an HTTP/2 or HTTP/3 connection.
//!
//! An HTTP/1 client that stops reading holds one response, but a multiplexed client could hold one
//! per stream. A batch therefore waits until it can reserve memory for its response, and keeps the
//! reservation until the last byte is written. All other responses are short and never wait.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{
    Request,
    body::{Body, SizeHint},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::timeouts::{Activity, UnsentGuard};
use crate::http::{request::head, response::ResponseBody};

/// The only endpoint with long responses.
const BATCH_PATH: &str = "/v1/checks";
/// The budget of one connection.
const BUDGET_BYTES: u32 = 8 << 20;
/// The reservation for a batch whose request has no known length.
const DEFAULT_RESERVATION: u32 = 1 << 20;
/// The assumed size of a response relative to its request. Each result lists all limits of its check.
const RESPONSE_TO_REQUEST_RATIO: u64 = 32;

/// The memory that one connection may hold in unsent batch responses.
#[derive(Debug)]
pub(crate) struct ResponseBudget(Arc<Semaphore>);

impl ResponseBudget {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES as usize)))
    }

    /// Reserves memory for the response if the request is a batch, waiting if necessary. Cancel safe.
    pub(crate) async fn reserve<B: Body>(
        &self,
        request: &Request<B>,
    ) -> Option<OwnedSemaphorePermit> {
        if request.uri().path() != BATCH_PATH || head::is_refused(request) {
            return None;
        }
        let bytes = estimate(&request.body().size_hint());
        // The semaphore is never closed.
        Arc::clone(&self.0).acquire_many_owned(bytes).await.ok()
    }
}

fn estimate(request: &SizeHint) -> u32 {
    let Some(length) = request.exact() else {
        return DEFAULT_RESERVATION;
    };
    u32::try_from(length.saturating_mul(RESPONSE_TO_REQUEST_RATIO))
        .map_or(BUDGET_BYTES, |bytes| bytes.min(BUDGET_BYTES))
}

/// Response bytes, with guards that are dropped once the bytes have been written.
struct UnsentBytes {
    bytes: Bytes,
    _reservation: Option<OwnedSemaphorePermit>,
    _guard: UnsentGuard,
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Makes `body` hold its reservation, and count as unsent, until it has been written.
pub(super) fn track_until_sent(
    reservation: Option<OwnedSemaphorePermit>,
    activity: &Arc<Activity>,
    body: ResponseBody,
) -> ResponseBody {
    ResponseBody::new(Bytes::from_owner(UnsentBytes {
        bytes: body.into_bytes(),
        _reservation: reservation,
        _guard: activity.queue_response(),
    }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use http_body_util::Full;
    use hyper::{Request, body::SizeHint};

    use super::{BATCH_PATH, BUDGET_BYTES, DEFAULT_RESERVATION, ResponseBudget, estimate};

    #[test]
    fn a_check_never_waits_for_batches() {
        let request = |path: &str, length| {
            let body = Full::new(Bytes::from(vec![0; length]));
            Request::post(path).body(body).unwrap()
        };
        let budget = ResponseBudget::new();
        let all = budget
            .reserve(&request(BATCH_PATH, 1 << 20))
            .now_or_never()
            .flatten();
        assert!(all.is_some());
        let (check, batch) = (request("/v1/check", 1 << 20), request(BATCH_PATH, 100));
        assert!(budget.reserve(&check).now_or_never().is_some());
        assert!(budget.reserve(&batch).now_or_never().is_none());
        drop(all);
        assert!(budget.reserve(&batch).now_or_never().is_some());
    }

    #[test]
    fn a_reservation_grows_with_the_request_up_to_the_budget() {
        let of = |length| estimate(&SizeHint::with_exact(length));
        assert!(of(26_000) > 700_000);
        assert_eq!(of(1 << 20), BUDGET_BYTES);
        assert_eq!(of(u64::MAX), BUDGET_BYTES);
        assert_eq!(estimate(&SizeHint::new()), DEFAULT_RESERVATION);
    }
}
