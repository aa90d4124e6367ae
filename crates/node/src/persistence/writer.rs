//! Decides when to append changed counters to the log on disk, and when to replace the log with a snapshot.
//!
//! Changed counters collect in a buffer in memory, the *journal*. The writer appends the journal to the log once per
//! save interval. The node also puts a few records about the cluster's membership in the journal.
//!
//! The log would grow forever, so the writer sometimes saves a *snapshot* of all counters, and then deletes the records
//! from before the snapshot. A snapshot also repairs a *gap*: changes that never reached the log, because the journal
//! overflowed or a write failed.
//!
//! After a restart, the disk still has the *old log*, that of the previous run. The node takes a while to restore the
//! old log's counters, and a snapshot would lack them until then. So the old log has three states ([`OldLog`]):
//!
//! 1. `Needed`: the node is still restoring. The writer only appends, and deletes nothing. A gap has to wait.
//! 2. `Obsolete`: the node sets this when it has finished. The writer at once replaces the old log with a snapshot.
//! 3. `Deleted`: the normal state. The writer takes a snapshot after a gap, or when the log is too large ([`LogSize`]).
//!
//! At shutdown, the writer saves the node's last changes. It then repairs a gap in any of the three states, but it
//! still never deletes an old log that is `Needed`.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::time::{sleep, timeout_at};
use tollgate_limit::{LimitId, Nanos, SHARD_COUNT, Series, SlotSet};
use tollgate_store::{LimitMemory, Store, StoreStats};
use tollgate_telemetry::live_evictions;
use tracing::error;

use super::{
    Replay, Storage,
    recovery::Recovery,
    replay::Loader,
    roster::Roster,
    writer_health::{Backoff, WriterHealth, final_attempts},
};
use crate::{
    clock::{Clock as _, TokioClock},
    fallback_counters::FallbackCounters,
    owner::LocalNode,
    persistence_state::PersistenceState,
};

/// How often the writer wakes without changes to save. Counters expire meanwhile, so a snapshot may shrink the log.
const IDLE_CHECK: Nanos = Nanos::from_millis(60_000);

#[derive(Debug)]
pub(super) struct Writer {
    /// The node's instructions to this task, and this task's health.
    state: Arc<Mutex<WriterState>>,
    storage: Box<dyn Storage>,
    /// Has the store with the live counters.
    local: Weak<LocalNode>,
    persistence: Arc<PersistenceState>,
    clock: TokioClock,
    save_interval: Nanos,
    /// Set when a write fails or the journal has overflowed. Cleared when a snapshot starts.
    has_gap: bool,
    backoff: Backoff,
    size: LogSize,
}

impl Writer {
    pub(super) fn new(
        storage: Box<dyn Storage>,
        local: &Arc<LocalNode>,
        persistence: &Arc<PersistenceState>,
        state: &Arc<Mutex<WriterState>>,
        save_interval: Nanos,
    ) -> Self {
        Self {
            state: Arc::clone(state),
            storage,
            local: Arc::downgrade(local),
            persistence: Arc::clone(persistence),
            clock: local.clock.clone(),
            save_interval,
            has_gap: false,
            backoff: Backoff::default(),
            size: LogSize::default(),
        }
    }

    /// Saves changes until the node shuts down or is dropped. If the old log is still unread, the [`Loader`] first
    /// reads it into the empty [`Replay`].
    pub(super) async fn run(mut self, unread_log: Option<(Loader, Replay)>) {
        if let Some((loader, replay)) = unread_log
            && loader.load(&mut *self.storage, replay).await.is_err()
        {
            // The node has stopped while the old log was still unreadable, so nothing from this run was saved.
            error!("stopping before the last counters were saved; check the disk of data_dir");
            return;
        }
        loop {
            self.wait_until_write_is_due().await;
            let Some(local) = self.local.upgrade() else {
                return;
            };
            if self.has_gap && self.is_snapshot_urgent() {
                // The next write is a snapshot, here or in `write_final`, and so is every retry until one succeeds. The
                // snapshot makes the journal's records redundant, and they may be far larger than it is.
                drop(self.persistence.journal.take());
            }
            let final_changes = self.state.lock().final_changes.take();
            if let Some(changes) = final_changes {
                return self.write_final(&local.store, &changes).await;
            }
            self.begin_write();
            let result = if self.is_snapshot_urgent() || self.poll_compaction(&local.store) {
                self.write_snapshot(&local.store).await
            } else {
                self.append_journal().await
            };
            self.end_write(&result);
        }
    }

    /// Returns when the journal or a snapshot is due and any backoff is over, or at once at shutdown.
    async fn wait_until_write_is_due(&self) {
        let journal = &self.persistence.journal;
        let idle_until = self.clock.now().saturating_add(IDLE_CHECK);
        while self.state.lock().final_changes.is_none() {
            let write_at = self.backoff.delay(match self.is_snapshot_urgent() {
                true => Nanos::ZERO,
                false => journal.due(self.save_interval).unwrap_or(idle_until),
            });
            if write_at <= self.clock.now() {
                return;
            }
            drop(timeout_at(self.clock.instant(write_at), journal.wake.notified()).await);
        }
    }

    /// Whether a snapshot is due at once, to replace the old log or to repair a gap.
    fn is_snapshot_urgent(&self) -> bool {
        match self.old_log() {
            OldLog::Needed => false,
            OldLog::Obsolete => true,
            OldLog::Deleted => self.has_gap,
        }
    }

    /// Measures the store, and returns whether the log has become large enough to compact.
    fn poll_compaction(&mut self, store: &Store) -> bool {
        if self.size.is_small() || !self.may_delete_records() {
            return false;
        }
        let entries = entry_count(store);
        self.size.observe_entries(entries);
        self.size.needs_compaction(entries)
    }

    fn old_log(&self) -> OldLog {
        self.state.lock().old_log
    }

    fn may_delete_records(&self) -> bool {
        self.old_log() != OldLog::Needed
    }

    /// Saves the last changes at shutdown. No later write could repair a gap, so this one is retried a few times.
    async fn write_final(&mut self, store: &Store, changes: &FinalChanges) {
        let FinalChanges { stopped_at, series } = changes;
        for pause in final_attempts() {
            self.persistence.journal.push_series(*stopped_at, series);
            // The next start needs the time of the shutdown, even if nothing has changed.
            self.persistence.save_timestamp(*stopped_at);
            self.begin_write();
            // This is the last chance to repair a gap, so take a snapshot even if the old log is still needed.
            let result = if self.has_gap || self.is_snapshot_urgent() {
                self.write_snapshot(store).await
            } else {
                self.append_journal().await
            };
            self.end_write(&result);
            // `result` alone does not show success: a write can succeed after the journal has overflowed. Both that and
            // a failed write leave a gap.
            if !self.has_gap {
                if self.size.is_worth_compacting_at_stop() && self.may_delete_records() {
                    // Everything is saved, and a failed snapshot leaves the log in place.
                    drop(self.write_snapshot(store).await);
                }
                return;
            }
            if result.is_err()
                && let Some(pause) = pause
            {
                sleep(pause.into()).await;
            }
        }
        error!("stopping before the last counters were saved; check the disk of data_dir");
    }

    /// Publishes when the write began, so that the node can notice a disk that hangs.
    fn begin_write(&self) {
        let now = self.clock.now();
        self.state.lock().health.begin_write(now);
    }

    /// Publishes the result of a write. A failure leaves a gap, and delays the next write.
    fn end_write(&mut self, result: &io::Result<()>) {
        let storage_bytes = self.storage.bytes();
        let now = self.clock.now();
        let health = &mut self.state.lock().health;
        health.end_write(storage_bytes);
        if let Err(error) = result {
            health.record_failure(error.to_string());
            self.has_gap = true;
            self.backoff.handle_failure(now);
        } else if !self.has_gap && health.record_repair(now) {
            self.backoff.handle_repair();
        }
    }

    async fn append_journal(&mut self) -> io::Result<()> {
        let pending = self.persistence.journal.take();
        self.has_gap |= pending.has_overflowed;
        if !pending.blocks.is_empty() {
            self.storage.append(pending.blocks).await?;
            self.size.log_bytes += pending.bytes;
            let now = self.clock.now();
            self.state.lock().health.record_progress(now);
        }
        Ok(())
    }

    /// Writes the whole store, and then deletes the older records if it may.
    async fn write_snapshot(&mut self, store: &Store) -> io::Result<()> {
        // `rotate` marks the current end of the log. `trim`, below, deletes everything before that mark.
        self.storage.rotate();
        // Read the state before exporting any counter. If the node finishes restoring during the export, the snapshot
        // may lack some restored counters, so the old log must stay.
        let old_log = self.old_log();
        if old_log == OldLog::Obsolete {
            self.back_up_old_log_if_evicted(store)?;
        }
        // The snapshot covers every change that was lost so far. A failure or an overflow from here on is a new gap.
        self.has_gap = false;
        self.size.log_bytes = 0;
        self.repeat_membership_records();
        self.append_all_counters(store).await?;
        if old_log != OldLog::Needed {
            self.storage.trim()?;
            self.state.lock().old_log = OldLog::Deleted;
        }
        self.size.handle_snapshot(entry_count(store));
        Ok(())
    }

    /// Puts the records about membership in the journal again, because their earlier copies are about to be deleted.
    /// They are the member list (`roster`), and the list of the processes that have left the cluster (departures).
    fn repeat_membership_records(&self) {
        let now = self.clock.now();
        if let Some(roster) = &self.state.lock().roster {
            roster.save(now, &self.persistence.journal);
        }
        self.persistence.save_departures(now);
    }

    /// Appends the whole store to the log, one shard at a time. The counters pass through the journal, so the changes
    /// that arrive meanwhile are saved along with them.
    async fn append_all_counters(&mut self, store: &Store) -> io::Result<()> {
        let mut series = Vec::new();
        for shard in 0..SHARD_COUNT {
            let (now, journal) = (self.clock.now(), &self.persistence.journal);
            series.clear();
            store.export(now, &slots_of_shard(shard), &mut series);
            journal.push_series(now, &series);
            let journal_due = journal.due(self.save_interval);
            if journal_due.is_some_and(|due| due <= now) {
                self.append_journal().await?;
            }
        }
        self.append_journal().await
    }

    /// Backs up the old log if its counters did not all fit in memory. An evicted counter is missing from the snapshot,
    /// so deleting the old log could lose it.
    fn back_up_old_log_if_evicted(&mut self, store: &Store) -> io::Result<()> {
        let state = self.state.lock();
        let replayed = state.replayed;
        // This number is set only below, after a backup. If a snapshot then fails, its retry needs no second backup.
        let is_backed_up = state.evicted_during_restore > 0;
        drop(state);
        if is_backed_up || !replayed.has_counters() {
            return Ok(());
        }
        // The old log was read into a temporary store, and its counters then moved to the live store. Either store may
        // have evicted counters that had not expired.
        let evicted = live_evictions(&replayed.stats) + live_evictions(&store.stats());
        if evicted > 0 {
            let backup_path = self.storage.keep()?;
            error!(
                dropped = evicted,
                kept_in = backup_path.as_ref().map(|path| display(path.display())),
                "saved counters do not fit in max_memory_mb; raise it, and restore the files in \
                 `kept_in`"
            );
            self.state.lock().evicted_during_restore = evicted;
        }
        Ok(())
    }
}

/// The state through which the node and its writer communicate. Its mutex is never held during I/O.
#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// What the old log contained; all zero until it has been read.
    pub(super) replayed: ReplaySummary,
    pub(super) replayed_limits: BTreeMap<LimitId, LimitMemory>,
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
        // All counts in the old log were made by other processes, which makes them `remote` to the store.
        self.stats.remote > 0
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
    stopped_at: Nanos,
    series: Vec<Series>,
}

impl FinalChanges {
    /// Stops the node's decisions, and collects the store's last changes and all of `fallback`. The unchanged counters
    /// have already been saved.
    pub(super) fn collect(local: &LocalNode, fallback: &FallbackCounters) -> Self {
        let all_slots = SlotSet::all();
        local.store.close(&all_slots);
        let now = local.clock.now();
        let mut series = Vec::new();
        let (include_unchanged, max_changes) = (false, usize::MAX);
        local
            .store
            .seal(now, &all_slots, include_unchanged, &mut series);
        fallback.withdraw(now, &all_slots, max_changes, &mut series);
        Self {
            stopped_at: now,
            series,
        }
    }
}

/// Compares the size of the log with that of the store, to decide when a snapshot is worth its cost.
#[derive(Debug, Default)]
struct LogSize {
    /// The last snapshot and everything appended since.
    log_bytes: usize,
    snapshot_bytes: usize,
    /// The [`entry_count`] of the store at the last snapshot.
    snapshot_entries: usize,
    /// The most entries that the store has had since the last snapshot.
    peak_entries: usize,
}

impl LogSize {
    /// A smaller log is not compacted while the node runs.
    const MIN_BYTES: usize = 2 << 20;
    /// A larger log is not compacted at a stop, which must not take long.
    const MAX_BYTES_AT_STOP: usize = 64 << 20;
    /// The log may be this many times the size of a snapshot.
    const MAX_GROWTH: usize = 4;
    /// The assumed size in the log of an entry that is newer than the last snapshot.
    const BYTES_PER_ENTRY: usize = 80;

    const fn handle_snapshot(&mut self, entries: usize) {
        self.snapshot_bytes = self.log_bytes;
        self.snapshot_entries = entries;
        self.peak_entries = entries;
    }

    fn observe_entries(&mut self, entries: usize) {
        self.peak_entries = self.peak_entries.max(entries);
    }

    const fn is_small(&self) -> bool {
        self.log_bytes < Self::MIN_BYTES
    }

    const fn needs_compaction(&self, entries: usize) -> bool {
        let new_entries = entries.saturating_sub(self.snapshot_entries);
        let next_snapshot_bytes = self.snapshot_bytes + new_entries * Self::BYTES_PER_ENTRY;
        let has_log_grown = self.log_bytes / Self::MAX_GROWTH > next_snapshot_bytes;
        let has_store_shrunk = self.peak_entries / Self::MAX_GROWTH > entries;
        has_log_grown || has_store_shrunk
    }

    /// Whether to leave only a snapshot behind. The next start then reads, and has on disk, each counter once.
    const fn is_worth_compacting_at_stop(&self) -> bool {
        let has_grown_by_a_quarter = self.log_bytes > self.snapshot_bytes + self.snapshot_bytes / 4;
        has_grown_by_a_quarter && self.log_bytes <= Self::MAX_BYTES_AT_STOP
    }
}

/// The number of items that a snapshot has to save.
fn entry_count(store: &Store) -> usize {
    let stats = store.stats();
    let (own_counts, counts_of_other_nodes, tombstones) =
        (stats.keys, stats.remote, stats.tombstones);
    usize::try_from(own_counts + counts_of_other_nodes + tombstones).unwrap_or(0)
}

fn slots_of_shard(shard: usize) -> SlotSet {
    let mut slots = SlotSet::new();
    slots.set_shard(shard, u64::MAX);
    slots
}
