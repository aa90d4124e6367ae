//! Streams this node's counters to one *follower*, a member that keeps replicas of them.
//!
//! The follower subscribes to *slots* (partitions of the keys). It gets a full copy of each slot, ended by `Copied`,
//! and then each changed *series* (one node's part of a counter). A slow follower must not exhaust this node's memory,
//! so each follower has its own [`ReplicationSender`] with a bounded queue. If a change does not fit, the `ReplicationSender` drops the
//! change, and later sends a new full copy of that slot.
//!
//! The stream also carries *handoffs*, in which the follower takes over deciding a slot's checks:
//!
//! 1. [`ReplicationSender::start_handoff`] *closes* the slot in the store, which stops this node deciding. The handoff joins the queue.
//! 2. When the handoff's turn comes, the store *seals* the slot: it exports the *final delta*, the counts that the
//!    follower still lacks. The `ReplicationSender` sends the delta and then `Final`.
//!
//! If the handoff is cancelled in between, this node reopens the slot, and sends no `Final` for it.
//!
//! Invariants: `Final` is never dropped, and is sent only after everything that this node counted in those slots. The
//! queue holds at most [`MAX_QUEUED`] series and, apart from the last one, at most [`MAX_QUEUED_BYTES`].
//!
//! The `sabotage::is` branches and the names with `mutant` are deliberate bugs that only tests can switch on.

use std::collections::VecDeque;

use tollgate_limit::{Body, Nanos, Series, SlotSet, Store};
use tollgate_wire::replica::{self, BATCH_BYTES, Delivery, MAX_BATCH};

use crate::sabotage::{self, Sabotage};

/// The most queued series per follower. Beyond that, their slots get a full copy later.
pub const MAX_QUEUED: usize = 65_536;

/// The queue accepts no more series once it has this many bytes. One long sliding log can take 240 kB.
pub const MAX_QUEUED_BYTES: usize = 32 << 20;

/// The most queued handoffs per follower. Further slots are added to the last one.
const MAX_QUEUED_HANDOFFS: usize = 256;

/// The most queued acknowledgements of reports. Further ones are dropped, and the follower reports again.
const MAX_QUEUED_ACKS: usize = 4_096;

/// One read of the store covers this many shards, each of which has 64 slots.
const SHARDS_PER_READ: usize = 64;

/// Full copies and final deltas are exported in *chunks*: reads are repeated until they have yielded this many series
/// or [`CHUNK_BYTES`]. Large chunks save work, because the follower handles one `Copied` or `Final` per chunk.
const CHUNK_SERIES: usize = 4_096;
const CHUNK_BYTES: usize = 4 << 20;

/// Tell [`Store::seal`] to export all counters of a slot, or only those with changes that are not replicated yet.
const ALL_COUNTERS: bool = true;
const UNSENT_COUNTERS: bool = false;

/// The sending side of the replication stream to one follower.
///
/// After a `handle_*` call or [`start_handoff`](Self::start_handoff), call [`poll_delivery`](Self::poll_delivery) until
/// `None` whenever the stream has room.
///
/// The changed series that [`Store::take_due`] returns must reach [`handle_changed`](Self::handle_changed) before the
/// next `give`, or they would follow `Final`. Hold one lock across both.
#[derive(Debug, Default)]
pub struct ReplicationSender {
    subscribed: SlotSet,
    /// Subscribed slots whose full copy and later changes are all sent or queued. Their final delta needs only the
    /// latest changes, whereas that of any other slot is a full copy.
    in_sync: SlotSet,
    /// Subscribed slots that await a full copy, because they are new or the follower has missed a change.
    needs_copy: SlotSet,
    /// Subscribed slots that were copied while this node did not *hold* (decide) them.
    ///
    /// A follower subscribes at a slot's new owner, which may still await the counters from the old one. Such a copy
    /// may lack counts, so it gets no `Copied`, and is repeated once this node opens the slot.
    copied_unheld: SlotSet,
    /// Slots that are closed for a handoff and not sealed yet.
    handing_off: SlotSet,
    queue: VecDeque<Queued>,
    queued_series: usize,
    queued_bytes: usize,
    queued_acks: usize,
    queued_handoffs: usize,
    /// Messages that have left the queue or the store, and that `poll_delivery` returns next.
    ready: Batches,
    /// The queue and the full copies take turns, so that neither starves.
    queue_went_last: bool,
    /// Series that the `FinalAfterRedirect` mutant (a deliberate bug, for tests) delays, with their release times.
    mutant_delayed: VecDeque<(Nanos, Series)>,
}

#[derive(Debug)]
enum Queued {
    /// A changed series, and when it was queued.
    Changed(Nanos, Series),
    Handoff(SlotSet),
    ReportAck(u64),
}

impl ReplicationSender {
    /// A stream with no subscription yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the follower's subscription.
    pub fn handle_subscribe(&mut self, slots: &SlotSet) {
        self.needs_copy.extend(&slots.without(&self.subscribed));
        self.needs_copy.intersect(slots);
        self.in_sync.intersect(slots);
        self.copied_unheld.intersect(slots);
        self.subscribed = slots.clone();
    }

    /// Queues the changed series that belong to subscribed slots.
    pub fn handle_changed(&mut self, now: Nanos, series: &[Series]) {
        if sabotage::is(Sabotage::NoReplication) {
            return;
        }
        for series in series {
            let slot = series.key.slot();
            if self.handing_off.contains(slot) {
                // A charge made before the slot closed can arrive here afterwards. In the queue it
                // would follow `Final`, so the final delta exports this slot in full instead.
                self.in_sync.remove(slot);
                continue;
            }
            // A pending full copy will include this change.
            if !self.subscribed.contains(slot) || self.needs_copy.contains(slot) {
                continue;
            }
            if self.queued_series >= MAX_QUEUED || self.queued_bytes >= MAX_QUEUED_BYTES {
                self.needs_copy.insert(slot);
                self.in_sync.remove(slot);
                continue;
            }
            self.queued_series = self.queued_series.saturating_add(1);
            self.queued_bytes = self.queued_bytes.saturating_add(bytes_of(series));
            self.queue.push_back(Queued::Changed(now, series.clone()));
        }
    }

    /// Starts a handoff: closes the slots in the store and queues their final delta.
    pub fn start_handoff(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
        store.close(slots);
        let slots = slots.without(&self.handing_off);
        if slots.is_empty() {
            return;
        }
        self.handing_off.extend(&slots);
        // A copy made before this node held the slot lacks the counts that it received with the slot.
        self.in_sync
            .subtract(&slots.intersection(&self.copied_unheld));
        if sabotage::is(Sabotage::FinalAfterRedirect) {
            self.mutant_delay_final_delta(now, store, &slots);
        }
        if self.queued_handoffs >= MAX_QUEUED_HANDOFFS
            && let Some(last) = self.last_handoff()
        {
            last.extend(&slots);
            // Their queued changes may now come after the handoff, so export these slots in full.
            self.in_sync.subtract(&slots);
            return;
        }
        self.queued_handoffs = self.queued_handoffs.saturating_add(1);
        self.queue.push_back(Queued::Handoff(slots));
    }

    /// Queues the acknowledgement of a merged *report*: counts that the follower made while this node was unreachable.
    pub fn queue_report_ack(&mut self, number: u64) {
        if self.queued_acks < MAX_QUEUED_ACKS {
            self.queued_acks = self.queued_acks.saturating_add(1);
            self.queue.push_back(Queued::ReportAck(number));
        }
    }

    /// The next message to send.
    pub fn poll_delivery(&mut self, now: Nanos, store: &Store) -> Option<Delivery> {
        self.recopy_opened(store);
        while self.ready.is_empty() {
            self.mutant_release_delayed(now);
            let copies_pending = !self.needs_copy.is_empty();
            let yields_to_copy = copies_pending && self.queue_went_last;
            let is_queues_turn = !(self.queue.is_empty() || yields_to_copy);
            self.queue_went_last = is_queues_turn;
            if is_queues_turn {
                self.send_queued(now, store);
            } else if copies_pending {
                self.copy_chunk(now, store);
            } else {
                break;
            }
        }
        self.ready.pop()
    }

    /// When the oldest waiting change was queued.
    #[must_use]
    pub fn oldest_queued_at(&self) -> Option<Nanos> {
        let delayed = self.mutant_delayed.iter().map(|(since, _)| *since);
        let queued = self.queue.iter().filter_map(|item| match item {
            Queued::Changed(since, _) => Some(*since),
            Queued::Handoff(_) | Queued::ReportAck(_) => None,
        });
        queued.chain(delayed).next()
    }

    /// The backlog, as `(queued series, slots that await a full copy)`.
    #[must_use]
    pub fn behind(&self) -> (usize, usize) {
        (self.queued_series, self.needs_copy.len())
    }

    fn last_handoff(&mut self) -> Option<&mut SlotSet> {
        let mut items = self.queue.iter_mut().rev();
        items.find_map(|item| match item {
            Queued::Handoff(slots) => Some(slots),
            Queued::Changed(..) | Queued::ReportAck(_) => None,
        })
    }

    fn send_queued(&mut self, now: Nanos, store: &Store) {
        match self.queue.pop_front() {
            Some(Queued::Changed(since, series)) => self.send_changed(now, since, series),
            Some(Queued::Handoff(slots)) => self.send_final_delta(now, store, slots),
            Some(Queued::ReportAck(number)) => {
                self.queued_acks = self.queued_acks.saturating_sub(1);
                self.ready.push_marker(Delivery::Reported(number));
            }
            None => {}
        }
    }

    /// Batches consecutive changes. A series' `clock` is its time of sending, so the wait is added.
    fn send_changed(&mut self, now: Nanos, since: Nanos, series: Series) {
        let mut next = Some((since, series));
        while let Some((since, mut series)) = next.take() {
            self.queued_series = self.queued_series.saturating_sub(1);
            self.queued_bytes = self.queued_bytes.saturating_sub(bytes_of(&series));
            let waited = now.saturating_sub(since).as_nanos();
            series.clock = series.clock.wrapping_add(waited);
            if self.ready.push(series) {
                break;
            }
            let is_change = |it: &mut Queued| matches!(it, Queued::Changed(..));
            if let Some(Queued::Changed(since, series)) = self.queue.pop_front_if(is_change) {
                next = Some((since, series));
            }
        }
        self.ready.flush();
    }

    /// Sends the final delta and `Final` for one chunk of a handoff, and requeues the rest. [`Store::seal`] exports the
    /// delta: only the unsent changes of a slot in `in_sync`, all of any other slot, and nothing of a reopened slot.
    fn send_final_delta(&mut self, now: Nanos, store: &Store, mut slots: SlotSet) {
        let (mut series, mut sealed) = (Vec::new(), SlotSet::new());
        let chunk = export_chunk(&slots, &mut series, |read, series| {
            if sabotage::is(Sabotage::FinalAfterRedirect) {
                sealed.extend(read);
                return;
            }
            let (synced, unsynced) = (
                read.intersection(&self.in_sync),
                read.without(&self.in_sync),
            );
            sealed.extend(&store.seal(now, &synced, UNSENT_COUNTERS, series));
            sealed.extend(&store.seal(now, &unsynced, ALL_COUNTERS, series));
        });
        slots.subtract(&chunk);
        self.handing_off.subtract(&chunk);
        self.ready.extend(series);
        self.resume_replication(&chunk.without(&sealed));
        self.announce_sealed(sealed);
        if slots.is_empty() {
            self.queued_handoffs = self.queued_handoffs.saturating_sub(1);
        } else {
            self.queue.push_front(Queued::Handoff(slots));
        }
    }

    /// Handles slots that were reopened before their handoff's turn. Those not `in_sync` may have missed changes.
    fn resume_replication(&mut self, reopened: &SlotSet) {
        let subscribed = reopened.intersection(&self.subscribed);
        self.needs_copy.extend(&subscribed.without(&self.in_sync));
    }

    /// Sends `Final` after the final delta of the `sealed` slots. The follower then has all their counts. So the delta
    /// also serves as any pending full copy, and the slots are `in_sync`, which keeps a repeated handoff small.
    fn announce_sealed(&mut self, sealed: SlotSet) {
        let copied = sealed.intersection(&self.needs_copy);
        if !copied.is_empty() {
            self.ready.push_marker(Delivery::Copied(copied));
        }
        self.needs_copy.subtract(&sealed);
        self.in_sync.extend(&sealed.intersection(&self.subscribed));
        if !sealed.is_empty() {
            self.ready.push_marker(Delivery::Final(sealed));
        }
    }

    /// Schedules a new full copy of the slots that this node has begun to hold since it copied them.
    fn recopy_opened(&mut self, store: &Store) {
        if self.copied_unheld.is_empty() {
            return;
        }
        let opened = store.open_subset(&self.copied_unheld);
        self.copied_unheld.subtract(&opened);
        self.in_sync.subtract(&opened);
        self.needs_copy.extend(&opened);
    }

    fn copy_chunk(&mut self, now: Nanos, store: &Store) {
        let mut series = Vec::new();
        // Read this before the export, so that a slot opened during it is copied again.
        let held = store.open_subset(&self.needs_copy);
        let chunk = export_chunk(&self.needs_copy, &mut series, |read, series| {
            if !sabotage::is(Sabotage::NoReplication) {
                store.export(now, read, series);
            }
        });
        self.ready.extend(series);
        self.needs_copy.subtract(&chunk);
        if !sabotage::is(Sabotage::NoReplication) {
            self.in_sync.extend(&chunk);
        }
        self.copied_unheld.extend(&chunk.without(&held));
        let copied = chunk.intersection(&held);
        if copied.is_empty() {
            self.ready.flush();
        } else {
            self.ready.push_marker(Delivery::Copied(copied));
        }
    }

    /// The `FinalAfterRedirect` mutant: sends the final delta long after `Final`.
    fn mutant_delay_final_delta(&mut self, now: Nanos, store: &Store, slots: &SlotSet) {
        let mut series = Vec::new();
        drop(store.seal(now, slots, ALL_COUNTERS, &mut series));
        let until = now.saturating_add(MUTANT_DELAY);
        let delayed = series.into_iter().map(|series| (until, series));
        self.mutant_delayed.extend(delayed);
    }

    fn mutant_release_delayed(&mut self, now: Nanos) {
        while let Some((_, mut series)) =
            self.mutant_delayed.pop_front_if(|(until, _)| *until <= now)
        {
            series.clock = series.clock.wrapping_add(MUTANT_DELAY.as_nanos());
            self.ready.push(series);
        }
        self.ready.flush();
    }
}

/// Messages ready to send, with series packed into frame-sized batches. It is drained before it is
/// refilled, so it holds at most one chunk.
#[derive(Debug, Default)]
struct Batches {
    ready: VecDeque<Delivery>,
    batch: Vec<Series>,
    batch_bytes: usize,
}

impl Batches {
    /// Adds a series. Returns whether that filled the batch.
    fn push(&mut self, series: Series) -> bool {
        self.batch_bytes = self.batch_bytes.saturating_add(replica::size_of(&series));
        self.batch.push(series);
        let is_full = self.batch.len() >= MAX_BATCH || self.batch_bytes >= BATCH_BYTES;
        if is_full {
            self.flush();
        }
        is_full
    }

    fn extend(&mut self, series: Vec<Series>) {
        for series in series {
            self.push(series);
        }
    }

    /// Adds a message that must follow all series added so far.
    fn push_marker(&mut self, delivery: Delivery) {
        self.flush();
        self.ready.push_back(delivery);
    }

    fn flush(&mut self) {
        self.batch_bytes = 0;
        if !self.batch.is_empty() {
            let series = std::mem::take(&mut self.batch);
            self.ready.push_back(Delivery::Batch(series));
        }
    }

    fn is_empty(&self) -> bool {
        self.ready.is_empty()
    }

    fn pop(&mut self) -> Option<Delivery> {
        self.ready.pop_front()
    }
}

const MUTANT_DELAY: Nanos = Nanos::from_millis(500);

/// Exports slots, a few shards at a time, until `series` holds a chunk. Returns the exported slots.
fn export_chunk(
    slots: &SlotSet,
    series: &mut Vec<Series>,
    mut export: impl FnMut(&SlotSet, &mut Vec<Series>),
) -> SlotSet {
    let (mut chunk, mut bytes) = (SlotSet::new(), 0_usize);
    let mut shards = slots.shards().peekable();
    while shards.peek().is_some() {
        let mut read = SlotSet::new();
        for shard in shards.by_ref().take(SHARDS_PER_READ) {
            read.set_shard(shard, slots.shard_bits(shard));
        }
        let before = series.len();
        export(&read, series);
        chunk.extend(&read);
        let exported = series.iter().skip(before).map(bytes_of);
        bytes = exported.fold(bytes, usize::saturating_add);
        if series.len() >= CHUNK_SERIES || bytes >= CHUNK_BYTES {
            break;
        }
    }
    chunk
}

/// The memory that a queued series takes.
fn bytes_of(series: &Series) -> usize {
    let words = match &series.body {
        Body::Counts { words, .. } if words.spilled() => words.len(),
        Body::Counts { .. } | Body::Void => 0,
    };
    let more = words.saturating_mul(size_of::<u64>());
    size_of::<Queued>().saturating_add(more)
}

#[cfg(test)]
mod tests;
