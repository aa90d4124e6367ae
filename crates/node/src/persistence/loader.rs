//! Reads the log that the previous run left on disk, and passes its contents to the running node.
//!
//! This normally happens on the disk writer's thread before its first write, while the node already serves checks.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::sleep;
use tollgate_limit::Nanos;
use tollgate_wire::replica::saved::Departure;

use super::{
    Replay, Storage,
    recovery::Recovery,
    writer_state::{ReplaySummary, WriterState},
};
use crate::{
    clock::{Clock as _, TokioClock},
    owner::LocalNode,
    persistence_state::PersistenceState,
};

const RETRY_PAUSE: Nanos = Nanos::from_millis(500);

#[derive(Debug)]
pub(super) struct Loader {
    local: Weak<LocalNode>,
    persistence: Arc<PersistenceState>,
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
            let is_shutting_down = self.writer_state.lock().final_changes.is_some();
            if is_shutting_down || self.local.strong_count() == 0 {
                return Err(NodeStopped);
            }
            sleep(RETRY_PAUSE.into()).await;
        }
        self.writer_state.lock().health.error = None;
        self.install(replay);
        // Wake the maintenance task, which runs the recovery.
        if let Some(local) = self.local.upgrade() {
            local.activity.wake();
        }
        Ok(())
    }

    /// Passes the contents of a log that has been read to the node.
    pub(super) fn install(&self, replay: Replay) {
        let now = self.clock.now();
        // Records are stamped with a clock that continues across restarts, and so is ahead of this process's clock.
        // Advancing that clock by the downtime ages the counters, and yields the offset between the two clocks.
        let clock_offset = replay.age_by_downtime(self.started_at, self.clock.unix_origin());
        self.persistence.journal.resume(clock_offset);

        let recovery = Recovery::new(now, &replay, self.save_interval);
        self.install_departures(now, replay.departures);
        let summary = ReplaySummary {
            stats: replay.store.stats(),
            is_damaged: replay.is_damaged,
        };
        // The counters may be stale, so they wait apart from the live store until recovery sends or discards them.
        self.persistence.staging.fill(replay.store, clock_offset);

        let mut writer_state = self.writer_state.lock();
        writer_state.replayed = summary;
        writer_state.new_recovery = Some(recovery);
        writer_state.roster = replay.rosters.latest;
    }

    /// Announces the saved departures: the processes that the cluster has continued without.
    fn install_departures(&self, now: Nanos, saved: Vec<Departure>) {
        let statuses = &self.persistence.recovery;
        let has_departures_from_peers = !statuses.departures().is_empty();
        statuses.announce_departures(saved);
        if has_departures_from_peers {
            // Those arrived, and were saved, while the log was being read. Each saved list replaces the previous one,
            // so save one that has both.
            self.persistence.save_departures(now);
        }
    }
}
