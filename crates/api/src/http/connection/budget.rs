//! Answers of an HTTP/2 connection that have not left yet.
//!
//! HTTP/1 answers one request after the other, so a client that does not read holds up itself with one answer. Over HTTP/2
//! as many could wait as there are streams. So a batch takes room for its answer before it is looked at, and keeps it until
//! the answer's last byte has been written; without room it waits. Every other answer is short: a check never waits here.

use std::sync::Arc;

use bytes::Bytes;
use hyper::{
    Request,
    body::{Body, SizeHint},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::timeouts::{Activity, Handed};
use crate::http::response::Whole;

/// The call whose answers are long.
const BATCH: &str = "/v1/checks";
/// The room of one connection, in bytes.
const ROOM: u32 = 8 << 20;
/// What the answer to a batch of unknown length takes.
const UNKNOWN: u32 = 1 << 20;
/// How many times as long as its request an answer may be: each check of a batch is told all of its limits.
const GROWTH: u64 = 32;

/// The room for answers of one connection.
#[derive(Debug)]
pub(crate) struct Room(Arc<Semaphore>);

impl Room {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(ROOM as usize)))
    }

    /// Waits until there is room for the answer, if it may be a long one. Cancel safe.
    pub(crate) async fn reserve<B: Body>(
        &self,
        request: &Request<B>,
    ) -> Option<OwnedSemaphorePermit> {
        if request.uri().path() != BATCH {
            return None;
        }
        let bytes = estimate(&request.body().size_hint());
        // It is never closed.
        Arc::clone(&self.0).acquire_many_owned(bytes).await.ok()
    }
}

fn estimate(request: &SizeHint) -> u32 {
    let Some(length) = request.exact() else {
        return UNKNOWN;
    };
    u32::try_from(length.saturating_mul(GROWTH)).map_or(ROOM, |answer| answer.min(ROOM))
}

/// The bytes of an answer, with what is to end when they have left.
struct Unread {
    bytes: Bytes,
    _room: Option<OwnedSemaphorePermit>,
    _handed: Handed,
}

impl AsRef<[u8]> for Unread {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The same answer, which keeps its room until it has left.
pub(super) fn keep(
    room: Option<OwnedSemaphorePermit>,
    activity: &Arc<Activity>,
    answer: Whole,
) -> Whole {
    Whole::new(Bytes::from_owner(Unread {
        bytes: answer.into_bytes(),
        _room: room,
        _handed: activity.hand(),
    }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::FutureExt as _;
    use http_body_util::Full;
    use hyper::{Request, body::SizeHint};

    use super::{BATCH, ROOM, Room, UNKNOWN, estimate};

    #[test]
    fn a_check_never_waits_for_batches() {
        let request = |path: &str, length| {
            let body = Full::new(Bytes::from(vec![0; length]));
            Request::post(path).body(body).unwrap()
        };
        let room = Room::new();
        let all = room
            .reserve(&request(BATCH, 1 << 20))
            .now_or_never()
            .flatten();
        assert!(all.is_some());
        let (check, batch) = (request("/v1/check", 1 << 20), request(BATCH, 100));
        assert!(room.reserve(&check).now_or_never().is_some());
        assert!(room.reserve(&batch).now_or_never().is_none());
        drop(all);
        assert!(room.reserve(&batch).now_or_never().is_some());
    }

    #[test]
    fn a_batch_takes_its_part() {
        let of = |length| estimate(&SizeHint::with_exact(length));
        assert!(of(26_000) > 700_000);
        assert_eq!(of(1 << 20), ROOM);
        assert_eq!(of(u64::MAX), ROOM);
        assert_eq!(estimate(&SizeHint::new()), UNKNOWN);
    }
}
