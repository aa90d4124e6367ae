//! Saves the *operator state*, the cluster's map of overrides and switches. It has a log of its own, so that a change
//! neither waits for nor fails with the counters.
//!
//! Each change is appended at once. Replay merges the entries, so their order does not matter. A *snapshot* replaces
//! the log at the first write of a run, after a failure, and when the log has twice as many entries as the map.
//!
//! Invariant: a change is acknowledged only once it is on this node's disk, if the node has persistence.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tollgate_limit::OverrideError;
use tollgate_wire::peer::StateEntry;
use tracing::{error, info};

use super::{OperatorState, replicates_operator_state};
use crate::{
    config::ControlHost,
    persistence::{SavedOperatorState, Storage, spawn_writer},
};

/// The longest that an acknowledgement waits for a peer to have the change.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest that the response to an operator's change waits for the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A log with fewer entries is not compacted.
const MIN_LOG_ENTRIES: usize = 4_096;

impl OperatorState {
    /// Waits until the changes so far are on this node's disk. If a peer is reachable, it first waits up to
    /// [`PEER_TIMEOUT`] for a peer to have them. That wait may time out without causing an error.
    pub(crate) async fn commit(&self) -> Result<(), OverrideError> {
        let sequence = self.current_sequence();
        let routes = self.context.routes.load_full();
        let mut peers = routes.peers();
        if peers
            .any(|(peer, link)| replicates_operator_state(peer.newest_version) && link.is_usable())
        {
            let mut replicated = self.replicated_up_to.subscribe();
            let is_replicated = replicated.wait_for(|it| *it >= sequence);
            drop(timeout(PEER_TIMEOUT, is_replicated).await);
        }
        self.await_saved(sequence).await
    }

    /// Waits until the changes so far are on this node's disk.
    pub(crate) async fn wait_until_saved(&self) -> Result<(), OverrideError> {
        let sequence = self.current_sequence();
        self.await_saved(sequence).await
    }

    async fn await_saved(&self, sequence: u64) -> Result<(), OverrideError> {
        match self.disk.get() {
            Some(disk) => disk.wait_until_saved(sequence).await,
            None => Ok(()),
        }
    }

    /// Merges the saved entries, and saves every later change.
    pub(crate) fn restore_and_start_saving(
        self: &Arc<Self>,
        saved: SavedOperatorState,
        host: ControlHost,
    ) -> io::Result<()> {
        self.merge(saved.entries);
        let changes = self.sequence.subscribe();
        let progress = watch::Sender::new(Progress {
            sequence: *changes.borrow(),
            error: None,
        });
        self.disk.get_or_init(|| DiskStatus(progress.subscribe()));
        let saver = Saver {
            state: Arc::downgrade(self),
            storage: saved.storage,
            progress,
            log_entries: None,
        };
        spawn_writer(host, saver.run(changes))
    }
}

/// How far the disk has followed the map.
#[derive(Clone, Debug)]
struct Progress {
    /// The sequence number of the last change that is saved.
    sequence: u64,
    /// Why the last write failed.
    error: Option<String>,
}

/// Observes the task that saves.
#[derive(Debug)]
pub(super) struct DiskStatus(watch::Receiver<Progress>);

impl DiskStatus {
    /// Why the last write failed.
    pub(super) fn error(&self) -> Option<String> {
        self.0.borrow().error.clone()
    }

    /// Waits until the changes up to this sequence number are saved, a write fails, or the time is up.
    async fn wait_until_saved(&self, sequence: u64) -> Result<(), OverrideError> {
        let mut updates = self.0.clone();
        let saved_or_failed = updates.wait_for(|it| it.sequence >= sequence || it.error.is_some());
        drop(timeout(SAVE_TIMEOUT, saved_or_failed).await);
        let progress = updates.borrow().clone();
        if progress.sequence >= sequence {
            return Ok(());
        }
        let stalled = || "the disk is not responding".to_owned();
        Err(OverrideError::NotSaved(
            progress.error.unwrap_or_else(stalled),
        ))
    }
}

/// The task that saves.
struct Saver {
    state: Weak<OperatorState>,
    storage: Box<dyn Storage>,
    progress: watch::Sender<Progress>,
    /// The number of entries in the log; `None` if the next write must be a snapshot.
    log_entries: Option<usize>,
}

impl Saver {
    async fn run(mut self, mut changes: watch::Receiver<u64>) {
        while changes.changed().await.is_ok() {
            while let Err(error) = self.save().await {
                self.log_entries = None;
                let error = error.to_string();
                self.progress.send_modify(|progress| {
                    if progress.error.as_ref() != Some(&error) {
                        error!(error, "cannot save overrides and switches");
                    }
                    progress.error = Some(error);
                });
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn save(&mut self) -> io::Result<()> {
        let Some(state) = self.state.upgrade() else {
            return Ok(());
        };
        // Copy the entries, so that the map's lock is not held during I/O.
        let (entries, sequence) = {
            let map = state.map.lock();
            let entries_in_map = map.override_count() + map.tombstone_count();
            let compact_above = (2 * entries_in_map).max(MIN_LOG_ENTRIES);
            self.log_entries = self.log_entries.filter(|it| *it <= compact_above);
            let since = match self.log_entries {
                Some(_) => self.progress.borrow().sequence,
                None => 0,
            };
            let entries: Vec<_> = map.changed_since(since).cloned().collect();
            (entries, map.sequence())
        };
        drop(state);
        let batches = entries.chunks(StateEntry::MAX_BATCH);
        let encoded: Result<Vec<_>, _> = batches.map(StateEntry::to_block).collect();
        let encoded = encoded.map_err(io::Error::other)?;
        if self.log_entries.is_none() {
            self.storage.rotate();
            self.storage.append(encoded).await?;
            self.storage.trim()?;
        } else if !encoded.is_empty() {
            self.storage.append(encoded).await?;
        }
        *self.log_entries.get_or_insert(0) += entries.len();
        let before = self.progress.send_replace(Progress {
            sequence,
            error: None,
        });
        if before.error.is_some() {
            info!("saving overrides and switches again");
        }
        Ok(())
    }
}
