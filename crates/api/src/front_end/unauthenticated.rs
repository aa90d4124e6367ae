//! Bounds the number and the lifetime of connections that have not authenticated. HTTP has no credentials for a whole
//! connection, so an HTTP connection counts as authenticated from its first request.
//!
//! When there are too many, the oldest is closed. Refusing the newest instead would let idle connections lock out
//! the clients that have credentials.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::Notify, time::sleep};
use tracing::{debug, warn};

/// How long a connection may stay open without authenticating.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The connections that have yet to authenticate, on all listeners. Clones share them.
#[derive(Clone, Debug)]
pub struct Unauthenticated(Arc<Mutex<Queue>>);

#[derive(Debug)]
struct Queue {
    capacity: usize,
    next_id: u64,
    /// Oldest first.
    connections: BTreeMap<u64, Arc<Notify>>,
    /// Whether an eviction was logged since the queue was last half empty.
    has_warned: bool,
}

impl Unauthenticated {
    /// The default number of such connections.
    pub const DEFAULT_CAPACITY: usize = 4096;

    /// Allows this many such connections at once.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Queue {
            capacity,
            next_id: 0,
            connections: BTreeMap::new(),
            has_warned: false,
        })))
    }

    /// Registers a new connection. One that needs no credentials counts as authenticated.
    pub(crate) fn register(&self, needs_credentials: bool) -> Authentication {
        let removed = Arc::new(Notify::new());
        let mut queue = self.lock();
        let id = queue.next_id;
        queue.next_id += 1;
        if queue.connections.len() <= queue.capacity / 2 {
            queue.has_warned = false;
        }
        if needs_credentials {
            queue.connections.insert(id, Arc::clone(&removed));
        }
        if queue.connections.len() > queue.capacity
            && let Some((_, oldest)) = queue.connections.pop_first()
        {
            oldest.notify_one();
            if !std::mem::replace(&mut queue.has_warned, true) {
                warn!(
                    limit = queue.capacity,
                    "too many connections are silent or unauthenticated; closing the oldest; find \
                     the client, or raise the open-file limit"
                );
            }
        }
        Authentication {
            queue: self.clone(),
            id,
            removed,
            is_complete: AtomicBool::new(!needs_credentials),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Default for Unauthenticated {
    fn default() -> Self {
        Self::new(Self::DEFAULT_CAPACITY)
    }
}

/// Whether one connection has authenticated.
#[derive(Debug)]
pub(crate) struct Authentication {
    queue: Unauthenticated,
    id: u64,
    /// Notified when the connection leaves the queue, by authenticating or by eviction.
    removed: Arc<Notify>,
    is_complete: AtomicBool,
}

impl Authentication {
    /// Records that the client has presented valid credentials.
    pub(crate) fn complete(&self) {
        if !self.is_complete() {
            self.is_complete.store(true, Ordering::Release);
            self.queue.lock().connections.remove(&self.id);
            self.removed.notify_one();
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Completes if the connection does not authenticate in time.
    pub(crate) async fn timed_out(&self) {
        if !self.is_complete() {
            sleep(TIMEOUT).await;
        }
        if self.is_complete() {
            std::future::pending::<()>().await;
        }
    }

    /// Runs `serving`, unless newer connections evict this one before it authenticates.
    pub(crate) async fn unless_evicted<F: Future>(&self, serving: F) -> Option<F::Output> {
        let mut serving = pin!(serving);
        if !self.is_complete() {
            tokio::select! {
                biased;
                output = &mut serving => return Some(output),
                () = self.removed.notified() => {}
            }
        }
        if self.is_complete() {
            return Some(serving.await);
        }
        debug!("closing the oldest unauthenticated connection");
        None
    }
}

impl Drop for Authentication {
    fn drop(&mut self) {
        if !self.is_complete() {
            self.queue.lock().connections.remove(&self.id);
        }
    }
}
