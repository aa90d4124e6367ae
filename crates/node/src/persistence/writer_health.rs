//! Decides when a write of counters to the disk counts as stalled, and when the writer retries after a failure.

use std::iter;

use tollgate_cluster::snapshot::PersistenceSnapshot;
use tollgate_limit::Nanos;
use tracing::{error, info};

/// A write that makes no progress for this long counts as a failure.
const STALLED_AFTER: Nanos = Nanos::from_millis(5_000);
/// The pause after a failed write doubles from the first of these values to the second.
const MIN_BACKOFF: Nanos = Nanos::from_millis(500);
const MAX_BACKOFF: Nanos = Nanos::from_millis(16_000);
/// How often the write at shutdown is repeated, and after what pause. A shutdown has a few seconds to spare.
const FINAL_WRITE_RETRIES: usize = 4;
const FINAL_WRITE_PAUSE: Nanos = Nanos::from_millis(500);

/// Delays the next write after a failure.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    /// The last pause; zero while saving works.
    pause: Nanos,
    retry_at: Nanos,
}

impl Backoff {
    pub(super) fn handle_failure(&mut self, now: Nanos) {
        let doubled = self.pause.saturating_add(self.pause);
        self.pause = doubled.clamp(MIN_BACKOFF, MAX_BACKOFF);
        self.retry_at = now.saturating_add(self.pause);
    }

    /// When a write that is due at `due` may start.
    pub(super) fn delay(&self, due: Nanos) -> Nanos {
        due.max(self.retry_at)
    }

    pub(super) const fn handle_repair(&mut self) {
        self.pause = Nanos::ZERO;
    }
}

/// The attempts at the write at shutdown, each with the pause that follows its failure.
pub(super) fn final_attempts() -> impl Iterator<Item = Option<Nanos>> {
    iter::repeat_n(Some(FINAL_WRITE_PAUSE), FINAL_WRITE_RETRIES).chain([None])
}

/// Whether saving works, for the node's status and metrics.
#[derive(Debug, Default)]
pub(super) struct WriterHealth {
    last_write: Option<Nanos>,
    /// Why changes are not being saved.
    error: Option<String>,
    failures: u64,
    /// The space that the storage uses.
    bytes: u64,
    /// When the current write last made progress; `None` while the writer is idle.
    busy_since: Option<Nanos>,
}

impl WriterHealth {
    pub(super) const fn begin_write(&mut self, now: Nanos) {
        self.busy_since = Some(now);
    }

    /// Records that part of a write has reached the disk. After an error the log lacks some changes, so `last_write`
    /// stands still until [`Self::record_repair`].
    pub(super) const fn record_progress(&mut self, now: Nanos) {
        self.busy_since = Some(now);
        if self.error.is_none() {
            self.last_write = Some(now);
        }
    }

    pub(super) const fn end_write(&mut self, storage_bytes: u64) {
        self.bytes = storage_bytes;
        self.busy_since = None;
    }

    /// Counts a failure, and logs it unless it repeats the previous one.
    pub(super) fn record_failure(&mut self, error: String) {
        if self.error.as_ref() != Some(&error) {
            error!(
                error,
                "cannot save counters; checks continue from memory while the node retries, so \
                 check the disk and persistence.max_disk_mb"
            );
        }
        self.failures += 1;
        self.error = Some(error);
    }

    /// Records that the log is complete. Returns whether that ends a failure.
    pub(super) fn record_repair(&mut self, now: Nanos) -> bool {
        let has_failed = self.error.take().is_some();
        if has_failed {
            info!("saving counters again");
            self.last_write = Some(now);
        }
        has_failed
    }

    /// Records that the old log has been read, which ends any failure to read it.
    pub(super) fn record_load(&mut self) {
        self.error = None;
    }

    /// The snapshot of a node whose log was whole, and whose recovery is complete.
    pub(super) fn snapshot(&self, now: Nanos) -> PersistenceSnapshot {
        PersistenceSnapshot {
            last_write_age: self.last_write.map(|at| now.saturating_sub(at).into()),
            error: self.error.clone(),
            failures: self.failures,
            bytes: self.bytes,
            damaged: false,
            incomplete: false,
        }
    }

    /// Counts a stalled write as a failure, once. The node calls this, because the writer is blocked on the disk.
    pub(super) fn detect_stall(&mut self, now: Nanos) {
        let is_stalled = |since| now.saturating_sub(since) >= STALLED_AFTER;
        if self.busy_since.is_some_and(is_stalled) {
            self.busy_since = None;
            self.record_failure("the disk is not responding".to_owned());
        }
    }
}
