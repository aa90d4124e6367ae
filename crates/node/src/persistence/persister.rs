//! [`Persister`] connects a node to the *writer*, the task that saves its counters to a log on disk. It starts and
//! stops the writer, reports the writer's health, and does the work that needs no I/O.
//!
//! Most of that work follows a restart. The node serves checks at once, although its earlier counts are still in the
//! *old log*, the log of the previous run. Regular calls of [`Persister::advance`] take the node through these steps:
//!
//! 1. The writer reads the old log.
//! 2. A [`Recovery`] sends the saved counters to the nodes that own them now. This node is then *restored*.
//! 3. Two things follow, in either order:
//!    - The other members that stopped send their saved counters too, or the recovery stops waiting for them. The
//!      recovery is then *complete*.
//!    - The owners have had time to save the counters from step 2. The writer then deletes the old log.
//! 4. The node saves a new *roster*, the list of the current members, and drops the `Recovery`.
//!
//! Counts may be too low until every member's recovery is complete, so responses are marked as degraded until then.
//!
//! A restarted node must not restore counters of which other members have newer copies. `advance` keeps saving two
//! kinds of records for that purpose. The roster tells the next run of this node which members had copies. A
//! *departure* tells a peer, when it restarts, that the cluster kept counting without it.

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
    /// The state that replication and checks also use.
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
    /// The former members that had not sent their saved counters when the recovery stopped waiting.
    unrestored_members: Vec<Absence>,
    /// Set at a start without a saved roster. See [`Persister::poll_unannounced_recovery`].
    is_unsure_of_peers: bool,
}

#[derive(Debug, Default)]
enum Stage {
    /// Step 1: the writer is reading the old log.
    #[default]
    Loading,
    /// Steps 2 and 3. The `Recovery` stays even when it is complete, because step 4 needs its list of former members.
    Recovering(Box<Recovery>),
    /// After step 4.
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
            // The old log is still unread. The writer first reads it into `replay`, which is empty so far.
            spawn_writer(host, async move {
                writer.load_and_run(loader, replay).await;
                drop(writer_running);
            })?;
        } else {
            // The caller has already read the old log into `replay`.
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

    /// Takes the steps that are due, and saves changes of membership. `view` is the current member list.
    pub(crate) fn advance(&self, now: Nanos, view: &Arc<View>) {
        let mut writer_state = self.writer_state.lock();
        writer_state.health.detect_stall(now);
        let mut state = self.state.lock();
        self.follow_membership(now, view, &mut state);
        // The writer leaves a `Recovery` here once it has read the old log.
        if let Some(recovery) = writer_state.new_recovery.take() {
            state.stage = Stage::Recovering(Box::new(recovery));
            state.is_unsure_of_peers = writer_state.roster.is_none();
        }
        self.advance_recovery(now, view, &mut state, &mut writer_state);
        self.save_roster_if_due(now, view, &mut state, &mut writer_state);
        self.update_degradation(view, &mut state);
    }

    /// Notes any change of the member list, and announces departures for the peers that have been gone for a while.
    fn follow_membership(&self, now: Nanos, view: &Arc<View>, state: &mut State) {
        let last_view = state.last_view.as_ref();
        let is_unchanged = last_view.is_some_and(|last| Arc::ptr_eq(last, view));
        if !is_unchanged {
            if let Some(previous) = state.last_view.replace(Arc::clone(view)) {
                state.departures.handle_view_change(now, &previous, view);
            }
            state.roster_schedule.handle_view_change(now);
            self.statuses()
                .retain_peers(|node| view.peer(node).is_some());
        }
        let departures = &mut state.departures;
        departures.announce_due(now, view, &self.local, &self.shared);
    }

    fn advance_recovery(
        &self,
        now: Nanos,
        view: &View,
        state: &mut State,
        writer_state: &mut WriterState,
    ) {
        match &mut state.stage {
            Stage::Loading => {
                // This asks the peers to mark their responses as degraded. The missing counts matter to them only once
                // this node is active, and so decides checks.
                let should_peers_degrade = view.phase() == Phase::Active;
                self.statuses()
                    .announce_progress(Progress::Restoring, should_peers_degrade);
            }
            Stage::Recovering(recovery) => {
                let was_complete = recovery.is_complete();
                recovery.advance(now, view, &self.local, &self.shared);
                if recovery.is_complete() && !was_complete {
                    state.unrestored_members = recovery.missing_members();
                }
                // Once the owners have had time to save the counters, wake the writer to replace the old log.
                if writer_state.old_log == OldLog::Needed && recovery.may_delete_log(now) {
                    writer_state.old_log = OldLog::Obsolete;
                    self.shared.journal.wake.notify_one();
                }
            }
            Stage::Running => {}
        }
    }

    /// Saves a roster after each change of membership, once the counters have finished moving.
    fn save_roster_if_due(
        &self,
        now: Nanos,
        view: &View,
        state: &mut State,
        writer_state: &mut WriterState,
    ) {
        let is_due = may_replace_roster(state, writer_state)
            && state.roster_schedule.is_due(now, view, &self.local);
        if !is_due {
            return;
        }
        self.save_roster(now, view, writer_state);
        state.roster_schedule.mark_saved();
        // The first roster is step 4. What the members saved before the restart is stale from now on. Departures say so
        // to any former member that returns later.
        if let Stage::Recovering(recovery) = &state.stage
            && let Some(former) = recovery.former_cluster()
        {
            departures::announce_after_recovery(now, former, &self.local, &self.shared);
        }
        state.stage = Stage::Running;
    }

    /// Called when this node leaves. If it has handed off all its counters, saves which members hold them now.
    pub(crate) fn save_roster_after_handoff(&self, view: &View) {
        let mut writer_state = self.writer_state.lock();
        let may_replace = may_replace_roster(&self.state.lock(), &writer_state);
        if may_replace
            && !view.placement.members().is_empty()
            && self.local.handoff.is_drained_for(view)
        {
            self.save_roster(self.local.clock.now(), view, &mut writer_state);
        }
    }

    fn save_roster(&self, now: Nanos, view: &View, writer_state: &mut WriterState) {
        let roster = Roster::new(now, view, &self.local);
        writer_state.save_roster(now, roster, &self.shared.journal);
    }

    /// What this node and its peers have told each other about their recoveries.
    fn statuses(&self) -> &RecoveryStatuses {
        &self.shared.recovery
    }

    /// Marks responses as degraded while the recovery of this node or of a peer is incomplete.
    fn update_degradation(&self, view: &View, state: &mut State) {
        let may_be_unannounced = self.poll_unannounced_recovery(view, state);
        let is_incomplete = self.statuses().is_any_peer_incomplete()
            || !state.stage.is_recovery_complete()
            || may_be_unannounced;
        let degradation = &self.local.degradation;
        degradation.set_recovery_incomplete(is_incomplete);
    }

    /// Returns whether a peer may have saved counters to send, although it has not asked this node to degrade yet.
    ///
    /// Say that a whole cluster restarts, and this node has lost its disk. Without a roster it knows of no member to
    /// wait for, so its own recovery completes at once. Its peers ask it to degrade only once they are active. This
    /// function covers the time in between.
    fn poll_unannounced_recovery(&self, view: &View, state: &mut State) -> bool {
        if !state.is_unsure_of_peers {
            return false;
        }
        let is_active = view.own.is_some();
        let is_looking_for_peers = !is_active && view.members.is_empty();
        if is_looking_for_peers || self.statuses().may_be_restoring(&view.members) {
            return true;
        }
        if is_active && state.stage.is_recovery_complete() {
            // The start is over. Stop checking, or every node that joins later would degrade this one.
            state.is_unsure_of_peers = false;
        }
        false
    }

    /// Whether saved counters are being sent, so that [`advance`](Self::advance) should run again at once.
    pub(crate) fn is_sending_saved_counters(&self) -> bool {
        matches!(&self.state.lock().stage, Stage::Recovering(recovery) if recovery.is_sending())
    }

    /// Returns the former members that had not sent their saved counters when the recovery became complete. Each is
    /// returned only once.
    pub(crate) fn take_unrestored_members(&self) -> Vec<Absence> {
        std::mem::take(&mut self.state.lock().unrestored_members)
    }

    /// Whether this node's own saved counters, if any, have reached their owners.
    pub(crate) fn is_restored(&self) -> bool {
        self.statuses().own.borrow().progress != Progress::Restoring
    }

    /// Waits until [`is_restored`](Self::is_restored) is true.
    pub(crate) async fn restored(&self) {
        let mut status = self.statuses().own.subscribe();
        let restored = status.wait_for(|it| it.progress != Progress::Restoring);
        drop(restored.await);
    }

    /// Stops deciding checks, hands the last changes to the writer, and waits for the writer to stop.
    ///
    /// `fallback` has the counts that this node made while a key's owner was unreachable. Those are saved too.
    pub(crate) async fn close(&self, fallback: &FallbackCounters) {
        let (store, all_slots) = (&self.local.store, SlotSet::all());
        store.close(&all_slots);
        let now = self.local.clock.now();
        let mut series = Vec::new();
        // `seal` appends the last changes to `series`. The unchanged counters have already been saved.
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

    /// The statistics of the temporary store into which the old log was read.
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
        let writer_state = self.writer_state.lock();
        let health = &writer_state.health;
        PersistenceReport {
            last_write_age: health.last_write.map(|at| now.saturating_sub(at).into()),
            error: health.error.clone(),
            failures: health.failures,
            bytes: health.bytes,
            damaged: writer_state.replayed.is_damaged,
            incomplete: self.local.degradation.is_recovery_incomplete(),
        }
    }
}

/// Whether step 3 is over. If the node crashed before then, its next run would need the old roster to tell which of the
/// old log's counters are stale.
fn may_replace_roster(state: &State, writer_state: &WriterState) -> bool {
    state.stage.is_recovery_complete() && writer_state.old_log == OldLog::Deleted
}

/// Creates the shared state, and gives it to replication and to the check path.
fn attach_shared_state(local: &LocalNode, min_window: Nanos) -> Arc<PersistenceState> {
    // A receipt entitles a caller to one refund, and a special counter marks it as used. Those counters are saved
    // however short their window is, or a restart would allow a second refund.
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
