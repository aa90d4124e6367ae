//! The task that keeps a node's counters in a *log* on disk, so that they survive a restart.
//!
//! At the start, the writer reads the previous run's log into a [`Replay`], and leaves the counters for the node. The
//! node then *restores* them: it sends them to their current owners, and a [`Recovery`] tracks how far it has got.
//! Meanwhile and afterwards, changed counters collect in a buffer, the *journal*, which the writer appends to the log.
//!
//! The log grows with every change. To compact it, the writer saves a snapshot of the store and then *trims* (deletes)
//! the older log. During the restore, that log may hold the only copy of a counter, so the writer trims nothing until
//! the node sets `may_trim`. From then on, the writer takes a snapshot:
//!
//! - once, to replace the log of the previous run;
//! - when the log is [`GROWTH`] times the size of the live state;
//! - at a clean stop, if the log has outgrown the last snapshot by a quarter, unless it is over 64 MiB;
//! - when the log has a *gap*: changes lost to a full journal or a failed write. Retries back off exponentially.
//!
//! Besides counters, the log has two records about membership. The *roster* lists the processes that hold the counters.
//! A *departure* says that the cluster has continued without some process. Each snapshot repeats both.

use std::{
    io,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{sleep, timeout_at},
};
use tollgate_limit::{Nanos, SEND_AFTER, SHARD_COUNT, Series, SlotSet, Store, StoreStats};
use tracing::{error, field::display, info};

use super::{Replay, Storage, membership::Roster, recovery::Recovery};
use crate::{
    clock::{Clock as _, TokioClock},
    config::ControlHost,
    owner::LocalNode,
    persistence_state::PersistenceState,
    telemetry::memory::live_evictions,
};

/// How long a change takes to reach the journal: the replication delay plus one maintenance tick.
pub(crate) const JOURNAL_LAG: Nanos = SEND_AFTER.saturating_add(Nanos::from_millis(50));
/// How often an idle node checks whether most of its log has expired.
const IDLE_CHECK: Nanos = Nanos::from_millis(60_000);
const STALLED_AFTER: Nanos = Nanos::from_millis(5_000);
const FIRST_RETRY: Nanos = Nanos::from_millis(500);
const LONGEST_RETRY: Nanos = Nanos::from_millis(16_000);
/// How often the last write is repeated, and after what pause. A shutdown has a few seconds to spare.
const LAST_WRITE_RETRIES: usize = 4;
const LAST_WRITE_PAUSE: Nanos = Nanos::from_millis(500);
/// A smaller log is not compacted.
const MIN_LOG_BYTES: usize = 2 << 20;
/// The log may be this many times the size of the live state.
const GROWTH: usize = 4;
/// A larger log is not compacted at a stop, which must not take long.
const MAX_LOG_BYTES_AT_STOP: usize = 64 << 20;
/// The assumed size in the log of a *cell* (an entry of the store) that is newer than the last snapshot.
const BYTES_PER_CELL: usize = 80;

#[derive(Debug)]
pub(super) struct Writer {
    /// Control: the progress and errors of this task, and the node's instructions to it.
    pub(super) state: Arc<Mutex<WriterState>>,
    storage: Box<dyn Storage>,
    local: Weak<LocalNode>,
    /// Data: the journal, the counters read from the log, and the departures.
    shared: Arc<PersistenceState>,
    clock: TokioClock,
    started: Nanos,
    interval: Nanos,
    /// How long a record may wait in the journal: the save interval minus [`JOURNAL_LAG`].
    delay: Nanos,
    has_gap: bool,
    backoff: Nanos,
    retry_at: Nanos,
    log_bytes: usize,
    snapshot_bytes: usize,
    snapshot_cells: usize,
    /// The most cells that the store has had since the last snapshot.
    peak_cells: usize,
}

/// The writer's progress and errors, and the node's instructions to it. Never locked during I/O.
#[derive(Debug, Default)]
pub(super) struct WriterState {
    /// `None` until the log of the previous boot has been read.
    pub(super) replayed: Option<Replayed>,
    /// The tracker for restoring that log's counters. The writer creates it, and the node takes it from here.
    pub(super) recovery: Option<Recovery>,
    /// How many live counters were evicted during the restore. Set only once the old log has been kept for that reason.
    pub(super) dropped: u64,
    pub(super) roster: Option<Roster>,
    /// Whether the log of the previous boot is no longer needed.
    pub(super) may_trim: bool,
    pub(super) has_trimmed: bool,
    /// Set at shutdown: the writer saves these and stops.
    pub(super) last_changes: Option<(Nanos, Vec<Series>)>,
    pub(super) last_write: Option<Nanos>,
    pub(super) error: Option<String>,
    pub(super) failures: u64,
    pub(super) bytes: u64,
    /// When the writer last made progress, unless it is idle.
    busy_since: Option<Nanos>,
}

/// What the writer found in the log of the previous boot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replayed {
    /// The statistics of the store into which it was read.
    pub(super) stats: StoreStats,
    pub(super) is_damaged: bool,
}

impl WriterState {
    pub(super) fn save_roster(&mut self, now: Nanos, roster: Roster, shared: &PersistenceState) {
        self.roster.insert(roster).save(now, &shared.journal);
    }

    /// Counts a write that has made no progress for [`STALLED_AFTER`] as a failure.
    pub(super) fn detect_stall(&mut self, now: Nanos) {
        let is_stalled = |since: &mut Nanos| now.saturating_sub(*since) >= STALLED_AFTER;
        if self.busy_since.take_if(is_stalled).is_some() {
            self.fail("the disk is not responding".to_owned());
        }
    }

    fn fail(&mut self, error: String) {
        if self.error.as_ref() != Some(&error) {
            error!(error, "cannot save counters");
        }
        self.failures += 1;
        self.error = Some(error);
    }
}

impl Writer {
    pub(super) fn new(
        storage: Box<dyn Storage>,
        local: &Arc<LocalNode>,
        shared: Arc<PersistenceState>,
        interval: Nanos,
    ) -> Self {
        Self {
            state: Arc::default(),
            storage,
            local: Arc::downgrade(local),
            shared,
            clock: local.clock.clone(),
            started: local.clock.now(),
            interval,
            delay: interval.saturating_sub(JOURNAL_LAG),
            has_gap: false,
            backoff: FIRST_RETRY,
            retry_at: Nanos::ZERO,
            log_bytes: 0,
            snapshot_bytes: 0,
            snapshot_cells: 0,
            peak_cells: 0,
        }
    }

    /// The returned channel closes once the writer has stopped and dropped its storage. It first reads the log into
    /// `unread`, if that is given.
    pub(super) fn spawn(
        mut self,
        host: ControlHost,
        unread: Option<Replay>,
    ) -> io::Result<watch::Receiver<()>> {
        let (running, receiver) = watch::channel(());
        let run = async move {
            if self.read(unread).await {
                self.run().await;
            } else {
                drop(self);
            }
            drop(running);
        };
        super::spawn_writer(host, run)?;
        Ok(receiver)
    }

    /// Reads the log, and retries until that succeeds. Returns false if the node has stopped first.
    async fn read(&mut self, unread: Option<Replay>) -> bool {
        let Some(mut replay) = unread else {
            return true;
        };
        while let Err(error) = self.storage.read(&mut replay).await {
            self.state.lock().fail(error.to_string());
            if self.state.lock().last_changes.is_some() || self.local.strong_count() == 0 {
                error!("stopping before the last counters were saved");
                return false;
            }
            sleep(FIRST_RETRY.into()).await;
        }
        self.state.lock().error = None;
        self.resume(replay);
        if let Some(local) = self.local.upgrade() {
            local.activity.wake();
        }
        true
    }

    /// Takes over what was read from the log: its clock, its departures, its counters and its roster.
    pub(super) fn resume(&self, mut replay: Replay) {
        let (shared, now) = (&*self.shared, self.clock.now());
        // Records are stamped with a clock that continues across restarts. Work out how far that clock is ahead of this
        // process's clock, and have the journal stamp new records accordingly.
        let clock_offset = replay.resume(self.started, self.clock.unix_origin());
        shared.journal.resume(clock_offset);
        let recovery = Recovery::new(now, &replay, self.interval);
        let has_heard_departures = !shared.recovery.own.borrow().departures.is_empty();
        shared.recovery.announce_departures(replay.departures);
        if has_heard_departures {
            // Peers sent departures while the log was being read. Each record replaces the previous one, so save one
            // that lists both those departures and the ones from the log.
            shared.save_departures(now);
        }
        let replayed = Replayed {
            stats: replay.store.stats(),
            is_damaged: replay.is_damaged,
        };
        // The counters wait in `staging`, apart from the live store, until the restore sends or discards them.
        shared.staging.fill(replay.store, clock_offset);
        let mut state = self.state.lock();
        (state.replayed, state.recovery) = (Some(replayed), Some(recovery));
        state.roster = replay.roster.latest;
    }

    async fn run(mut self) {
        loop {
            self.wait().await;
            let Some(local) = self.local.upgrade() else {
                return;
            };
            if self.has_gap && self.needs_repair_or_first_trim() {
                // There is a gap and `may_trim` is set, so the next write is a snapshot. Drop the journal's records:
                // they may be far larger than the snapshot that replaces them.
                self.shared.journal.take();
            }
            let last_changes = self.state.lock().last_changes.take();
            if let Some((now, series)) = last_changes {
                return self.write_last(&local.store, now, &series).await;
            }
            self.state.lock().busy_since = Some(self.clock.now());
            let result = self.write(&local.store).await;
            self.handle_result(result);
        }
    }

    /// Saves the changes from before the shutdown at `now`. No later write would fill a gap, so this one is retried.
    async fn write_last(&mut self, store: &Store, now: Nanos, series: &[Series]) {
        for retries_left in (0..=LAST_WRITE_RETRIES).rev() {
            self.shared.journal.push_series(now, series);
            // Recovery needs the time of the shutdown, even if nothing has changed.
            self.shared.save_timestamp(now);
            self.state.lock().busy_since = Some(self.clock.now());
            // This is the last chance to fill a gap, so a gap forces a snapshot even before `may_trim` is set.
            let result = match self.has_gap || self.needs_repair_or_first_trim() {
                true => self.snapshot(store).await,
                false => self.flush().await,
            };
            let has_failed = result.is_err();
            self.handle_result(result);
            if !self.has_gap {
                if self.is_worth_compacting_at_stop() {
                    // Everything is saved, and a failed snapshot leaves the log in place.
                    drop(self.snapshot(store).await);
                }
                return;
            }
            if has_failed && retries_left > 0 {
                sleep(LAST_WRITE_PAUSE.into()).await;
            }
        }
        error!("stopping before the last counters were saved");
    }

    async fn wait(&self) {
        let idle_until = self.clock.now().saturating_add(IDLE_CHECK);
        while self.state.lock().last_changes.is_none() {
            let due = match self.needs_repair_or_first_trim() {
                true => Nanos::ZERO,
                false => self.shared.journal.due(self.delay).unwrap_or(idle_until),
            };
            let due = due.max(self.retry_at);
            if due <= self.clock.now() {
                return;
            }
            drop(timeout_at(self.clock.instant(due), self.shared.journal.wake.notified()).await);
        }
    }

    /// Whether a snapshot is due at once, to fill a gap or to replace the log of the previous run.
    fn needs_repair_or_first_trim(&self) -> bool {
        let state = self.state.lock();
        state.may_trim && (self.has_gap || !state.has_trimmed)
    }

    async fn write(&mut self, store: &Store) -> io::Result<()> {
        if self.needs_repair_or_first_trim() || self.needs_compaction(store) {
            self.snapshot(store).await
        } else {
            self.flush().await
        }
    }

    /// Whether to leave only a snapshot behind. The next start then reads, and has on disk, each counter once.
    fn is_worth_compacting_at_stop(&self) -> bool {
        let has_grown = self.log_bytes > self.snapshot_bytes + self.snapshot_bytes / 4;
        has_grown && self.log_bytes <= MAX_LOG_BYTES_AT_STOP && self.state.lock().may_trim
    }

    /// Whether the log is [`GROWTH`] times the estimated size of a snapshot, or the store has shrunk by that factor.
    fn needs_compaction(&mut self, store: &Store) -> bool {
        if self.log_bytes < MIN_LOG_BYTES || !self.state.lock().may_trim {
            return false;
        }
        let cells = cells(store);
        self.peak_cells = self.peak_cells.max(cells);
        let live_bytes =
            self.snapshot_bytes + cells.saturating_sub(self.snapshot_cells) * BYTES_PER_CELL;
        self.log_bytes / GROWTH > live_bytes || self.peak_cells / GROWTH > cells
    }

    /// Writes the whole store, then trims the older log if `may_trim` is set. The snapshot passes
    /// through the journal shard by shard, so concurrent changes are saved along with it.
    async fn snapshot(&mut self, store: &Store) -> io::Result<()> {
        self.storage.rotate();
        // Read `may_trim` before exporting. If it is set only later, counters that were restored meanwhile may be
        // missing from this snapshot, and the old log must stay.
        let may_trim = self.state.lock().may_trim;
        if may_trim {
            self.keep_log_if_dropped(store)?;
        }
        let (shared, now) = (Arc::clone(&self.shared), self.clock.now());
        (self.has_gap, self.log_bytes) = (false, 0);
        if let Some(roster) = &self.state.lock().roster {
            roster.save(now, &shared.journal);
        }
        shared.save_departures(now);
        let mut series = Vec::new();
        for shard in 0..SHARD_COUNT {
            let (now, mut slots) = (self.clock.now(), SlotSet::new());
            slots.set_shard(shard, u64::MAX);
            series.clear();
            store.export(now, &slots, &mut series);
            shared.journal.push_series(now, &series);
            if shared.journal.due(self.delay).is_some_and(|due| due <= now) {
                self.flush().await?;
            }
        }
        self.flush().await?;
        if may_trim {
            self.storage.trim()?;
            self.state.lock().has_trimmed = true;
        }
        (self.snapshot_bytes, self.peak_cells) = (self.log_bytes, cells(store));
        self.snapshot_cells = self.peak_cells;
        Ok(())
    }

    /// Keeps a copy of the previous boot's log before the first trim, if its counters did not all fit in memory.
    ///
    /// A live counter evicted since the start is missing from the snapshot, so the trim could lose that counter.
    fn keep_log_if_dropped(&mut self, store: &Store) -> io::Result<()> {
        let state = self.state.lock();
        let replayed = state.replayed.unwrap_or_default().stats;
        // `foreign` is the number of counts that other processes wrote. In a replayed log, that is all of them.
        let had_no_counters = replayed.foreign == 0;
        // There is nothing to keep if the old log is gone, was kept by an earlier call, or had no counters.
        if state.has_trimmed || state.dropped > 0 || had_no_counters {
            return Ok(());
        }
        drop(state);
        let dropped = live_evictions(&replayed) + live_evictions(&store.stats());
        if dropped > 0 {
            let kept_in = self.storage.keep()?;
            let kept_in = kept_in.as_ref().map(|path| display(path.display()));
            error!(
                dropped,
                kept_in, "saved counters do not fit in max_memory_mb"
            );
            self.state.lock().dropped = dropped;
        }
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        let pending = self.shared.journal.take();
        self.has_gap |= pending.has_overflowed;
        if !pending.blocks.is_empty() {
            self.storage.append(pending.blocks).await?;
            self.log_bytes += pending.bytes;
            let (now, mut state) = (self.clock.now(), self.state.lock());
            state.busy_since = Some(now);
            if state.error.is_none() {
                state.last_write = Some(now);
            }
        }
        Ok(())
    }

    fn handle_result(&mut self, result: io::Result<()>) {
        let bytes = self.storage.bytes();
        let (now, mut state) = (self.clock.now(), self.state.lock());
        (state.bytes, state.busy_since) = (bytes, None);
        if let Err(error) = result {
            state.fail(error.to_string());
            self.has_gap = true;
            self.retry_at = now.saturating_add(self.backoff);
            self.backoff = self.backoff.saturating_add(self.backoff).min(LONGEST_RETRY);
        } else if !self.has_gap && state.error.take().is_some() {
            info!("saving counters again");
            state.last_write = Some(now);
            self.backoff = FIRST_RETRY;
        }
    }
}

/// The store's entries: counters, series of other writers, and tombstones (`voids`).
fn cells(store: &Store) -> usize {
    let stats = store.stats();
    usize::try_from(stats.keys + stats.foreign + stats.voids).unwrap_or(0)
}
