//! Sends the saved counters to their current owners after a restart.
//!
//! It first discards the counters of which a *survivor*, a member that kept running, has a newer copy (`stale_disk`).
//! Afterwards it waits for the *missing* members, which stopped too and have yet to send theirs (`missing_nodes`).
//! [`Stage`] lists the stages; responses are degraded until the last one.

use std::collections::{BTreeMap, BTreeSet};

use tollgate_limit::{Nanos, NodeId, SHARD_COUNT, SLOT_COUNT, SlotSet};
use tollgate_wire::{identity::Phase, replica::saved::Progress};
use tracing::info;

use super::{
    Replay, missing_nodes,
    stale_disk::{self, FormerCluster},
};
use crate::{
    clock::Clock as _,
    owner::LocalNode,
    persistence_state::{PeerRecovery, PersistenceState, Staging},
    view::View,
};

/// The time allowed for an owner to write the counters that it has received to its disk, on top of the save interval.
const WRITE_TIME: Nanos = Nanos::from_millis(2_000);

#[derive(Debug)]
pub(super) struct Recovery {
    stage: Stage,
    started_at: Nanos,
    /// The members before the restart; `None` if the log on disk does not list them.
    former: Option<FormerCluster>,
    /// The former members that an operator has declared gone for good.
    forgotten: BTreeSet<NodeId>,
    queue: RestoreQueue,
    is_log_empty: bool,
    is_log_damaged: bool,
    save_interval: Nanos,
    /// When the log may be deleted. `None` until the owners have acknowledged its counters.
    log_needed_until: Option<Nanos>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Waiting for each peer's recovery status, which shows whether it is a survivor.
    AwaitingStatuses {
        /// When this node became an active member, which starts the timeout.
        active_since: Option<Nanos>,
    },
    /// Sending the saved counters to their owners.
    Sending,
    /// Waiting until the cluster can do without the missing members, or the wait times out.
    AwaitingMissing,
    Complete,
}

struct Inputs<'a> {
    now: Nanos,
    view: &'a View,
    local: &'a LocalNode,
    persistence: &'a PersistenceState,
    peer_statuses: BTreeMap<NodeId, PeerRecovery>,
}

impl Recovery {
    /// Begins the recovery of the log that was read into `replay`.
    pub(super) fn new(now: Nanos, replay: &Replay, save_interval: Nanos) -> Self {
        Self {
            stage: Stage::AwaitingStatuses { active_since: None },
            started_at: now,
            former: replay.former_cluster(),
            forgotten: BTreeSet::new(),
            queue: RestoreQueue::new(&replay.slots, replay.series_count()),
            is_log_empty: replay.stopped_at_ms() == 0,
            is_log_damaged: replay.is_damaged,
            save_interval,
            log_needed_until: None,
        }
    }

    /// Passes through as many stages as it can, and announces the progress to the peers.
    pub(super) fn advance(
        &mut self,
        now: Nanos,
        view: &View,
        local: &LocalNode,
        persistence: &PersistenceState,
    ) {
        let statuses = &persistence.recovery;
        let input = Inputs {
            now,
            view,
            local,
            persistence,
            peer_statuses: statuses.peers(),
        };
        self.discard_stale_counters(&input);
        if let Stage::AwaitingStatuses { active_since } = self.stage {
            self.stage = self.await_statuses(&input, active_since);
        }
        if self.stage == Stage::Sending {
            self.stage = self.send_counters(&input);
        }
        if self.stage == Stage::AwaitingMissing {
            let (former, waited) = (self.former.as_ref(), now.saturating_sub(self.started_at));
            let are_all_forgotten = !self.forgotten.is_empty() && self.awaited().next().is_none();
            if are_all_forgotten
                || missing_nodes::is_wait_over(
                    former,
                    self.is_log_damaged,
                    waited,
                    &input.peer_statuses,
                )
            {
                self.stage = Stage::Complete;
            }
        }
        // Peers mark their responses as degraded while this is true.
        let is_incomplete = view.phase() == Phase::Active && !self.is_complete();
        statuses.announce_progress(self.progress(), is_incomplete);
    }

    /// Looks for new survivors, and discards the unsent counters that they held.
    fn discard_stale_counters(&mut self, input: &Inputs<'_>) {
        let Some(former) = &mut self.former else {
            return;
        };
        let unix_ms = input.local.clock.unix_millis(input.now);
        // The members record a *departure* when they continue without a node. It lists the members that crashed along
        // with that node. The others outlived it, so they are survivors even if they have stopped since.
        let departure = former.own_departure(unix_ms, &input.persistence.recovery);
        let (peers, statuses) = (&input.view.members, &input.peer_statuses);
        let has_new_survivor = former.classify_members(peers, statuses, departure.as_ref());
        if has_new_survivor {
            let stale = former.held_by_survivors(&self.queue.unsent);
            self.queue.discard(&stale);
        }
    }

    fn await_statuses(&mut self, input: &Inputs<'_>, active_since: Option<Nanos>) -> Stage {
        if self.queue.is_finished() {
            // The log has no counters, or only stale ones.
            self.finish_sending(input, Nanos::ZERO);
            return Stage::AwaitingMissing;
        }
        if input.view.phase() != Phase::Active {
            return Stage::AwaitingStatuses { active_since: None };
        }
        let active_since = active_since.unwrap_or(input.now);
        let since_start = input.now.saturating_sub(self.started_at);
        let since_active = input.now.saturating_sub(active_since);
        let (former, statuses) = (self.former.as_ref(), &input.peer_statuses);
        if stale_disk::may_restore(former, input.view, statuses, since_start, since_active) {
            return Stage::Sending;
        }
        Stage::AwaitingStatuses {
            active_since: Some(active_since),
        }
    }

    fn send_counters(&mut self, input: &Inputs<'_>) -> Stage {
        // `staging` is the separate store that holds the saved counters.
        self.queue
            .send_more(input.local, &input.persistence.staging);
        if !self.queue.is_finished() {
            return Stage::Sending;
        }
        // The log must stay until the owners have saved its counters. A node that is alone need not wait, because it
        // writes all its counters to the new log before it deletes the old one.
        let keep_log_for = match input.view.members.is_empty() {
            true => Nanos::ZERO,
            false => self.save_interval.saturating_add(WRITE_TIME),
        };
        self.finish_sending(input, keep_log_for);
        Stage::AwaitingMissing
    }

    fn finish_sending(&mut self, input: &Inputs<'_>, keep_log_for: Nanos) {
        input.persistence.staging.clear();
        self.log_needed_until = Some(input.now.saturating_add(keep_log_for));
        if !self.is_log_empty {
            let stale_slots = self.queue.discarded_slots;
            info!(stale_slots, "restored saved counters");
        }
        if self.is_log_intact()
            && let Some(former) = &mut self.former
        {
            former.mark_restored(&input.local.node);
        }
    }

    fn progress(&self) -> Progress {
        match self.stage {
            Stage::AwaitingStatuses { .. } | Stage::Sending => Progress::Restoring,
            Stage::AwaitingMissing | Stage::Complete if self.is_log_intact() => Progress::Restored,
            // The log was empty or damaged, so peers must not assume that its counters are back.
            Stage::AwaitingMissing | Stage::Complete => Progress::Unavailable,
        }
    }

    const fn is_log_intact(&self) -> bool {
        !self.is_log_empty && !self.is_log_damaged
    }

    pub(super) fn is_sending(&self) -> bool {
        self.stage == Stage::Sending
    }

    pub(super) fn is_complete(&self) -> bool {
        self.stage == Stage::Complete
    }

    /// The former members whose saved counters this node still expects.
    pub(super) fn awaited(&self) -> impl Iterator<Item = &NodeId> {
        let missing = self.former.iter().flat_map(FormerCluster::missing);
        missing
            .map(|it| &it.node)
            .filter(|id| !self.is_complete() && !self.forgotten.contains(id))
    }

    pub(super) fn forget(&mut self, id: &NodeId) {
        if self.awaited().any(|it| it == id) {
            self.forgotten.insert(id.clone());
        }
    }

    pub(super) fn awaits_stopped_member(&self, view: &View) -> bool {
        self.awaited().any(|id| view.member(id).is_none())
    }

    pub(super) fn may_delete_log(&self, now: Nanos) -> bool {
        self.log_needed_until.is_some_and(|until| now >= until)
    }

    pub(super) const fn former_cluster(&self) -> Option<&FormerCluster> {
        self.former.as_ref()
    }
}

/// About this many series await acknowledgement at a time.
const SERIES_IN_FLIGHT: usize = 4_096;
/// The store keeps its slots in shards of this size, each with its own lock.
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

/// Paces the sending of saved counters to their owners after a restart, so that checks run in between.
///
/// The counters wait in [`Staging`], grouped in slots. The queue releases a few slots at a time to replication, which
/// sends them. As the owners acknowledge slots, the queue releases more.
#[derive(Debug)]
struct RestoreQueue {
    /// The saved slots that have been neither discarded nor released.
    unsent: SlotSet,
    /// How many slots the last [`send_more`](Self::send_more) left unacknowledged.
    slots_in_flight: usize,
    max_slots_in_flight: usize,
    discarded_slots: usize,
}

impl RestoreQueue {
    /// A queue of `slots`, which together have `series_count` series.
    fn new(slots: &SlotSet, series_count: usize) -> Self {
        // An average slot has `series_count / slots.len()` series. Divide the budget of series by that.
        let max_slots_in_flight = slots.len() * SERIES_IN_FLIGHT / series_count.max(1);
        Self {
            unsent: match series_count {
                0 => SlotSet::new(),
                _ => slots.clone(),
            },
            slots_in_flight: 0,
            max_slots_in_flight: max_slots_in_flight.clamp(1, SLOT_COUNT),
            discarded_slots: 0,
        }
    }

    /// Whether every slot has been discarded or acknowledged.
    fn is_finished(&self) -> bool {
        self.slots_in_flight == 0 && self.unsent.is_empty()
    }

    /// Removes unsent slots whose saved counters must not be restored.
    fn discard(&mut self, stale: &SlotSet) {
        self.discarded_slots += stale.len();
        self.unsent.subtract(stale);
    }

    /// Drops the slots that their owners have acknowledged, and releases more in their place.
    fn send_more(&mut self, local: &LocalNode, staging: &Staging) {
        // Replication calls a slot "owed" until its owner has acknowledged the counters.
        let unacknowledged = local.owed.backfills().owed_slots();
        let still_in_flight = staging.drop_acknowledged(&unacknowledged);
        let batch = self.take_batch(self.max_slots_in_flight.saturating_sub(still_in_flight));
        staging.release(&batch);
        local.owed.mark_due(&batch);
        self.slots_in_flight = still_in_flight + batch.len();
    }

    /// Removes and returns about `room` unsent slots.
    fn take_batch(&mut self, room: usize) -> SlotSet {
        let mut batch: SlotSet = self.unsent.iter().take(room).collect();
        // The store scans a whole shard to export or drop any slot of it. So round up to whole shards, provided that
        // the limit on slots in flight is at least a quarter of a shard.
        if self.max_slots_in_flight >= SLOTS_PER_SHARD / 4 {
            for shard in batch.clone().shards() {
                batch.set_shard(shard, self.unsent.shard_bits(shard));
            }
        }
        self.unsent.subtract(&batch);
        batch
    }
}
