//! Rebuilds the saved counters from the log of the previous run.
//!
//! [`Replay`] merges each record into an empty store at the time it was made. [`Loader`] passes the result to the
//! running node.
//!
//! Ages come from *log time*, a monotonic clock that continues across restarts. The wall clock only measures the
//! downtime: log time resumes at that of the last record plus the wall time since then.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::time::sleep;
use tollgate_cluster::Placement;
use tollgate_limit::{LimitId, LimitWorth, Nanos, SHARD_COUNT, SlotSet};
use tollgate_store::{Store, StoreConfig};
use tollgate_wire::replica::saved::{Departure, Record, Timestamp};

use super::{
    Storage,
    recovery::Recovery,
    roster::RosterReader,
    stale_disk::FormerCluster,
    writer::{ReplaySummary, WriterState},
};
use crate::{
    clock::{Clock as _, TokioClock},
    owner::LocalNode,
    persistence_state::PersistenceState,
};

const MAX_HEADROOM_BYTES: u64 = 64 << 20;
/// The assumed size of a series, to estimate when the headroom is full.
const BYTES_PER_SERIES: u64 = 512;
/// The least log time between two sweeps, as on a running node.
const SWEEP_INTERVAL: Nanos = Nanos::from_millis(10_000);

/// The state in a log, built from its blocks in order.
#[derive(Debug)]
pub struct Replay {
    store: Store,
    /// The slots that may have counters.
    pub(super) slots: SlotSet,
    rosters: RosterReader,
    departures: Vec<Departure>,
    pub(super) is_damaged: bool,
    /// `None` if the log is empty.
    last_record_at: Option<Timestamp>,
    /// The earliest Unix time of a record.
    begun_at: Nanos,
    max_bytes: u64,
    swept_at: Nanos,
    series_since_sweep: u64,
}

impl Replay {
    /// The state of an empty log. Counters well beyond `max_bytes` are evicted as in the live store.
    #[must_use]
    pub fn new(max_bytes: u64) -> Self {
        let max_bytes = max_bytes.clamp(StoreConfig::MIN_BYTES, StoreConfig::MAX_BYTES);
        let store = Store::new(&StoreConfig {
            max_bytes: max_bytes + headroom_bytes(max_bytes),
            ..StoreConfig::default()
        });
        // A store merges several nodes' counts of a key into one, unless the key's slot is closed. Only the key's owner
        // may do that, so close all slots.
        store.close(&SlotSet::all());
        Self {
            store,
            slots: SlotSet::new(),
            rosters: RosterReader::default(),
            departures: Vec::new(),
            is_damaged: false,
            last_record_at: None,
            begun_at: Nanos::MAX,
            max_bytes,
            swept_at: Nanos::ZERO,
            series_since_sweep: 0,
        }
    }

    pub(crate) fn set_limit_worths(&self, worths: BTreeMap<LimitId, LimitWorth>) {
        self.store.set_limit_worths(worths);
    }

    /// Applies a block, and returns whether all of it could be decoded.
    pub fn apply(&mut self, mut block: &[u8]) -> bool {
        while !block.is_empty() {
            let Ok((at, record)) = Record::take(&mut block) else {
                return false;
            };
            self.begun_at = self.begun_at.min(at.unix);
            if self.last_record_at.is_none_or(|last| last.log <= at.log) {
                self.align_wall_clock(at);
                self.last_record_at = Some(at);
            }
            match record {
                Record::Series(batch) => {
                    self.sweep_if_full(at.log, batch.len());
                    for series in &*batch {
                        self.slots.insert(series.key.slot());
                    }
                    self.store.load(at.log, &batch);
                }
                Record::Forget(slots) => {
                    self.store.forget(&slots);
                    self.slots.subtract(&slots);
                }
                // A roster, the saved member list, is stored as one or two manifest records.
                Record::Manifest(manifest) => self.rosters.read(manifest.into_owned()),
                Record::Departures(departures) => self.departures = departures.into_owned(),
            }
        }
        true
    }

    /// Records that some blocks were lost, so that recovery does not announce this node's state as restored.
    pub const fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// The number of series that were read, including tombstones. Used receipts count by their size.
    pub(super) fn series_count(&self) -> usize {
        // This store has counted nothing itself, so all its series are `remote`, and its tombstones are `tombstones`.
        let stats = self.store.stats();
        let receipts = (self.store.receipt_memory().bytes as u64).div_ceil(BYTES_PER_SERIES);
        usize::try_from(stats.remote + stats.tombstones + receipts).unwrap_or(usize::MAX)
    }

    /// The Unix time of the last record, or zero if the log is empty.
    pub(super) fn stopped_at_ms(&self) -> u64 {
        self.last_record_at.unwrap_or_default().unix.ceil_millis()
    }

    /// The cluster of the last roster, if the log has one.
    pub(super) fn former_cluster(&self) -> Option<FormerCluster> {
        let roster = self.rosters.latest.as_ref()?;
        // A placement is slow to compute, and needed only for discarding counters.
        let placement = match self.series_count() {
            0 => Placement::new(&[]),
            _ => roster.placement(),
        };
        let log_ms = self.begun_at.ceil_millis()..=self.stopped_at_ms();
        Some(FormerCluster::new(
            roster.manifest.clone(),
            placement,
            log_ms,
        ))
    }

    /// Ages the counters by the time since the last record. Returns how far log time is ahead of `now`, which is this
    /// process's monotonic time. `unix_origin` is the wall time at which `now` was zero.
    pub(super) fn expire_and_find_offset(&self, now: Nanos, unix_origin: Nanos) -> Nanos {
        let Some(stopped_at) = self.last_record_at else {
            return Nanos::ZERO;
        };
        let unix = unix_origin.saturating_add(now);
        let downtime = unix.saturating_sub(stopped_at.unix);
        let log = stopped_at.log.saturating_add(downtime).max(now);
        self.align_wall_clock(Timestamp { log, unix });
        self.store.sweep(log, SHARD_COUNT);
        log.saturating_sub(now)
    }

    /// Sweeps expired counters before `new_series` more are merged, so that those evict no live ones.
    fn sweep_if_full(&mut self, now: Nanos, new_series: usize) {
        self.series_since_sweep += new_series as u64;
        let series_in_headroom = headroom_bytes(self.max_bytes) / BYTES_PER_SERIES;
        if self.is_near_budget()
            && self.series_since_sweep > series_in_headroom
            && now >= self.swept_at.saturating_add(SWEEP_INTERVAL)
        {
            self.store.sweep(now, SHARD_COUNT);
            self.swept_at = now;
            self.series_since_sweep = 0;
        }
    }

    /// Whether the store uses more than about 97% of the memory budget.
    fn is_near_budget(&self) -> bool {
        self.store.used_bytes() > self.max_bytes - self.max_bytes / 32
    }

    /// Realigns the store's fixed windows if `at` shows that the wall clock has moved relative to log time.
    fn align_wall_clock(&self, at: Timestamp) {
        let origin = at.unix.saturating_sub(at.log);
        if origin != self.store.unix_origin() {
            // Windows that have ended must not be revived by a clock that was set back.
            self.store.sweep(at.log, SHARD_COUNT);
            self.store.set_unix_origin(at.log, origin);
        }
    }
}

/// How far a replay may exceed the memory budget. It needs the room because the log also has counters that later
/// expired.
fn headroom_bytes(max_bytes: u64) -> u64 {
    (max_bytes / 4).min(MAX_HEADROOM_BYTES)
}

const RETRY_PAUSE: Nanos = Nanos::from_millis(500);

/// Reads the log that the previous run saved on disk, and passes its contents to the running node.
///
/// [`Loader::load`] reads the log into memory, as a [`Replay`], while the node already serves checks. It then calls
/// [`Loader::install`], which gives each piece of the `Replay` to the part of the node that needs it. If the program
/// has read the log before starting the node, only `install` runs.
#[derive(Debug)]
pub(super) struct Loader {
    /// Weak, so that the retries end when the node is dropped.
    local: Weak<LocalNode>,
    persistence: Arc<PersistenceState>,
    /// What the node shares with its disk task, on which `load` runs.
    writer_state: Arc<Mutex<WriterState>>,
    clock: TokioClock,
    started_at: Nanos,
    save_interval: Nanos,
}

/// The node stopped before its log could be read.
#[derive(Debug)]
pub(super) struct NodeStopped;

impl Loader {
    pub(super) fn new(
        local: &Arc<LocalNode>,
        persistence: &Arc<PersistenceState>,
        writer_state: &Arc<Mutex<WriterState>>,
        save_interval: Nanos,
    ) -> Self {
        Self {
            local: Arc::downgrade(local),
            persistence: Arc::clone(persistence),
            writer_state: Arc::clone(writer_state),
            clock: local.clock.clone(),
            started_at: local.clock.now(),
            save_interval,
        }
    }

    /// Reads the log into the empty `replay` and installs it. Retries for as long as the node runs.
    pub(super) async fn load(
        self,
        storage: &mut dyn Storage,
        mut replay: Replay,
    ) -> Result<(), NodeStopped> {
        while let Err(error) = storage.read(&mut replay).await {
            let error = error.to_string();
            self.writer_state.lock().health.record_failure(error);
            // A node that shuts down leaves its final changes here, to be saved.
            let is_shutting_down = self.writer_state.lock().final_changes.is_some();
            if is_shutting_down || self.local.strong_count() == 0 {
                return Err(NodeStopped);
            }
            sleep(RETRY_PAUSE.into()).await;
        }
        self.writer_state.lock().health.record_load();
        self.install(replay);
        // Wake the node's background task, which continues with what was installed.
        if let Some(local) = self.local.upgrade() {
            local.activity.wake();
        }
        Ok(())
    }

    pub(super) fn install(&self, replay: Replay) {
        let now = self.clock.now();
        let clock_offset = self.continue_log_time(&replay);
        // The state machine that will send the saved counters to the nodes that own them now.
        let recovery = Recovery::new(now, &replay, self.save_interval);
        self.install_departures(now, replay.departures);
        let summary = ReplaySummary {
            stats: replay.store.stats(),
            is_damaged: replay.is_damaged,
        };
        let limits = replay.store.memory_by_limit();
        // The counters may be stale, so checks must not use them yet. They wait in `staging`, a separate store, until
        // `recovery` sends or discards them.
        self.persistence.staging.fill(replay.store, clock_offset);

        let mut writer_state = self.writer_state.lock();
        writer_state.replayed = summary;
        writer_state.replayed_limits = limits;
        writer_state.new_recovery = Some(recovery);
        // The member list that the previous run saved last.
        writer_state.roster = replay.rosters.latest;
    }

    /// Makes the log's timestamps continue where the previous run stopped. Returns how far they are ahead of this
    /// process's monotonic clock.
    ///
    /// Say that the last record is stamped 500 s, and the node was down for 60 s. This run then starts at 560 s in *log
    /// time*. Counters that expired in those 60 s are removed from `replay`.
    fn continue_log_time(&self, replay: &Replay) -> Nanos {
        let offset = replay.expire_and_find_offset(self.started_at, self.clock.unix_origin());
        // The journal stamps new records and queues them for the disk. It adds the offset to each timestamp.
        self.persistence.journal.resume(offset);
        offset
    }

    /// Sends the saved departures to the peers. A [`Departure`] is a notice for a member that stopped while the cluster
    /// kept counting. When that member returns, the notice tells it that the counters on its disk are stale.
    fn install_departures(&self, now: Nanos, from_disk: Vec<Departure>) {
        // Members exchange departures in their status messages.
        let statuses = &self.persistence.recovery;
        let from_peers = statuses.departures();
        statuses.announce_departures(from_disk);
        if !from_peers.is_empty() {
            // These arrived while the log was being read, and a list of them is already queued for the disk. That list
            // will replace the one on disk, so queue another list that has both.
            self.persistence.save_departures(now);
        }
    }
}
