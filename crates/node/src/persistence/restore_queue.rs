//! Paces the sending of saved counters to their owners after a restart, so that checks run in between.
//!
//! The counters wait in [`Staging`], grouped in *slots* (partitions of the keys). The queue releases a few slots at a
//! time to replication, which sends them. As the owners acknowledge slots, the queue releases more.

use tollgate_limit::{SHARD_COUNT, SLOT_COUNT, SlotSet};

use crate::{owner::LocalNode, persistence_state::Staging};

/// About this many series (one node's part of a counter) await acknowledgement at a time.
const SERIES_IN_FLIGHT: usize = 4_096;
/// The store keeps its slots in shards of this size, each with its own lock.
const SLOTS_PER_SHARD: usize = SLOT_COUNT / SHARD_COUNT;

#[derive(Debug)]
pub(super) struct RestoreQueue {
    /// The saved slots that have been neither discarded nor released.
    unsent: SlotSet,
    /// How many slots the last [`send_more`](Self::send_more) left unacknowledged.
    slots_in_flight: usize,
    max_slots_in_flight: usize,
    discarded_slots: usize,
}

impl RestoreQueue {
    /// A queue of `slots`, which together have `series_count` series.
    pub(super) fn new(slots: &SlotSet, series_count: usize) -> Self {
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

    pub(super) const fn unsent(&self) -> &SlotSet {
        &self.unsent
    }

    pub(super) const fn discarded_slots(&self) -> usize {
        self.discarded_slots
    }

    /// Whether every slot has been discarded or acknowledged.
    pub(super) fn is_finished(&self) -> bool {
        self.slots_in_flight == 0 && self.unsent.is_empty()
    }

    /// Removes unsent slots whose saved counters must not be restored.
    pub(super) fn discard(&mut self, stale: &SlotSet) {
        self.discarded_slots += stale.len();
        self.unsent.subtract(stale);
    }

    /// Drops the slots that their owners have acknowledged, and releases more in their place.
    pub(super) fn send_more(&mut self, local: &LocalNode, staging: &Staging) {
        // Replication calls a slot "unreported" until its owner has acknowledged the counters.
        let unacknowledged = local.unreported.reports().unreported_slots();
        let still_in_flight = staging.drop_acknowledged(&unacknowledged);
        let batch = self.take_batch(self.max_slots_in_flight.saturating_sub(still_in_flight));
        staging.release(&batch);
        local.unreported.mark_due(&batch);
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
