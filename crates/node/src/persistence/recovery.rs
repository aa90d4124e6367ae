//! After a restart, *reports* (sends) the counters that this node read from its log on disk to their current owners.
//!
//! Saved counters may be stale. Say that a key is at 90 when this node stops, and another node then resets it. Sending
//! the 90 could undo the reset. Recovery therefore discards each *slot* (partition of the keys) that was also held by
//! a *survivor*, a member that kept running after this node stopped. [`FormerCluster`] identifies the survivors. It also
//! lists the *missing* members, which stopped too and have not reported their saved counters yet.
//!
//! [`Stage`] lists the steps. Responses are marked as degraded until the last one. Afterwards the cluster's counts move
//! on, so [`Recovery::finish`] declares the old logs stale.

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
    persistence_state::{PeerRecovery, PersistenceState},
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
    /// Waiting for missing members, until the reported logs cover every counter or the wait times out.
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

    /// The missing members, as absences: for all that this node knows, they are still running behind a partition.
    pub(super) fn missing_members(&self) -> Vec<Absence> {
        let missing = self.former.iter().flat_map(FormerCluster::missing);
        let absences = missing.map(|member| {
            let (address, age) = (None, Nanos::ZERO);
            let mut absence = Absence::new(member.node.clone(), address, age);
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
        let unix_ms = local.clock.unix_millis(now);
        let statuses = shared.recovery.peers.lock().clone();
        self.discard_stale_slots(unix_ms, view, &statuses, shared);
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
            // The old log must stay until the owners have saved the reported counters. A node that is alone need not
            // wait, because it writes all its counters to the new log before it deletes the old one.
            let time_to_save = match view.members.is_empty() {
                true => Nanos::ZERO,
                false => self.save_interval.saturating_add(WRITE_TIME),
            };
            let trim_at = now.saturating_add(time_to_save);
            self.end_reporting(trim_at, local, shared);
        }
        if self.stage == Stage::AwaitingPeers && self.is_done_waiting(now, &statuses) {
            self.stage = Stage::Complete;
        }
        let progress = match self.stage {
            Stage::AwaitingStatus { .. } | Stage::Reporting => Progress::Restoring,
            Stage::AwaitingPeers | Stage::Complete if self.has_intact_log() => Progress::Restored,
            // The log was empty or damaged, so peers must not assume that its counters are back.
            Stage::AwaitingPeers | Stage::Complete => Progress::Unavailable,
        };
        // Peers mark their responses as degraded while this is true.
        let is_incomplete = is_active && !self.is_complete();
        shared.recovery.announce(progress, is_incomplete);
        self.stage == Stage::Reporting
    }

    /// Looks for new survivors, and discards the unsent slots that they held.
    fn discard_stale_slots(
        &mut self,
        unix_ms: u64,
        view: &View,
        statuses: &BTreeMap<NodeId, PeerRecovery>,
        shared: &PersistenceState,
    ) {
        let Some(former) = &mut self.former else {
            return;
        };
        let has_new_survivor = former.review(unix_ms, &view.members, statuses, &shared.recovery);
        if has_new_survivor {
            let stale = former.held_by_survivors(&self.unsent);
            self.discarded_slots += stale.len();
            self.unsent.subtract(&stale);
        }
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
        statuses: &BTreeMap<NodeId, PeerRecovery>,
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

    /// Lets replication report more slots from `staging`, the store that holds the saved counters. Returns whether the
    /// owners have acknowledged all slots.
    fn report_next_slots(&mut self, local: &LocalNode, shared: &PersistenceState) -> bool {
        let unacknowledged = local.unreported.reports().unreported_slots();
        let in_flight = shared.staging.drop_acknowledged(&unacknowledged);
        let room = self.max_slots_in_flight.saturating_sub(in_flight);
        let mut next: SlotSet = self.unsent.iter().take(room).collect();
        // The store keeps slots in *shards*, and scans a whole shard to export or drop any slot of it. So round up to
        // whole shards, unless a shard is more than four times the limit on slots in flight.
        let slots_per_shard = SLOT_COUNT / SHARD_COUNT;
        if self.max_slots_in_flight >= slots_per_shard / 4 {
            for shard in next.clone().shards() {
                next.set_shard(shard, self.unsent.shard_bits(shard));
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

    /// Whether the cluster can do without the members that are still missing, or the wait for them has timed out.
    fn is_done_waiting(&self, now: Nanos, statuses: &BTreeMap<NodeId, PeerRecovery>) -> bool {
        let waited = now.saturating_sub(self.started);
        let has_enough_state = match &self.former {
            Some(former) => former.has_enough_state(waited, statuses),
            // Without a member list, no member is known to be missing. But a damaged log may have lost its list, so
            // wait until some peer shows that this node has found its cluster.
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

    /// Declares the logs from before the restart stale, by announcing a [`Departure`] for each process that wrote one.
    ///
    /// A departure records that the cluster has continued without a process. Say that A, B and C stop together, and
    /// only A and B restart. If C returns a day later, its departure makes it treat A and B as survivors and discard
    /// what they held. That departure takes effect only after [`MISSING_TIMEOUT`], so a C that is just slow can still
    /// report. The departure of this node's own old process takes effect at once.
    pub(super) fn finish(self, now: Nanos, local: &LocalNode, shared: &PersistenceState) {
        let Some(former) = &self.former else {
            return;
        };
        let missing: Vec<BootId> = former.missing().map(|it| it.boot).collect();
        let departure = |boot, effective_at_ms| Departure {
            boot,
            // The other members may have stopped a little later than this node.
            saved_before_ms: self.stopped_at_ms.saturating_add(LOSS_WINDOW.ceil_millis()),
            effective_at_ms,
            // The missing members have passed on no counters, so they must not count as survivors.
            lost_with: missing.clone(),
        };
        let later = local.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
        let mut departures: Vec<_> = missing.iter().map(|boot| departure(*boot, later)).collect();
        let at_once = 0;
        departures.push(departure(former.manifest.boot, at_once));
        shared.recovery.announce_departures(departures);
        shared.save_departures(now);
    }
}
