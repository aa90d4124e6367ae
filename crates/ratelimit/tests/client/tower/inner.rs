//! A mock service that counts its calls and tracks its readiness.

use std::{
    future::{Ready, ready},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use tower_service::Service;

/// Responds with 201.
#[derive(Debug, Default)]
pub(super) struct Inner {
    calls: Arc<AtomicUsize>,
    strict: bool,
    ready: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct NotReady;

impl Inner {
    /// A service that fails if it is called before it is ready.
    pub(super) fn strict() -> Self {
        Self {
            strict: true,
            ..Self::default()
        }
    }

    /// Calls so far, of all clones.
    pub(super) fn calls(&self) -> usize {
        self.calls.load(Ordering::Relaxed)
    }
}

/// A clone does not inherit readiness.
impl Clone for Inner {
    fn clone(&self) -> Self {
        Self {
            calls: Arc::clone(&self.calls),
            strict: self.strict,
            ready: false,
        }
    }
}

impl Service<Request<Full<Bytes>>> for Inner {
    type Response = Response<Full<Bytes>>;
    type Error = NotReady;
    type Future = Ready<Result<Self::Response, NotReady>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), NotReady>> {
        self.ready = true;
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _request: Request<Full<Bytes>>) -> Self::Future {
        if self.strict && !std::mem::take(&mut self.ready) {
            return ready(Err(NotReady));
        }
        self.calls.fetch_add(1, Ordering::Relaxed);
        let mut response = Response::new(Full::default());
        *response.status_mut() = StatusCode::CREATED;
        ready(Ok(response))
    }
}
