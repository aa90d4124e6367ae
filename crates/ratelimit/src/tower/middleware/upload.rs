//! Measures how long a handler waits for its request's body.
//!
//! An end user controls that time. They could make a timeout strike while the handler works, and get the work refunded.

use std::{
    any::Any,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, Bytes};
use http_body::{Body as _, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clock;

/// A shorter wait is a network's usual delay.
const MIN_WAIT: Duration = Duration::from_millis(100);

pub(super) struct Upload {
    served_at: Instant,
    waits: Arc<Mutex<Waits>>,
}

impl Upload {
    /// Meters a body that is axum's and is not empty. Any other type has no room for a meter.
    pub(super) fn meter(body: &mut dyn Any) -> Option<Self> {
        let body = body.downcast_mut::<Body>()?;
        if body.is_end_stream() {
            return None;
        }
        let waits = Arc::new(Mutex::new(Waits::default()));
        *body = Body::new(MeteredBody {
            body: mem::take(body),
            waits: Arc::clone(&waits),
        });
        Some(Self {
            served_at: clock::now(),
            waits,
        })
    }

    /// Whether the handler has waited for [`MIN_WAIT`] and a tenth of its time.
    pub(super) fn is_slow(&self) -> bool {
        let now = clock::now();
        let waits = self.waits.lock();
        let current = waits.since.map_or(Duration::ZERO, |since| now - since);
        waits.ended + current >= MIN_WAIT.max((now - self.served_at) / 10)
    }
}

#[derive(Default)]
struct Waits {
    /// The start of the wait in progress.
    since: Option<Instant>,
    ended: Duration,
}

impl Waits {
    fn end(&mut self) {
        if let Some(since) = self.since.take() {
            self.ended += clock::now() - since;
        }
    }
}

struct MeteredBody {
    body: Body,
    waits: Arc<Mutex<Waits>>,
}

impl http_body::Body for MeteredBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        let mut waits = self.waits.lock();
        if frame.is_ready() {
            waits.end();
        } else {
            waits.since.get_or_insert_with(clock::now);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for MeteredBody {
    fn drop(&mut self) {
        self.waits.lock().end();
    }
}
