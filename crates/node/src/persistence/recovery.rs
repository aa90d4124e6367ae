//! Decides after a restart which saved counters are still needed, and reports them to their current owners.
//!
//! Saved counters may be stale, because the cluster may have run on without this node. Merging them could undo a reset
//! or a refund whose tombstone is gone. This node therefore discards a saved slot if a survivor also held that slot.
//!
//! The saved *manifest* lists the members at the time of saving. A *survivor* is one of them that outlived this node's
//! previous *boot* (run of its process). A member that still runs its saved boot is one. Otherwise the evidence is a
//! *departure*: a shared record that the cluster went on without that boot of this node. It lists the boots that were
//! lost at about the same time (`lost_with`), and every other member is a survivor.
//!
//! Recovery has three stages:
//! 1. The node waits for each peer's status, which shows the survivors.
//! 2. It *releases* the remaining slots, a few at a time: their counters are sent to their owners, which acknowledge.
//! 3. It waits for the *missing* members: those that have neither survived nor restored their own saved counters.
//!    Two nodes save each counter, so one may stay missing. It gives up [`MISSING_TIMEOUT`] after recovery began.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_cluster::{MINORITY_TIMEOUT, Placement};
use tollgate_limit::{Nanos, NodeId, SLOT_COUNT, SlotSet};
use tollgate_wire::{
    identity::{BootId, Phase},
    replica::saved::{Departure, Manifest, Progress, SavedMember},
};
use tracing::{info, warn};

use super::{
    Replay,
    membership::{LOSS_WINDOW, Roster},
};
use crate::{
    clock::Clock as _,
    owner::Owner,
    persistence_state::{PeerStatus, PersistenceState},
    view::View,
};

/// How long a node waits for its peers' recovery status before it assumes that its saved state is needed.
const STATUS_TIMEOUT: Nanos = Nanos::from_millis(5_000);
/// How long the cluster waits for the saved state of nodes that have not restarted.
const MISSING_TIMEOUT: Nanos = MINORITY_TIMEOUT;
/// How long it waits if only one node is missing, since the cluster then lacks only that node's unreplicated counts.
const LAST_NODE_TIMEOUT: Nanos = Nanos::from_millis(15_000);
/// About this many series (one writer's part of a counter) are reported at once, so that checks run in between.
const SERIES_IN_FLIGHT: usize = 4_096;
/// The time allowed for an owner to write the reported counters to its disk, on top of the save interval.
const WRITE_TIME: Nanos = Nanos::from_millis(2_000);

/// The restoration of one boot's saved counters.
#[derive(Debug)]
pub(super) struct Recovery {
    stage: Stage,
    started: Nanos,
    manifest: Option<Manifest>,
    placement: Placement,
    stopped_at_ms: u64,
    is_damaged: bool,
    /// Saved slots that are neither discarded nor released.
    waiting: SlotSet,
    /// How many released slots may await acknowledgement: on average they contain [`SERIES_IN_FLIGHT`] series.
    slots_in_flight: usize,
    discarded: usize,
    survivors: BTreeSet<NodeId>,
    /// Members of the manifest whose saved state the cluster has.
    restored: BTreeSet<NodeId>,
    interval: Nanos,
    /// When the previous boot's log may be deleted: once the owners have had time to save the reported counters.
    trim_at: Nanos,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waiting for the recovery status of peers, which shows the survivors. The timeout counts from `active_since`.
    AwaitingStatus {
        active_since: Option<Nanos>,
    },
    /// Sending the saved counters to their owners.
    Reporting,
    /// Waiting for the saved state of other nodes.
    AwaitingPeers,
    Complete,
}

impl Recovery {
    pub(super) fn new(now: Nanos, replay: &Replay, interval: Nanos) -> Self {
        let stats = replay.store.stats();
        let series = usize::try_from(stats.foreign + stats.voids).unwrap_or(usize::MAX);
        let roster = replay.roster.latest.as_ref();
        Self {
            stage: Stage::AwaitingStatus { active_since: None },
            started: now,
            manifest: roster.map(|it| it.manifest.clone()),
            placement: roster
                .filter(|_| series > 0)
                .map_or_else(|| Placement::new(&[]), Roster::placement),
            stopped_at_ms: replay.last.unwrap_or_default().unix.ceil_millis(),
            is_damaged: replay.is_damaged,
            waiting: if series == 0 {
                SlotSet::new()
            } else {
                replay.slots.clone()
            },
            slots_in_flight: (replay.slots.len() * SERIES_IN_FLIGHT / series.max(1))
                .clamp(1, SLOT_COUNT),
            discarded: 0,
            survivors: BTreeSet::new(),
            restored: BTreeSet::new(),
            interval,
            trim_at: Nanos::MAX,
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.stage == Stage::Complete
    }

    pub(super) fn may_trim(&self, now: Nanos) -> bool {
        now >= self.trim_at
    }

    /// Advances the stage and announces the progress. Returns whether it is reporting, and so must run again soon.
    pub(super) fn turn(
        &mut self,
        now: Nanos,
        view: &View,
        owner: &Owner,
        shared: &PersistenceState,
    ) -> bool {
        let peers = shared.exchange.peers.lock().clone();
        self.review_members(owner.clock.unix_millis(now), view, &peers, shared);
        let is_active = view.phase() == Phase::Active;
        if let Stage::AwaitingStatus { active_since } = self.stage {
            let active_since = is_active.then_some(active_since.unwrap_or(now));
            self.stage = Stage::AwaitingStatus { active_since };
            if self.waiting.is_empty() {
                self.end_reporting(now, owner, shared);
            } else if active_since.is_some_and(|since| self.has_statuses(now, since, view, &peers))
            {
                self.stage = Stage::Reporting;
            }
        }
        if self.stage == Stage::Reporting && self.release_slots(owner, shared) {
            self.end_reporting(
                now.saturating_add(self.interval).saturating_add(WRITE_TIME),
                owner,
                shared,
            );
        }
        if self.stage == Stage::AwaitingPeers {
            if self.has_enough_state(now, &peers) {
                self.stage = Stage::Complete;
            } else if now.saturating_sub(self.started) >= MISSING_TIMEOUT {
                let nodes: Vec<_> = self.missing().map(|it| it.node.as_str()).collect();
                warn!(?nodes, "no longer waiting for saved counters");
                self.stage = Stage::Complete;
            }
        }
        let progress = match self.stage {
            Stage::AwaitingStatus { .. } | Stage::Reporting => Progress::Restoring,
            Stage::AwaitingPeers | Stage::Complete if self.restored.contains(&owner.node) => {
                Progress::Restored
            }
            Stage::AwaitingPeers | Stage::Complete => Progress::Unavailable,
        };
        shared
            .exchange
            .announce(progress, is_active && !self.is_complete());
        self.stage == Stage::Reporting
    }

    /// Updates the survivors and the restored members, and discards the slots of survivors.
    fn review_members(
        &mut self,
        unix_ms: u64,
        view: &View,
        peers: &BTreeMap<NodeId, PeerStatus>,
        shared: &PersistenceState,
    ) {
        let Some(manifest) = &self.manifest else {
            return;
        };
        let departure = shared.exchange.departure_of(manifest.boot);
        // A manifest saved after the departure shows that this node had rejoined, so the departure does not apply.
        let departure = departure.filter(|it| {
            manifest.saved_at_ms < it.saved_before_ms && it.effective_at_ms <= unix_ms
        });
        let known = self.survivors.len();
        for member in manifest
            .members
            .iter()
            .filter(|it| it.boot != manifest.boot)
        {
            let status = peers.get(&member.node);
            let is_running = status.is_some_and(|it| it.boot == member.boot)
                && view
                    .members
                    .iter()
                    .any(|it| it.boot == member.boot && it.phase != Phase::Leaving);
            if is_running
                || departure
                    .as_ref()
                    .is_some_and(|it| !it.lost_with.contains(&member.boot))
            {
                self.survivors.insert(member.node.clone());
            } else if status.is_some_and(|it| it.progress == Progress::Restored) {
                self.restored.insert(member.node.clone());
            }
        }
        if self.survivors.len() > known {
            let placement = &self.placement;
            let survived: Vec<_> = placement
                .members()
                .iter()
                .map(|it| self.survivors.contains(&it.node))
                .collect();
            let stale = self.waiting.iter().filter(|slot| {
                let holders = [
                    placement.owner(*slot),
                    placement.standby(*slot),
                    placement.successor(*slot),
                ];
                holders.into_iter().flatten().any(|it| survived[it.index()])
            });
            let stale: SlotSet = stale.collect();
            self.discarded += stale.len();
            self.waiting.subtract(&stale);
        }
    }

    /// Whether every member has sent its status, or the wait for them has timed out.
    fn has_statuses(
        &self,
        now: Nanos,
        active_since: Nanos,
        view: &View,
        peers: &BTreeMap<NodeId, PeerStatus>,
    ) -> bool {
        if view.members.is_empty() {
            // A node without seeds is active before the cluster has found it.
            let was_alone = self
                .members()
                .iter()
                .all(|it| it.node == view.identity.node);
            return was_alone || now.saturating_sub(self.started) >= STATUS_TIMEOUT;
        }
        view.members.iter().all(|it| peers.contains_key(&it.node))
            || now.saturating_sub(active_since) >= STATUS_TIMEOUT
    }

    /// Releases more slots for reporting. Returns whether none is left and owners have acknowledged all released ones.
    fn release_slots(&mut self, owner: &Owner, shared: &PersistenceState) -> bool {
        let due = owner.unreported.reports().owed_slots();
        let in_flight = shared.staging.retain(&due);
        let next: SlotSet = self
            .waiting
            .iter()
            .take(self.slots_in_flight.saturating_sub(in_flight))
            .collect();
        self.waiting.subtract(&next);
        shared.staging.release(&next);
        owner.unreported.mark_due(&next);
        in_flight == 0 && next.is_empty()
    }

    fn end_reporting(&mut self, trim_at: Nanos, owner: &Owner, shared: &PersistenceState) {
        shared.staging.clear();
        (self.stage, self.trim_at) = (Stage::AwaitingPeers, trim_at);
        if self.stopped_at_ms > 0 {
            info!(stale_slots = self.discarded, "restored saved counters");
            if !self.is_damaged {
                self.restored.insert(owner.node.clone());
            }
        }
    }

    /// Whether this node can stop waiting for the saved counters of other members.
    ///
    /// Owner and standby both save each counter, so this node waits while two or more are missing. For the last one:
    /// - If it has sent a status, this node waits while that member is restoring.
    /// - Otherwise the wait ends if there is a survivor, or after [`LAST_NODE_TIMEOUT`] in a cluster of three or more.
    ///
    /// A node without a manifest waits only if its log is damaged, and only until any peer sends a status.
    fn has_enough_state(&self, now: Nanos, peers: &BTreeMap<NodeId, PeerStatus>) -> bool {
        if self.manifest.is_none() {
            return !self.is_damaged || !peers.is_empty();
        }
        let mut missing = self.missing();
        match (missing.next(), missing.next()) {
            (None, _) => true,
            (Some(member), None) => match peers.get(&member.node) {
                Some(status) => status.progress != Progress::Restoring,
                None if !self.survivors.is_empty() => true,
                // The other node of a pair may have continued alone.
                None => {
                    self.members().len() > 2
                        && now.saturating_sub(self.started) >= LAST_NODE_TIMEOUT
                }
            },
            (Some(_), Some(_)) => false,
        }
    }

    /// Announces departures, so that the old logs count as stale from now on. The one for this node's previous boot
    /// applies at once. Those for missing members apply after [`MISSING_TIMEOUT`]: until then they can still restore.
    pub(super) fn finish(self, now: Nanos, owner: &Owner, shared: &PersistenceState) {
        let Some(manifest) = &self.manifest else {
            return;
        };
        let missing: Vec<BootId> = self.missing().map(|it| it.boot).collect();
        let departure = |boot, effective_at_ms| Departure {
            boot,
            saved_before_ms: self.stopped_at_ms.saturating_add(LOSS_WINDOW.ceil_millis()),
            effective_at_ms,
            lost_with: missing.clone(),
        };
        let later = owner.clock.unix_millis(now.saturating_add(MISSING_TIMEOUT));
        let others = missing.iter().map(|boot| departure(*boot, later));
        shared
            .exchange
            .announce_departures(others.chain([departure(manifest.boot, 0)]).collect());
        shared.save_departures(now);
    }

    fn members(&self) -> &[SavedMember] {
        self.manifest.as_ref().map_or(&[], |it| &it.members)
    }

    /// The members of the manifest that have neither survived nor restored their saved state.
    fn missing(&self) -> impl Iterator<Item = &SavedMember> {
        self.members()
            .iter()
            .filter(|it| !self.survivors.contains(&it.node) && !self.restored.contains(&it.node))
    }
}
