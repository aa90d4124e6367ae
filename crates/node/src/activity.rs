//! Wakes the node's maintenance task, which sleeps while the node is idle.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::sync::Notify;
use tollgate_limit::Nanos;

#[derive(Debug, Default)]
pub(crate) struct Activity {
    is_busy: AtomicBool,
    wake: Notify,
    slack: AtomicU64,
}

impl Activity {
    /// Call this after changing a counter. Under load this costs one atomic read.
    #[inline]
    pub(crate) fn touch(&self) {
        if !self.is_busy.load(Ordering::Relaxed) {
            self.is_busy.store(true, Ordering::Relaxed);
            self.wake();
        }
    }

    /// Whether [`touch`](Self::touch) was called since the last call.
    pub(crate) fn take(&self) -> bool {
        self.is_busy.swap(false, Ordering::Relaxed)
    }

    /// Signals that a link needs attention.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    pub(crate) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// The time to add to failure detection timeouts because the maintenance task runs late.
    pub(crate) fn slack(&self) -> Nanos {
        Nanos::new(self.slack.load(Ordering::Relaxed))
    }

    pub(crate) fn set_slack(&self, slack: Nanos) {
        self.slack.store(slack.as_nanos(), Ordering::Relaxed);
    }
}
