//! The state through which the node and its disk writer communicate.
//!
//! The writer is a task, usually on a thread of its own, that reads the log of the previous run and then saves counters
//! to a new log. Both sides share one [`WriterState`] behind a mutex, which is never held during I/O.

use tollgate_limit::{Nanos, Series, StoreStats};
use tracing::{error, info};

use super::{restore_to_owners::Recovery, roster::Roster};

/// A write that makes no progress for this long counts as a failure.
const STALLED_AFTER: Nanos = Nanos::from_millis(5_000);

#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// What the old log contained; all zero until it has been read.
    pub(super) replayed: ReplaySummary,
    /// The state machine that sends the old log's counters to their owners. The writer creates it after reading that
    /// log. The node takes it from here and runs it.
    pub(super) new_recovery: Option<Recovery>,
    pub(super) old_log: OldLog,
    /// How many of the old log's counters did not fit in memory. Zero until the writer has backed up that log.
    pub(super) evicted_during_restore: u64,
    /// The last saved member list, which the writer repeats in each snapshot.
    pub(super) roster: Option<Roster>,
    /// The node sets this at shutdown. The writer saves the changes and stops.
    pub(super) final_changes: Option<FinalChanges>,
    pub(super) health: WriterHealth,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ReplaySummary {
    pub(super) stats: StoreStats,
    pub(super) is_damaged: bool,
}

impl ReplaySummary {
    pub(super) const fn has_counters(&self) -> bool {
        // All counts in the old log were made by other processes, which makes them `foreign` to the store.
        self.stats.foreign > 0
    }
}

/// The life of the previous run's log. It passes through these states in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum OldLog {
    /// It may hold the only copy of a counter, so the writer deletes nothing.
    #[default]
    Needed,
    /// The node has restored the counters, so the writer replaces the old log with a snapshot of all counters.
    Obsolete,
    Deleted,
}

/// The last changes of a node that has stopped deciding checks.
#[derive(Debug)]
pub(super) struct FinalChanges {
    pub(super) stopped_at: Nanos,
    pub(super) series: Vec<Series>,
}

/// Whether saving works, for the node's status and metrics.
#[derive(Debug, Default)]
pub(super) struct WriterHealth {
    pub(super) last_write: Option<Nanos>,
    /// Why changes are not being saved.
    pub(super) error: Option<String>,
    pub(super) failures: u64,
    /// The space that the storage uses.
    pub(super) bytes: u64,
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
            error!(error, "cannot save counters");
        }
        self.failures += 1;
        self.error = Some(error);
    }

    /// Records that the log is complete again after a failure.
    pub(super) fn record_repair(&mut self, now: Nanos) {
        info!("saving counters again");
        self.error = None;
        self.last_write = Some(now);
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
