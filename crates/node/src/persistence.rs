//! A restart loses the counters in memory. This module saves them to a [`Storage`] and restores them.
//!
//! - `writer` appends the *journal*, a buffer of changes, to a *log* on disk. It compacts the log with snapshots.
//! - `membership` saves the *roster*: the processes that hold the counters, and their zones. It also saves a
//!   *departure* for each process that the cluster has continued without.
//! - `replay` reads the log at the next start, on the writer's thread, while the node already serves checks. The
//!   counters then wait in [`Staging`], apart from the live store.
//! - `survivors` uses the roster and the departures to find the members that kept running, and so have newer counters.
//! - `recovery` discards the saved counters that those members held, and reports the rest to their owners.
//!
//! A node is *restoring* until its own saved counters have reached their owners. Its recovery is *incomplete* for
//! longer, until the other members that stopped have restored theirs too. While any member's recovery is incomplete,
//! responses are marked as *degraded*, because counts may be missing. [`Persister::advance`] drives these steps.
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
    fallback::FallbackCounters,
    owner::LocalNode,
    persistence_state::{Journal, PersistenceState, RecoveryStatuses, SaveFilter, Staging},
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

    /// Appends blocks durably. After a failure, the blocks from before the last `rotate` are still there. If `trim` has
    /// deleted those, the blocks that were appended successfully since then are still there instead.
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
    /// `None` until the log has been read, and once recovery is complete and this process has saved its first roster.
    recovery: Mutex<Option<Recovery>>,
    /// The recent changes of membership, from which rosters and departures are made.
    history: Mutex<History>,
    /// The former members whose saved counters recovery did without.
    missing_members: Mutex<Vec<Absence>>,
    /// Whether this node started without saved state, and does not know yet whether its peers are restoring theirs.
    is_unsure_of_peers: Mutex<bool>,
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
        // The counters that mark receipts as used are always saved, or a restart would allow a second refund.
        let receipts = local.degradation.receipt_rules.get().into_iter().flatten();
        let selection = SaveFilter {
            min_window: min_window.into(),
            receipts: receipts.map(|rule| rule.algorithm).collect(),
        };
        let shared = Arc::new(PersistenceState {
            journal: Journal::new(selection, local.clock.clone()),
            staging: Staging::default(),
            recovery: RecoveryStatuses::new(Status {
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
            is_unsure_of_peers: Mutex::default(),
        })
    }

    /// Advances recovery and saves changes of membership. Returns whether to call it again soon.
    pub(crate) fn advance(&self, now: Nanos, view: &Arc<View>) -> bool {
        let mut writer = self.writer.lock();
        writer.detect_stall(now);
        let mut history = self.history.lock();
        history.record_departures(now, view, &self.local, &self.shared);
        if writer.replayed.is_none() {
            // The writer is still reading the log. Missing counts matter to peers only once this node decides checks.
            let is_incomplete = view.phase() == Phase::Active;
            self.shared
                .recovery
                .announce(Progress::Restoring, is_incomplete);
            self.update_degradation(view, true);
            return false;
        }
        let mut recovery = self.recovery.lock();
        if let Some(started) = writer.recovery.take() {
            *recovery = Some(started);
            *self.is_unsure_of_peers.lock() = writer.roster.is_none();
        }
        let is_busy = recovery
            .as_mut()
            .is_some_and(|it| self.advance_recovery(now, view, it, &mut writer));
        let is_complete = recovery.as_ref().is_none_or(Recovery::is_complete);
        // The old roster describes the old log, so it stays until a snapshot has replaced that log.
        if is_complete
            && writer.has_trimmed
            && let Some(roster) = history.poll_roster(now, view, &self.local)
        {
            writer.save_roster(now, roster, &self.shared);
            if let Some(recovery) = recovery.take() {
                recovery.finish(now, &self.local, &self.shared);
            }
        }
        self.update_degradation(view, !is_complete);
        is_busy
    }

    /// Takes a step of recovery, and tells the writer once it may delete the old log. Returns whether to repeat it soon.
    fn advance_recovery(
        &self,
        now: Nanos,
        view: &View,
        recovery: &mut Recovery,
        writer: &mut WriterState,
    ) -> bool {
        let was_complete = recovery.is_complete();
        let is_busy = recovery.advance(now, view, &self.local, &self.shared);
        if recovery.is_complete() && !was_complete {
            *self.missing_members.lock() = recovery.missing_members();
        }
        if recovery.may_trim(now) && !writer.may_trim {
            writer.may_trim = true;
            self.shared.journal.wake.notify_one();
        }
        is_busy
    }

    /// Marks responses as degraded while the recovery of this node or of a peer is incomplete.
    ///
    /// A peer announces an incomplete recovery only once it is active. A node without a saved roster cannot tell
    /// whether to expect one, so it also degrades while a peer may be restoring. It stops doing so for good once it is
    /// active, its own recovery is complete and no peer may be restoring.
    fn update_degradation(&self, view: &View, is_own_incomplete: bool) {
        let statuses = &self.shared.recovery;
        let is_inactive = view.own.is_none();
        let has_yet_to_meet_peers = is_inactive && view.members.is_empty();
        let mut is_unsure = self.is_unsure_of_peers.lock();
        let may_peer_be_restoring =
            *is_unsure && (has_yet_to_meet_peers || statuses.may_be_restoring(&view.members));
        *is_unsure &= may_peer_be_restoring || is_own_incomplete || is_inactive;
        let is_peer_incomplete = statuses.peers.lock().values().any(|it| it.is_incomplete);
        let is_incomplete = is_own_incomplete || is_peer_incomplete || may_peer_be_restoring;
        self.local
            .degradation
            .set_recovery_incomplete(is_incomplete);
    }

    /// Once recovery is complete, returns the former members whose saved counters it did without. Later calls return none.
    pub(crate) fn take_unrestored_members(&self) -> Vec<Absence> {
        std::mem::take(&mut *self.missing_members.lock())
    }

    pub(crate) fn is_restored(&self) -> bool {
        self.shared.recovery.own.borrow().progress != Progress::Restoring
    }

    pub(crate) async fn restored(&self) {
        let mut status = self.shared.recovery.own.subscribe();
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
            writer.save_roster(now, Roster::new(now, view, &self.local), &self.shared);
        }
    }

    /// Stops deciding, saves the changes and fallback counts that the journal lacks, and waits for the writer.
    pub(crate) async fn close(&self, shares: &FallbackCounters) {
        let (store, all, mut series) = (&self.local.store, SlotSet::all(), Vec::new());
        store.close(&all);
        let now = self.local.clock.now();
        // `seal` exports the last changes of closed slots. The journal already has the unchanged counters.
        let include_unchanged = false;
        store.seal(now, &all, include_unchanged, &mut series);
        shares.withdraw(now, &all, usize::MAX, &mut series);
        self.writer.lock().last_changes = Some((now, series));
        self.shared.journal.wake.notify_one();
        let _stopped = self.running.clone().changed().await;
    }

    /// Saves a record with the corrected wall time, from which the next start measures its downtime.
    pub(crate) fn handle_clock_change(&self, now: Nanos) {
        self.shared.save_timestamp(now);
    }

    /// The statistics of the store into which the log was read.
    pub(crate) fn replay_stats(&self) -> StoreStats {
        self.writer.lock().replayed.unwrap_or_default().stats
    }

    /// A warning for the node's status, if the saved counters did not fit. Here "the log" is the diagnostic output.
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
            incomplete: self.local.degradation.is_recovery_incomplete(),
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
