//! Takes a node through the stages of a restart.
//!
//! [`Persister`] also starts and stops the *writer*, the task that saves counters to a log on disk, and reports its
//! health.
//!
//! Say that nodes A, B and C all stop, and A starts again. A serves checks at once, but its earlier counts are still
//! in the *old log*, the log of its previous run. [`Persister::advance`] runs regularly, and moves A through:
//!
//! 1. `Loading`: the writer reads the old log.
//! 2. `Recovering`: A sends its saved counters to the nodes that own them now, and waits for B and C to do the same.
//!    When that wait ends, A's recovery is *complete*. The writer deletes the old log once the owners have had time to
//!    save A's counters.
//! 3. `Running`: the recovery is complete, the old log is gone, and A has saved the current member list.
//!
//! Counts may be too low until every member's recovery is complete, so responses are marked as degraded until then.
//!
//! `advance` also prepares for later restarts. If B stops while A keeps counting, the counters on B's disk go stale,
//! and B must not restore them. Two records let B find that out:
//!
//! - The *roster* is the member list that each node saves. B's roster tells B that A had copies of its counters.
//! - A *departure* is a notice that A saves when B vanishes, and sends when B returns. It says that A kept counting.

use std::{collections::BTreeMap, io, sync::Arc};

use parking_lot::Mutex;
use tollgate_cluster::{sabotage::NodeMutant, snapshot::PersistenceSnapshot};
use tollgate_limit::{LimitId, Nanos, NodeId};
use tollgate_store::Rounds;
use tollgate_store::{LimitMemory, StoreStats};
use tollgate_wire::{identity::Phase, peer::Absence, replica::saved::Progress};

use super::{
    Persistence, missing_nodes,
    recovery::Recovery,
    replay::Loader,
    roster::{Roster, are_counters_in_place},
    spawn_writer,
    stale_disk::{self, DepartureTracker},
    writer::{FinalChanges, OldLog, Writer, WriterState},
};
use crate::{
    clock::Clock as _,
    config::BlockingHost,
    fallback_counters::FallbackCounters,
    owner::LocalNode,
    persistence_state::{Journal, PersistenceState, RecoveryStatuses, Staging},
    view::View,
    watch,
};

#[derive(Debug)]
pub(crate) struct Persister {
    /// The queue of records for the disk (`journal`), and the members' news of their recoveries (`recovery`).
    persistence: Arc<PersistenceState>,
    /// The mailbox between this node and the writer. Lock it before `restart` if both are needed.
    writer_state: Arc<Mutex<WriterState>>,
    /// The channel closes once the writer has stopped and dropped its storage.
    writer_stopped: watch::Receiver<()>,
    restart: Mutex<RestartState>,
}

/// How far this restart has come, and what is needed to prepare for the next one.
#[derive(Debug, Default)]
struct RestartState {
    stage: Stage,
    unrestored_members: Vec<Absence>,
    /// Set if the old log has no roster, until this node owns slots and expects no more counters from its peers.
    is_starting_without_roster: bool,
    /// Whether another member was already active while this node was joining.
    has_found_running_cluster: bool,
    last_view: Option<Arc<View>>,
    departures: DepartureTracker,
    /// When the membership last changed; `None` once a roster describes it.
    unsaved_change_at: Option<Nanos>,
    /// The view with the most active members since the last roster.
    largest_unsaved_view: Option<Arc<View>>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Loading,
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
        host: BlockingHost,
    ) -> io::Result<Self> {
        let save_interval = settings.interval.into();
        local.store.set_rounds(Rounds::within(save_interval));
        let persistence = attach_persistence_state(local, settings.min_window.into());
        let writer_state = Arc::default();
        let loader = Loader::new(local, &persistence, &writer_state, save_interval);
        let writer = Writer::new(
            settings.storage,
            local,
            &persistence,
            &writer_state,
            save_interval,
        );
        let unread_log = if settings.is_deferred {
            Some((loader, settings.replay))
        } else {
            // The caller has already read the old log.
            loader.install(settings.replay);
            None
        };
        let (writer_running, writer_stopped) = watch::channel(());
        let writing = async move {
            writer.run(unread_log).await;
            drop(writer_running);
        };
        spawn_writer(host, local.activity.tasks.watch("counter writer", writing))?;
        Ok(Self {
            persistence,
            writer_state,
            writer_stopped,
            restart: Mutex::default(),
        })
    }

    /// Moves through the stages, and saves rosters and departures. `view` is the current member list.
    pub(crate) fn advance(&self, local: &LocalNode, now: Nanos, view: &Arc<View>) {
        let mut writer_state = self.writer_state.lock();
        writer_state.health.detect_stall(now);
        let mut restart = self.restart.lock();
        self.follow_membership(local, now, view, &mut restart);
        // The writer leaves a `Recovery` here once it has read the old log.
        if let Some(recovery) = writer_state.new_recovery.take() {
            restart.stage = Stage::Recovering(Box::new(recovery));
            restart.is_starting_without_roster = writer_state.roster.is_none();
        }
        self.advance_recovery(local, now, view, &mut restart, &mut writer_state);
        self.save_roster_if_due(local, now, view, &mut restart, &mut writer_state);
        self.update_degradation(local, view, &mut restart);
    }

    /// Notes any change of the member list, and announces departures for the peers that have been gone for a while.
    fn follow_membership(
        &self,
        local: &LocalNode,
        now: Nanos,
        view: &Arc<View>,
        restart: &mut RestartState,
    ) {
        let last_view = restart.last_view.as_ref();
        if last_view.is_none_or(|last| !Arc::ptr_eq(last, view)) {
            if let Some(previous) = restart.last_view.replace(Arc::clone(view)) {
                restart.departures.handle_view_change(now, &previous, view);
            }
            restart.unsaved_change_at = Some(now);
            let size = |view: &View| view.placement.members().len();
            if size(view) >= restart.largest_unsaved_view.as_deref().map_or(1, size) {
                restart.largest_unsaved_view = Some(Arc::clone(view));
            }
            self.statuses().retain_peers(|it| view.peer(it).is_some());
        }
        let departures = &mut restart.departures;
        departures.announce_due(now, view, local, &self.persistence);
    }

    fn advance_recovery(
        &self,
        local: &LocalNode,
        now: Nanos,
        view: &View,
        restart: &mut RestartState,
        writer_state: &mut WriterState,
    ) {
        match &mut restart.stage {
            Stage::Loading => {
                // The peers lack this node's saved counts. That matters only once this node has joined (is `Active`).
                let should_peers_degrade = view.phase() == Phase::Active;
                self.statuses()
                    .announce_progress(Progress::Restoring, should_peers_degrade);
            }
            Stage::Recovering(recovery) => {
                let was_complete = recovery.is_complete();
                recovery.advance(now, view, local, &self.persistence);
                if recovery.is_complete() && !was_complete {
                    restart.unrestored_members = missing_nodes::absences(recovery.former_cluster());
                }
                // Once the owners have had time to save the counters, wake the writer to delete the old log.
                if writer_state.old_log == OldLog::Needed && recovery.may_delete_log(now) {
                    writer_state.old_log = OldLog::Obsolete;
                    self.persistence.journal.wake.notify_one();
                }
            }
            Stage::Running => {}
        }
    }

    /// Saves a roster after each change of membership, once the counters have finished moving. The first roster after
    /// the recovery also moves the node to `Running`.
    fn save_roster_if_due(
        &self,
        local: &LocalNode,
        now: Nanos,
        view: &View,
        restart: &mut RestartState,
        writer_state: &mut WriterState,
    ) {
        let saved = writer_state.roster.as_ref();
        if saved.is_some_and(|it| it.manifest.saved_at_ms < self.own_departure_ms(local)) {
            restart.unsaved_change_at.get_or_insert(now);
        }
        let is_in_place = |changed_at| are_counters_in_place(now, changed_at, view, local);
        let is_due = may_replace_roster(restart, writer_state)
            && restart.unsaved_change_at.is_some_and(is_in_place);
        if !is_due {
            return;
        }
        self.save_roster(local, now, view, writer_state);
        restart.unsaved_change_at = None;
        restart.largest_unsaved_view = None;
        // The cluster now counts on from the restored values. A member that returns much later must not bring back
        // what it saved before the restart, so announce departures.
        if let Stage::Recovering(recovery) = &restart.stage
            && let Some(former) = recovery.former_cluster()
        {
            stale_disk::announce_after_recovery(now, former, local, &self.persistence);
        }
        restart.stage = Stage::Running;
    }

    /// Called when this node leaves. If it has handed off all its counters, saves which members hold them now.
    ///
    /// If all members stop just after the cluster has grown, saves the larger list, so that the next start waits for the
    /// new members' counters.
    pub(crate) fn save_roster_after_handoff(&self, local: &LocalNode, view: &View) {
        let mut writer_state = self.writer_state.lock();
        let restart = self.restart.lock();
        let holders = if view.placement.members().is_empty() {
            let saved = writer_state.roster.as_ref();
            let saved = saved.map_or(0, |it| it.manifest.members.len());
            let largest = restart.largest_unsaved_view.as_deref();
            largest.filter(|it| it.placement.members().len() > saved)
        } else {
            local.handoff.is_drained_for(view).then_some(view)
        };
        if let Some(holders) = holders
            && may_replace_roster(&restart, &writer_state)
        {
            self.save_roster(local, local.clock.now(), holders, &mut writer_state);
        }
    }

    fn save_roster(
        &self,
        local: &LocalNode,
        now: Nanos,
        view: &View,
        writer_state: &mut WriterState,
    ) {
        let unix_ms = local.clock.unix_millis(now);
        let roster = Roster::new(unix_ms.max(self.own_departure_ms(local)), view, local);
        roster.save(now, &self.persistence.journal);
        writer_state.roster = Some(roster);
    }

    /// The cutoff of a departure that a peer has announced for this process while it was cut off, or 0.
    ///
    /// That time is from the peer's clock, which may be ahead. A roster must not bear an earlier one, or the next start
    /// would take the saved counters for stale.
    fn own_departure_ms(&self, local: &LocalNode) -> u64 {
        let departure = self.statuses().departure_of(local.boot);
        let departure = departure.filter(|_| !NodeMutant::OldDepartureApplies.is_active());
        departure.map_or(0, |it| it.saved_before_ms)
    }

    /// The messages in which members tell each other how far their recoveries have come.
    fn statuses(&self) -> &RecoveryStatuses {
        &self.persistence.recovery
    }

    /// Marks responses as degraded while the recovery of this node or of a peer is incomplete.
    fn update_degradation(&self, local: &LocalNode, view: &View, restart: &mut RestartState) {
        // Say that a whole cluster restarts, and this node has lost its disk. Without a roster it knows of no member to
        // wait for, so its own recovery completes at once. Its peers do have counters to send, but they ask it to
        // degrade only once they have joined. So this node looks out for such peers itself.
        restart.has_found_running_cluster |=
            view.phase() == Phase::Joining && !view.placement.members().is_empty();
        let expects_counters =
            restart.is_starting_without_roster && self.may_peers_restore(view, restart);
        let is_own_complete = restart.stage.is_recovery_complete();
        let owns_slots = view.own.is_some();
        if owns_slots && is_own_complete && !expects_counters {
            // Stop looking, or every node that joins later would degrade this one.
            restart.is_starting_without_roster = false;
        }
        let incomplete =
            self.statuses().is_any_peer_incomplete() || !is_own_complete || expects_counters;
        let is_member_down =
            matches!(&restart.stage, Stage::Recovering(it) if it.awaits_stopped_member(view));
        local.degradation.set_former_member_down(is_member_down);
        local.degradation.set_recovery_incomplete(incomplete);
    }

    /// Whether a peer may have saved counters to send. A node that has yet to find its cluster assumes so.
    fn may_peers_restore(&self, view: &View, restart: &RestartState) -> bool {
        if restart.has_found_running_cluster {
            // Assume nothing of peers without a status, or the new nodes of a scale-out would degrade each other.
            return self.statuses().is_any_node_restoring();
        }
        let is_looking_for_cluster = view.own.is_none() && view.members.is_empty();
        is_looking_for_cluster || self.statuses().may_any_peer_be_restoring(&view.members)
    }

    /// Whether saved counters are being sent, so that [`advance`](Self::advance) should run again at once.
    pub(crate) fn is_sending_saved_counters(&self) -> bool {
        matches!(&self.restart.lock().stage, Stage::Recovering(recovery) if recovery.is_sending())
    }

    /// The former members whose saved counters this node still expects.
    pub(crate) fn awaited_members(&self) -> Vec<NodeId> {
        match &self.restart.lock().stage {
            Stage::Recovering(recovery) => recovery.awaited().cloned().collect(),
            Stage::Loading | Stage::Running => Vec::new(),
        }
    }

    /// Stops expecting the saved counters of a former member.
    pub(crate) fn forget(&self, id: &NodeId) {
        if let Stage::Recovering(recovery) = &mut self.restart.lock().stage {
            recovery.forget(id);
        }
    }

    /// Returns, only once, the members that had not sent their saved counters when the recovery stopped waiting.
    pub(crate) fn take_unrestored_members(&self) -> Vec<Absence> {
        std::mem::take(&mut self.restart.lock().unrestored_members)
    }

    /// Whether this node has sent its own saved counters, if any. Its recovery may still be waiting for other members.
    pub(crate) fn is_restored(&self) -> bool {
        self.statuses().own.borrow().progress != Progress::Restoring
    }

    /// Waits until [`is_restored`](Self::is_restored).
    pub(crate) async fn restored(&self) {
        let mut status = self.statuses().own.subscribe();
        let restored = status.wait_for(|it| it.progress != Progress::Restoring);
        drop(restored.await);
    }

    /// Stops deciding checks, hands the last changes to the writer, and waits for the writer to stop.
    ///
    /// `fallback` has the counts that this node made while a key's owner was unreachable. Those are saved too.
    pub(crate) async fn close(&self, local: &LocalNode, fallback: &FallbackCounters) {
        let changes = FinalChanges::collect(local, fallback);
        self.writer_state.lock().final_changes = Some(changes);
        self.persistence.journal.wake.notify_one();
        let _closed = self.writer_stopped.clone().changed().await;
    }

    /// Saves a record with the corrected wall time, from which the next start measures its downtime.
    pub(crate) fn handle_clock_change(&self, now: Nanos) {
        self.persistence.save_timestamp(now);
    }

    /// The statistics of the temporary store into which the old log was read.
    pub(crate) fn replay_stats(&self) -> StoreStats {
        self.writer_state.lock().replayed.stats
    }

    /// What each limit held and lost in that store.
    pub(crate) fn replayed_limits(&self) -> BTreeMap<LimitId, LimitMemory> {
        self.writer_state.lock().replayed_limits.clone()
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

    pub(crate) fn snapshot(&self, local: &LocalNode) -> PersistenceSnapshot {
        let now = local.clock.now();
        let writer_state = self.writer_state.lock();
        PersistenceSnapshot {
            damaged: writer_state.replayed.is_damaged,
            incomplete: local.degradation.is_recovery_incomplete(),
            ..writer_state.health.snapshot(now)
        }
    }
}

/// Whether the roster from before the restart is no longer needed. If the node crashed during its recovery, the next
/// run would need that roster again, to tell which of the old log's counters are stale.
fn may_replace_roster(restart: &RestartState, writer_state: &WriterState) -> bool {
    restart.stage.is_recovery_complete() && writer_state.old_log == OldLog::Deleted
}

/// Creates the [`PersistenceState`] and gives it to its other users. Replication queues changed counters in it.
/// `Degradation` reads from it which limits are saved, because a recovery degrades only those.
fn attach_persistence_state(local: &LocalNode, min_window: Nanos) -> Arc<PersistenceState> {
    let receipt_rules = local.degradation.receipt_rules.get();
    let receipt_rules = receipt_rules.map_or(&[][..], Vec::as_slice);
    let persistence = Arc::new(PersistenceState {
        journal: Journal::new(
            min_window,
            receipt_rules,
            local.clock.clone(),
            local.store.rounds(),
        ),
        staging: Staging::default(),
        recovery: RecoveryStatuses::new(local.boot),
    });
    for user in [
        &local.replicator.persistence,
        &local.degradation.persistence,
    ] {
        user.get_or_init(|| Arc::clone(&persistence));
    }
    persistence
}
