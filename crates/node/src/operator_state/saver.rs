//! Saves the operator state in a log of its own, so that a change neither waits for nor fails with the counters.
//!
//! Each change is appended at once. Replay merges the entries, so their order does not matter. A *snapshot* replaces
//! the log at the first write of a run, after a failure, and when the log has twice as many entries as the map. The
//! files are also inspected every few seconds and at shutdown, and a snapshot replaces them if they have disappeared.
//!
//! Invariant: a change is acknowledged only once it is on this node's disk, if the node has persistence.

use std::{
    io,
    path::PathBuf,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use parking_lot::MutexGuard;
use tokio::time::{sleep, timeout};
use tollgate_limit::OverrideError;
use tollgate_wire::{identity::Phase, peer::StateEntry};
use tracing::{error, info, warn};

use super::{MAX_READ_AT_ONCE, OperatorState};
use crate::{
    config::BlockingHost,
    persistence::{SavedOperatorState, Storage, spawn_writer},
    task::EssentialTasks,
    watch,
};

/// The longest that an acknowledgement waits for a peer to have the change.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that the response to an operator's change waits for the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// A log with fewer entries is not compacted.
const MIN_LOG_ENTRIES: usize = 4_096;

impl OperatorState {
    /// Waits until the changes so far are on this node's disk. If a peer is reachable, it first waits up to
    /// a second for a peer to have them. That wait may time out without causing an error.
    ///
    /// # Errors
    /// [`OverrideError::NotSaved`].
    pub async fn commit(&self) -> Result<(), OverrideError> {
        let sequence = self.current_sequence();
        let routes = self.context.routes.load_full();
        let mut is_unconfirmed = routes.peers().any(|(peer, _)| peer.phase != Phase::Leaving);
        if routes.peers().any(|(_, link)| link.is_usable()) {
            let mut replicated = self.replicated_up_to.subscribe();
            let is_replicated = replicated.wait_for(|it| *it >= sequence);
            is_unconfirmed &= timeout(PEER_TIMEOUT, is_replicated).await.is_err();
        }
        let saved = match self.disk.get() {
            Some(disk) => disk.wait_until_saved(sequence, 0).await,
            None => Ok(()),
        };
        self.is_unconfirmed.store(is_unconfirmed, Ordering::Relaxed);
        saved
    }

    /// Why the change that was just committed may be missing on most of the cluster. `is_minority` is what membership
    /// has concluded, which takes some seconds longer than a link takes to fail.
    pub(crate) fn reach_warning(&self, is_minority: bool) -> Option<&'static str> {
        let routes = self.context.routes.load();
        // A leaving member closes its connections shortly before it disappears from the view.
        let staying = || {
            routes
                .peers()
                .filter(|(peer, _)| peer.phase != Phase::Leaving)
        };
        let members = staying().count() + 1;
        let reachable = staying().filter(|(_, link)| link.is_usable()).count() + 1;
        if is_minority || 2 * reachable <= members {
            Some(
                "this change reached only a minority of the cluster, and the other nodes ignore it until they are \
                 reachable again; repeat it through one of them",
            )
        } else if self.is_unconfirmed.load(Ordering::Relaxed) {
            Some(
                "no other member confirmed this change within a second, so it may have reached only this node; \
                 check `tollgate status`",
            )
        } else {
            None
        }
    }

    /// Inspects the files, and waits until the changes so far are in them.
    pub(crate) async fn wait_until_saved(&self) -> Result<(), OverrideError> {
        let Some(disk) = self.disk.get() else {
            return Ok(());
        };
        disk.inspections.send_modify(|it| *it += 1);
        let inspection = *disk.inspections.borrow();
        disk.wait_until_saved(self.current_sequence(), inspection)
            .await
    }

    /// Merges the saved entries, and saves every later change.
    pub(crate) fn restore_and_start_saving(
        self: &Arc<Self>,
        saved: SavedOperatorState,
        host: BlockingHost,
        tasks: &EssentialTasks,
    ) -> io::Result<()> {
        self.merge(saved.entries);
        let changes = self.sequence.subscribe();
        let progress = watch::Sender::new(Progress {
            sequence: *changes.borrow(),
            inspection: 0,
            error: None,
            damaged_file: saved.storage.damaged_file(),
        });
        let (inspections, requested) = watch::channel(0);
        self.disk.get_or_init(|| DiskStatus {
            progress: progress.subscribe(),
            inspections,
        });
        let saver = Saver {
            state: Arc::downgrade(self),
            storage: saved.storage,
            progress,
            log_entries: None,
        };
        spawn_writer(
            host,
            tasks.watch("override writer", saver.run(changes, requested)),
        )
    }
}

/// How far the disk has followed the map.
#[derive(Clone, Debug)]
struct Progress {
    /// The sequence number of the last change that is saved.
    sequence: u64,
    /// The number of the last requested inspection that is complete.
    inspection: u64,
    /// Why the last write failed.
    error: Option<String>,
    damaged_file: Option<PathBuf>,
}

/// Observes the task that saves.
#[derive(Debug)]
pub(super) struct DiskStatus {
    progress: watch::Receiver<Progress>,
    /// Counts the requests to inspect the files at once.
    inspections: watch::Sender<u64>,
}

impl DiskStatus {
    /// Why the last write failed.
    pub(super) fn error(&self) -> Option<String> {
        self.progress.borrow().error.clone()
    }

    pub(super) fn damaged_file(&self) -> Option<PathBuf> {
        self.progress.borrow().damaged_file.clone()
    }

    /// Waits until this change is saved and this inspection is complete, a write fails, or the time is up.
    async fn wait_until_saved(&self, sequence: u64, inspection: u64) -> Result<(), OverrideError> {
        let is_saved = |it: &Progress| it.sequence >= sequence && it.inspection >= inspection;
        let mut updates = self.progress.clone();
        let saved_or_failed = updates.wait_for(|it| is_saved(it) || it.error.is_some());
        drop(timeout(SAVE_TIMEOUT, saved_or_failed).await);
        let progress = updates.borrow().clone();
        if is_saved(&progress) {
            return Ok(());
        }
        let stalled = || "the disk is not responding".to_owned();
        Err(OverrideError::NotSaved(
            progress.error.unwrap_or_else(stalled),
        ))
    }
}

struct Saver {
    state: Weak<OperatorState>,
    storage: Box<dyn Storage>,
    progress: watch::Sender<Progress>,
    /// The number of entries in the log; `None` if the next write must be a snapshot.
    log_entries: Option<usize>,
}

impl Saver {
    async fn run(mut self, mut changes: watch::Receiver<u64>, mut requested: watch::Receiver<u64>) {
        // Replace a damaged log at once, or every start would find the same damage.
        if self.progress.borrow().damaged_file.is_some() {
            self.save_with_retries().await;
        }
        loop {
            let woken = tokio::select! {
                biased;
                changed = changes.changed() => changed,
                changed = requested.changed() => changed,
                () = sleep(INSPECTION_INTERVAL) => Ok(()),
            };
            if woken.is_err() {
                return;
            }
            let inspection = *requested.borrow_and_update();
            let is_lost = self.storage.has_lost_blocks();
            if is_lost {
                warn!(
                    "the files of overrides and switches were removed; saving them again; find \
                     what deletes files in state/operator"
                );
                self.log_entries = None;
            }
            let is_behind = *changes.borrow() > self.progress.borrow().sequence;
            if is_lost || is_behind {
                self.save_with_retries().await;
            }
            let damaged_file = self.storage.damaged_file();
            self.progress
                .send_modify(|it| (it.inspection, it.damaged_file) = (inspection, damaged_file));
        }
    }

    async fn save_with_retries(&mut self) {
        while let Err(error) = self.save().await {
            self.log_entries = None;
            let error = error.to_string();
            self.progress.send_modify(|progress| {
                if progress.error.as_ref() != Some(&error) {
                    error!(
                        error,
                        "cannot save overrides and switches; they apply from memory while the \
                         node retries, so check the disk of data_dir"
                    );
                }
                progress.error = Some(error);
            });
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn save(&mut self) -> io::Result<()> {
        let Some(state) = self.state.upgrade() else {
            return Ok(());
        };
        let report = state.snapshot();
        let compact_above = (2 * (report.overrides + report.tombstones)).max(MIN_LOG_ENTRIES);
        self.log_entries = self.log_entries.filter(|it| *it <= compact_above);
        let since = match self.log_entries {
            Some(_) => self.progress.borrow().sequence,
            None => 0,
        };
        let (entries, sequence) = copy_changes(&state, since);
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
        let mut had_failed = false;
        self.progress.send_modify(|progress| {
            progress.sequence = sequence;
            had_failed = progress.error.take().is_some();
        });
        if had_failed {
            info!("saving overrides and switches again");
        }
        Ok(())
    }
}

/// Copies the entries that changed after a sequence number, a few under each lock. Also returns the number that they
/// reach. An entry that changes meanwhile gets a higher number, so it is copied again rather than missed.
fn copy_changes(state: &OperatorState, mut sequence: u64) -> (Vec<Arc<StateEntry>>, u64) {
    let mut entries = Vec::new();
    loop {
        let (map, count_before) = (state.map.lock(), entries.len());
        for (number, entry) in map.changes_after(sequence).take(MAX_READ_AT_ONCE) {
            entries.push(Arc::clone(entry));
            sequence = number;
        }
        if entries.len() - count_before < MAX_READ_AT_ONCE {
            return (entries, map.sequence());
        }
        MutexGuard::unlock_fair(map);
    }
}
