//! Keeps new requests from starving the ones in progress.
//!
//! The runtime polls ready tasks in order. With thousands of ready connections, a peer's response
//! would wait behind all of them, and its check would time out and fail open. A busy front end
//! therefore starts only a few requests per turn of the event loop. This does not cap the number
//! in progress, so a slow peer or client holds up nobody. The connection and stream limits bound
//! the queue.
//!
//! The pacer also measures the backlog, without a record of each check. It counts checks in two generations: new ones
//! join the current generation, and those that remain in the previous one are late.

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::yield_now};
use tollgate_limit::Nanos;

/// Requests start at once while fewer than this are in progress or queued.
const BUSY: usize = 128;
const STARTS_PER_TURN: usize = 32;
/// A check is part of the backlog once it has been in progress this long.
const LATE: Nanos = Nanos::from_millis(50);

#[derive(Debug)]
pub(crate) struct Pacer {
    /// The requests that are not part of a generation.
    requests: AtomicUsize,
    generations: [AtomicUsize; 2],
    /// The index of the current generation.
    current: AtomicUsize,
    current_since: Mutex<Nanos>,
    starts: Semaphore,
}

/// Counts a request until it is dropped.
#[derive(Debug)]
pub(crate) struct InProgress<'a>(&'a AtomicUsize);

impl Pacer {
    pub(crate) const fn new() -> Self {
        Self {
            requests: AtomicUsize::new(0),
            generations: [AtomicUsize::new(0), AtomicUsize::new(0)],
            current: AtomicUsize::new(0),
            current_since: Mutex::new(Nanos::ZERO),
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
        InProgress::new(&self.requests)
    }

    /// As [`enter`](Self::enter), for a check whose caller expects a prompt response.
    pub(crate) fn enter_check(&self) -> InProgress<'_> {
        InProgress::new(&self.generations[self.current.load(Ordering::Relaxed) % 2])
    }

    /// The number of checks that were in progress at an earlier call, at least [`LATE`] ago, and still are.
    pub(crate) fn backlog(&self, now: Nanos) -> usize {
        let mut since = self.current_since.lock();
        if now.saturating_sub(*since) < LATE {
            return 0;
        }
        let previous = self.current.load(Ordering::Relaxed) ^ 1;
        let backlog = self.generations[previous].load(Ordering::Relaxed);
        if backlog == 0 {
            self.current.store(previous, Ordering::Relaxed);
            *since = now;
        }
        backlog
    }

    /// Waits until a request that has entered may start. Cancel safe.
    pub(crate) async fn turn(&self) {
        let [first, second] = &self.generations;
        let counts = [&self.requests, first, second].map(|count| count.load(Ordering::Relaxed));
        if counts.iter().sum::<usize>() > BUSY {
            // Boxed, so that the future of a request that need not wait stays small.
            Box::pin(self.wait_for_turn()).await;
        }
    }

    async fn wait_for_turn(&self) {
        let _start = self.starts.acquire().await;
        yield_now().await;
    }
}

impl<'a> InProgress<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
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

    #[test]
    fn only_late_checks_are_a_backlog() {
        let pacer = Pacer::new();
        let backlog = |millis| pacer.backlog(Nanos::from_millis(millis));
        let _waiting_for_its_turn = pacer.enter();
        let slow = [pacer.enter_check(), pacer.enter_check()];
        assert_eq!([backlog(1000), backlog(1049)], [0, 0]);
        let _recent = pacer.enter_check();
        assert_eq!([backlog(1050), backlog(1051), backlog(9000)], [2, 2, 2]);
        drop(slow);
        assert_eq!([backlog(9001), backlog(9051)], [0, 1]);
    }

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
