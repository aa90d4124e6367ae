//! Reads the log that the previous run saved on disk, and passes its contents to the running node.
//!
//! [`Loader::load`] reads the log into memory, as a [`Replay`], while the node already serves checks. It then calls
//! [`Loader::install`], which gives each piece of the `Replay` to the part of the node that needs it. If the program
//! has read the log before starting the node, only `install` runs.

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
        self.writer_state.lock().health.error = None;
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
        // The counters may be stale, so checks must not use them yet. They wait in `staging`, a separate store, until
        // `recovery` sends or discards them.
        self.persistence.staging.fill(replay.store, clock_offset);

        let mut writer_state = self.writer_state.lock();
        writer_state.replayed = summary;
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
