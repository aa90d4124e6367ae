//! The task that appends the journal (the buffer of changed counters) to the log on disk, and compacts the log.
//!
//! The log grows with every change. To compact it, the writer saves a snapshot of the store and then *trims* (deletes)
//! the older log. Recovery may still need that log, so the writer waits for its permission. It then takes a snapshot:
//!
//! - once, to replace the log of the previous run;
//! - when the log is [`GROWTH`] times the size of the live state;
//! - when the log has a *gap*: changes lost to a full journal or a failed write. Retries back off exponentially.

use std::{
    io,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout_at};
use tollgate_limit::{Nanos, SEND_AFTER, SHARD_COUNT, Series, SlotSet, Store};
use tracing::{error, info};

use super::{Storage, membership::Roster};
use crate::{
    clock::{Clock as _, TokioClock},
    config::ControlHost,
    owner::Owner,
    persistence_state::PersistenceState,
};

/// How long a change takes to reach the journal: the replication delay plus one maintenance tick.
pub(crate) const JOURNAL_LAG: Nanos = SEND_AFTER.saturating_add(Nanos::from_millis(50));
/// How often an idle node checks whether most of its log has expired.
const IDLE_CHECK: Nanos = Nanos::from_millis(60_000);
const STALLED_AFTER: Nanos = Nanos::from_millis(5_000);
const FIRST_RETRY: Nanos = Nanos::from_millis(500);
const LONGEST_RETRY: Nanos = Nanos::from_millis(16_000);
/// A smaller log is not compacted.
const MIN_LOG_BYTES: usize = 2 << 20;
/// The log may be this many times the size of the live state.
const GROWTH: usize = 4;
/// The assumed size in the log of a *cell* (an entry of the store) that is newer than the last snapshot.
const BYTES_PER_CELL: usize = 80;

#[derive(Debug)]
pub(super) struct Writer {
    pub(super) state: Arc<Mutex<WriterState>>,
    storage: Box<dyn Storage>,
    owner: Weak<Owner>,
    shared: Arc<PersistenceState>,
    clock: TokioClock,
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

/// What the writer shares with the node. Never locked during I/O.
#[derive(Debug, Default)]
pub(super) struct WriterState {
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

impl WriterState {
    pub(super) fn set_manifest(&mut self, now: Nanos, roster: Roster, shared: &PersistenceState) {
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
        owner: &Arc<Owner>,
        shared: Arc<PersistenceState>,
        interval: Nanos,
    ) -> Self {
        Self {
            state: Arc::default(),
            storage,
            owner: Arc::downgrade(owner),
            shared,
            clock: owner.clock.clone(),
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

    /// The returned channel closes once the writer has stopped and dropped its storage.
    pub(super) fn spawn(self, host: ControlHost) -> io::Result<watch::Receiver<()>> {
        let (running, receiver) = watch::channel(());
        let run = async move {
            self.run().await;
            drop(running);
        };
        match host {
            ControlHost::Shared => drop(tokio::spawn(run)),
            ControlHost::OwnThread => {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build()?;
                let thread = std::thread::Builder::new().name("tollgate-disk".to_owned());
                thread.spawn(move || runtime.block_on(run))?;
            }
        }
        Ok(receiver)
    }

    async fn run(mut self) {
        loop {
            self.wait().await;
            let Some(owner) = self.owner.upgrade() else {
                return;
            };
            if self.has_gap && self.needs_snapshot() {
                // Drop the journal's records: they may be far larger than the snapshot that replaces them.
                self.shared.journal.take();
            }
            let last_changes = self.state.lock().last_changes.take();
            if let Some((now, series)) = &last_changes {
                self.shared.journal.push_series(*now, series);
                // This record's timestamp gives recovery the time of the shutdown, even if nothing has changed.
                self.shared.save_departures(*now);
            }
            self.state.lock().busy_since = Some(self.clock.now());
            let result = self.write(&owner.store, last_changes.is_some()).await;
            self.handle_result(result);
            if last_changes.is_some() {
                return;
            }
        }
    }

    /// Waits until a write is due or the node is stopping.
    async fn wait(&self) {
        let idle_until = self.clock.now().saturating_add(IDLE_CHECK);
        while self.state.lock().last_changes.is_none() {
            let due = match self.needs_snapshot() {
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

    fn needs_snapshot(&self) -> bool {
        let state = self.state.lock();
        state.may_trim && (self.has_gap || !state.has_trimmed)
    }

    async fn write(&mut self, store: &Store, is_last: bool) -> io::Result<()> {
        if self.needs_snapshot() || (!is_last && self.needs_compaction(store)) {
            return self.snapshot(store).await;
        }
        self.flush().await?;
        // The flush may have found a gap, and no later write would repair it.
        if is_last && self.needs_snapshot() {
            self.snapshot(store).await?;
        }
        Ok(())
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

    /// Writes the whole store and trims the older log. It goes through the journal, so changes are saved meanwhile.
    async fn snapshot(&mut self, store: &Store) -> io::Result<()> {
        self.storage.rotate();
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
        self.storage.trim()?;
        self.state.lock().has_trimmed = true;
        (self.snapshot_bytes, self.peak_cells) = (self.log_bytes, cells(store));
        self.snapshot_cells = self.peak_cells;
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

/// The number of *cells*, the store's entries: counters, series of other writers, and tombstones.
fn cells(store: &Store) -> usize {
    let stats = store.stats();
    usize::try_from(stats.keys + stats.foreign + stats.voids).unwrap_or(0)
}
