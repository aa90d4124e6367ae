//! [`Persister`], through which a node drives persistence. It starts the disk writer, and the maintenance task then
//! calls [`Persister::advance`] regularly to do the work that needs no I/O:
//!
//! - It runs the [`Recovery`], which sends the counters in the *old log* (that of the previous run) to their owners,
//!   and waits for the other members that stopped to do the same.
//! - It marks responses as degraded while any member's recovery is incomplete, because counts may be missing.
//! - It records changes of membership for the next start: the current members (the *roster*), and the processes that
//!   the cluster has continued without (*departures*).

use std::{io, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::watch;
use tollgate_limit::{Nanos, SlotSet, StoreStats};
use tollgate_wire::{identity::Phase, peer::Absence, replica::saved::Progress};

use super::{
    Persistence, PersistenceReport,
    departures::{self, DepartureTracker},
    loader::Loader,
    recovery::Recovery,
    roster::{Roster, RosterSchedule},
    spawn_writer,
    writer::Writer,
    writer_state::{FinalChanges, OldLog, WriterState},
};
use crate::{
    clock::Clock as _,
    config::ControlHost,
    fallback::FallbackCounters,
    owner::LocalNode,
    persistence_state::{Journal, PersistenceState, RecoveryStatuses, SaveFilter, Staging},
    view::View,
};

#[derive(Debug)]
pub(crate) struct Persister {
    local: Arc<LocalNode>,
    /// The part that replication and checks also use.
    shared: Arc<PersistenceState>,
    /// Lock this before `state` if both are needed.
    writer_state: Arc<Mutex<WriterState>>,
    /// The channel closes once the writer has stopped and dropped its storage.
    writer_stopped: watch::Receiver<()>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    stage: Stage,
    last_view: Option<Arc<View>>,
    departures: DepartureTracker,
    roster_schedule: RosterSchedule,
    /// The former members whose saved counters recovery did without.
    unrestored_members: Vec<Absence>,
    /// Whether this node started without a saved roster, and does not know yet whether its peers are recovering.
    is_unsure_of_peers: bool,
}

#[derive(Debug, Default)]
enum Stage {
    /// The writer is reading the old log.
    #[default]
    Loading,
    /// Lasts until the recovery is complete and this process has saved its first roster.
    Recovering(Box<Recovery>),
    Running,
}

impl Stage {
    fn is_recovery_complete(&self) -> bool {
        match self {
            Self::Loading => false,
            Self::Recovering(recovery) => recovery.is_complete(),
            Self::Running => true,
        }
    }
}

impl Persister {
    pub(crate) fn start(
        settings: Persistence,
        local: &Arc<LocalNode>,
        host: ControlHost,
    ) -> io::Result<Self> {
        let shared = attach_shared_state(local, settings.min_window.into());
        let writer_state = Arc::default();
        let save_interval = settings.interval.into();
        let loader = Loader::new(local, &shared, &writer_state, save_interval);
        let writer = Writer::new(
            settings.storage,
            local,
            &shared,
            &writer_state,
            save_interval,
        );
        let (writer_running, writer_stopped) = watch::channel(());
        let replay = settings.replay;
        if settings.is_deferred {
            spawn_writer(host, async move {
                writer.load_and_run(loader, replay).await;
                drop(writer_running);
            })?;
        } else {
            loader.install(replay);
            spawn_writer(host, async move {
                writer.run().await;
                drop(writer_running);
            })?;
        }
        Ok(Self {
            local: Arc::clone(local),
            shared,
            writer_state,
            writer_stopped,
            state: Mutex::default(),
        })
    }

    /// Advances recovery and saves changes of membership.
    pub(crate) fn advance(&self, now: Nanos, view: &Arc<View>) {
        let mut writer = self.writer_state.lock();
        writer.health.detect_stall(now);
        let mut state = self.state.lock();
        self.follow_membership(now, view, &mut state);
        if let Some(recovery) = writer.new_recovery.take() {
            state.stage = Stage::Recovering(Box::new(recovery));
            state.is_unsure_of_peers = writer.roster.is_none();
        }
        self.advance_recovery(now, view, &mut state, &mut writer);
        self.save_roster_if_due(now, view, &mut state, &mut writer);
        self.update_degradation(view, &mut state);
    }

    fn follow_membership(&self, now: Nanos, view: &Arc<View>, state: &mut State) {
        let last_view = state.last_view.as_ref();
        let is_unchanged = last_view.is_some_and(|last| Arc::ptr_eq(last, view));
        if !is_unchanged {
            if let Some(previous) = state.last_view.replace(Arc::clone(view)) {
                state.departures.handle_view_change(now, &previous, view);
            }
            state.roster_schedule.handle_view_change(now);
            let statuses = &self.shared.recovery;
            statuses.retain_peers(|node| view.peer(node).is_some());
        }
        let departures = &mut state.departures;
        departures.announce_due(now, view, &self.local, &self.shared);
    }

    fn advance_recovery(
        &self,
        now: Nanos,
        view: &View,
        state: &mut State,
        writer: &mut WriterState,
    ) {
        match &mut state.stage {
            Stage::Loading => {
                // Missing counts matter to peers only once this node decides checks.
                let is_incomplete = view.phase() == Phase::Active;
                let statuses = &self.shared.recovery;
                statuses.announce_progress(Progress::Restoring, is_incomplete);
            }
            Stage::Recovering(recovery) => {
                let was_complete = recovery.is_complete();
                recovery.advance(now, view, &self.local, &self.shared);
                if recovery.is_complete() && !was_complete {
                    state.unrestored_members = recovery.missing_members();
                }
                if writer.old_log == OldLog::Needed && recovery.may_delete_log(now) {
                    writer.old_log = OldLog::Obsolete;
                    self.shared.journal.wake.notify_one();
                }
            }
            Stage::Running => {}
        }
    }

    fn save_roster_if_due(
        &self,
        now: Nanos,
        view: &View,
        state: &mut State,
        writer: &mut WriterState,
    ) {
        let is_due = may_replace_roster(state, writer)
            && state.roster_schedule.is_due(now, view, &self.local);
        if !is_due {
            return;
        }
        self.save_roster(now, view, writer);
        state.roster_schedule.mark_saved();
        // The first roster ends the recovery. The cluster's counts move on from here, so the old logs become stale.
        if let Stage::Recovering(recovery) = &state.stage
            && let Some(former) = recovery.former_cluster()
        {
            departures::announce_after_recovery(now, former, &self.local, &self.shared);
        }
        state.stage = Stage::Running;
    }

    /// When this node leaves, records which members now hold its counters, provided that the handoff is complete.
    pub(crate) fn save_roster_after_handoff(&self, view: &View) {
        let mut writer = self.writer_state.lock();
        let may_replace = may_replace_roster(&self.state.lock(), &writer);
        if may_replace
            && !view.placement.members().is_empty()
            && self.local.handoff.is_drained_for(view)
        {
            self.save_roster(self.local.clock.now(), view, &mut writer);
        }
    }

    fn save_roster(&self, now: Nanos, view: &View, writer: &mut WriterState) {
        let roster = Roster::new(now, view, &self.local);
        writer.save_roster(now, roster, &self.shared.journal);
    }

    /// Marks responses as degraded while the recovery of this node or of a peer is incomplete.
    ///
    /// A peer announces an incomplete recovery only once it is active. A node without a saved roster cannot tell
    /// whether to expect such a peer, so it also degrades while one might still appear.
    fn update_degradation(&self, view: &View, state: &mut State) {
        let statuses = &self.shared.recovery;
        let is_own_complete = state.stage.is_recovery_complete();
        let is_placed = view.own.is_some();
        let mut may_peer_be_restoring = false;
        if state.is_unsure_of_peers {
            let has_yet_to_meet_peers = !is_placed && view.members.is_empty();
            may_peer_be_restoring =
                has_yet_to_meet_peers || statuses.may_be_restoring(&view.members);
            if is_placed && is_own_complete && !may_peer_be_restoring {
                // This is final, so that nodes which join later do not degrade this one.
                state.is_unsure_of_peers = false;
            }
        }
        let is_incomplete =
            statuses.is_any_peer_incomplete() || !is_own_complete || may_peer_be_restoring;
        let degradation = &self.local.degradation;
        degradation.set_recovery_incomplete(is_incomplete);
    }

    /// Whether saved counters are being sent, so that [`advance`](Self::advance) should run again at once.
    pub(crate) fn is_sending_saved_counters(&self) -> bool {
        matches!(&self.state.lock().stage, Stage::Recovering(recovery) if recovery.is_sending())
    }

    /// Once recovery is complete, returns the former members whose saved counters it did without. Later calls return
    /// none.
    pub(crate) fn take_unrestored_members(&self) -> Vec<Absence> {
        std::mem::take(&mut self.state.lock().unrestored_members)
    }

    /// Whether this node's own saved counters, if any, have reached their owners.
    pub(crate) fn is_restored(&self) -> bool {
        self.shared.recovery.own.borrow().progress != Progress::Restoring
    }

    pub(crate) async fn restored(&self) {
        let mut status = self.shared.recovery.own.subscribe();
        let restored = status.wait_for(|it| it.progress != Progress::Restoring);
        drop(restored.await);
    }

    /// Stops deciding checks, saves the last changes and the fallback counts, and waits for the writer to stop.
    pub(crate) async fn close(&self, fallback: &FallbackCounters) {
        let (store, all_slots) = (&self.local.store, SlotSet::all());
        store.close(&all_slots);
        let now = self.local.clock.now();
        let mut series = Vec::new();
        // `seal` exports the last changes of closed slots. The unchanged counters have already been saved.
        let include_unchanged = false;
        store.seal(now, &all_slots, include_unchanged, &mut series);
        fallback.withdraw(now, &all_slots, usize::MAX, &mut series);
        self.writer_state.lock().final_changes = Some(FinalChanges {
            stopped_at: now,
            series,
        });
        self.shared.journal.wake.notify_one();
        let _closed = self.writer_stopped.clone().changed().await;
    }

    /// Saves a record with the corrected wall time, from which the next start measures its downtime.
    pub(crate) fn handle_clock_change(&self, now: Nanos) {
        self.shared.save_timestamp(now);
    }

    /// The statistics of the store into which the old log was read.
    pub(crate) fn replay_stats(&self) -> StoreStats {
        self.writer_state.lock().replayed.stats
    }

    /// A warning for the node's status, if the saved counters did not fit in memory.
    pub(crate) fn eviction_warning(&self) -> Option<String> {
        let evicted = self.writer_state.lock().evicted_during_restore;
        (evicted > 0).then(|| {
            format!(
                "{evicted} saved counters did not fit in max_memory_mb at startup; the log names \
                 the directory that still has them"
            )
        })
    }

    pub(crate) fn report(&self) -> PersistenceReport {
        let now = self.local.clock.now();
        let writer = self.writer_state.lock();
        let health = &writer.health;
        PersistenceReport {
            last_write_age: health.last_write.map(|at| now.saturating_sub(at).into()),
            error: health.error.clone(),
            failures: health.failures,
            bytes: health.bytes,
            damaged: writer.replayed.is_damaged,
            incomplete: self.local.degradation.is_recovery_incomplete(),
        }
    }
}

/// The old roster describes the old log, so it stays until recovery is complete and a snapshot has replaced that log.
fn may_replace_roster(state: &State, writer: &WriterState) -> bool {
    state.stage.is_recovery_complete() && writer.old_log == OldLog::Deleted
}

/// Creates the shared state, and gives it to replication and to the check path.
fn attach_shared_state(local: &LocalNode, min_window: Nanos) -> Arc<PersistenceState> {
    // The counters that mark receipts as used are always saved, or a restart would allow a second refund.
    let receipt_rules = local.degradation.receipt_rules.get().into_iter().flatten();
    let filter = SaveFilter {
        min_window,
        receipts: receipt_rules.map(|rule| rule.algorithm).collect(),
    };
    let shared = Arc::new(PersistenceState {
        journal: Journal::new(filter, local.clock.clone()),
        staging: Staging::default(),
        recovery: RecoveryStatuses::new(local.boot),
    });
    local
        .replicator
        .persistence
        .get_or_init(|| Arc::clone(&shared));
    local
        .degradation
        .persistence
        .get_or_init(|| Arc::clone(&shared));
    shared
}
