//! A restart loses the counters in memory. This module saves them to a [`Storage`] and restores them.
//!
//! - `writer` appends the *journal*, a buffer of changes, to a log. It compacts the log with snapshots.
//! - `membership` saves the *manifest*, the list of processes that hold the counters.
//! - `replay` reads the log at the next start, on the writer's thread, while the node already serves checks.
//! - `survivors` uses the manifest to find the members that kept running, and so have newer counters.
//! - `recovery` discards the saved counters that those members held, and reports the rest to their owners.
//!
//! [`Persister::turn`] drives `membership` and `recovery`. Responses are degraded until every member has recovered.
//!
//! Invariant: the log of the previous run is kept until the current owners have had time to save its counters.

mod membership;
mod recovery;
mod replay;
mod survivors;
mod writer;

use std::{io, path::PathBuf, pin::Pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::watch;
use tollgate_limit::{Nanos, SlotSet, StoreStats};
use tollgate_wire::{
    identity::Phase,
    peer::{Absence, StateEntry},
    replica::saved::{Progress, Status},
};

pub use self::replay::Replay;
pub(crate) use self::writer::JOURNAL_LAG;
use self::{
    membership::{History, Roster},
    recovery::Recovery,
    writer::{Writer, WriterState},
};
use crate::{
    clock::Clock as _,
    config::ControlHost,
    fallback::LocalShares,
    owner::LocalNode,
    persistence_state::{Journal, PersistenceState, RecoveryStatuses, Selection, Staging},
    view::View,
};

/// A durable log of blocks. With [`ControlHost::OwnThread`] it gets a thread and may block.
pub trait Storage: Send + Sync + std::fmt::Debug + 'static {
    /// Applies the stored blocks to `replay`, oldest first. Called only for [`Persistence::deferred`], before any other
    /// method, and again after a failure.
    fn read<'a>(
        &'a mut self,
        _replay: &'a mut Replay,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + 'a>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Appends blocks durably. A failure may lose all blocks since the last `rotate`, unless `trim` has run since.
    fn append(
        &mut self,
        blocks: Vec<Vec<u8>>,
    ) -> Pin<Box<dyn Future<Output = io::Result<()>> + Send + '_>>;

    /// Marks the start of a snapshot.
    fn rotate(&mut self);

    /// Keeps a copy of the blocks from before the last rotation, because some of their counters did not fit in memory.
    /// Returns where, or `None` if this storage cannot.
    ///
    /// # Errors
    /// The disk failed.
    fn keep(&mut self) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Deletes the blocks from before the last rotation.
    ///
    /// # Errors
    /// The disk failed.
    fn trim(&mut self) -> io::Result<()>;

    /// The space in use.
    fn bytes(&self) -> u64;
}

/// What a node needs to save and restore its counters.
#[derive(Debug)]
#[non_exhaustive]
pub struct Persistence {
    /// Where the counters are saved.
    pub storage: Box<dyn Storage>,
    /// The contents of the storage at the start.
    pub replay: Replay,
    /// The longest that a change waits for its write to start; at least 300 ms.
    pub interval: Duration,
    /// Counters with shorter windows are not saved; at least 2 s.
    pub min_window: Duration,
    /// Where the overrides and switches are saved, if they are.
    pub operator_state: Option<SavedOperatorState>,
    /// Whether `replay` has yet to be read from the storage.
    is_deferred: bool,
}

impl Persistence {
    /// The default [`interval`](Self::interval).
    pub const INTERVAL: Duration = Duration::from_secs(1);
    /// The default [`min_window`](Self::min_window).
    pub const MIN_WINDOW: Duration = Duration::from_secs(60);

    /// Persistence with the default settings.
    #[must_use]
    pub fn new(storage: Box<dyn Storage>, replay: Replay) -> Self {
        Self {
            storage,
            replay,
            interval: Self::INTERVAL,
            min_window: Self::MIN_WINDOW,
            operator_state: None,
            is_deferred: false,
        }
    }

    /// Like [`new`](Self::new), but the node starts first and then calls [`Storage::read`]. Its responses for saved
    /// limits are degraded meanwhile. `max_bytes` is the node's memory budget.
    #[must_use]
    pub fn deferred(storage: Box<dyn Storage>, max_bytes: u64) -> Self {
        Self {
            is_deferred: true,
            ..Self::new(storage, Replay::new(max_bytes))
        }
    }
}

/// The log of the overrides and switches, and its contents at the start.
#[derive(Debug)]
pub struct SavedOperatorState {
    pub(crate) storage: Box<dyn Storage>,
    pub(crate) entries: Vec<Arc<StateEntry>>,
}

impl SavedOperatorState {
    /// A log with these entries, which [`StateEntry::from_block`] reads from its blocks.
    #[must_use]
    pub const fn new(storage: Box<dyn Storage>, entries: Vec<Arc<StateEntry>>) -> Self {
        Self { storage, entries }
    }
}

/// The health of a node's persistence.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PersistenceReport {
    /// The time since the last successful write. It grows while nothing changes.
    pub last_write_age: Option<Duration>,
    /// Why changes are not being saved.
    pub error: Option<String>,
    /// Failed writes since the start.
    pub failures: u64,
    /// The space in use.
    pub bytes: u64,
    /// Whether part of the saved state was unreadable at the start.
    pub damaged: bool,
    /// Whether the cluster may still lack saved state, so that responses are degraded.
    pub incomplete: bool,
}

/// The running parts of persistence.
#[derive(Debug)]
pub(crate) struct Persister {
    local: Arc<LocalNode>,
    /// The part that replication and checks also use.
    shared: Arc<PersistenceState>,
    writer: Arc<Mutex<WriterState>>,
    /// Closed when the writer has stopped.
    running: watch::Receiver<()>,
    /// `None` until the log has been read, and once recovery is complete and this process has saved its first manifest.
    recovery: Mutex<Option<Recovery>>,
    history: Mutex<History>,
    missing_members: Mutex<Vec<Absence>>,
    /// Whether this node started without saved state, and does not know yet whether its peers are restoring theirs.
    is_new_node: Mutex<bool>,
}

impl Persister {
    pub(crate) fn start(
        persistence: Persistence,
        local: &Arc<LocalNode>,
        host: ControlHost,
    ) -> io::Result<Self> {
        let Persistence {
            storage,
            replay,
            interval,
            min_window,
            is_deferred,
            ..
        } = persistence;
        let receipts = local.degradation.receipt_rules.get().into_iter().flatten();
        let selection = Selection {
            min_window: min_window.into(),
            receipts: receipts.map(|rule| rule.algorithm).collect(),
        };
        let shared = Arc::new(PersistenceState {
            journal: Journal::new(selection, local.clock.clone()),
            staging: Staging::default(),
            statuses: RecoveryStatuses::new(Status {
                boot: local.boot,
                progress: Progress::Restoring,
                is_incomplete: false,
                departures: Vec::new(),
            }),
        });
        for cell in [
            &local.replicator.persistence,
            &local.degradation.persistence,
        ] {
            cell.get_or_init(|| Arc::clone(&shared));
        }
        let writer = Writer::new(storage, local, Arc::clone(&shared), interval.into());
        let unread = if is_deferred {
            Some(replay)
        } else {
            writer.resume(replay);
            None
        };
        Ok(Self {
            local: Arc::clone(local),
            shared,
            writer: Arc::clone(&writer.state),
            running: writer.spawn(host, unread)?,
            recovery: Mutex::default(),
            history: Mutex::default(),
            missing_members: Mutex::default(),
            is_new_node: Mutex::default(),
        })
    }

    /// Advances recovery. Once that is complete and a snapshot has replaced the old log, saves a manifest for each
    /// stable view. Marks responses as degraded while any member recovers. Returns whether to call it again soon.
    pub(crate) fn turn(&self, now: Nanos, view: &Arc<View>) -> bool {
        let (local, shared) = (&*self.local, &*self.shared);
        let mut writer = self.writer.lock();
        writer.detect_stall(now);
        let mut history = self.history.lock();
        history.record_departures(now, view, local, shared);
        let (mut is_busy, mut is_incomplete) = (false, writer.replayed.is_none());
        let mut recovery = self.recovery.lock();
        if let Some(started) = writer.recovery.take() {
            *recovery = Some(started);
            *self.is_new_node.lock() = writer.roster.is_none();
        } else if writer.replayed.is_none() {
            let is_active = view.phase() == Phase::Active;
            shared.statuses.announce(Progress::Restoring, is_active);
        }
        if let Some(recovery) = &mut *recovery {
            let was_complete = recovery.is_complete();
            is_busy = recovery.advance(now, view, local, shared);
            is_incomplete = !recovery.is_complete();
            if !is_incomplete && !was_complete {
                *self.missing_members.lock() = recovery.missing_members();
            }
            if recovery.may_trim(now) && !std::mem::replace(&mut writer.may_trim, true) {
                shared.journal.wake.notify_one();
            }
        }
        if writer.has_trimmed
            && !is_incomplete
            && let Some(manifest) = history.poll_manifest(now, view, local)
        {
            writer.set_manifest(now, manifest, shared);
            if let Some(recovery) = recovery.take() {
                recovery.finish(now, local, shared);
            }
        }
        is_incomplete |= self.assumes_peers_restore(view, is_incomplete);
        let peers = shared.statuses.peers.lock();
        is_incomplete |= peers.values().any(|it| it.is_incomplete);
        local.degradation.set_restoring(is_incomplete);
        is_busy
    }

    /// A peer announces an incomplete recovery only once it is active. Until then, a new node has to assume one.
    fn assumes_peers_restore(&self, view: &View, is_recovering: bool) -> bool {
        let mut is_new_node = self.is_new_node.lock();
        if !*is_new_node {
            return false;
        }
        let is_inactive = view.own.is_none();
        let assumes = (is_inactive && view.members.is_empty())
            || self.shared.statuses.may_be_restoring(&view.members);
        *is_new_node = assumes || is_recovering || is_inactive;
        assumes
    }

    /// Once recovery is complete, returns the former members whose saved counters it did without. Later calls return none.
    pub(crate) fn take_missing_members(&self) -> Vec<Absence> {
        std::mem::take(&mut *self.missing_members.lock())
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.shared.statuses.own.borrow().progress != Progress::Restoring
    }

    pub(crate) async fn restored(&self) {
        let mut status = self.shared.statuses.own.subscribe();
        let restored = status.wait_for(|it| it.progress != Progress::Restoring);
        drop(restored.await);
    }

    /// After a complete handoff, records which members now hold this node's counters.
    pub(crate) fn handle_handoff(&self, view: &View) {
        let recovery = &self.recovery;
        let is_complete = recovery.lock().as_ref().is_none_or(Recovery::is_complete);
        let mut writer = self.writer.lock();
        if is_complete
            && writer.has_trimmed
            && !view.placement.members().is_empty()
            && self.local.handoff.is_drained_for(view)
        {
            let now = self.local.clock.now();
            writer.set_manifest(now, Roster::new(now, view, &self.local), &self.shared);
        }
    }

    /// Stops deciding, saves the changes and fallback counts that the journal lacks, and waits for the writer.
    pub(crate) async fn close(&self, shares: &LocalShares) {
        let (store, all, mut series) = (&self.local.store, SlotSet::all(), Vec::new());
        store.close(&all);
        let now = self.local.clock.now();
        store.seal(now, &all, false, &mut series);
        shares.withdraw(now, &all, usize::MAX, &mut series);
        self.writer.lock().last_changes = Some((now, series));
        self.shared.journal.wake.notify_one();
        let _stopped = self.running.clone().changed().await;
    }

    /// Saves a record with the corrected wall time, from which the next start measures its downtime.
    pub(crate) fn handle_clock_change(&self, now: Nanos) {
        self.shared.save_departures(now);
    }

    /// The statistics of the store into which the log was read.
    pub(crate) fn replay_stats(&self) -> StoreStats {
        self.writer.lock().replayed.unwrap_or_default().stats
    }

    /// A warning for the node's status, if the saved counters did not fit.
    pub(crate) fn warning(&self) -> Option<String> {
        let dropped = self.writer.lock().dropped;
        (dropped > 0).then(|| {
            format!(
                "{dropped} saved counters did not fit in max_memory_mb at startup; the log names \
                 the directory that still has them"
            )
        })
    }

    pub(crate) fn report(&self) -> PersistenceReport {
        let (now, writer) = (self.local.clock.now(), self.writer.lock());
        PersistenceReport {
            last_write_age: writer.last_write.map(|at| now.saturating_sub(at).into()),
            error: writer.error.clone(),
            failures: writer.failures,
            bytes: writer.bytes,
            damaged: writer.replayed.is_some_and(|it| it.is_damaged),
            incomplete: self.local.degradation.is_restoring(),
        }
    }
}

/// Runs a task that writes to a [`Storage`].
pub(crate) fn spawn_writer(
    host: ControlHost,
    run: impl Future<Output = ()> + Send + 'static,
) -> io::Result<()> {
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
    Ok(())
}
