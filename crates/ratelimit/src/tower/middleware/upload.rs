//! Measures how long a handler waits for its request's body.
//!
//! An end user controls that time. They could make a timeout strike while the handler works, and get the work refunded.

use std::{
    any::Any,
    future::poll_fn,
    mem,
    ops::{Deref, DerefMut},
    pin::Pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use axum::body::{Body, HttpBody as _};
use http_body_util::BodyExt as _;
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
        let shared = Arc::clone(&waits);
        let polled = PolledBody {
            body: mem::take(body),
            waits: Arc::clone(&waits),
        };
        // These combinators keep the body's length. `with_trailers` adds none, but drops `polled` at the body's end.
        let metered = Pin::new(polled)
            .with_trailers(poll_fn(|_| Poll::Ready(None)))
            .inspect_frame(move |_| shared.lock().end());
        *body = Body::new(metered);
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

/// A pointer to a body. When it is pinned, each poll borrows it mutably, which starts a wait.
struct PolledBody {
    body: Body,
    waits: Arc<Mutex<Waits>>,
}

impl Deref for PolledBody {
    type Target = Body;

    fn deref(&self) -> &Body {
        &self.body
    }
}

impl DerefMut for PolledBody {
    fn deref_mut(&mut self) -> &mut Body {
        self.waits.lock().since.get_or_insert_with(clock::now);
        &mut self.body
    }
}

impl Drop for PolledBody {
    fn drop(&mut self) {
        self.waits.lock().end();
    }
}
