//! Cuts what a replication stream sends into pieces of bounded size.
//!
//! Counters travel as *series*, each one node's part of a counter. [`Chunk`] bounds how many are read from the store at
//! once, when whole *slots* (partitions of the keys) are exported. [`Outbox`] packs them into batches that fit a frame.

use std::collections::VecDeque;

use tollgate_limit::{Series, SlotSet};
use tollgate_wire::replica::{self, BATCH_BYTES, Delivery, MAX_BATCH};

use super::queue::memory_of;

/// One read of the store covers this many shards, each of which has 64 slots.
const SHARDS_PER_READ: usize = 64;

/// Reads are repeated until a chunk has this many series or [`CHUNK_BYTES`]. Large chunks save work, because the
/// receiver runs its handoff state machine once per chunk.
const CHUNK_SERIES: usize = 4_096;
const CHUNK_BYTES: usize = 4 << 20;

/// Some slots, and the series that were exported from them.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) slots: SlotSet,
    pub(super) series: Vec<Series>,
}

impl Chunk {
    /// Exports `slots` in ascending order, until the chunk is full. `read` appends the series of the slots that it is
    /// given. The store locks a *shard*, a run of 64 slots, at a time, so slots are read by shard.
    pub(super) fn export(
        slots: &SlotSet,
        mut read: impl FnMut(&SlotSet, &mut Vec<Series>),
    ) -> Self {
        let mut chunk = Self::default();
        let mut bytes = 0_usize;
        let mut shards = slots.shards().peekable();
        while shards.peek().is_some() && chunk.series.len() < CHUNK_SERIES && bytes < CHUNK_BYTES {
            let mut next_slots = SlotSet::new();
            for shard in shards.by_ref().take(SHARDS_PER_READ) {
                next_slots.set_shard(shard, slots.shard_bits(shard));
            }
            let old_len = chunk.series.len();
            read(&next_slots, &mut chunk.series);
            chunk.slots.extend(&next_slots);
            for series in chunk.series.iter().skip(old_len) {
                bytes = bytes.saturating_add(memory_of(series));
            }
        }
        chunk
    }
}

/// Messages that are ready to send. It is drained before it is refilled, so it holds at most one chunk.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    messages: VecDeque<Delivery>,
}

impl Outbox {
    /// Adds one batch, and takes from `series` only until that batch is full. Returns false if there were none.
    pub(super) fn push_batch(&mut self, series: impl Iterator<Item = Series>) -> bool {
        let mut batch = Vec::new();
        let mut bytes = 0_usize;
        for series in series {
            bytes = bytes.saturating_add(replica::size_of(&series));
            batch.push(series);
            if batch.len() >= MAX_BATCH || bytes >= BATCH_BYTES {
                break;
            }
        }
        if batch.is_empty() {
            return false;
        }
        self.push(Delivery::Batch(batch));
        true
    }

    /// Adds all `series`, in as many batches as they need.
    pub(super) fn push_batches(&mut self, series: impl IntoIterator<Item = Series>) {
        let mut series = series.into_iter();
        while self.push_batch(&mut series) {}
    }

    pub(super) fn push(&mut self, message: Delivery) {
        self.messages.push_back(message);
    }

    pub(super) fn pop(&mut self) -> Option<Delivery> {
        self.messages.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }
}
