//! After a restart, sends the counters that this node read from disk to the nodes that now own them.
//!
//! Saved counters may be stale. Say that a key is at 90 when this node stops, and another node then resets it. Sending
//! the 90 could undo the reset. Recovery therefore discards each *slot* (partition of the keys) that was also held by
//! a *survivor*, a member that kept running after this node stopped. [`FormerCluster`] identifies the survivors.
//!
//! [`Stage`] lists the steps. Responses are marked as degraded until the last one.

use std::collections::BTreeMap;

use tollgate_cluster::{MINORITY_TIMEOUT, Placement};
use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, SlotSet};
use tollgate_wire::{
    identity::{BootId, Phase},
    peer::Absence,
    replica::saved::{Departure, Progress},
};
use tracing::{info, warn};

use super::{Replay, membership::LOSS_WINDOW, survivors::FormerCluster};
use crate::{
    clock::Clock as _,
    owner::LocalNode,
    persistence_state::{PeerStatus, PersistenceState},
    view::View,
};

/// How long a node waits for its peers' recovery status before it assumes that its saved state is needed.
const STATUS_TIMEOUT: Nanos = Nanos::from_millis(5_000);
/// How long the cluster waits for the saved state of nodes that have not restarted.
const MISSING_TIMEOUT: Nanos = MINORITY_TIMEOUT;
/// About this many series (one writer's part of a counter) are reported at once, so that checks run in between.
const SERIES_IN_FLIGHT: usize = 4_096;
/// The time allowed for an owner to write the reported counters to its disk, on top of the save interval.
const WRITE_TIME: Nanos = Nanos::from_millis(2_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waiting for each peer's recovery status, which shows the survivors. The timeout counts from `active_since`.
    AwaitingStatus {
        active_since: Option<Nanos>,
    },
    /// Reporting the remaining slots to their owners, a few at a time.
    Reporting,
    /// Waiting for the other members that stopped to report their saved counters.
    AwaitingPeers,
    Complete,
}

#[derive(Debug)]
pub(super) struct Recovery {
    stage: Stage,
    started: Nanos,
    /// `None` if the log on disk has no member list.
    former: Option<FormerCluster>,
    /// The Unix time of the log's last record; zero if the log is empty.
    stopped_at_ms: u64,
    is_damaged: bool,
    /// The saved slots that have been neither discarded nor reported.
    unsent: SlotSet,
    max_slots_in_flight: usize,
    discarded_slots: usize,
    save_interval: Nanos,
    /// When the old log may be deleted: once the owners have had time to save the reported counters.
    trim_at: Nanos,
}

impl Recovery {
    pub(super) fn new(now: Nanos, replay: &Replay, save_interval: Nanos) -> Self {
        // A replayed store has only `foreign` series (those of other writers) and `voids` (tombstones).
        let stats = replay.store.stats();
        let series = usize::try_from(stats.foreign + stats.voids).unwrap_or(usize::MAX);
        let former = replay.roster.latest.as_ref().map(|roster| {
            // A placement is slow to compute, and needed only for discarding counters.
            let placement = match series {
                0 => Placement::new(&[]),
                _ => roster.placement(),
            };
            FormerCluster::new(roster.manifest.clone(), placement)
        });
        let slots_in_flight = replay.slots.len() * SERIES_IN_FLIGHT / series.max(1);
        Self {
            stage: Stage::AwaitingStatus { active_since: None },
            started: now,
            former,
            stopped_at_ms: replay.last.unwrap_or_default().unix.ceil_millis(),
            is_damaged: replay.is_damaged,
            unsent: match series {
                0 => SlotSet::new(),
                _ => replay.slots.clone(),
            },
            max_slots_in_flight: slots_in_flight.clamp(1, SLOT_COUNT),
            discarded_slots: 0,
            save_interval,
            trim_at: Nanos::MAX,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.stage == Stage::Complete
    }

    pub(super) fn missing_members(&self) -> Vec<Absence> {
        let missing = self.former.iter().flat_map(FormerCluster::missing);
        let absences = missing.map(|member| {
            let mut absence = Absence::new(member.node.clone(), None, Nanos::ZERO);
            absence.boot = Some(member.boot);
            absence
        });
        absences.collect()
    }

    pub(super) fn may_trim(&self, now: Nanos) -> bool {
        now >= self.trim_at
    }

    /// Advances the stage and announces the progress. Returns whether it is reporting, and so must run again soon.
    pub(super) fn advance(
        &mut self,
        now: Nanos,
        view: &View,
        local: &LocalNode,
        shared: &PersistenceState,
    ) -> bool {
        let (recovery_statuses, unix_ms) = (&shared.statuses, local.clock.unix_millis(now));
        let statuses = recovery_statuses.peers.lock().clone();
        if let Some(former) = &mut self.former
            && former.review(unix_ms, &view.members, &statuses, recovery_statuses)
        {
            let stale = former.held_by_survivors(&self.unsent);
            self.discarded_slots += stale.len();
            self.unsent.subtract(&stale);
        }
        let is_active = view.phase() == Phase::Active;
        if let Stage::AwaitingStatus { active_since } = self.stage {
            let active_since = is_active.then_some(active_since.unwrap_or(now));
            self.stage = Stage::AwaitingStatus { active_since };
            if self.unsent.is_empty() {
                self.end_reporting(now, local, shared);
            } else if active_since.is_some_and(|at| self.has_statuses(now, at, view, &statuses)) {
                self.stage = Stage::Reporting;
            }
        }
        if self.stage == Stage::Reporting && self.report_next_slots(local, shared) {
            // A node that is alone saves the counters with the snapshot that precedes the trim.
            let time_to_save = match view.members.is_empty() {
                true => Nanos::ZERO,
                false => self.save_interval.saturating_add(WRITE_TIME),
            };
            self.end_reporting(now.saturating_add(time_to_save), local, shared);
        }
        if self.stage == Stage::AwaitingPeers && self.is_done_waiting(now, &statuses) {
            self.stage = Stage::Complete;
        }
        let progress = match self.stage {
            Stage::AwaitingStatus { .. } | Stage::Reporting => Progress::Restoring,
            Stage::AwaitingPeers | Stage::Complete if self.has_intact_log() => Progress::Restored,
            Stage::AwaitingPeers | Stage::Complete => Progress::Unavailable,
        };
        recovery_statuses.announce(progress, is_active && !self.is_complete());
        self.stage == Stage::Reporting
    }

    const fn has_intact_log(&self) -> bool {
        self.stopped_at_ms > 0 && !self.is_damaged
    }

    /// Whether every member has sent its status, or the wait for them has timed out.
    fn has_statuses(
        &self,
        now: Nanos,
        active_since: Nanos,
        view: &View,
        statuses: &BTreeMap<NodeId, PeerStatus>,
    ) -> bool {
        if view.members.is_empty() {
            // A node without seeds is active before the cluster has found it, so wait unless it had no peers before.
            let mut former_members = self.former.iter().flat_map(|it| &it.manifest.members);
            let was_alone = former_members.all(|it| it.node == view.identity.node);
            return was_alone || now.saturating_sub(self.started) >= STATUS_TIMEOUT;
        }
        view.members
            .iter()
            .all(|it| statuses.contains_key(&it.node))
            || now.saturating_sub(active_since) >= STATUS_TIMEOUT
    }

    /// Passes more slots to replication, which reports them. Returns whether owners have acknowledged all slots.
    fn report_next_slots(&mut self, local: &LocalNode, shared: &PersistenceState) -> bool {
        let unacknowledged = local.unreported.reports().owed_slots();
        let in_flight = shared.staging.drop_acknowledged(&unacknowledged);
        let room = self.max_slots_in_flight.saturating_sub(in_flight);
        let mut next: SlotSet = self.unsent.iter().take(room).collect();
        // Exporting or dropping any slots of a shard scans all of it, so release whole shards unless they are large.
        if self.max_slots_in_flight >= SLOT_COUNT / SHARD_COUNT / 4 {
            for shard in next.clone().shards() {
                next.set_shard(shard, self.unsent.of_shard(shard));
            }
        }
        self.unsent.subtract(&next);
        shared.staging.mark_reportable(&next);
        local.unreported.mark_due(&next);
        in_flight == 0 && next.is_empty()
    }

    fn end_reporting(&mut self, trim_at: Nanos, local: &LocalNode, shared: &PersistenceState) {
        shared.staging.clear();
        (self.stage, self.trim_at) = (Stage::AwaitingPeers, trim_at);
        if self.stopped_at_ms > 0 {
            info!(
                stale_slots = self.discarded_slots,
                "restored saved counters"
            );
        }
        if self.has_intact_log()
            && let Some(former) = &mut self.former
        {
            former.restored.insert(local.node.clone());
        }
    }

    /// Whether enough members have reported their saved counters, or the wait for them has timed out.
    fn is_done_waiting(&self, now: Nanos, statuses: &BTreeMap<NodeId, PeerStatus>) -> bool {
        let waited = now.saturating_sub(self.started);
        let has_enough_state = match &self.former {
            Some(former) => former.has_enough_state(waited, statuses),
            // A damaged log may have lost its member list, so wait to hear from any peer.
            None => !self.is_damaged || !statuses.is_empty(),
        };
        let gives_up = !has_enough_state && waited >= MISSING_TIMEOUT;
        if gives_up {
            let missing = self.former.iter().flat_map(FormerCluster::missing);
            let nodes: Vec<_> = missing.map(|it| it.node.as_str()).collect();
            warn!(?nodes, "no longer waiting for saved counters");
        }
        has_enough_state || gives_up
    }

    /// Tells the cluster that the old logs are stale, by a [`Departure`] for each process that wrote one. This node's
    /// applies at once. Those of missing members apply after [`MISSING_TIMEOUT`]: until then they can still restore.
    pub(super) fn finish(self, now: Nanos, local: &LocalNode, shared: &PersistenceState) {
        let Some(former) = &self.former else {
            return;
        };
        let missing: Vec<BootId> = former.missing().map(|it| it.boot).collect();
        let departure = |boot, effective_at_ms| Departure {
            boot,
            saved_before_ms: self.stopped_at_ms.saturating_add(LOSS_WINDOW.ceil_millis()),
            effective_at_ms,
            lost_with: missing.clone(),
        };
        let later = local.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
        let mut departures: Vec<_> = missing.iter().map(|boot| departure(*boot, later)).collect();
        departures.push(departure(former.manifest.boot, 0));
        shared.statuses.announce_departures(departures);
        shared.save_departures(now);
    }
}
