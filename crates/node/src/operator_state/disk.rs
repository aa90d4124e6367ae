//! Saves the *operator state*, the cluster's map of overrides and switches. It has a log of its own, so that a change
//! neither waits for nor fails with the counters.
//!
//! Each change is appended at once. Replay merges the entries, so their order does not matter. A *snapshot* replaces
//! the log at the first write of a run, after a failure, and when the log has twice as many entries as the map.

use std::{
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};
use tollgate_wire::peer::StateEntry;
use tracing::{error, info};

use super::OperatorState;
use crate::{
    config::ControlHost,
    persistence::{SavedOperatorState, Storage, spawn_writer},
};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A log with fewer entries is not compacted.
const MIN_LOG_ENTRIES: usize = 4_096;

/// How far the disk has followed the map.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    /// The last change that is saved.
    pub(super) sequence: u64,
    /// Why the last write failed.
    pub(super) error: Option<String>,
}

struct Writer {
    state: Weak<OperatorState>,
    storage: Box<dyn Storage>,
    progress: watch::Sender<Progress>,
    /// The number of entries in the log; `None` if the next write must be a snapshot.
    logged: Option<usize>,
}

impl OperatorState {
    /// Merges the saved entries, and saves every later change.
    pub(crate) fn restore_and_start_saving(
        self: &Arc<Self>,
        saved: SavedOperatorState,
        host: ControlHost,
    ) -> io::Result<()> {
        self.merge(saved.entries);
        let changes = self.changed.subscribe();
        let progress = watch::Sender::new(Progress {
            sequence: *changes.borrow(),
            error: None,
        });
        self.saved.get_or_init(|| progress.subscribe());
        let writer = Writer {
            state: Arc::downgrade(self),
            storage: saved.storage,
            progress,
            logged: None,
        };
        spawn_writer(host, writer.run(changes))
    }
}

impl Writer {
    async fn run(mut self, mut changes: watch::Receiver<u64>) {
        while changes.changed().await.is_ok() {
            while let Err(error) = self.save().await {
                self.logged = None;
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
        let (sequence, is_snapshot, entries) = {
            let map = state.map.lock();
            let most = (2 * (map.override_count() + map.tombstone_count())).max(MIN_LOG_ENTRIES);
            let is_snapshot = self.logged.is_none_or(|logged| logged > most);
            let since = if is_snapshot {
                0
            } else {
                self.progress.borrow().sequence
            };
            let entries: Vec<_> = map.changed_since(since).cloned().collect();
            (map.sequence(), is_snapshot, entries)
        };
        drop(state);
        let blocks = entries.chunks(StateEntry::MAX_BATCH);
        let blocks: Result<Vec<_>, _> = blocks.map(StateEntry::to_block).collect();
        let blocks = blocks.map_err(io::Error::other)?;
        if is_snapshot {
            self.storage.rotate();
            self.storage.append(blocks).await?;
            self.storage.trim()?;
            self.logged = Some(entries.len());
        } else if !blocks.is_empty() {
            self.storage.append(blocks).await?;
            self.logged = self.logged.map(|logged| logged + entries.len());
        }
        let error = None;
        let before = self.progress.send_replace(Progress { sequence, error });
        if before.error.is_some() {
            info!("saving overrides and switches again");
        }
        Ok(())
    }
}
