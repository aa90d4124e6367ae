//! Keeps new requests from starving the ones in progress.
//!
//! The runtime polls ready tasks in order. With thousands of ready connections, a peer's response
//! would wait behind all of them, and its check would time out and fail open. A busy front end
//! therefore starts only a few requests per turn of the event loop. This does not cap the number
//! in progress, so a slow peer or client holds up nobody. The connection and stream limits bound
//! the queue.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::{sync::Semaphore, task::yield_now};

/// Requests start at once while fewer than this are in progress or queued.
const BUSY: usize = 128;
const STARTS_PER_TURN: usize = 32;

#[derive(Debug)]
pub(crate) struct Pacer {
    requests: AtomicUsize,
    starts: Semaphore,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
pub(crate) struct InProgress<'a>(&'a AtomicUsize);

impl Pacer {
    pub(crate) const fn new() -> Self {
        Self {
            requests: AtomicUsize::new(0),
            starts: Semaphore::const_new(STARTS_PER_TURN),
        }
    }

    /// Waits until a request may start. Cancel safe.
    pub(crate) async fn start(&self) -> InProgress<'_> {
        let in_progress = self.enter();
        self.turn().await;
        in_progress
    }

    /// Counts a request that waits for its [`turn`](Self::turn) later.
    pub(crate) fn enter(&self) -> InProgress<'_> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        InProgress(&self.requests)
    }

    /// Waits until a request that has entered may start. Cancel safe.
    pub(crate) async fn turn(&self) {
        if self.requests.load(Ordering::Relaxed) > BUSY {
            // Boxed, so that the future of a request that need not wait stays small.
            Box::pin(self.wait_for_turn()).await;
        }
    }

    async fn wait_for_turn(&self) {
        let _start = self.starts.acquire().await;
        yield_now().await;
    }
}

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;
    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn a_flood_leaves_turns_for_other_tasks_and_all_of_it_starts() {
        static PACER: Pacer = Pacer::new();
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let mut flood = JoinSet::new();
        for _ in 0..2_000 {
            flood.spawn(async {
                let _in_progress = PACER.start().await;
                STARTED.fetch_add(1, Ordering::Relaxed);
                pending::<()>().await;
            });
        }
        let other = tokio::spawn(async {
            let mut before = 0;
            for _ in 0..2_000 {
                let started = STARTED.load(Ordering::Relaxed);
                assert!(started - before <= BUSY + STARTS_PER_TURN);
                before = started;
                yield_now().await;
            }
            before
        });
        assert_eq!(other.await.unwrap(), 2_000);
        assert!(PACER.start().now_or_never().is_none());
        flood.shutdown().await;
        assert_eq!(PACER.requests.load(Ordering::Relaxed), 0);
        assert!(PACER.start().now_or_never().is_some());
    }
}
