//! Schedules *backfills*, which send the owner of a slot the counts that it missed.
//!
//! Say that the owner is unreachable for a while, and this node admits 3 requests in its place. The owner must learn of
//! those 3. The slot goes through three stages:
//!
//! 1. *Marked*: the thread that counted has set the slot's bit in a shared bitmap.
//! 2. *Waiting*: [`BackfillScheduler::poll_backfill`] has collected the mark. Once the owner is reachable, a poll returns
//!    the slot. The caller reads the 3, and sends them in one or more numbered frames.
//! 3. *In flight*: the owner has yet to acknowledge the last frame. If it does not, the slot goes back to waiting.
//!
//! INV-OWED-UNTIL-ACKNOWLEDGED: a slot stays in one of these stages until its counts are acknowledged.
//!
//! A slot has at most one backfill in flight. It is also *throttled* to one backfill per [`BACKFILL_INTERVAL`].
//!
//! For a retry, the caller can usually read the counts again. The exception is counts in *fallback counters*, the
//! temporary counters that a node uses when it can reach no copy of a key. The caller *withdraws* (removes) those
//! counts when it sends them. So the scheduler keeps the withdrawn counts, and returns them with the retry.

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use tollgate_limit::{Nanos, NodeId, SLOT_COUNT, Series, SlotId, SlotSet};

use crate::series_transfer::WaitingSeries;

/// The most slots in one backfill.
pub const BACKFILL_SLOTS: usize = 256;

/// The most backfills in flight. Further slots keep waiting.
pub const MAX_BACKFILLS: usize = 64;

/// The most series that may be withdrawn. Further ones stay in the fallback counters, which evict the least used first.
pub const MAX_WITHDRAWN: usize = 65_536;

/// The least time between two backfills of a slot without refunds.
pub const BACKFILL_INTERVAL: Nanos = Nanos::from_millis(1_000);

/// How long to wait for an acknowledgement before a backfill counts as failed. A peer that no longer holds the slots
/// does not acknowledge their backfill, so a leaving node may have to wait this long.
pub const BACKFILL_TIMEOUT: Nanos = Nanos::from_millis(1_000);

/// The most slots whose owner one poll looks up.
const MAX_SCANNED: usize = 4_096;

/// Where a slot's backfill goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackfillTo {
    /// To the owner, which is reachable.
    Peer(NodeId),
    /// To this node, which now holds the slot.
    Here,
    /// Nowhere yet: no owner is reachable.
    Later,
}

/// A backfill to build and send. Pass it back to [`BackfillScheduler::handle_sent`] or [`BackfillScheduler::handle_unsent`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Backfill {
    /// The owner. `None` means this node, which merges its fallback counters and `kept` into its own store.
    pub to: Option<NodeId>,
    /// The slots to be backfilled.
    pub slots: SlotSet,
    /// The withdrawn series that the scheduler has kept from a failed backfill of these slots. Send them again.
    pub kept: Vec<Series>,
    /// The most series that the caller may withdraw for this backfill. If it must leave some, it marks their slots again.
    pub room: usize,
}

/// The slots with owed counts, and the backfills in flight.
#[derive(Debug, Default)]
pub struct BackfillScheduler {
    /// Slots that other threads have marked. Each poll moves them to `waiting`.
    due_marks: Arc<OwedSlots>,
    /// Marked slots that bypass the throttle, because a charge was refunded. Until the owner learns of a refund, it may
    /// refuse checks that it should admit.
    urgent_marks: Arc<OwedSlots>,
    waiting: SlotSet,
    in_flight: InFlight,
    throttle: Throttle,
    retry_buffer: RetryBuffer,
    next_frame: u64,
    /// The shard that the next poll begins with.
    next_shard: usize,
}

impl BackfillScheduler {
    /// A scheduler with nothing to backfill.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// The set in which other threads mark a slot after counting in it.
    #[must_use]
    pub fn due_marks(&self) -> Arc<OwedSlots> {
        Arc::clone(&self.due_marks)
    }

    /// The set of urgent slots, which skip [`BACKFILL_INTERVAL`]. After a refund, mark the slot in `due_marks` first
    /// and then here. A poll reads the sets in the opposite order, so a slot that it finds urgent is also due.
    #[must_use]
    pub fn urgent_marks(&self) -> Arc<OwedSlots> {
        Arc::clone(&self.urgent_marks)
    }

    /// The next backfill to build; call it until `None`. `destination_of` looks up where a slot's backfill would go.
    pub fn poll_backfill(
        &mut self,
        now: Nanos,
        destination_of: impl FnMut(SlotId) -> BackfillTo,
    ) -> Option<Backfill> {
        self.collect_marks();
        self.throttle.expire(now);
        self.retry_if(|backfill| backfill.sent_at.saturating_add(BACKFILL_TIMEOUT) <= now);
        if self.in_flight.backfills.len() >= MAX_BACKFILLS || self.waiting.is_empty() {
            return None;
        }
        let scan = self.scan(destination_of);
        let to = match scan.destination {
            BackfillTo::Peer(peer) => Some(peer),
            BackfillTo::Here => None,
            BackfillTo::Later => {
                // No scanned slot has a reachable owner, so the next poll continues from here.
                self.next_shard = scan.last_shard;
                return None;
            }
        };
        let slots: SlotSet = scan.slots.into_iter().collect();
        self.waiting.subtract(&slots);
        self.throttle.start(now, &slots);
        let room = MAX_WITHDRAWN.saturating_sub(self.withdrawn_count());
        let kept = self.retry_buffer.remove(now, &slots);
        Some(Backfill {
            to,
            slots,
            kept,
            room,
        })
    }

    /// Records that a backfill is sent in `frames` frames, and returns their numbers.
    ///
    /// `withdrawn` is all its series from fallback counters: [`Backfill::kept`] and those newly withdrawn. A backfill
    /// to this node, or one without frames, is complete at once.
    pub fn handle_sent(
        &mut self,
        now: Nanos,
        backfill: Backfill,
        (frames, withdrawn): (u64, Vec<Series>),
    ) -> Range<u64> {
        let first = self.next_frame;
        let Some(to) = backfill.to.filter(|_| frames > 0) else {
            return first..first;
        };
        self.next_frame = first.saturating_add(frames);
        let numbers = first..self.next_frame;
        self.in_flight.insert(SentBackfill {
            to,
            slots: backfill.slots,
            unacked_frames: numbers.clone(),
            sent_at: now,
            withdrawn,
        });
        numbers
    }

    /// Schedules a retry of a backfill that could not be sent. `withdrawn` is as in [`handle_sent`](Self::handle_sent).
    pub fn handle_unsent(&mut self, now: Nanos, backfill: &Backfill, withdrawn: Vec<Series>) {
        self.schedule_retry(now, &backfill.slots, withdrawn);
    }

    /// Records a peer's acknowledgement of one frame. Frames are acknowledged in order.
    pub fn handle_acknowledged(&mut self, peer: &NodeId, number: u64) {
        self.in_flight.acknowledge(peer, number);
    }

    /// Schedules a retry of a peer's unacknowledged backfills, after its stream closed or it restarted.
    pub fn handle_disconnected(&mut self, peer: &NodeId) {
        self.retry_if(|backfill| backfill.to == *peer);
    }

    /// Ends the current [`BACKFILL_INTERVAL`] of every slot, so that a leaving node backfills everything at once.
    pub fn clear_throttle(&mut self) {
        self.throttle = Throttle::default();
    }

    /// Whether no slot is marked, waiting or in flight.
    #[must_use]
    pub fn is_all_acknowledged(&self) -> bool {
        self.in_flight.backfills.is_empty() && self.waiting.is_empty() && self.due_marks.is_empty()
    }

    /// All slots for which [`is_owed`](Self::is_owed) is true.
    #[must_use]
    pub fn owed_slots(&self) -> SlotSet {
        let mut slots = self.due_marks.snapshot();
        slots.extend(&self.waiting);
        slots.extend(&self.in_flight.slots);
        slots
    }

    /// Whether the owner may lack counts of this slot. If so, they must not be deleted.
    #[must_use]
    pub fn is_owed(&self, slot: SlotId) -> bool {
        self.waiting.contains(slot)
            || self.in_flight.slots.contains(slot)
            || self.due_marks.contains(slot)
    }

    /// The number of withdrawn series that await acknowledgement, whether in flight or waiting for a retry.
    #[must_use]
    pub const fn withdrawn_count(&self) -> usize {
        let in_flight = self.in_flight.withdrawn_count;
        in_flight.saturating_add(self.retry_buffer.len)
    }

    /// How many slots wait for a backfill. This omits those in flight, and those marked since the last poll.
    #[must_use]
    pub fn waiting_slot_count(&self) -> usize {
        self.waiting.len()
    }

    fn collect_marks(&mut self) {
        let mut urgent = SlotSet::new();
        self.urgent_marks.take_into(&mut urgent);
        self.throttle.slots.subtract(&urgent);
        self.due_marks.take_into(&mut self.waiting);
    }

    /// Chooses the slots of one backfill. Scans the waiting slots that are neither throttled nor in flight, from
    /// `next_shard` and wrapping around.
    fn scan(&self, mut destination_of: impl FnMut(SlotId) -> BackfillTo) -> Scan {
        let mut eligible = self.waiting.without(&self.throttle.slots);
        eligible.subtract(&self.in_flight.slots);
        let shard_of = |slot: &SlotId| slot.index() / SLOTS_PER_SHARD;
        let ahead = eligible.iter().filter(|it| shard_of(it) >= self.next_shard);
        let wrapped = eligible.iter().filter(|it| shard_of(it) < self.next_shard);
        let mut scan = Scan {
            destination: BackfillTo::Later,
            slots: Vec::new(),
            last_shard: self.next_shard,
        };
        for slot in ahead.chain(wrapped).take(MAX_SCANNED) {
            scan.last_shard = shard_of(&slot);
            let destination = destination_of(slot);
            if destination == BackfillTo::Later {
                continue;
            }
            // The first slot with a reachable owner sets the destination, and later ones with the same one join it.
            if scan.slots.is_empty() || destination == scan.destination {
                scan.destination = destination;
                scan.slots.push(slot);
            }
            if scan.slots.len() >= BACKFILL_SLOTS {
                break;
            }
        }
        scan
    }

    fn retry_if(&mut self, has_failed: impl Fn(&SentBackfill) -> bool) {
        for backfill in self.in_flight.remove_if(has_failed) {
            self.schedule_retry(backfill.sent_at, &backfill.slots, backfill.withdrawn);
        }
    }

    fn schedule_retry(&mut self, sent_at: Nanos, slots: &SlotSet, withdrawn: Vec<Series>) {
        self.waiting.extend(slots);
        for series in withdrawn {
            self.waiting.insert(series.key.slot());
            self.retry_buffer.insert(sent_at, series);
        }
    }
}

/// The slots that a scan has chosen for one backfill.
struct Scan {
    /// `Later` if no scanned slot has a reachable owner.
    destination: BackfillTo,
    slots: Vec<SlotId>,
    last_shard: usize,
}

/// The backfills that await acknowledgement. Each travels as consecutively numbered frames.
#[derive(Debug, Default)]
struct InFlight {
    backfills: Vec<SentBackfill>,
    /// The slots of all `backfills`.
    slots: SlotSet,
    /// The total length of [`SentBackfill::withdrawn`] over all `backfills`.
    withdrawn_count: usize,
}

#[derive(Debug)]
struct SentBackfill {
    to: NodeId,
    slots: SlotSet,
    unacked_frames: Range<u64>,
    sent_at: Nanos,
    /// The counts in the backfill that this node has no other copy of. A retry needs them.
    withdrawn: Vec<Series>,
}

impl InFlight {
    fn insert(&mut self, backfill: SentBackfill) {
        self.slots.extend(&backfill.slots);
        self.withdrawn_count = self
            .withdrawn_count
            .saturating_add(backfill.withdrawn.len());
        self.backfills.push(backfill);
    }

    /// Records that `peer` has received a frame, and removes the backfill if that was its last.
    fn acknowledge(&mut self, peer: &NodeId, frame: u64) {
        let awaits_frame =
            |it: &&mut SentBackfill| it.to == *peer && it.unacked_frames.start == frame;
        let Some(backfill) = self.backfills.iter_mut().find(awaits_frame) else {
            return;
        };
        // Remove the acknowledged frame from the start of the range.
        backfill.unacked_frames.next();
        if backfill.unacked_frames.is_empty() {
            self.remove_if(|it| it.unacked_frames.is_empty());
        }
    }

    fn remove_if(&mut self, matches: impl Fn(&SentBackfill) -> bool) -> Vec<SentBackfill> {
        let removed: Vec<_> = self.backfills.extract_if(.., |it| matches(it)).collect();
        for backfill in &removed {
            self.slots.subtract(&backfill.slots);
            self.withdrawn_count = self
                .withdrawn_count
                .saturating_sub(backfill.withdrawn.len());
        }
        removed
    }
}

/// The slots that were backfilled within the last [`BACKFILL_INTERVAL`].
#[derive(Debug, Default)]
struct Throttle {
    slots: SlotSet,
    /// When each slot may be backfilled again, in order.
    ends: VecDeque<(Nanos, SlotId)>,
}

impl Throttle {
    fn start(&mut self, now: Nanos, slots: &SlotSet) {
        self.slots.extend(slots);
        let end = now.saturating_add(BACKFILL_INTERVAL);
        self.ends.extend(slots.iter().map(|slot| (end, slot)));
    }

    fn expire(&mut self, now: Nanos) {
        while let Some((_, slot)) = self.ends.pop_front_if(|(end, _)| *end <= now) {
            self.slots.remove(slot);
        }
    }
}

/// The withdrawn series of failed backfills, until the next backfill of their slot.
#[derive(Debug, Default)]
struct RetryBuffer {
    by_slot_number: BTreeMap<u16, Vec<WaitingSeries>>,
    /// The number of series.
    len: usize,
}

impl RetryBuffer {
    /// `since` is when the series began to wait. `remove` adds the wait to the age of its counts.
    fn insert(&mut self, since: Nanos, series: Series) {
        let of_slot = self.by_slot_number.entry(series.key.slot().number());
        of_slot.or_default().push(WaitingSeries { since, series });
        self.len = self.len.saturating_add(1);
    }

    fn remove(&mut self, now: Nanos, slots: &SlotSet) -> Vec<Series> {
        let mut removed = Vec::new();
        for slot in slots.iter() {
            if let Some(waiting) = self.by_slot_number.remove(&slot.number()) {
                removed.extend(waiting.into_iter().map(|it| it.into_series(now)));
            }
        }
        self.len = self.len.saturating_sub(removed.len());
        removed
    }
}

/// A shard is a run of slots that fills one word of a bitmap.
const SLOTS_PER_SHARD: usize = 64;

/// An atomic bitmap of slots with owed counts, which threads that decide checks mark without a lock.
/// INV-OWED-UNTIL-ACKNOWLEDGED: mark a slot after counting in it, so that the backfilling task finds the count.
#[derive(Debug)]
pub struct OwedSlots {
    words: Box<[AtomicU64]>,
    /// Set after each mark, so that `words` need not be scanned while no slot is marked.
    any: AtomicBool,
}

impl OwedSlots {
    /// Marks a slot that another node owns. Costs two atomic writes.
    pub fn mark(&self, slot: SlotId) {
        let (at, bit) = word_and_bit(slot);
        if let Some(word) = self.words.get(at) {
            // Write even if the bit is set, to publish the new count to the thread that takes the mark.
            word.fetch_or(bit, Ordering::AcqRel);
            self.any.store(true, Ordering::Release);
        }
    }

    /// Marks each of these slots.
    pub fn mark_all(&self, slots: &SlotSet) {
        for slot in slots.iter() {
            self.mark(slot);
        }
    }

    fn is_empty(&self) -> bool {
        !self.any.load(Ordering::Acquire)
    }

    fn contains(&self, slot: SlotId) -> bool {
        let (at, bit) = word_and_bit(slot);
        let word = self.words.get(at);
        word.is_some_and(|word| word.load(Ordering::Acquire) & bit != 0)
    }

    fn snapshot(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        if !self.is_empty() {
            for (shard, word) in self.words.iter().enumerate() {
                slots.set_shard(shard, word.load(Ordering::Acquire));
            }
        }
        slots
    }

    /// Moves all marks into `slots`.
    fn take_into(&self, slots: &mut SlotSet) {
        if !self.any.swap(false, Ordering::AcqRel) {
            return;
        }
        for (shard, word) in self.words.iter().enumerate() {
            if word.load(Ordering::Relaxed) != 0 {
                let marked = word.swap(0, Ordering::AcqRel);
                slots.set_shard(shard, slots.shard_bits(shard) | marked);
            }
        }
    }
}

impl Default for OwedSlots {
    fn default() -> Self {
        Self {
            words: (0..SLOT_COUNT / SLOTS_PER_SHARD)
                .map(|_| AtomicU64::new(0))
                .collect(),
            any: AtomicBool::new(false),
        }
    }
}

fn word_and_bit(slot: SlotId) -> (usize, u64) {
    let bit = u32::from(slot.number()) % u64::BITS;
    (slot.index() / SLOTS_PER_SHARD, 1_u64.rotate_left(bit))
}

#[cfg(test)]
mod tests;
