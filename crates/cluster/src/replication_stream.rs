//! Streams this node's counters to one follower.
//!
//! # Copies and changes
//!
//! The follower subscribes to slots. It gets a full copy of each slot, and a `ReplicaComplete` message to say that the copy is
//! complete. From then on it gets each changed series.
//!
//! A change waits in two places. First the store marks the counter as *unsent*. Later the caller collects the marked
//! counters and adds them to this sender's queue. The queue is bounded, so that a slow follower cannot exhaust this
//! node's memory. A change that does not fit is dropped, and its slot is copied again.
//!
//! # Handoffs
//!
//! The follower can also take over deciding a slot's checks. It starts deciding when it gets the message `Final`. So
//! `Final` is never dropped, and must follow everything that this node has counted in the slot:
//!
//! 1. This node *closes* the slot in the store, which stops its decisions. It queues the handoff behind the changes.
//! 2. When the handoff's turn comes, this node sends the counters that are still marked as unsent, and then `Final`.
//!    That is enough if the slot is *in sync*: its copy and all its queued changes have gone ahead. Otherwise this node
//!    sends all counters of the slot.
//!
//! This node may take the slot back and *open* it again between the two steps. The handoff is then cancelled.
//!
//! The branches on `sabotage` and the field `deliberate_bug` do nothing in production. They are bugs that tests switch
//! on, to prove that the simulator finds them.

mod bounded_queue;
mod full_copy;

use std::collections::VecDeque;

use tollgate_limit::{Nanos, Series, SlotSet};
use tollgate_store::Store;
use tollgate_wire::replica::{self, BATCH_BYTES, Delivery, MAX_BATCH};

pub use self::bounded_queue::{MAX_QUEUED, MAX_QUEUED_BYTES};
use self::{
    bounded_queue::{HandoffPosition, Item, Queue, memory_of},
    full_copy::Progress,
    mutants::LateSeries,
};
use crate::sabotage::{self, Sabotage};
use crate::series_transfer::WaitingSeries;

/// Arguments for [`Store::seal`], which exports either all counters of closed slots or only the unsent ones.
const ALL_COUNTERS: bool = true;
const UNSENT_COUNTERS: bool = false;

/// The sending side of the replication stream to one follower.
///
/// After a `handle_*` call or [`start_handoff`](Self::start_handoff), call [`poll_delivery`](Self::poll_delivery) until
/// `None` whenever the stream has room.
///
/// [`Store::take_due`] returns changed series and clears their unsent marks. Hold one lock from that call until
/// [`handle_changed`](Self::handle_changed) has returned, and hold it for `start_handoff` too. Otherwise a whole
/// handoff could run between the two calls, and those series would follow its `Final`.
#[derive(Debug, Default)]
pub struct ReplicationSender {
    /// The subscribed slots, and which of them await a full copy.
    progress: Progress,
    /// Changes, handoffs and acknowledgements, in order.
    queue: Queue,
    /// The slots of the queued handoffs.
    handing_off: SlotSet,
    /// The messages that `poll_delivery` returns next. It is refilled only when empty, so it holds at most one chunk.
    outbox: VecDeque<Delivery>,
    last_turn: Turn,
    deliberate_bug: LateSeries,
}

/// What refills the outbox. The queue and the full copies take turns, so that neither starves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Turn {
    Queue,
    Copy,
    #[default]
    Idle,
}

impl ReplicationSender {
    /// A stream with no subscription yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the follower's subscription.
    pub fn handle_subscribe(&mut self, slots: &SlotSet) {
        self.progress.subscribe(slots);
    }

    /// Queues the changed series that belong to subscribed slots.
    pub fn handle_changed(&mut self, now: Nanos, series: &[Series]) {
        if sabotage::is(Sabotage::NoReplication) {
            return;
        }
        for series in series {
            let slot = series.key.slot();
            if self.handing_off.contains(slot) {
                // The caller has collected this change between steps 1 and 2, so the store no longer marks it as
                // unsent. In the queue, it would follow `Final`. So step 2 must send all counters of this slot.
                self.progress.require_full_handoff(slot);
            } else if self.progress.wants_changes(slot) {
                if self.queue.has_room_for_change() {
                    self.queue.push_change(now, series.clone());
                } else {
                    self.progress.handle_change_dropped(slot);
                }
            }
        }
    }

    /// Closes the slots in the store, and queues their handoff.
    pub fn start_handoff(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
        store.close(slots);
        let slots = slots.without(&self.handing_off);
        if slots.is_empty() {
            return;
        }
        self.handing_off.extend(&slots);
        self.progress.handle_handoff_started(&slots);
        if sabotage::is(Sabotage::FinalAfterRedirect) {
            self.deliberate_bug.hold_back(now, store, &slots);
        }
        if self.queue.push_handoff(&slots) == HandoffPosition::MergedIntoEarlier {
            // The queue had no room for another handoff, so it added these slots to one that is further ahead. Their
            // queued changes may now follow `Final`, so the handoff sends all their counters.
            self.progress.require_full_handoffs(&slots);
        }
    }

    /// Queues the acknowledgement of a merged *backfill*: counts that the follower made while this node was unreachable.
    pub fn queue_backfill_ack(&mut self, number: u64) {
        self.queue.push_backfill_ack(number);
    }

    /// The next message to send.
    pub fn poll_delivery(&mut self, now: Nanos, store: &Store) -> Option<Delivery> {
        // Schedule a second copy of the slots that were copied while closed and have opened since.
        self.progress.recopy_opened(store);
        while self.outbox.is_empty() {
            let late_series = self.deliberate_bug.release(now);
            self.outbox.extend(batches(late_series));
            self.last_turn = self.next_turn();
            match self.last_turn {
                Turn::Queue => self.prepare_queued(now, store),
                Turn::Copy => self.prepare_copy(now, store),
                Turn::Idle => break,
            }
        }
        self.outbox.pop_front()
    }

    /// When the oldest waiting change was queued.
    #[must_use]
    pub fn oldest_queued_at(&self) -> Option<Nanos> {
        let oldest = self.queue.oldest_change_at();
        oldest.or_else(|| self.deliberate_bug.next_release())
    }

    /// The backlog, as `(queued series, slots that await a full copy)`.
    #[must_use]
    pub fn behind(&self) -> (usize, usize) {
        (self.queue.series_count(), self.progress.needs_copy().len())
    }

    /// The subscribed slots whose full copy, and every later change, is sent or queued.
    #[must_use]
    pub const fn in_sync(&self) -> &SlotSet {
        self.progress.in_sync()
    }

    fn next_turn(&self) -> Turn {
        let has_copies = !self.progress.needs_copy().is_empty();
        if has_copies && (self.last_turn == Turn::Queue || self.queue.is_empty()) {
            Turn::Copy
        } else if self.queue.is_empty() {
            Turn::Idle
        } else {
            Turn::Queue
        }
    }

    fn prepare_queued(&mut self, now: Nanos, store: &Store) {
        match self.queue.pop() {
            Some(Item::Change(first)) => self.prepare_changes(now, first),
            Some(Item::Handoff(slots)) => self.prepare_handoff(now, store, &slots),
            Some(Item::BackfillAck(number)) => self.outbox.push_back(Delivery::Backfilled(number)),
            None => {}
        }
    }

    /// Prepares one batch: `first`, and the changes that directly follow it in the queue.
    fn prepare_changes(&mut self, now: Nanos, first: WaitingSeries) {
        let following = std::iter::from_fn(|| self.queue.pop_change());
        let changes = std::iter::once(first).chain(following);
        let series = changes.map(|change| change.into_series(now));
        self.outbox.extend(batches(series).next());
    }

    /// Prepares the last counts and `Final` for as many of `slots` as fit one [`Chunk`]. Puts the other slots back at
    /// the front of the queue.
    fn prepare_handoff(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
        let mut still_closed = SlotSet::new();
        let chunk = Chunk::export(slots, |part, series| {
            still_closed.extend(&self.export_last_counts(now, store, part, series));
        });
        self.handing_off.subtract(&chunk.slots);
        self.outbox.extend(batches(chunk.series));

        let reopened = chunk.slots.without(&still_closed);
        self.progress.handle_handoff_cancelled(&reopened);
        // If a slot was waiting for a full copy, the handoff has just sent one. The follower still expects `ReplicaComplete`.
        let copied = self.progress.handle_handoff_sent(&still_closed);
        if !copied.is_empty() {
            self.outbox.push_back(Delivery::ReplicaComplete(copied));
        }
        if !still_closed.is_empty() {
            self.outbox.push_back(Delivery::Final(still_closed));
        }

        let rest = slots.without(&chunk.slots);
        if !rest.is_empty() {
            self.queue.put_back_handoff(rest);
        }
    }

    /// Appends to `series` what the follower lacks of those `slots` that are still closed, and returns those slots.
    fn export_last_counts(
        &self,
        now: Nanos,
        store: &Store,
        slots: &SlotSet,
        series: &mut Vec<Series>,
    ) -> SlotSet {
        if sabotage::is(Sabotage::FinalAfterRedirect) {
            return slots.clone();
        }
        let in_sync = slots.intersection(self.progress.in_sync());
        let out_of_sync = slots.without(&in_sync);
        // `seal` skips the slots that have been reopened, and returns the slots that it has exported.
        let mut closed = store.seal(now, &in_sync, UNSENT_COUNTERS, series);
        closed.extend(&store.seal(now, &out_of_sync, ALL_COUNTERS, series));
        closed
    }

    /// Prepares a full copy of as many waiting slots as fit one chunk.
    ///
    /// A slot that is closed here may be one that another node is still handing to this node, so counts may be missing.
    /// Its copy therefore gets no `ReplicaComplete`, and is repeated when the slot opens.
    fn prepare_copy(&mut self, now: Nanos, store: &Store) {
        // Read this before the export, so that a slot opened during it is copied again.
        let open = store.open_subset(self.progress.needs_copy());
        let chunk = Chunk::export(self.progress.needs_copy(), |slots, series| {
            if sabotage::is(Sabotage::OnlyOwnCountsHandedOff) {
                store.export_local(now, slots, series);
            } else if !sabotage::is(Sabotage::NoReplication) {
                store.export(now, slots, series);
            }
        });
        self.outbox.extend(batches(chunk.series));
        self.progress.handle_copied(&chunk.slots, &open);
        if sabotage::is(Sabotage::NoReplication) {
            self.progress.require_full_handoffs(&chunk.slots);
        }
        let complete = chunk.slots.intersection(&open);
        if !complete.is_empty() {
            self.outbox.push_back(Delivery::ReplicaComplete(complete));
        }
    }
}

/// One read of the store covers this many shards, each of which has 64 slots.
const SHARDS_PER_READ: usize = 16;

/// Reads are repeated until a chunk has this many series or [`CHUNK_BYTES`]. Large chunks save work, because the
/// receiver runs its handoff state machine once per chunk. But a node with one worker decides nothing while it
/// exports or merges one.
const CHUNK_SERIES: usize = 1_024;
const CHUNK_BYTES: usize = 4 << 20;

/// Some slots, and the series that were exported from them. It bounds how much is read from the store at once.
#[derive(Default)]
struct Chunk {
    slots: SlotSet,
    series: Vec<Series>,
}

impl Chunk {
    /// Exports `slots` in ascending order, until the chunk is full. `read` appends the series of the slots that it is
    /// given. The store locks a shard at a time, so slots are read by shard.
    fn export(slots: &SlotSet, mut read: impl FnMut(&SlotSet, &mut Vec<Series>)) -> Self {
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

/// Packs series into batches that fit a frame. Each batch takes from `series` only until it is full.
fn batches(series: impl IntoIterator<Item = Series>) -> impl Iterator<Item = Delivery> {
    let mut remaining = series.into_iter();
    std::iter::from_fn(move || {
        let mut batch = Vec::new();
        let mut bytes = 0_usize;
        for series in remaining.by_ref() {
            bytes = bytes.saturating_add(replica::size_of(&series));
            batch.push(series);
            if batch.len() >= MAX_BATCH || bytes >= BATCH_BYTES {
                break;
            }
        }
        (!batch.is_empty()).then_some(Delivery::Batch(batch))
    })
}

/// The deliberate bug [`Sabotage::FinalAfterRedirect`], which sends a handoff's last counts long after `Final`.
mod mutants {
    use std::collections::VecDeque;

    use tollgate_limit::{Nanos, Series, SlotSet};
    use tollgate_store::Store;

    use super::ALL_COUNTERS;

    const DELAY: Nanos = Nanos::from_millis(500);

    /// The delayed series, each with the time of its release.
    #[derive(Debug, Default)]
    pub(super) struct LateSeries(VecDeque<(Nanos, Series)>);

    impl LateSeries {
        pub(super) fn hold_back(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
            let mut series = Vec::new();
            drop(store.seal(now, slots, ALL_COUNTERS, &mut series));
            let release_at = now.saturating_add(DELAY);
            self.0.extend(series.into_iter().map(|it| (release_at, it)));
        }

        pub(super) fn release(&mut self, now: Nanos) -> impl Iterator<Item = Series> {
            std::iter::from_fn(move || {
                let (_, mut series) = self.0.pop_front_if(|(at, _)| *at <= now)?;
                series.clock = series.clock.wrapping_add(DELAY.as_nanos());
                Some(series)
            })
        }

        pub(super) fn next_release(&self) -> Option<Nanos> {
            self.0.front().map(|(at, _)| *at)
        }
    }
}

#[cfg(test)]
mod tests;
